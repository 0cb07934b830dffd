//! The file in which libvirt keeps a running domain's state for its next daemon.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quick_xml::DeError;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
pub struct Status {
    monitor: Monitor,
    job: Option<Job>,
    #[serde(default)]
    taint: Vec<Taint>,
}

#[derive(Debug, Deserialize)]
struct Taint {
    #[serde(rename = "@flag")]
    flag: String,
}

#[derive(Debug, Deserialize)]
struct Monitor {
    #[serde(rename = "@path")]
    path: PathBuf,
}

#[derive(Debug, Deserialize)]
struct Job {
    #[serde(rename = "@async")]
    background: String,
}

impl Status {
    pub fn parse(xml: &str) -> Result<Self, DeError> {
        quick_xml::de::from_str(xml)
    }

    /// The socket of QEMU's monitor.
    #[must_use]
    pub fn monitor(&self) -> &Path {
        &self.monitor.path
    }

    /// Somebody has passed a command to QEMU's monitor since the domain's start.
    #[must_use]
    pub fn was_monitor_used(&self) -> bool {
        self.taint.iter().any(|taint| taint.flag == "custom-monitor")
    }

    /// libvirt has not finished the domain's incoming migration.
    #[must_use]
    pub fn is_arriving(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.background == "migration in")
    }
}

/// The live XML in a status file, if its domain is arriving.
#[must_use]
pub fn xml_of_arriving(status: &str) -> Option<&str> {
    Status::parse(status).ok().filter(Status::is_arriving)?;
    live_xml(status)
}

#[must_use]
pub fn live_xml(status: &str) -> Option<&str> {
    status.get(status.find("<domain ")?..status.rfind("</domstatus>")?)
}

#[must_use]
pub fn is_taking_snapshot(status: &str) -> bool {
    // The domain's XML follows, with text of its users.
    status.split_once("<domain ").is_some_and(|(own, _)| own.contains(" async='snapshot'"))
}

/// The position and the tag of a status file's job, if that is an outgoing migration.
#[must_use]
pub fn outgoing_job(status: &str) -> Option<(usize, &str)> {
    // The domain's XML follows, with text of its users.
    let at = status[..status.find("<domain ")?].find("<job ")?;
    let tag = status[at..].split('>').next()?;
    tag.contains(" async='migration out'").then_some((at, tag))
}

/// Whether a source has its migration's job, or is still paused by it and may be locked again.
#[must_use]
pub fn is_leaving(status: &str) -> bool {
    root(status).starts_with("state='paused' reason='migration'") || outgoing_job(status).is_some()
}

#[must_use]
pub fn is_running(status: &str) -> bool {
    root(status).starts_with("state='running'")
}

/// Whether libvirt has resumed a source because its migration failed, and nobody has paused it since.
#[must_use]
pub fn was_resumed_by_rollback(status: &str) -> bool {
    root(status).starts_with("state='running' reason='migration canceled'")
}

/// The state of a domain whose status file has no incoming migration: its name, and libvirt's reason.
/// None while the domain arrives, and for a text that is no status.
#[must_use]
pub fn state_without_arrival(status: &str) -> Option<(&str, &str)> {
    // The domain's XML follows, with text of its users.
    let own = &status[..status.find("<domain ")?];
    let (state, rest) = root(own).strip_prefix("state='")?.split_once("' reason='")?;
    (!own.contains(" async='migration in'")).then_some((state, rest.split_once('\'')?.0))
}

/// The network cards of a status file's domain, each by its address and the name of its tap.
#[must_use]
pub fn cards(status: &str) -> BTreeSet<String> {
    // Text of the domain's users comes before its devices.
    let devices = status.rsplit_once("<devices>").map_or("", |(_, devices)| devices);
    let card = |xml: &str| {
        let xml = xml.split("</interface>").next().unwrap_or(xml);
        let value = |begin| xml.split_once(begin).and_then(|(_, it)| it.split('\'').next());
        ["<mac address='", "<target dev='"].map(|it| value(it).unwrap_or_default()).join(" ")
    };
    devices.split("<interface ").skip(1).map(card).collect()
}

fn root(status: &str) -> &str {
    status.split_once("<domstatus ").map_or("", |(_, root)| root)
}

/// For the tag of a cancelled job, one of the same length by which no daemon resumes the domain.
#[must_use]
pub fn undecided(tag: &str) -> Option<String> {
    const CANCELLED: &str = "'confirm3_cancelled'";
    const UNDECIDED: &str = "'perform3_done'     ";
    tag.contains(CANCELLED).then(|| tag.replace(CANCELLED, UNDECIDED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_card_is_known_by_its_address_and_its_tap() {
        let status = "<domstatus><domain><metadata><devices><interface type='x'/></devices></metadata>\
            <devices><interface type='user'><mac address='1'/></interface>\
            <disk><target dev='vda'/></disk>\
            <interface type='bridge'><mac address='2'/><target dev='vnet0'/></interface></devices>";
        assert_eq!(Vec::from_iter(cards(status)), ["1 ", "2 vnet0"]);
        assert!(cards("").is_empty());
    }

    #[test]
    fn only_libvirts_own_job_is_a_snapshot() {
        let job = "<job type='none' async='snapshot' flags='0x94'/>";
        assert!(is_taking_snapshot(&format!("<domstatus>{job}<domain type='kvm'>")));
        assert!(!is_taking_snapshot(&format!("<domstatus><domain type='kvm'><metadata>{job}")));
    }

    #[test]
    fn only_libvirts_own_cancelled_job_is_rewritten() {
        let tag = "<job type='none' async='migration out' phase='confirm3_cancelled' flags='0x1'";
        let status = format!("<domstatus>{tag}></job><domain type='kvm'>");
        assert_eq!(outgoing_job(&status), Some((11, tag)));
        assert_eq!(outgoing_job(&status.replace(" out", " in")), None);
        assert_eq!(outgoing_job(&format!("<domstatus><domain type='kvm'><metadata>{tag}/>")), None);
        let new = undecided(tag).unwrap();
        assert_eq!((new.len(), undecided(&new)), (tag.len(), None));
    }
}
