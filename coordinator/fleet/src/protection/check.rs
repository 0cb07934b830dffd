//! What `protect` would do with a VM, as far as the fleet knows. Changes nothing.

use rackferry_model::{HostName, VmName, protection::ProtectionMode};

pub use super::place::Hindrance;
use super::{DOUBLINGS, ProtectRequest, place, requests};
use crate::{refusal::Refusal, state::State};

#[derive(Clone, Debug)]
pub struct ProtectionCheck {
    pub mode: ProtectionMode,
    /// Why the fleet itself would refuse.
    pub obstacle: Option<Hindrance>,
    /// The hosts that would be asked for a backup, in that order.
    pub hosts: Vec<HostName>,
    /// An allowed host that has its backup already.
    pub backup: Option<HostName>,
}

pub(crate) fn check(
    state: &State,
    vm: &VmName,
    places: &[String],
    mode: Option<ProtectionMode>,
) -> ProtectionCheck {
    let request =
        ProtectRequest { vm: vm.clone(), places: places.to_vec(), mode, budget_percent: None };
    let mode = mode.unwrap_or_default();
    let mut check = ProtectionCheck { mode, obstacle: None, hosts: Vec::new(), backup: None };
    let hindrance = |why: String| place::unhindered(state, vm).err().unwrap_or(Hindrance::new(why));
    let record = match requests::wanted(state, request) {
        Ok(record) => record,
        Err(Refusal::Unprotectable(_, why)) => {
            return ProtectionCheck { obstacle: Some(hindrance(why)), ..check };
        }
        Err(other) => {
            return ProtectionCheck { obstacle: Some(Hindrance::new(other.to_string())), ..check };
        }
    };
    let mut allowed = place::allowed(state, &record);
    check.mode = record.mode;
    check.backup = record.pair.iter().map(|it| it.backup.clone()).find(|it| allowed.contains(it));
    while check.backup.is_none() && check.hosts.len() < DOUBLINGS {
        match place::choose(state, &record, &allowed) {
            Ok(host) => {
                allowed.retain(|other| *other != host);
                check.hosts.push(host);
            }
            Err(why) => {
                check.obstacle = check.hosts.is_empty().then(|| hindrance(why));
                break;
            }
        }
    }
    check
}
