//! A session while its VM is stopped: who has stopped it, and how long that may last.

use std::time::Instant;

use rackferry_migrator_protocol::session::convergence::UNBOUNDED_MS;
use rackferry_migrator_protocol::session::patience::{GLANCE_EVERY, Glance, Patience, Wait};
use rackferry_migrator_protocol::session::source::{Event, Phase};
use rackferry_model::Disruption;
use tracing::info;

use super::{Input, Session};
use crate::sender::Sender;

impl Session {
    /// The VM is stopped: everything that it waits for goes first.
    pub(super) async fn hurry(&mut self) {
        self.stopped_at = Some(Instant::now());
        self.stop_parts.begin();
        self.senders.hurry().await;
        self.parts.precedence.begin();
        let hashed = self.parts.memory.as_ref().filter(|_| self.spec.options.verify);
        let timeout = self.stop.load_timeout(hashed.map_or(0, |memory| memory.bytes()));
        let accepts_flush = self.spec.options.disruption == Disruption::Allow
            || self.stop.limit_ms() == UNBOUNDED_MS;
        self.patience = Some(Patience::new(timeout, accepts_flush));
        self.later(GLANCE_EVERY, Input::Glance);
    }

    /// Whether a stop at this moment begins a last pass that the commit may overlap. A long pause
    /// stays open to a cancel, and mirrors of disks end after the load. A QEMU that is held, or far
    /// from its end, was stopped by others.
    pub(super) fn commits_early(&self) -> bool {
        self.stop.is_short()
            && self.parts.finish_disks.is_none()
            && (self.valve_open || !self.awaits_ack && !self.stop.is_far())
    }

    /// Somebody else has paused the VM. The rest is copied, however long that takes.
    pub(super) async fn suspended(&mut self) {
        info!(id = %self.spec.migration_id, "somebody else has paused the VM");
        self.event(Event::VmStopped).await;
        self.patience.iter_mut().for_each(Patience::suspend);
        if !self.valve_open && *self.machine.phase() == Phase::Switching {
            self.open_valve().await;
        }
        // Such a pause may take minutes, in which other VMs need the processors too.
        self.parts.precedence.end();
    }

    /// Looks whether the load is overdue; the event that says so.
    pub(super) fn glance(&mut self) -> Option<Event> {
        let at = self.stopped_at.filter(|_| *self.machine.phase() == Phase::Switching)?.elapsed();
        let is_idle = |Sender { flow, .. }: &Sender| {
            flow.link().0 == 0 && flow.queued() == 0 && flow.is_settled()
        };
        let awaits_qemu =
            self.senders.main.flow.memory_ended().is_none() && self.senders.all().all(is_idle);
        let sent_bytes = self.senders.all().map(|it| it.counters.totals().wire_bytes).sum();
        match self.patience.as_mut()?.glance(Glance { at, awaits_qemu, sent_bytes }) {
            Wait::Again(pause) => {
                self.later(pause, Input::Glance);
                None
            }
            Wait::TargetLate => Some(Event::LoadOverdue),
            Wait::QemuLate => {
                // A QEMU with other barriers would look the same.
                self.channels_failed = true;
                Some(Event::Cancel(qemu_is_late(&self.spec.written_disks)))
            }
        }
    }
}

fn qemu_is_late(disks: &[String]) -> String {
    let late = "the source's QEMU did not send the paused VM in time";
    if disks.is_empty() {
        return format!("{late}: see whether it or libvirt hangs");
    }
    format!(
        "{late}. It first flushes its disks, so their storage is probably slow: {}. To accept such \
         a pause: --disruption allow",
        disks.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::qemu_is_late;

    #[test]
    fn a_late_qemu_is_explained_by_its_disks() {
        let said = qemu_is_late(&["/srv/a.img".into(), "vdb (rbd vms/db)".into()]);
        assert!(said.contains("slow: /srv/a.img, vdb (rbd vms/db)."), "{said}");
        assert!(!qemu_is_late(&[]).contains("disks"));
    }
}
