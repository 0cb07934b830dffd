//! The migration socket of an arriving VM's QEMU: the rebuilt stream in, the return path out.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use rackferry_migrator_protocol::session::target::Event;
use rackferry_migrator_protocol::stream::return_path::{Message, ReturnPathParser};
use tokio::io::AsyncReadExt;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::mpsc;

use super::Input;
use crate::vm::ArrivingVm;

/// A failure of the VM's QEMU, with what that has said.
pub fn failed(what: &str, vm: &dyn ArrivingVm) -> Event {
    Event::QemuFailed(vm.explain(what))
}

/// A failure of QEMU's socket. It closes that before it says why, and ends at once.
pub async fn broken(error: &io::Error, vm: &dyn ArrivingVm) -> Event {
    vm.ends().await;
    failed(&format!("its migration socket: {error}"), vm)
}

/// Reads the return path until QEMU ends it, or hangs: at best before its VM is stopped for it.
/// Messages for the source go on, SHUT stays here: it says that QEMU has loaded everything, and
/// only the source may hear of that after the commit.
pub async fn return_path(
    mut socket: OwnedReadHalf,
    vm: Arc<dyn ArrivingVm>,
    has_devices: bool,
    inputs: mpsc::Sender<Input>,
) {
    let mut path = ReturnPathParser::default();
    let mut bytes = vec![0; 64 << 10];
    let mut messages = Vec::new();
    let mut hung = pin!(vm.hangs());
    loop {
        let read = tokio::select! {
            read = socket.read(&mut bytes) => read,
            () = &mut hung => {
                let _ = inputs.send(Input::Event(failed("it does not answer", &*vm))).await;
                return;
            }
        };
        let Ok(n @ 1..) = read else { return };
        if let Err(error) = path.push(&bytes[..n], &mut messages) {
            let failed = failed(&format!("return path: {error}"), &*vm);
            let _ = inputs.send(Input::Event(failed)).await;
            return;
        }
        for message in messages.drain(..) {
            let is_last = matches!(message, Message::Shut(_));
            let input = match message {
                // The source's session says when its VM may stop. Earlier ones would give this to
                // their QEMU.
                Message::SwitchoverAck if !has_devices => continue,
                Message::SwitchoverAck | Message::Pong(_) => {
                    let mut out = Vec::new();
                    message.encode(&mut out);
                    Input::ReturnPath(out)
                }
                Message::Shut(0) => Input::Event(match vm.loaded().await {
                    Ok(()) => Event::QemuLoaded,
                    Err(failure) => Event::QemuFailed(failure.to_string()),
                }),
                Message::Shut(_) => Input::Event(failed("it could not load the VM", &*vm)),
            };
            if inputs.send(input).await.is_err() || is_last {
                return;
            }
        }
    }
}
