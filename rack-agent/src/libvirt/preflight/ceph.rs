//! Asks Ceph which image a name leads to on this host (decision 119). The agent runs Ceph's `rbd`
//! as QEMU's user, with the settings and the key that libvirt would give to QEMU.

use std::io::ErrorKind;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine};
use rackferry_libvirt::client::Error;
use rackferry_libvirt::wire::{Fault, call};
use rackferry_proto::v1::CephImage;
use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;
use uuid::Uuid;

use crate::libvirt::{Libvirt, user};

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
    let refusal = match key(libvirt, image).await? {
        Ok(key) => return Ok(read(&run(image, key).await?)),
        Err(error) if error.code() == Some(Fault::NO_SECRET) => {
            return Ok(Found::Nothing(error.to_string()));
        }
        Err(error) => error,
    };
    // libvirt gives no private secret away, but the host may have a keyring.
    Ok(match read(&run(image, None).await?) {
        Found::Unknown(why) => Found::Unknown(format!("{refusal}; without that key: {why}")),
        found => found,
    })
}

/// The key of the image's user, if libvirt has to supply one, or libvirt's refusal.
async fn key(libvirt: &Libvirt, image: &CephImage) -> Result<Result<Option<Vec<u8>>, Error>> {
    let lookup = match (image.secret_uuid.as_str(), image.secret_usage.as_str()) {
        ("", "") => return Ok(Ok(None)),
        ("", usage) => call::ceph_secret(usage),
        (uuid, _) => call::secret(Uuid::parse_str(uuid)?.into_bytes()),
    };
    let client = libvirt.connect().await?;
    let value = async { client.call(call::secret_value(&client.call(lookup).await?)).await };
    Ok(value.await.map(Some))
}

fn arguments(image: &CephImage, has_key: bool) -> Vec<String> {
    let monitors = image.monitors.join(",");
    let key = if has_key { "-" } else { "" };
    let options =
        [("conf", &*image.config), ("mon_host", &monitors), ("id", &image.user), ("keyfile", key)];
    let given = options.into_iter().filter(|(_, value)| !value.is_empty());
    let given = given.map(|(name, value)| format!("--{name}={value}"));
    given.chain(["info", "--format=json", "--", &image.name].map(str::to_owned)).collect()
}

/// The key goes through a pipe, because every user can read arguments.
async fn run(image: &CephImage, key: Option<Vec<u8>>) -> Result<Output> {
    let user = user::usual()?.context("QEMU's user is not known")?;
    let mut command = Command::new("rbd");
    command.args(arguments(image, key.is_some())).uid(user.uid).gid(user.gid).current_dir("/");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().map_err(|error| match error.kind() {
        ErrorKind::NotFound => anyhow!("the program rbd is not installed (package ceph-common)"),
        _ => anyhow!("cannot run rbd: {error}"),
    })?;
    if let Some((mut input, key)) = child.stdin.take().zip(key) {
        match input.write_all(BASE64_STANDARD.encode(key).as_bytes()).await {
            // Its output says why it has ended early.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            written => written?,
        }
    }
    Ok(child.wait_with_output().await?)
}

fn read(Output { status, stdout, stderr }: &Output) -> Found {
    /// The names of an image's objects begin with its ID, in both of Ceph's formats.
    #[derive(Deserialize)]
    struct Info {
        block_name_prefix: String,
    }
    let said = String::from_utf8_lossy(stderr);
    let said = said.lines().rfind(|line| line.starts_with("rbd: ")).unwrap_or(said.trim());
    let is_absent = said.starts_with("rbd: error opening") && status.code() == Some(2);
    match serde_json::from_slice::<Info>(stdout) {
        Ok(info) if status.success() => Found::Image(info.block_name_prefix),
        _ if is_absent => Found::Nothing(said.to_owned()),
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
        assert_eq!(found(2, "", absent), Found::Nothing(absent.into()));
        for (code, stderr) in [
            (2, "no keyring\nrbd: couldn't connect to the cluster!"),
            (1, "rbd: error opening image db: (1) Operation not permitted"),
            (0, ""),
        ] {
            assert!(matches!(found(code, "", stderr), Found::Unknown(_)), "{stderr}");
        }
    }

    #[test]
    fn rbd_gets_what_qemu_would_get() {
        let plain = CephImage { name: "vms/db".into(), ..Default::default() };
        assert_eq!(arguments(&plain, false).join(" "), "info --format=json -- vms/db");
        let monitors = vec!["m1:6789".into(), "m2".into()];
        let full = CephImage { config: "/c".into(), monitors, user: "u".into(), ..plain };
        let options = "--conf=/c --mon_host=m1:6789,m2 --id=u --keyfile=-";
        assert_eq!(arguments(&full, true)[..4].join(" "), options);
    }
}
