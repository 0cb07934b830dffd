//! Questions to Ceph about an image, by its programs `rbd` and `rados`.

use std::iter::repeat;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rackferry_libvirt::disks::Remote;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{Login, is_installed};

/// The time limit of the questions that have one.
const ANSWERED_WITHIN: Duration = Duration::from_secs(15);

/// Runs a command of `rbd` on the image. Has no time limit. Cancel safe.
pub async fn run(image: &Remote, login: &Login, verb: &[&str]) -> Result<Output> {
    output("rbd", login, arguments(image, login.key.is_some(), verb)).await
}

/// What a command of `rbd` says of the image. Cancel safe.
pub(super) async fn ask<T: DeserializeOwned>(
    image: &Remote,
    login: &Login,
    verb: &[&str],
) -> Result<T> {
    let said = answer("rbd", login, arguments(image, login.key.is_some(), verb)).await?;
    serde_json::from_slice(&said).with_context(|| format!("rbd {} is not understood", verb[0]))
}

/// The object map of the image with this ID, as Ceph stores it. Cancel safe.
pub(super) async fn object_map(image: &Remote, id: &str, login: &Login) -> Result<Vec<u8>> {
    let (pool, namespace, _) = parts(&image.name);
    let mut all = cluster(image, login.key.is_some());
    all.extend([format!("--pool={pool}"), format!("--namespace={namespace}")]);
    all.extend(["get".to_owned(), format!("rbd_object_map.{id}"), "-".to_owned()]);
    answer("rados", login, all).await
}

/// What `rbd info` says of the snapshot that an image was cloned from.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Parent {
    pool: String,
    pool_namespace: String,
    image: String,
    pub id: String,
    snapshot: String,
    /// It was deleted, and has no name any more.
    pub trash: bool,
}

impl Parent {
    pub fn of(&self, clone: &Remote) -> Remote {
        let parts = [&*self.pool, &self.pool_namespace, &self.image];
        let name = Vec::from_iter(parts.into_iter().filter(|it| !it.is_empty())).join("/");
        Remote { name, snapshot: self.snapshot.clone(), is_written: false, ..clone.clone() }
    }
}

/// Says which access to the data of an image or of its parents Ceph denies. An image whose data is in
/// another pool, as with erasure coding, opens without any right there. Cancel safe.
pub async fn denied_data(image: &Remote, login: &Login) -> Result<Option<String>> {
    #[derive(Deserialize)]
    struct Info {
        block_name_prefix: String,
        data_pool: Option<String>,
        parent: Option<Parent>,
    }
    let mut next = Some(image.clone());
    while let Some(image) = next {
        let Info { block_name_prefix, data_pool, parent } = ask(&image, login, &["info"]).await?;
        let tries = &[("stat", "read"), ("rm", "write")][..=usize::from(image.is_written)];
        for (pool, (verb, right)) in data_pool.iter().flat_map(|it| repeat(it).zip(tries)) {
            let mut all = cluster(&image, login.key.is_some());
            all.extend([format!("--pool={pool}"), format!("--namespace={}", parts(&image.name).1)]);
            // Ceph judges the right before it looks for the object, and the objects of an image have
            // numbers in that place. So nothing is changed, and no lock is taken.
            all.extend([(*verb).to_owned(), format!("{block_name_prefix}.rackferry")]);
            if is_denied(&output("rados", login, all).await?)? {
                return Ok(Some(format!("this host may not {right} its data pool {pool}")));
            }
        }
        next = parent.filter(|it| !it.trash).map(|it| it.of(&image));
    }
    Ok(None)
}

/// Reads the answer of `rados` about an object that does not exist.
fn is_denied(output: &Output) -> Result<bool> {
    let said = String::from_utf8_lossy(&output.stderr);
    let ends =
        |error: &str| said.lines().any(|it| it.contains(".rackferry: ") && it.contains(error));
    ensure!(ends("(1) ") || ends("(2) "), "rados has failed: {}", said.trim());
    Ok(ends("(1) "))
}

/// The pool, the namespace and the image in a name.
pub(super) fn parts(name: &str) -> (&str, &str, &str) {
    let (pool, rest) = name.split_once('/').unwrap_or(("rbd", name));
    let (namespace, image) = rest.split_once('/').unwrap_or(("", rest));
    (pool, namespace, image)
}

async fn answer(program: &str, login: &Login, arguments: Vec<String>) -> Result<Vec<u8>> {
    let output = timeout(ANSWERED_WITHIN, output(program, login, arguments)).await;
    let output =
        output.map_err(|_| anyhow!("Ceph does not answer within {ANSWERED_WITHIN:?}"))??;
    ensure!(output.status.success(), "{program} has failed: {}", complaint(&output));
    Ok(output.stdout)
}

async fn output(program: &str, login: &Login, arguments: Vec<String>) -> Result<Output> {
    ensure!(is_installed(program), "the program {program} is not installed (package ceph-common)");
    let mut command = login.command(program)?;
    command.args(arguments).kill_on_drop(true);
    command.output().await.map_err(|error| anyhow!("cannot run {program}: {error}"))
}

/// Why the program has failed, without the log of its libraries.
pub fn complaint(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stderr);
    said.lines().rfind(|line| line.starts_with("rbd: ")).unwrap_or(said.trim()).to_owned()
}

/// How to reach the cluster, and who to be there.
fn cluster(image: &Remote, has_key: bool) -> Vec<String> {
    let monitors = image.servers.join(",");
    let key = if has_key { "-" } else { "" };
    let options =
        [("conf", &*image.config), ("mon_host", &monitors), ("id", &image.user), ("keyfile", key)];
    let given = options.into_iter().filter(|(_, value)| !value.is_empty());
    given.map(|(name, value)| format!("--{name}={value}")).collect()
}

fn arguments(image: &Remote, has_key: bool, verb: &[&str]) -> Vec<String> {
    let name = match image.snapshot.as_str() {
        "" => image.name.clone(),
        snapshot => format!("{}@{snapshot}", image.name),
    };
    let words = verb.iter().chain(&["--format=json", "--"]).map(|word| (*word).to_owned());
    cluster(image, has_key).into_iter().chain(words).chain([name]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rbd_gets_what_qemu_would_get() {
        let plain = Remote { name: "vms/db".into(), ..Default::default() };
        assert_eq!(arguments(&plain, false, &["info"]).join(" "), "info --format=json -- vms/db");
        let servers = vec!["m1:6789".into(), "m2".into()];
        let full = Remote {
            config: "/c".into(),
            servers,
            user: "u".into(),
            snapshot: "1".into(),
            ..plain
        };
        let expected =
            "--conf=/c --mon_host=m1:6789,m2 --id=u --keyfile=- info --format=json -- vms/db@1";
        assert_eq!(arguments(&full, true, &["info"]).join(" "), expected);
    }
}
