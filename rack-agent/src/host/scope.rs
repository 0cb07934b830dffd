//! Scopes of systemd for processes that must outlive the agent: `systemctl kill` signals everything
//! in the control group of a service.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_hook::oom;
use rackferry_migrator::channel::Channel;
use rackferry_migrator::precedence::Need;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::process::Process;
use crate::metrics::Fallback;

const CALL: &str = "call org.freedesktop.systemd1 /org/freedesktop/systemd1 \
                    org.freedesktop.systemd1.Manager StartTransientUnit ssa(sv)a(sa(sv))";
const LIMIT: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The agent looks so often whether a VM that has stayed in its service still lives.
const LOOK_AT_STAYER: Duration = Duration::from_secs(5);
/// All VMs are adopted at once, and the bus limits the connections of a user.
static CALLS: Semaphore = Semaphore::const_new(16);

/// Takes a QEMU that this agent or an earlier one has started out of the service, and out of its
/// protection from the OOM killer. The package's `no-vms` knows the scope's name.
pub async fn for_vm(name: &str, pid: u32) {
    if let Err(error) = oom::unprotect(pid) {
        report(Fallback::OomScore, name, pid, &error.into());
    }
    if let Err(error) = enter(&format!("rackferry-vm-{name}-{pid}.scope"), pid).await {
        report(Fallback::NoScope, name, pid, &error);
        // This guest shares the service's CPU weight, which no copy may lower therefore.
        let need = Need::urgent();
        tokio::spawn(async move {
            while Process::of(pid).may_live() {
                sleep(LOOK_AT_STAYER).await;
            }
            drop(need);
        });
    }
}

/// Takes the holders of multifd channels out of the service, without delaying the migration.
pub fn for_channel_holders(channels: &[Channel]) {
    for pid in channels.iter().filter_map(Channel::holder) {
        tokio::spawn(for_guard("channel", pid));
    }
}

/// Takes a process that must outlive the agent, such as the guard of a QEMU's monitor, out of the service.
pub async fn for_guard(of: &str, pid: u32) {
    if let Err(error) = enter(&format!("rackferry-{of}-{pid}.scope"), pid).await {
        report(Fallback::NoScope, "", pid, &error.context(format!("the guard of a {of}")));
    }
}

fn report(kind: Fallback, vm: &str, pid: u32, error: &anyhow::Error) {
    if Process::of(pid).may_live() {
        kind.report(vm, format!("{error:#}"));
    }
}

async fn enter(scope: &str, pid: u32) -> Result<()> {
    // In another PID namespace than systemd's, the pid would name another process there.
    if !rustix::process::geteuid().is_root() || Process::of(1).name()? != "systemd" {
        return Ok(());
    }
    let groups = || Process::of(pid).control_groups();
    let before = groups()?;
    let Some(service) = service(&before) else { return Ok(()) };
    let moved = async {
        start(scope, service, pid).await?;
        // The call has only queued a job.
        while Process::of(pid).may_live() && !groups()?.contains(scope) {
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    };
    timeout(LIMIT, moved).await.with_context(|| format!("systemd has not started {scope}"))?
}

async fn start(scope: &str, service: &str, pid: u32) -> Result<()> {
    let properties: [&[&str]; 4] = [
        &["PIDs", "au", "1", &pid.to_string()],
        &["Slice", "s", "machine.slice"],
        &["CollectMode", "s", "inactive-or-failed"],
        // At a shutdown the agent ends first, so that it does not act on the end of its VMs.
        &["Before", "as", "1", service],
    ];
    let mut call = Command::new("busctl");
    call.args(CALL.split(' ')).args([scope, "fail", &properties.len().to_string()]);
    call.args(properties.concat()).arg("0").stdin(Stdio::null()).kill_on_drop(true);
    let _turn = CALLS.acquire().await?;
    let output = call.output().await.context("cannot run busctl")?;
    ensure!(output.status.success(), "busctl: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// The unit of a process with this `/proc/PID/cgroup`, if that is a service.
fn service(groups: &str) -> Option<&str> {
    let line = groups.lines().find(|it| it.contains(":name=systemd:") || it.starts_with("0::"))?;
    let unit = line.rsplit('/').find(|it| it.ends_with(".service") || it.ends_with(".scope"))?;
    unit.ends_with(".service").then_some(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_processes_of_a_service_need_a_scope() {
        for (groups, unit) in [
            ("0::/system.slice/a.service\n", Some("a.service")),
            ("0::/system.slice/a.service/part\n", Some("a.service")),
            ("2:cpu:/\n1:name=systemd:/system.slice/a.service\n0::/\n", Some("a.service")),
            ("0::/machine.slice/rackferry-vm-a.service-7.scope\n", None),
            ("0::/user.slice/user@0.service/app.slice/terminal.scope\n", None),
            ("0::/\n", None),
        ] {
            assert_eq!(service(groups), unit, "{groups}");
        }
    }
}
