//! Asks Ceph which image a name leads to on this host (decision 119). The agent runs Ceph's `rbd`
//! as QEMU's user, with the settings and the key that libvirt would give to QEMU.

use std::net::{IpAddr, SocketAddr};
use std::process::Output;
use std::time::Duration;

use anyhow::{Result, ensure};
use rackferry_libvirt::disks::Remote;
use rackferry_libvirt::wire::Fault;
use rackferry_proto::v1::CephImage;
use serde::Deserialize;
use tokio::time::timeout;

use crate::host::addresses::own_addresses;
use crate::host::storage::network::rbd;
use crate::libvirt::Libvirt;

/// A Ceph that does not answer within this is not compared.
const ANSWERED_WITHIN: Duration = Duration::from_secs(8);

/// What this host finds under the name of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The ID that Ceph has given it. A copy has another one, in whichever cluster.
    Image(String),
    /// Why QEMU could not open it here.
    Nothing(String),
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
        return Ok(Found::Nothing(missing.to_string()));
    }
    Ok(match (read(&rbd::run(&image, &login, &["info"]).await?), refusal) {
        (Found::Unknown(why), Some(refusal)) => {
            Found::Unknown(format!("{refusal}; without that key: {why}"))
        }
        (found, _) => found,
    })
}

/// Whether Ceph says that nothing on this host has the image open. A QEMU watches each of its images,
/// also one that it only reads. Cancel safe.
pub async fn is_unused(libvirt: &Libvirt, image: &Remote) -> Result<bool> {
    // Only an image has watchers, and not its snapshots.
    let image = &Remote { snapshot: String::new(), ..image.clone() };
    let asked = async { rbd::run(image, &libvirt.login(image).await?.0, &["status"]).await };
    let output = timeout(ANSWERED_WITHIN, asked).await??;
    ensure!(output.status.success(), "{}", rbd::complaint(&output));
    Ok(!is_watched_from(&output.stdout, &own_addresses()?)?)
}

/// Reads what `rbd status` says. A watcher whose address is not understood may be one of `own`.
fn is_watched_from(status: &[u8], own: &[IpAddr]) -> Result<bool> {
    #[derive(Deserialize)]
    struct Status {
        watchers: Vec<Watcher>,
    }
    #[derive(Deserialize)]
    struct Watcher {
        address: String,
    }
    let is_foreign = |watcher: &Watcher| {
        let socket = watcher.address.split('/').next().and_then(|it| it.parse::<SocketAddr>().ok());
        socket
            .map(|it| it.ip().to_canonical())
            .is_some_and(|it| !it.is_loopback() && !own.contains(&it))
    };
    Ok(!serde_json::from_slice::<Status>(status)?.watchers.iter().all(is_foreign))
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
        _ if is_absent => Found::Nothing(said),
        _ => Found::Unknown(format!("rbd has named no ID ({status}): {said}")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn the_watchers_of_other_hosts_do_not_count() {
        let own = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse().unwrap());
        for (address, expected) in [
            ("192.0.2.1:0/7", true),
            ("[2001:db8::1]:0/7", true),
            ("127.0.0.1:0/7", true),
            ("another form", true),
            ("192.0.2.2:0/7", false),
            ("[2001:db8::2]:0/7", false),
        ] {
            let status = format!(r#"{{"watchers":[{{"address":"{address}"}}]}}"#);
            assert_eq!(is_watched_from(status.as_bytes(), &own).unwrap(), expected, "{address}");
        }
        assert!(!is_watched_from(br#"{"watchers":[]}"#, &own).unwrap());
    }

    #[test]
    fn only_cephs_own_word_shows_that_an_image_is_absent() {
        let found = |code: i32, stdout: &str, stderr: &str| {
            let status = ExitStatus::from_raw(code << 8);
            read(&Output { status, stdout: stdout.into(), stderr: stderr.into() })
        };
        let info = r#"{"name":"db","block_name_prefix":"rbd_data.10a3"}"#;
        assert_eq!(found(0, info, "a warning"), Found::Image("rbd_data.10a3".into()));
        let absent = "rbd: error opening image db: (2) No such file or directory";
        assert_eq!(found(2, "", absent), Found::Nothing(absent.into()));
        for (code, stderr) in [
            (2, "no keyring\nrbd: couldn't connect to the cluster!"),
            (1, "rbd: error opening image db: (1) Operation not permitted"),
            (0, ""),
        ] {
            assert!(matches!(found(code, "", stderr), Found::Unknown(_)), "{stderr}");
        }
    }
}
