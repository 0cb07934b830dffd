//! Passes QEMU's stream to the sender, unless it reports that the VM was not running.

use rackferry_migrator_protocol::stream::{Item, StoredState};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;

use super::pipelines::Pumps;
use crate::postcopy::Skimmer;
use crate::qmp::RunState;
use crate::sender::pump::{Parsed, Pump, PumpError};

/// Runs until QEMU closes its socket. Returns the state of a VM that did not run, if the caller
/// `refuses` that.
///
/// A VM that others have stopped has nothing dirty, so QEMU ends its copy at once, whatever holds
/// it. The target does not get the piece that says so, and cannot load the VM.
pub(super) async fn carry(
    mut pump: Pump<impl AsyncRead + Unpin>,
    out: mpsc::Sender<Parsed>,
    pipelines: &mut Pumps,
    refuses: impl Fn(&RunState) -> bool,
    mut skimmer: Option<Skimmer>,
) -> Result<Option<RunState>, PumpError> {
    let mut stored = None;
    loop {
        if let Some(skimmer) = &mut skimmer {
            skimmer.before_piece().await;
        }
        let next = pump.next_sifted(|blocks, buf, items| {
            skimmer.as_mut().is_some_and(|it| it.sift(blocks, buf, items))
        });
        let piece = tokio::select! {
            piece = next => piece?,
            error = pipelines.failure() => return Err(error),
        };
        let Some(mut piece) = piece else { return Ok(None) };
        if let Some(state) = stopped_state(&mut stored, &piece).filter(&refuses) {
            return Ok(Some(state));
        }
        if let Some(skimmer) = &mut skimmer {
            let told = skimmer.after_piece(&piece.items).await;
            told.map_err(|error| PumpError::Postcopy(error.to_string()))?;
        }
        if !pipelines.is_empty() {
            if !pump.blocks().is_empty() {
                pipelines.start(pump.blocks());
            }
            let is_end = |item: &Item| matches!(item, Item::RamEnd | Item::Fallback { .. });
            if let Some(end) = piece.items.iter().position(is_end) {
                if let Item::Fallback { reason, .. } = &piece.items[end] {
                    return Err(PumpError::Opaque(reason.to_string()));
                }
                // What precedes the end must not wait: the pipelines may need its blocks.
                let rest = piece.split_off(end);
                let last = *pump.interval().borrow();
                out.send(std::mem::replace(&mut piece, rest))
                    .await
                    .map_err(|_| PumpError::Ended)?;
                pipelines.finish(last).await?;
            }
        }
        out.send(piece).await.map_err(|_| PumpError::Ended)?;
    }
}

fn stopped_state(stored: &mut Option<StoredState>, piece: &Parsed) -> Option<RunState> {
    piece.items.iter().find_map(|item| match item {
        Item::RamEnd => {
            *stored = Some(StoredState::default());
            None
        }
        Item::Bytes { range, .. } => {
            let states = stored.as_mut()?.push(&piece.buf.bytes()[range.clone()]);
            states.iter().map(|name| RunState::from_name(name)).find(|state| !state.is_live())
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::sender::stop_tests::stream;

    /// QEMU completes at once if others have stopped the VM, and only its last section tells that
    /// from the stop of a move.
    #[tokio::test]
    async fn what_says_that_a_vm_did_not_run_is_not_passed_on() {
        for (state, ran) in
            [("running", true), ("suspended", true), ("paused", false), ("io-error", false)]
        {
            let mut section = b"\x04\0\0\0\x28\x0bglobalstate\0\0\0\0\0\0\0\x01".to_vec();
            section.extend_from_slice(&(state.len() as u32 + 1).to_be_bytes());
            section.extend_from_slice(state.as_bytes());
            section.resize(129, 0);
            let stream = [stream(2), section].concat();
            let pump = Pump::new(&stream[..], Arc::default(), None, Arc::default(), Arc::default());
            let (out, _queue) = mpsc::channel(8);
            let ended = carry(pump, out, &mut Pumps::default(), |_| true, None).await.unwrap();
            assert_eq!(ended.as_ref().map(RunState::name), (!ran).then_some(state));
        }
    }
}
