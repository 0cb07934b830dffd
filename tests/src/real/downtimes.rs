//! Downtimes by QEMU's own events: one measure for every way to migrate a domain.

use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;

use super::Hosts;
use crate::lab::Lab;
use crate::libvirt::Libvirt;
use crate::procs::Process;

const LOG: &str = "qemu-events";

/// Follows the QEMUs of all hosts, which have one clock.
pub struct Downtimes<'a> {
    lab: &'a Lab,
    _listeners: Vec<Process>,
}

impl<'a> Downtimes<'a> {
    pub fn listen(hosts: &Hosts<'a>) -> Result<Self> {
        let lab = hosts.lab();
        let libvirts = lab.hosts().iter().map(|host| hosts.libvirts().of(host));
        Self::of(lab, libvirts.collect::<Result<Vec<_>>>()?)
    }

    pub fn of<'b>(lab: &'a Lab, all: impl IntoIterator<Item = &'b Libvirt<'b>>) -> Result<Self> {
        let listen = |libvirt: &Libvirt<'_>| {
            let mut virsh = Command::new("stdbuf");
            virsh.args(["--output=L", "virsh", "--connect", &libvirt.uri()]);
            virsh.args(["qemu-monitor-event", "--loop", "--regex", "--event=^(STOP|RESUME)$"]);
            lab.spawn(&libvirt.host, LOG, virsh.env("LC_ALL", "C"))
        };
        Ok(Self { lab, _listeners: all.into_iter().map(listen).collect::<Result<_>>()? })
    }

    /// From the last time that a domain stopped until it ran again.
    pub fn last_ms(&self, domain: &str) -> Option<f64> {
        last_ms(&self.lab.printed(LOG), domain)
    }

    pub fn last_stop(&self, domain: &str) -> Option<SystemTime> {
        Some(UNIX_EPOCH + Duration::from_secs_f64(last(&self.lab.printed(LOG), domain, "STOP")?))
    }
}

fn last(events: &str, domain: &str, event: &str) -> Option<f64> {
    let event = format!("event {event} at ");
    let of_domain = format!(" for domain '{domain}'");
    let time = |line: &str| line.strip_prefix(&event)?.split_once(&of_domain)?.0.parse().ok();
    events.lines().filter_map(time).reduce(f64::max)
}

fn last_ms(events: &str, domain: &str) -> Option<f64> {
    let seconds = last(events, domain, "RESUME")? - last(events, domain, "STOP")?;
    (seconds > 0.0).then_some(seconds * 1e3)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_downtime_lasts_from_the_stop_to_the_next_resume() {
        let events = "event RESUME at 1.000000 for domain 'a': <null>\n\
                      event RESUME at 2.000000 for domain 'b': <null>\n\
                      event STOP at 5.250000 for domain 'a': <null>\n\
                      event STOP at 5.300000 for domain 'b': <null>\n\
                      event RESUME at 5.500000 for domain 'a': <null>\n";
        assert_eq!(["a", "b"].map(|domain| super::last_ms(events, domain)), [Some(250.0), None]);
    }
}
