//! When a guest's writes begin to wait for the target (decision 93). During the first pass each
//! would wait behind 16 MiB of the copy; without waiting, a fast writer is never caught up with.

use std::pin::pin;

use rackferry_migrator::qmp::Qmp;
use tokio::time::sleep;

use super::LOOK_EVERY;
use crate::metrics::Fallback;

/// Data after which a copy of so many bytes is taken to be outrun by its guest.
fn allowance(bytes: u64) -> u64 {
    bytes + bytes / 4 + (64 << 20)
}

/// Waits until the mirrors are `ready` and synchronous. `copied` returns their data so far.
pub async fn synchronous(
    vm: &str,
    qmp: Qmp,
    bytes: u64,
    copied: impl Fn() -> u64,
    ready: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    if !qmp.can_synchronize_mirrors() {
        return ready.await;
    }
    let mut ready = pin!(ready);
    let after = |limit: u64| {
        let copied = &copied;
        async move {
            while copied() < limit {
                sleep(LOOK_EVERY).await;
            }
        }
    };
    let is_ready = tokio::select! {
        ready = &mut ready => ready.map(|()| true)?,
        () = after(allowance(bytes)) => false,
    };
    let is_synchronous = qmp.synchronize_mirrors().await.map_err(|error| error.to_string())?;
    if !is_synchronous {
        // libvirt knows only the version of the installed QEMU.
        Fallback::DisksLag.report(vm, "it runs a QEMU before 8.2, and a newer one is installed");
    }
    if is_ready {
        return Ok(());
    }
    tokio::select! {
        ready = ready => ready,
        () = after(4 * allowance(bytes)), if !is_synchronous => {
            Err("its guest writes faster than they are copied, and its QEMU is too old".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use rackferry_migrator::qmp::QemuVersion;
    use serde_json::json;
    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::*;

    /// A QEMU with one mirror, and whether that has been made synchronous.
    fn qemu(can_change: bool) -> (Qmp, watch::Receiver<bool>) {
        let changed = Arc::new(watch::Sender::new(false));
        let seen = changed.subscribe();
        let version = QemuVersion { major: 10, minor: 0, micro: 0 };
        let qmp = Qmp::through("vm".into(), version, move |command, _| {
            changed.send_modify(|changed| *changed |= command.contains("write-blocking"));
            let synced = can_change.then(|| *changed.borrow());
            let job = json!({"device": "d", "ready": false, "status": "running", "actively-synced": synced});
            let answer = if command.contains("query") { json!([job]) } else { json!({}) };
            async move { Ok(json!({"return": answer}).to_string()) }
        });
        (qmp, seen)
    }

    #[tokio::test(start_paused = true)]
    async fn writes_wait_only_once_the_copy_is_ready_or_outrun() {
        const BYTES: u64 = 1 << 30;
        for (copied, is_ready, waits) in
            [(BYTES, false, false), (0, true, true), (2 * BYTES, false, true)]
        {
            let (qmp, changed) = qemu(true);
            let ready = async { if is_ready { Ok(()) } else { pending().await } };
            let ended =
                timeout(LOOK_EVERY * 9, synchronous("vm", qmp, BYTES, || copied, ready)).await;
            assert_eq!((ended.ok(), *changed.borrow()), (is_ready.then_some(Ok(())), waits));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_that_cannot_catch_up_fails() {
        let failed = synchronous("vm", qemu(false).0, 0, || u64::MAX, pending()).await;
        assert!(failed.unwrap_err().contains("writes faster"));
    }
}
