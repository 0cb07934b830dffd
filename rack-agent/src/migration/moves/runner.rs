//! Runs the slow steps that come before a source session: the coordinator hears how far each is,
//! and can cancel it.

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Result, bail};
use rackferry_agent_core::{Event, MigrationId, SourceWord};
use rackferry_migrator::source::Command;
use rackferry_model::control::Progress;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::backend::DiskCounters;
use crate::migration::convert;
use crate::migration::inputs::{Inputs, SESSION_QUEUE};

/// The coordinator hears so often of a step that goes on.
pub const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Holds the commands of one migration until its session takes them.
pub struct StepRunner {
    inputs: Inputs,
    id: MigrationId,
    commands: mpsc::Receiver<Command>,
    /// The command that has come for the session. It can only say that the VM is to stop soon.
    early: Option<Command>,
}

impl StepRunner {
    pub fn new(inputs: Inputs, id: MigrationId, commands: mpsc::Receiver<Command>) -> Self {
        Self { inputs, id, commands, early: None }
    }

    /// Runs a step that sends nothing, so that `left_bytes` stay to be sent.
    pub fn wait<T>(
        &mut self,
        step: impl Future<Output = Result<T>>,
        left_bytes: u64,
    ) -> impl Future<Output = Result<T>> {
        self.run(Box::pin(step), move || Progress::none(left_bytes))
    }

    /// Runs a step that copies disks or files. `progress` says how far the migration is when so
    /// many of their bytes are copied.
    pub fn copy<T>(
        &mut self,
        step: impl Future<Output = Result<T>>,
        counters: &DiskCounters,
        progress: impl Fn(u64) -> Progress,
    ) -> impl Future<Output = Result<T>> {
        let mut wire_bytes = 0;
        self.run(Box::pin(step), move || {
            let totals = counters.totals();
            let before = std::mem::replace(&mut wire_bytes, totals.wire_bytes);
            Progress {
                send_bytes_per_second: totals.wire_bytes - before,
                counters: convert::counters(&totals),
                ..progress(totals.disk_data_bytes)
            }
        })
    }

    /// A cancel drops the step, and its reason becomes the error.
    async fn run<T>(
        &mut self,
        mut step: Pin<Box<impl Future<Output = Result<T>>>>,
        mut progress: impl FnMut() -> Progress,
    ) -> Result<T> {
        loop {
            tokio::select! {
                result = &mut step => return result,
                () = sleep(REPORT_EVERY) => {
                    let word = SourceWord::Progress(progress());
                    self.inputs.happened(Event::SourceSaid(self.id, word)).await;
                }
                command = self.commands.recv() => match command {
                    Some(Command::Cancel(why)) => bail!(why),
                    Some(command) => self.early = Some(command),
                    None => bail!("the agent is ending"),
                },
            }
        }
    }

    /// The commands for the session. One that has come during a step is the first.
    pub fn into_commands(self) -> mpsc::Receiver<Command> {
        let Self { commands: mut later, early, .. } = self;
        if early.is_none() {
            return later;
        }
        let (sender, commands) = mpsc::channel(SESSION_QUEUE);
        tokio::spawn(async move {
            let mut next = early;
            while let Some(command) = next
                && sender.send(command).await.is_ok()
            {
                next = later.recv().await;
            }
        });
        commands
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use rackferry_migrator::stats::Counters;

    use super::*;
    use crate::migration::inputs::Input;

    fn runner() -> (StepRunner, mpsc::Sender<Command>, mpsc::Receiver<Input>) {
        let (inputs, heard) = Inputs::new();
        let (orders, commands) = mpsc::channel(SESSION_QUEUE);
        (StepRunner::new(inputs, MigrationId(1), commands), orders, heard)
    }

    async fn lasts(time: Duration) -> Result<()> {
        sleep(time).await;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancel_ends_a_step_with_its_reason() {
        let (mut runner, orders, _heard) = runner();
        orders.try_send(Command::Cancel("too late".to_owned())).unwrap();
        let error = runner.wait(pending::<Result<()>>(), 0).await.unwrap_err();
        assert_eq!(error.to_string(), "too late");
        drop(orders);
        assert!(runner.wait(pending::<Result<()>>(), 0).await.is_err(), "the agent has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_that_came_early_is_the_first_of_the_session() {
        let (mut runner, orders, _heard) = runner();
        orders.try_send(Command::ForceSwitchover).unwrap();
        for _ in 0..2 {
            runner.wait(lasts(REPORT_EVERY / 2), 0).await.unwrap();
        }
        orders.try_send(Command::SlotGranted).unwrap();
        let mut commands = runner.into_commands();
        assert!(matches!(commands.recv().await, Some(Command::ForceSwitchover)));
        assert!(matches!(commands.recv().await, Some(Command::SlotGranted)));
        drop(orders);
        assert!(commands.recv().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_reports_what_was_sent_since_its_last_report() {
        let (mut runner, _orders, mut heard) = runner();
        let connection = Arc::<Counters>::default();
        let counters = DiskCounters::default();
        counters.add(connection.clone());
        let step = async {
            connection.wire_bytes.fetch_add(30, Ordering::Relaxed);
            sleep(REPORT_EVERY * 3 / 2).await;
            connection.wire_bytes.fetch_add(5, Ordering::Relaxed);
            lasts(REPORT_EVERY).await
        };
        runner.copy(step, &counters, |_| Progress::none(9)).await.unwrap();
        let mut rates = Vec::new();
        while let Ok(Input::Event(Event::SourceSaid(_, SourceWord::Progress(said)))) =
            heard.try_recv()
        {
            rates.push(said.send_bytes_per_second);
        }
        assert_eq!(rates, [30, 5]);
    }
}
