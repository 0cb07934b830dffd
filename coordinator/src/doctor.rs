//! The site's problems: those of the fleet, clocks and devices of hosts, and this coordinator's
//! certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use rackferry_fleet::{Connection, Fleet, HostName};
use rackferry_model::protection::DISK_ERROR;
use rackferry_proto::v1::{CheckReport, CheckSource, Problem, ProblemCode};
use rackferry_tls::{Authorities, Tls};
use tonic::Status;

use crate::{
    clock, convert, driver::Handle, gate::Away, preflight, questions::Question, raft::NodeId,
};

/// VMs looked at in one turn of the driver: others wait for it.
const A_TURN: usize = 4096;
/// Agents asked at a time.
const AGENTS: usize = 64;
/// Agents renew theirs long before; only an admin renews a coordinator's.
const CERTIFICATE_LEFT: Duration = Duration::from_secs(20 * 24 * 3600);

/// What the fleet knows to be amiss, the most urgent first, looked at in as many turns as it takes.
/// Cancel safe.
pub async fn known(handle: &Handle) -> Result<Vec<rackferry_fleet::Problem>, Away> {
    let mut found = Vec::new();
    let mut last = None;
    loop {
        let look =
            move |fleet: &Fleet, _| fleet.problems_behind(last.as_ref(), A_TURN, crate::VERSION);
        let (some, next) = handle.ask(look).await?;
        found.extend(some);
        last = next;
        if last.is_none() {
            rackferry_fleet::Problem::sort(&mut found);
            return Ok(found);
        }
    }
}

/// Everything that is not as it should be, the most urgent first. Cancel safe.
pub async fn problems(handle: &Handle, tls: Option<&Tls>) -> Result<Vec<Problem>, Status> {
    let found = known(handle).await?;
    let mut problems: Vec<Problem> = found.into_iter().map(convert::problem).collect();
    let authorities = tls.map(Tls::authorities).unwrap_or_default();
    let hosts = connected(handle).await?.into_iter();
    let hosts =
        hosts.map(|(host, connection)| host_problems(handle, host, connection, &authorities));
    let hosts = stream::iter(hosts).buffered(AGENTS).collect::<Vec<_>>().await;
    problems.extend(hosts.into_iter().flatten());
    let drained = handle.ask(|fleet, _| fleet.jobs_left_drained()).await?;
    problems.extend(drained.into_iter().map(|(job, why)| {
        Problem {
            code: ProblemCode::JobDrained.into(),
            cause: format!("job {job} was drained for an evacuation, and cannot be resumed: {why}"),
            fix: "mend the program of [jobs], which is called again, or resume the job yourself"
                .to_owned(),
            ..Problem::default()
        }
    }));
    problems.extend(handle.ask(|fleet, _| apart(fleet).collect::<Vec<_>>()).await?);
    problems.extend(tls.and_then(|tls| certificate(tls.expires(), clock::unix())));
    Ok(problems)
}

/// VMs that have not rejoined their groups.
pub fn apart(fleet: &Fleet) -> impl Iterator<Item = Problem> {
    fleet.vms_apart().into_iter().map(|(vm, host, cause)| Problem {
        code: ProblemCode::GroupApart.into(),
        cause,
        host: host.to_string(),
        fix: "read the log of rackferry-guest in the VM; it is fetched back after pauses that grow, or with the next migration of the group"
            .to_owned(),
        vm: vm.to_string(),
        ..Problem::default()
    })
}

async fn connected(handle: &Handle) -> Result<Vec<(HostName, Connection)>, Away> {
    let published = handle.published().await?;
    let hosts = published.hosts().into_iter();
    Ok(hosts.filter_map(|host| Some((host.name.clone(), host.connection?))).collect())
}

/// An agent's clock and CAs, and its VMs' missing devices and disk errors: it reports them when it
/// is asked about no VM.
async fn host_problems(
    handle: &Handle,
    host: HostName,
    connection: Connection,
    site: &Authorities,
) -> Vec<Problem> {
    let question = Question::Source(CheckSource::default());
    let Some(report) = handle.check(connection, question).await else { return Vec::new() };
    let problem = |code: ProblemCode, cause, fix| Problem {
        code: code.into(),
        host: host.to_string(),
        cause,
        fix,
        ..Problem::default()
    };
    let clock = preflight::clock(&report);
    let clock = clock.map(|found| problem(ProblemCode::Clock, found.cause, found.fix));
    let authority = authority(&report, site)
        .map(|(cause, fix)| problem(ProblemCode::Certificate, cause.to_owned(), fix.to_owned()));
    let missing: BTreeMap<_, _> = report.devices_missing.into_iter().collect();
    let missing = missing.into_iter().map(|(vm, why)| {
        let cause = format!("VM {vm} runs without a device of its host: {why}");
        let fix = "mend the device, which the agent tries to attach again and again; or migrate the VM, which gives it another one";
        Problem { vm, ..problem(ProblemCode::DeviceMissing, cause, fix.to_owned()) }
    });
    let paused = report.disk_errors.into_iter().map(|vm| {
        let fix = format!(
            "free space on its storage, or repair that; then on {host}: rackferry-agent vm resume {vm}"
        );
        Problem { vm, ..problem(ProblemCode::Halted, DISK_ERROR.to_owned(), fix) }
    });
    clock.into_iter().chain(authority).chain(missing).chain(paused).collect()
}

/// Why the CA that is being replaced is still needed for a host, and what to do.
fn authority(host: &CheckReport, site: &Authorities) -> Option<(&'static str, &'static str)> {
    let new = site.successor()?;
    if host.authorities.is_empty() {
        return Some((
            "a CA is being replaced, and its agent is of a version that does not say which CAs it trusts",
            "update its agent; or compare ca.pem in its tls.dir, and have it join again for a certificate of the new CA",
        ));
    }
    if !host.authorities.iter().any(|trusted| trusted == new) {
        return Some((
            "it does not trust the site's new CA",
            "copy the ca.pem that has both CAs into its tls.dir before any coordinator gets a certificate of the new one",
        ));
    }
    // Agents renew once the coordinators have the new CA's key.
    (site.own == new && host.authority != new).then_some((
        "its certificate is of the CA that is being replaced",
        "its agent renews it within an hour; leave the old CA in every ca.pem until then",
    ))
}

/// A coordinator that does not answer the leader: one more, and there may be no majority.
pub fn coordinator_away(id: NodeId, addr: &str) -> Problem {
    Problem {
        code: ProblemCode::CoordinatorAway.into(),
        cause: format!("coordinator {id} at {addr} does not answer the leader"),
        fix: format!(
            "start it again before another one is restarted; if it does not come back: rackferry cluster remove {id}"
        ),
        ..Problem::default()
    }
}

/// The own certificate, if it ends soon; `expires` in seconds of Unix.
fn certificate(expires: i64, now: Duration) -> Option<Problem> {
    let left = Duration::from_secs(u64::try_from(expires).unwrap_or_default()).saturating_sub(now);
    (left < CERTIFICATE_LEFT).then(|| Problem {
        code: ProblemCode::Certificate.into(),
        cause: format!("the coordinator's certificate expires in {}", rackferry_model::counted(left.as_secs() / 86_400, "day")),
        fix: "on the machine with the CA: rackferry issue coordinator NAME --ca DIR; then copy the new folder to the coordinator's tls.dir"
            .to_owned(),
        ..Problem::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_that_need_the_old_ca_are_named() {
        let site = |trusted: &[&str], own: &str| Authorities {
            trusted: trusted.iter().map(|&one| one.to_owned()).collect(),
            own: own.to_owned(),
        };
        let host = |trusted: &[&str], own: &str| CheckReport {
            authorities: trusted.iter().map(|&one| one.to_owned()).collect(),
            authority: own.to_owned(),
            ..CheckReport::default()
        };
        let both = &["new", "old"];
        for (site, host, cause) in [
            // Nothing is replaced.
            (site(&["old"], "old"), host(&["old"], "old"), None),
            (site(&[], ""), host(&[], ""), None),
            (site(&["new"], "new"), host(both, "new"), None),
            // The new CA is made known.
            (site(both, "old"), host(&["old"], "old"), Some("does not trust")),
            (site(both, "old"), host(both, "old"), None),
            (site(both, "old"), host(&[], ""), Some("does not say")),
            // Certificates are issued anew.
            (site(both, "new"), host(both, "old"), Some("its certificate is of the CA")),
            (site(both, "new"), host(both, "new"), None),
        ] {
            let found = authority(&host, &site).map(|(cause, _)| cause);
            let fits = match (found, cause) {
                (Some(found), Some(cause)) => found.contains(cause),
                (found, cause) => found == cause,
            };
            assert!(fits, "{site:?} {host:?}: {found:?}");
        }
    }

    #[test]
    fn a_certificate_that_ends_soon_is_told() {
        let now = Duration::from_secs(1_000_000_000);
        let in_days = |days: i64| certificate(1_000_000_000 + days * 86_400, now);
        assert_eq!(in_days(21), None);
        assert!(in_days(3).unwrap().cause.contains("in 3 days"));
        assert!(in_days(-3).unwrap().cause.contains("in 0 days"));
        assert!(certificate(-1, now).is_some());
    }
}
