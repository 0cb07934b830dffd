//! Injects the faults of a post-copy.

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use rustix::process::{Pid, Signal, kill_process};

use super::{END, Fault, OUTAGE, Tail, folder};
use crate::Host;
use crate::lab::rate::Rate;
use crate::lab::site::Site;
use crate::libvirt::{self, Libvirt};
use crate::trials::carrier::nft;
use crate::trials::faults::strike::qemus;

pub(super) fn killed_agents<'a, 'b>(hosts: &'a [&'b Host; 2], fault: Fault) -> &'a [&'b Host] {
    match fault {
        Fault::SourceAgent | Fault::StoppedGuest | Fault::SourceReset => &hosts[..1],
        Fault::TargetAgent | Fault::TargetDaemons | Fault::OwedAnswer => &hosts[1..],
        Fault::BothAgents => hosts,
        _ => &[],
    }
}

pub(super) fn strike(
    site: &Site,
    libvirts: &mut [Libvirt],
    hosts: [&Host; 2],
    fault: Fault,
) -> Result<()> {
    let target = libvirts.iter_mut().find(|libvirt| libvirt.host == *hosts[1]);
    let kill_agents = || {
        let mut hosts = killed_agents(&hosts, fault).iter();
        hosts.try_for_each(|host| site.agent(&host.name())?.signal(Signal::KILL))
    };
    match fault {
        Fault::Cut => site.lab().core().cut()?,
        Fault::Reset => {
            for [host, other] in [hosts, [hosts[1], hosts[0]]] {
                let rule = format!(
                    "ip saddr {} tcp flags & rst == 0 reject with tcp reset",
                    other.address
                );
                let chain =
                    format!("chain resets {{ type filter hook input priority 0; {rule}; }}");
                nft(host, &format!("table ip fault {{ {chain}; }}"))?;
            }
        }
        Fault::Coordinator => {
            site.coordinators().process(1).context("no coordinator runs")?.signal(Signal::KILL)?
        }
        Fault::Libvirtd => libvirts.iter_mut().for_each(Libvirt::kill_daemon),
        Fault::TargetDaemons => {
            kill_agents()?;
            target.context("no libvirt")?.kill_daemon();
        }
        Fault::OwedAnswer => {
            let target = target.context("no libvirt")?;
            // The first answer comes without a page, so that some are left for the second.
            let pipe = target.disks()?.join("pipe");
            ensure!(Command::new("mkfifo").arg("-m666").arg(&pipe).status()?.success(), "no pipe");
            site.lab().core().shape(Rate(200_000))?;
            restart_during(
                target,
                &format!("pmemsave 0 1 \"{}/pipe\"", libvirt::DISKS),
                || Ok(()),
            )?;
            let _reader = File::options().read(true).write(true).open(pipe)?;
            target.virsh(&["qemu-monitor-command", "busy-1", "--hmp", "info status"])?;
            replace_guard(site, hosts[1])?;
            restart_during(target, "pmemsave 0 0x6000000 \"/dev/null\"", kill_agents)?;
        }
        Fault::Guards => {
            site.lab().core().cut()?;
            let guards = [replace_guard(site, hosts[0])?, replace_guard(site, hosts[1])?];
            libvirts.iter_mut().try_for_each(Libvirt::stop_daemon)?;
            for (host, guard) in hosts.into_iter().zip(guards) {
                site.agent(&host.name())?.signal(Signal::KILL)?;
                thread::sleep(OUTAGE);
                kill_process(guard, Signal::KILL).context("a guard has ended with its agent")?;
            }
        }
        Fault::StoppedGuest => {
            let source = libvirts.iter_mut().find(|libvirt| libvirt.host == *hosts[0]);
            blame_watchdog(site, source.context("no libvirt")?)?;
            kill_agents()?;
        }
        Fault::SourceReset => {
            site.lab().core().cut()?;
            kill_agents()?;
            let source = libvirts.iter_mut().find(|libvirt| libvirt.host == *hosts[0]);
            try_reset(source.context("no libvirt")?)?;
        }
        Fault::Upgrade => {
            site.lab().core().cut()?;
            libvirts.iter_mut().try_for_each(Libvirt::stop_daemon)?;
        }
        Fault::SourceResumed => resume_source(site, hosts)?,
        Fault::SourceQemu | Fault::TargetQemu => {
            // No page arrives while the process is looked for.
            site.lab().core().cut()?;
            let host = hosts[usize::from(fault == Fault::TargetQemu)].name();
            for qemu in qemus(site.lab())?.iter().filter(|qemu| qemu.host == host) {
                kill_process(qemu.pid, Signal::KILL)?;
            }
        }
        Fault::SourceAgent | Fault::TargetAgent | Fault::BothAgents => kill_agents()?,
    }
    Ok(())
}

/// Restarts the libvirt of a lender, which ends its lock, and then tries to reset the lender.
fn try_reset(source: &mut Libvirt) -> Result<()> {
    source.kill_daemon();
    source.start_daemon()?;
    // libvirt answers this when it has taken the domain over.
    source.virsh(&["dommemstat", "busy-1"])?;
    Wait::within(END).try_until("the lender is locked again", || {
        Ok(!source.virsh(&["domjobinfo", "busy-1"])?.contains("None"))
    })?;
    ensure!(source.virsh(&["reset", "busy-1"]).is_err(), "the lender was reset");
    Ok(())
}

/// Resumes the old copy of an own VM in spite of its latch.
fn resume_source(site: &Site, hosts: [&Host; 2]) -> Result<()> {
    site.lab().core().cut()?;
    let vm = folder(site, hosts[0]).join("busy-1");
    let lends = || vm.join("post-copy-lends").exists();
    ensure!(lends(), "the post-copy is over already");
    let order = |command| site.lab().monitor(hosts[0], "busy-1")?.1.human(command);
    ensure!(order("cont")?.contains("dump in process"), "its old copy is not latched");
    let source = qemus(site.lab())?.into_iter().find(|it| it.host == hosts[0].name());
    complete_dump(source.context("the source has no QEMU")?.pid)?;
    // Too short for the agent to see it run.
    order("cont")?;
    order("stop")?;
    let mut log = Tail::of(site.lab(), hosts[0])?;
    site.lab().core().heal()?;
    Wait::within(END).try_until("the source withholds its pages", || {
        Ok(!lends() || log.read()?.contains("may have run on its source"))
    })?;
    let lacks = folder(site, hosts[1]).join("busy-1/post-copy-lacks").exists();
    ensure!(lacks, "the target has got pages of a guest that ran again");
    order("cont")?;
    Wait::within(END).try_until("the source serves no more pages", || Ok(!lends()))?;
    Ok(())
}

/// Lifts a QEMU's latch by reading its pipe, of which QEMU has both ends.
fn complete_dump(qemu: Pid) -> Result<()> {
    let files = fs::read_dir(format!("/proc/{}/fd", qemu.as_raw_nonzero()))?.flatten();
    let pipes = files.filter_map(|file| Some((fs::read_link(file.path()).ok()?, file.path())));
    let pipes = Vec::from_iter(pipes.filter(|(to, _)| to.to_string_lossy().starts_with("pipe:")));
    // Its standard output and error may share a pipe, too.
    let pipes =
        Vec::from_iter(pipes.iter().filter(|(_, fd)| !fd.ends_with("1") && !fd.ends_with("2")));
    let latch = pipes.iter().find(|(to, _)| pipes.iter().filter(|it| it.0 == *to).count() == 2);
    std::io::copy(&mut File::open(&latch.context("QEMU has no latch")?.1)?, &mut std::io::sink())?;
    Ok(())
}

/// Kills libvirt, and leaves the state that it saves after a watchdog's pause. A real watchdog would
/// have to fire in the 0.1 s between the turn to post-copy and the stop.
fn blame_watchdog(site: &Site, source: &mut Libvirt) -> Result<()> {
    source.freeze_daemon()?;
    let file = site.lab().folder().join(source.host.name()).join("libvirt/run/qemu/busy-1.xml");
    let status = fs::read_to_string(&file)?;
    ensure!(status.contains("reason='migration'"), "{status}");
    fs::write(file, status.replace("reason='migration'", "reason='watchdog'"))?;
    source.kill_daemon();
    Ok(())
}

/// Waits until the only guest has exactly one guard of its monitor or status on a host, and not the
/// `old` one.
pub(super) fn guard(site: &Site, host: &Host, old: Option<Pid>) -> Result<Pid> {
    let vm = format!("\0{}\0", folder(site, host).join("busy-1").display());
    let guard = |process: fs::DirEntry| {
        let line = fs::read_to_string(process.path().join("cmdline")).ok()?;
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let is_guard = line.starts_with("rackferry-keep\0")
            && ["\0keep-monitor\0", "\0keep-status\0"].iter().any(|it| line.contains(it));
        (is_guard && line.contains(&vm)).then_some(pid)
    };
    Wait::within(END).retry(|| {
        let found: Vec<_> = fs::read_dir("/proc")?.flatten().filter_map(guard).collect();
        ensure!(found.len() == 1 && Some(found[0]) != old, "guards on {}: {found:?}", host.name());
        Ok(found[0])
    })
}

/// Kills a guard, and gives its successor.
fn replace_guard(site: &Site, host: &Host) -> Result<Pid> {
    let old = guard(site, host, None)?;
    kill_process(old, Signal::KILL)?;
    guard(site, host, Some(old))
}

/// Restarts libvirt while a command blocks QEMU, more often than the monitor's queue has places.
fn restart_during(
    libvirt: &mut Libvirt,
    command: &str,
    first: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let order = ["--connect", &libvirt.uri(), "qemu-monitor-command", "busy-1", "--hmp", command];
    let mut virsh = Command::new("virsh").args(order).stderr(Stdio::null()).spawn()?;
    thread::sleep(4 * OUTAGE);
    ensure!(virsh.try_wait()?.is_none(), "`{command}` does not block QEMU");
    first()?;
    for _ in 0..4 {
        libvirt.kill_daemon();
        libvirt.start_daemon()?;
        libvirt.virsh(&["list"])?;
    }
    Ok(virsh.wait().map(drop)?)
}
