//! Command `assess`. The agent's program samples a host.

use std::{
    io::ErrorKind,
    path::Path,
    process::{Command, Stdio},
};

use rackferry_text::{file, print};

use super::program;
use crate::{
    args::{Assess, Output},
    assessment::{
        Report,
        file::{BEGINNING, Host, SAMPLE_BYTES},
    },
    exit::{Code, Failure},
    render,
    units::in_millis,
};

const AGENT: &str = "rackferry-agent";

pub fn run(args: &Assess, output: Output) -> Result<Code, Failure> {
    let mut hosts = Vec::new();
    for path in &args.files {
        let text = file::read(path, SAMPLE_BYTES)
            .map_err(|source| Failure::File { path: path.clone(), source })?;
        let wrong = |why| Failure::Usage(format!("{}: {why}", path.display()));
        hosts.push(Host::read(&text, &hosts).map_err(wrong)?);
    }
    if args.files.is_empty() {
        hosts.push(this_host(args)?);
    }
    let report = Report::new(hosts, args.link)?;
    let is_blocked = report.vms.iter().any(|vm| vm.can_move == Some(false));
    let code = if is_blocked { Code::NotFeasible } else { Code::Done };
    super::print(
        output,
        || render::assess::report(&report),
        || render::json::resulting(code, &report),
    );
    Ok(code)
}

fn this_host(args: &Assess) -> Result<Host, Failure> {
    let unwritten = |path: &Path, source| Failure::Write { path: path.to_owned(), source };
    if let Some(path) = &args.out {
        // Sampling may take minutes.
        file::may_save(path, BEGINNING, args.force).map_err(|why| unwritten(path, why))?;
    }
    let text = sample(args)?;
    let host = Host::read(&text, &[])
        .map_err(|why| Failure::Local(format!("output of {AGENT}: {why}")))?;
    if let Some(path) = &args.out {
        file::save(path, &text, BEGINNING, args.force).map_err(|why| unwritten(path, why))?;
    }
    Ok(host)
}

fn sample(args: &Assess) -> Result<String, Failure> {
    let max_ms = in_millis(args.max_time);
    let mut command = Command::new(program(AGENT));
    command.args(["sample", &format!("--cpu={}%", args.cpu), &format!("--max-time={max_ms}ms")]);
    command.args(args.one_dedup_domain.then_some("--one-dedup-domain"));
    let agent = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(|why| {
        Failure::Local(match why.kind() {
            ErrorKind::NotFound => format!(
                "{AGENT} samples a host, and is neither in the folder of rackferry nor in PATH: install it too (it \
                 starts no service without settings), or name files of other hosts"
            ),
            _ => format!("cannot start {AGENT}: {why}"),
        })
    })?;
    print::note(format_args!("Reading this host's VMs with {} % of a core ...", args.cpu,));
    let output = agent.wait_with_output()?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(Failure::Local(format!(
            "cannot sample this host ({}): {}",
            output.status,
            complaint.trim()
        )));
    }
    complaint.lines().for_each(print::note);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
