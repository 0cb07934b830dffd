//! Installations of agents: only one may speak for a host.
//!
//! What an agent does not list proves that it is gone only if the agent would know of it. One that
//! was cloned with the name and the certificate of another host does not, nor does one with a new
//! state directory. So a host's first installation is written down, and another one is refused
//! until the host is declared dead, or is silent and has nothing to lose.

use crate::{Fleet, Hello, HostName, Installation, MigrationRecord, Moment, Refusal};

/// How long an installation that is not heard counts as there, in nanoseconds: it dials again
/// within seconds.
const THERE_NS: u64 = 60_000_000_000;

impl Fleet {
    /// Lets an agent speak for its host, or says why not; then what is known of the host stays as
    /// it is.
    pub fn admit(&mut self, hello: &Hello, now: Moment) -> Result<(), Refusal> {
        let Some(record) = self.store.hosts().get(&hello.host) else { return Ok(()) };
        let known = record.installation.as_ref().zip(hello.installation.as_ref());
        let same = known.is_none_or(|(known, this)| known == this);
        let refusal = match (same, record.declared_dead) {
            (true, false) | (false, true) => return Ok(()),
            // Also one that does not say which it is may be the one that was declared dead.
            (true, true) => Refusal::DeclaredDead(hello.host.clone()),
            (false, false) if planted!(self, ClonesAdmitted) => return Ok(()),
            (false, false) if self.is_vacant(&hello.host, now) => return Ok(()),
            (false, false) => Refusal::Installation(hello.host.clone()),
        };
        let this = hello.installation.clone().unwrap_or_else(|| Installation::new("unnamed"));
        let seen =
            self.ownership.refused_installations.insert(hello.host.clone(), (this.clone(), now));
        if seen.is_none_or(|(before, at)| before != this || now.since(at) > THERE_NS) {
            self.note(true, format!("refused an agent with installation {this}: {refusal}"));
            self.begin(now);
            self.refused_agent(&hello.host, &refusal);
        }
        Err(refusal)
    }

    /// Whether a host was installed anew, for all that is known: its agent is silent, and had
    /// neither VMs nor a copy of one that another installation would have to know of.
    fn is_vacant(&self, host: &HostName, now: Moment) -> bool {
        let silent = self.ownership.silent_since.get(host);
        let index = self.store.index();
        let takes_part = |one: &MigrationRecord| one.source == *host || one.target == *host;
        silent.is_some_and(|&since| now.since(since) > THERE_NS)
            && index.vms_of_host(host).next().is_none()
            && !self
                .store
                .migrations()
                .values()
                .any(|one| takes_part(one) && (one.is_active() || self.is_loss(one.id)))
    }

    /// Hosts that another installation than theirs wants to speak for.
    pub(crate) fn refused_installations(&self) -> impl Iterator<Item = (&HostName, &Installation)> {
        let there = |at: Moment| self.now.since(at) <= THERE_NS;
        let refused_installations = self.ownership.refused_installations.iter();
        refused_installations
            .filter(move |(_, (_, at))| there(*at))
            .map(|(host, (this, _))| (host, this))
    }
}
