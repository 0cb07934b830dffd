//! Copies the list of expelled certificates from the log to the TLS layer, on every coordinator.

use rackferry_tls::Tls;

use crate::{
    convert::denial,
    raft::{Applied, Watcher},
};

/// Takes up the list with every change of the log, until the log ends.
pub async fn keep(tls: Tls, applied: Applied, mut metrics: Watcher) {
    let mut known = None;
    loop {
        let records = applied.expelled();
        if known.as_ref() != Some(&records) {
            let ended = tls.expel(records.iter().map(denial));
            if known.is_some() || !records.is_empty() {
                let expelled = records.len();
                tracing::info!(expelled, ended, "the list of expelled certificates is in use");
            }
            known = Some(records);
        }
        if metrics.next().await.is_err() {
            return;
        }
    }
}
