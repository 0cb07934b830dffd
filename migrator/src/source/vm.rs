//! A source session's control of its VM: start, success and failure.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt;
use rackferry_migrator_protocol::session::source::Event;
use rackferry_model::Disruption;
use rackferry_text::causes;
use tokio::io::AsyncWriteExt;
use tokio::task::spawn_blocking;
use tracing::debug;

use super::{Input, Session, pipelines::Pumps, sampler, stream};
use crate::memory::{GuestMemory, MemoryError};
use crate::qmp::RunState;
use crate::sender::pump::PumpError;
use crate::sender::recorder::{FreePages, Recorder};
use crate::stats::timed;
use crate::vm::{LeavingVm, Perform, Performing, Stop, Stopped};

impl Session {
    /// Tells the machine when the VM is stopped.
    pub(super) fn watch_stops(&mut self) {
        let inputs = self.inputs.clone();
        let stays_stopped = self.stays_stopped.clone();
        let mut stops = self.parts.vm.stops();
        self.tasks.spawn(async move {
            while let Some(stop) = stops.next().await {
                let _ = inputs
                    .send(match stop {
                        Stop::Seen => Input::Event(Event::VmStopped),
                        Stop::Suspended => Input::Suspended,
                        Stop::ByOthers(stopped) => does_not_move(stopped, &stays_stopped),
                    })
                    .await;
            }
        });
    }

    pub(super) async fn start_migrate(&mut self) -> Result<(), String> {
        let how = Perform {
            limit_ms: self.stop.limit_ms().into(),
            slows_down: self.spec.options.disruption != Disruption::None,
            channels: self.senders.pipelines.len() as u8,
        };
        let vm = self.parts.vm.clone();
        let Performing { main, channels, memory_bytes, awaits_ack, is_stopped } =
            vm.perform(how).await.map_err(|failure| {
                self.channels_failed = true;
                failure.to_string()
            })?;
        (self.memory_bytes, self.awaits_ack) = (memory_bytes, awaits_ack);
        if !awaits_ack {
            let has_gaps = !channels.is_empty() || self.spec.free_pages == FreePages::Hinted;
            for sender in self.senders.all() {
                sender.flow.bound_first_pass(self.stop.limit_ms(), has_gaps);
            }
        }
        let (read, write) = main.into_split();
        self.return_path = Some(write);
        let Some(out) = self.senders.queue.take() else { return Ok(()) };
        let pump = self.senders.main.pump(read).recording(self.recording.clone());
        let pump = if channels.is_empty() { pump } else { pump.with_channels() };
        let mut pumps = Pumps::default();
        let counters = self.senders.main.counters.clone();
        let pipelines = self.senders.pipelines.iter().zip(self.senders.pipeline_queues.drain(..));
        for (channel, (sender, out)) in channels.into_iter().zip(pipelines) {
            pumps.add(channel, sender, out, self.recording.clone());
        }
        let skimmer = self.skimmer();
        let asked = vm.clone();
        let stays_stopped = self.stays_stopped.clone();
        self.pump = Some(self.spawn(async move {
            let refuses = |state: &RunState| {
                asked.was_stopped(state);
                !is_stopped
            };
            let carried = Box::pin(stream::carry(pump, out, &mut pumps, refuses, skimmer));
            match timed(&counters.input_task, carried).await {
                // Not dropped yet: the channels' holders would start programs during the downtime.
                Ok(None) => std::future::pending().await,
                Err(error @ (PumpError::Opaque(_) | PumpError::Stream(_)))
                    if !error.is_of_qemu() =>
                {
                    Input::Unreadable(error.to_string())
                }
                Ok(Some(state)) => does_not_move((&state).into(), &stays_stopped),
                Err(error) => Input::Trouble(explained(&*asked, error).await),
            }
        }));
        let sampler = sampler::Sampler {
            flows: self.senders.all().map(|sender| sender.flow.clone()).collect(),
            counters: self.senders.all().map(|sender| sender.counters.clone()).collect(),
            pace: self.parts.pace.clone(),
            limit_ms: self.stop.limit_ms(),
        };
        self.tasks.spawn(sampler.run(vm, self.inputs.clone()));
        rackferry_hold::hold!(Copying);
        Ok(())
    }

    /// Hashes the memory of this side.
    pub(super) fn hash_memory(&mut self) {
        let rack = self.parts.rack.clone();
        let by_page = self.verifies_by_page;
        let free_pages = self.spec.free_pages;
        self.look_at_memory(move |memory, recorder| {
            Ok(Event::Hashed(match by_page {
                true => recorder.expected(memory, free_pages)?,
                false => rack.digest_blocks(memory, &recorder.main_memory(memory)?)?,
            }))
        });
    }

    /// Looks for pages that QEMU never sent as they are.
    pub(super) fn find_unsent(&mut self) {
        self.look_at_memory(|memory, recorder| Ok(Event::Recorded(recorder.unsent(memory)?)));
    }

    fn look_at_memory(
        &mut self,
        look: impl FnOnce(&GuestMemory, &Recorder) -> Result<Event, MemoryError> + Send + 'static,
    ) {
        let parts = self.parts.memory.clone().zip(self.recording.clone());
        let looked = async move {
            let (memory, recorder) =
                parts.ok_or("verify mode needs a VM whose memory this agent can read")?;
            let looked = spawn_blocking(move || look(&memory, &recorder)).await;
            let looked = looked.map_err(|error| format!("cannot hash guest memory: {error}"))?;
            looked.map_err(|error| format!("cannot hash guest memory: {}", causes(&error)))
        };
        self.spawn(async { Input::Event(looked.await.unwrap_or_else(Event::Cancel)) });
    }

    /// Waits for the word that everything is sent and the VM stopped for good, for as long as it
    /// takes.
    pub(super) fn await_postmigrate(&mut self) {
        let vm = self.parts.vm.clone();
        self.spawn(async move {
            Input::Event(match vm.moved_out().await {
                Ok(()) => Event::Postmigrate,
                Err(failure) => Event::QemuFailed(failure.to_string()),
            })
        });
    }

    /// Closes QEMU's migration socket and waits until the VM does again what it did before.
    pub(super) fn close_stream(&mut self) {
        self.parts.lender.iter().for_each(|lender| lender.end());
        if let Some(pump) = self.pump.take() {
            pump.abort();
        }
        self.senders.queue = None;
        self.return_path = None;
        let vm = self.parts.vm.clone();
        let inputs = self.inputs.clone();
        let stays_stopped = self.stays_stopped.clone();
        self.tasks.spawn(async move {
            if let Err(failure) = vm.stays(&stays_stopped).await {
                let _ = inputs.send(Input::LeftStopped(failure.to_string())).await;
            }
            let _ = inputs.send(Input::Event(Event::Resumed)).await;
        });
    }

    /// Writes to QEMU's return path. An error shows as the end of the stream as well.
    pub(super) async fn write_return_path(&mut self, bytes: &[u8]) {
        if let Some(path) = &mut self.return_path
            && let Err(error) = path.write_all(bytes).await
        {
            debug!(id = %self.spec.migration_id, %error, "return path");
        }
    }
}

/// Ends the move of a VM that others have stopped.
fn does_not_move(stopped: Stopped, stays_stopped: &AtomicBool) -> Input {
    stays_stopped.store(stopped.stays, Ordering::Relaxed);
    Input::Event(Event::Cancel(stopped.why))
}

/// Why QEMU's stream has ended too early: QEMU's own reason, if it has one.
async fn explained(vm: &dyn LeavingVm, error: PumpError) -> String {
    let why = if error.is_of_qemu() { vm.why_closed().await } else { None };
    why.unwrap_or_else(|| error.to_string())
}
