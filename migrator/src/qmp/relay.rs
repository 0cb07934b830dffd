//! A monitor that another program owns, and passes commands to. It has no events.

use std::os::fd::OwnedFd;
use std::path::PathBuf;

use serde_json::{Map, Value};

use super::connection::{Ends, RawAnswer, Refusal, Request};
use super::{QemuVersion, Qmp};

impl Qmp {
    /// `relay` gets one command at a time, without an id, and returns QEMU's answer. `name`
    /// appears in messages.
    pub fn through<F: Future<Output = Result<String, String>> + Send>(
        name: PathBuf,
        version: QemuVersion,
        relay: impl Fn(String, Option<OwnedFd>) -> F + Send + Sync + 'static,
    ) -> Self {
        let (ends, mut requests, senders) = Ends::new();
        tokio::spawn(async move {
            let _open = senders;
            while let Some(Request { line, fd, reply, .. }) = requests.recv().await {
                if reply.is_closed() {
                    continue;
                }
                let answer = async {
                    let answer = relay(without_id(&line).map_err(failed)?.to_string(), fd).await;
                    let answer = without_id(answer.map_err(failed)?.as_bytes())
                        .and_then(serde_json::from_value);
                    RawAnswer::result(answer.map_err(failed)?)
                };
                // The caller may have given up.
                let _ = reply.send(answer.await);
            }
        });
        Self::new(name, version, None, ends)
    }
}

/// The other program has ids of its own.
fn without_id(line: &[u8]) -> serde_json::Result<Value> {
    let mut message: Map<String, Value> = serde_json::from_slice(line)?;
    message.remove("id");
    Ok(message.into())
}

fn failed(why: impl ToString) -> Refusal {
    Refusal { class: "Relay".into(), desc: why.to_string() }
}
