//! Policy checks and the sandbox of a VM that starts here.

use std::collections::HashSet;

use tracing::warn;

use crate::host::user::User;
use crate::policy::Breach;
use crate::spec::VmSpec;
use crate::vm::error::blocking;
use crate::vm::{Supervisor, VmError};

/// How a QEMU is held.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    /// What it runs as, if not as the agent does.
    pub(super) user: Option<User>,
    /// In its seccomp sandbox.
    pub(super) sandbox: bool,
}

impl Supervisor {
    /// Asks the host's policy; true if the VM's QEMU is to be confined. Where the host has no
    /// policy, a spec may have what it names: it gets a warning, and a QEMU that has to reach for
    /// it by itself runs with the agent's rights, as it did before there were policies.
    pub(crate) async fn is_confined(&self, spec: &VmSpec) -> Result<bool, VmError> {
        let name = || spec.name().to_owned();
        let breaches = self.breaches(spec).await;
        let breaches = breaches.map_err(|unseen| VmError::Unseen { name: name(), unseen })?;
        let policy = &self.config.policy;
        if policy.is_enforced {
            let first = breaches.into_iter().next();
            return first.map_or(Ok(true), |breach| Err(VmError::Policy { name: name(), breach }));
        }
        for breach in &breaches {
            warn!(vm = spec.name(), "{}; {}", breach.without_policy(), breach.fix());
        }
        Ok(!breaches.iter().any(Breach::is_reached_by_qemu))
    }

    /// How the QEMU of a VM is held that has its place in the table.
    pub(super) async fn hold(&self, spec: &VmSpec, confined: bool) -> Result<Hold, VmError> {
        if !confined {
            return Ok(Hold { user: None, sandbox: false });
        }
        Ok(Hold { user: self.user_for(spec).await?, sandbox: self.config.policy.sandbox })
    }

    /// A user that no other QEMU of this host runs as; none if QEMUs run as the agent does.
    async fn user_for(&self, spec: &VmSpec) -> Result<Option<User>, VmError> {
        let Some(range) = self.config.qemu_uids.in_force() else { return Ok(None) };
        // Those of other agents, too, and of QEMUs whose folder is lost.
        let living = blocking(move || Ok(range.living())).await?;
        let name = spec.name();
        let mut table = self.table.lock();
        let taken: HashSet<u32> = table.values().filter_map(|entry| entry.uid).collect();
        let taken = |uid| living.contains(&uid) || taken.contains(&uid);
        let uid = range.pick(&(self.state.installation(), name), taken);
        let uid = uid.ok_or_else(|| VmError::NoUid { name: name.to_owned() })?;
        table.entry(name.to_owned()).or_default().uid = Some(uid);
        Ok(Some(User::of(uid, spec.needs().kvm)))
    }
}
