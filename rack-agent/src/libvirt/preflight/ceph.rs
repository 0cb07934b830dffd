//! Asks Ceph which image a name leads to on this host (decision 119). The agent runs Ceph's `rbd`
//! as QEMU's user, with the settings and the key that libvirt would give to QEMU.

use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::disks::Remote;
use rackferry_libvirt::wire::Fault;
use rackferry_proto::v1::CephImage;
use serde::Deserialize;
use tokio::time::timeout;

use crate::host::storage::network::rbd::{self, Watcher};
use crate::libvirt::Libvirt;

/// A Ceph that does not answer within this is not compared.
pub(super) const ANSWERED_WITHIN: Duration = Duration::from_secs(8);

/// What this host finds under the name of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The ID that Ceph has given it. A copy has another one, in whichever cluster.
    Image(String),
    /// Ceph's words that no image has that name.
    Absent(String),
    /// libvirt's words that it lacks the image's secret, so QEMU could not open it here.
    NoSecret(String),
    /// Why this host cannot tell.
    Unknown(String),
}

/// Cancel safe.
pub async fn find(libvirt: &Libvirt, image: &CephImage) -> Found {
    match timeout(ANSWERED_WITHIN, ask(libvirt, image)).await {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => Found::Unknown(format!("{error:#}")),
        Err(_) => Found::Unknown(format!("Ceph does not answer within {ANSWERED_WITHIN:?}")),
    }
}

async fn ask(libvirt: &Libvirt, image: &CephImage) -> Result<Found> {
    let CephImage { name, monitors: servers, config, user, secret_uuid, secret_usage } =
        image.clone();
    let image =
        Remote { name, servers, config, user, secret_uuid, secret_usage, ..Remote::default() };
    let image = Remote { protocol: "rbd".to_owned(), ..image };
    let (login, refusal) = libvirt.login(&image).await?;
    if let Some(missing) = refusal.as_ref().filter(|it| it.code() == Some(Fault::NO_SECRET)) {
        return Ok(Found::NoSecret(missing.to_string()));
    }
    Ok(match (read(&rbd::run(&image, &login, &["info"]).await?), refusal) {
        (Found::Unknown(why), Some(refusal)) => {
            Found::Unknown(format!("{refusal}; without that key: {why}"))
        }
        (found, _) => found,
    })
}

/// The number of the snapshot that has this name now. Cancel safe.
pub async fn snapshot_id(libvirt: &Libvirt, image: &Remote) -> Result<u64> {
    let asked = async { rbd::snapshots(image, &libvirt.login(image).await?.0).await };
    let all = timeout(ANSWERED_WITHIN, asked).await??;
    let found = all.into_iter().find(|it| it.name == image.snapshot);
    Ok(found.with_context(|| format!("Ceph lists no snapshot {}", image.snapshot))?.id)
}

/// The programs that have the image open. Cancel safe.
pub async fn clients(libvirt: &Libvirt, image: &Remote) -> Result<Vec<Watcher>> {
    let asked = async {
        let (login, _) = libvirt.login(image).await?;
        Ok(rbd::without_mirrors(rbd::watchers(image, &login).await?, image, &login).await)
    };
    timeout(ANSWERED_WITHIN, asked).await?
}

fn read(output: &Output) -> Found {
    /// The names of an image's objects begin with its ID, in both of Ceph's formats.
    #[derive(Deserialize)]
    struct Info {
        block_name_prefix: String,
    }
    let Output { status, stdout, .. } = output;
    let said = rbd::complaint(output);
    let is_absent = said.starts_with("rbd: error opening") && status.code() == Some(2);
    match serde_json::from_slice::<Info>(stdout) {
        Ok(info) if status.success() => Found::Image(info.block_name_prefix),
        _ if is_absent => Found::Absent(said),
        _ => Found::Unknown(format!("rbd has named no ID ({status}): {said}")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn only_cephs_own_word_shows_that_an_image_is_absent() {
        let found = |code: i32, stdout: &str, stderr: &str| {
            let status = ExitStatus::from_raw(code << 8);
            read(&Output { status, stdout: stdout.into(), stderr: stderr.into() })
        };
        let info = r#"{"name":"db","block_name_prefix":"rbd_data.10a3"}"#;
        assert_eq!(found(0, info, "a warning"), Found::Image("rbd_data.10a3".into()));
        let absent = "rbd: error opening image db: (2) No such file or directory";
        assert_eq!(found(2, "", absent), Found::Absent(absent.into()));
        for (code, stderr) in [
            (2, "no keyring\nrbd: couldn't connect to the cluster!"),
            (1, "rbd: error opening image db: (1) Operation not permitted"),
            (0, ""),
        ] {
            assert!(matches!(found(code, "", stderr), Found::Unknown(_)), "{stderr}");
        }
    }
}
