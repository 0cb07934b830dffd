//! Admission of VMs that a host lists for the first time. Each is a record in the log, so only a
//! limited number is admitted per report; the others follow with later reports.

use rackferry_model::{HostName, control::VmReport};

use super::{Ownership, spec};
use crate::{
    records::{Moment, Record, VmRecord},
    state::{Signal, State},
};

/// New VMs of a host that are taken up at once: more than a host has, also when a cluster begins
/// anew.
const AT_ONCE: u32 = 2000;
/// After that, one in so many nanoseconds.
const ONE_IN_NS: u64 = 100_000_000;

/// New VMs that a host may still bring.
#[derive(Debug)]
pub(crate) struct Allowance {
    left: u32,
    since: Moment,
    /// The allowance was used up, and that was reported.
    reported: bool,
}

impl Allowance {
    fn new(now: Moment) -> Self {
        Self { left: AT_ONCE, since: now, reported: false }
    }

    /// Takes one more, if there is one; true.
    fn take(&mut self, now: Moment) -> bool {
        let more = now.since(self.since) / ONE_IN_NS;
        if more > 0 {
            let more = u32::try_from(more).unwrap_or(u32::MAX);
            self.left = self.left.saturating_add(more).min(AT_ONCE);
            self.since = now;
            self.reported &= self.left < AT_ONCE;
        }
        let taken = self.left > 0;
        self.left = self.left.saturating_sub(1);
        taken
    }
}

impl Ownership {
    /// A VM that is on no record becomes its host's.
    pub(super) fn adopt(&mut self, state: &mut State, host: &HostName, vm: &VmReport) {
        let now = state.now;
        let first_seen = &mut self.first_seen;
        let allowance = first_seen.entry(host.clone()).or_insert_with(|| Allowance::new(now));
        if !allowance.take(now) {
            if !std::mem::replace(&mut allowance.reported, true) {
                let text = format!(
                    "{host} lists more than {AT_ONCE} new VMs: the others are recorded slowly. If it does not have \
                     that many, it may be compromised"
                );
                state.note(true, text);
            }
            return;
        }
        let unknown = |id: &_| !state.store.migrations().contains_key(id);
        let found_in = vm.migration.filter(unknown);
        let new = VmRecord::new(vm.name.clone(), vm.memory_bytes, host.clone(), state.store.next());
        let record = VmRecord { found_in, uuid: vm.uuid.clone(), ..new };
        state.store.put(Record::Vm(record));
        spec::register_spec(state, vm);
        state.raise(Signal::VmChanged(vm.name.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allowance_is_refilled_slowly() {
        let mut allowance = Allowance::new(Moment(0));
        assert_eq!(
            (0..AT_ONCE + 9).filter(|_| allowance.take(Moment(1))).count(),
            AT_ONCE as usize
        );
        let second = Moment(1_000_000_000);
        assert_eq!((0..99).filter(|_| allowance.take(second)).count(), 10);
        let later = Moment(u64::MAX);
        assert_eq!((0..AT_ONCE + 9).filter(|_| allowance.take(later)).count(), AT_ONCE as usize);
    }
}
