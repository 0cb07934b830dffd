//! A frozen agent would freeze its protected VMs, whose writes wait for it, and the paused VMs that
//! it carries. So the kernel kills it.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use tokio::sync::oneshot;
use tokio::time::sleep;

const FROZEN_AFTER: Duration = Duration::from_secs(20);
const BEAT_EVERY: Duration = Duration::from_secs(1);

/// Armed until the future is dropped.
pub async fn guard() -> Result<!> {
    let (beat, beats) = mpsc::sync_channel(1);
    let (end, mut ended) = oneshot::channel();
    // A timer cannot move between threads.
    thread::Builder::new().name("watchdog".into()).spawn(move || end.send(postpone(&beats)))?;
    loop {
        // One beat that waits is enough.
        let _ = beat.try_send(());
        tokio::select! {
            () = sleep(BEAT_EVERY) => {}
            ended = &mut ended => ended?.context("cannot arm the agent's watchdog")?,
        }
    }
}

fn postpone(beats: &mpsc::Receiver<()>) -> nix::Result<()> {
    let kill = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
    let mut timer = Timer::new(ClockId::CLOCK_MONOTONIC, kill)?;
    let later = Expiration::OneShot(FROZEN_AFTER.into());
    beats.iter().try_for_each(|()| timer.set(later, TimerSetTimeFlags::empty()))
}
