//! Questions to Ceph about an image, by its programs `rbd` and `rados`.

use std::iter::repeat;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::Offset};
use rackferry_libvirt::disks::Remote;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tracing::warn;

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
    let words = ["get", &format!("rbd_object_map.{id}"), "-"];
    answer("rados", login, in_pool(image, parts(&image.name).0, login, &words)).await
}

fn in_pool(image: &Remote, pool: &str, login: &Login, words: &[&str]) -> Vec<String> {
    let mut all = cluster(image, login.key.is_some());
    all.push(format!("--pool={pool}"));
    let namespace = parts(&image.name).1;
    all.extend((!namespace.is_empty()).then(|| format!("--namespace={namespace}")));
    all.extend(words.iter().map(|word| (*word).to_owned()));
    all
}

/// Only an image has watchers and a list of snapshots.
fn head(image: &Remote) -> Remote {
    Remote { snapshot: String::new(), ..image.clone() }
}

/// A client that has an image open. A QEMU watches each of its images, also one that it only reads.
#[derive(Debug, Deserialize)]
pub struct Watcher {
    /// Its IP address, and a number that tells it from other clients there.
    pub address: String,
    /// Ceph's library gives the place of the watch in its process's memory.
    pub cookie: u64,
}

/// Cancel safe.
pub async fn watchers(image: &Remote, login: &Login) -> Result<Vec<Watcher>> {
    #[derive(Deserialize)]
    struct Status {
        watchers: Vec<Watcher>,
    }
    Ok(ask::<Status>(&head(image), login, &["status"]).await?.watchers)
}

/// Leaves out the daemons that mirror the image's pool: they never close its images. Cancel safe.
pub async fn without_mirrors(mut all: Vec<Watcher>, image: &Remote, login: &Login) -> Vec<Watcher> {
    if all.is_empty() {
        return all;
    }
    let words = in_pool(image, parts(&image.name).0, login, &["listwatchers", "rbd_mirroring"]);
    match output("rados", login, words).await {
        // A pool without mirrors has no such object, so the program then lists nobody.
        Ok(Output { stdout, .. }) => {
            let listed = String::from_utf8_lossy(&stdout);
            all.retain(|it| !listed.contains(&format!("watcher={} ", it.address)));
        }
        Err(error) => warn!(%image, %error, "its mirrors are unknown, so every watcher counts"),
    }
    all
}

/// A snapshot of an image.
#[derive(Debug, Default, Deserialize)]
pub struct Snapshot {
    /// One that is made again under its name gets another number.
    pub id: u64,
    pub name: String,
    #[serde(default)]
    timestamp: String,
    #[serde(default)]
    namespace: serde_json::Value,
}

impl Snapshot {
    /// The start of the second in which it was made.
    pub fn made(&self) -> Result<Timestamp> {
        time(&self.timestamp)
    }
}

fn time(printed: &str) -> Result<Timestamp> {
    Ok(Offset::UTC.to_timestamp(DateTime::strptime("%a %b %e %T %Y", printed)?)?)
}

/// Whether the image was renamed to its name after `since`. The object that leads from a name to an
/// image is written when the image is made, and by a rename. Cancel safe.
pub async fn was_renamed(image: &Remote, login: &Login, since: Timestamp) -> Result<bool> {
    /// Ceph notes the second in which an image is made, by another clock.
    const MADE_WITHIN: SignedDuration = SignedDuration::from_secs(2);
    #[derive(Deserialize)]
    struct Info {
        create_timestamp: String,
    }
    let (pool, _, name) = parts(&image.name);
    let words = in_pool(image, pool, login, &["stat2", &format!("rbd_id.{name}")]);
    let said = String::from_utf8(answer("rados", login, words).await?)?;
    let named = said.rsplit_once(" mtime ").and_then(|(_, rest)| rest.split(',').next());
    let named: Timestamp = named.context("rados stat2 is not understood")?.parse()?;
    if named <= since {
        return Ok(false);
    }
    let made = time(&ask::<Info>(&head(image), login, &["info"]).await?.create_timestamp)?;
    Ok(named.duration_since(made) > MADE_WITHIN)
}

/// Includes those that were deleted, but still have clones. Those of a mirror are left out, because
/// none of them can have had a user's name. Cancel safe.
pub async fn snapshots(image: &Remote, login: &Login) -> Result<Vec<Snapshot>> {
    let mut all: Vec<Snapshot> = ask(&head(image), login, &["snap", "ls", "--all"]).await?;
    all.retain(|it| it.namespace["type"] != "mirror");
    Ok(all)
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
    let mut next = Some((image.clone(), arguments(image, login.key.is_some(), &["info"])));
    while let Some((image, words)) = next {
        let said = answer("rbd", login, words).await?;
        let Info { block_name_prefix, data_pool, parent } =
            serde_json::from_slice(&said).context("rbd info is not understood")?;
        let tries = &[("stat", "read"), ("rm", "write")][..=usize::from(image.is_written)];
        for (pool, (verb, right)) in data_pool.iter().flat_map(|it| repeat(it).zip(tries)) {
            // Ceph judges the right before it looks for the object, and the objects of an image have
            // numbers in that place. So nothing is changed, and no lock is taken.
            let words =
                in_pool(&image, pool, login, &[verb, &format!("{block_name_prefix}.rackferry")]);
            if is_denied(&output("rados", login, words).await?)? {
                return Ok(Some(format!("this host may not {right} its data pool {pool}")));
            }
        }
        // A parent in the trash has no name, and only its ID leads to it.
        next = parent.map(|it| {
            let (parent, id) = (it.of(&image), format!("--image-id={}", it.id));
            let words = in_pool(&parent, &it.pool, login, &["info", "--format=json", &id]);
            (parent, words)
        });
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
    // `rbd` prints times without their zone.
    command.args(arguments).env("TZ", "UTC0").kill_on_drop(true);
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
    fn the_time_of_a_snapshot_is_read() {
        let made = |timestamp: &str| {
            Snapshot { timestamp: timestamp.into(), ..Snapshot::default() }.made().ok()
        };
        assert_eq!(made("Mon Jan  4 17:00:15 2027"), "2027-01-04T17:00:15Z".parse().ok());
        assert_eq!(made("Thu Jan 14 07:00:15 2027"), "2027-01-14T07:00:15Z".parse().ok());
        assert_eq!(made(""), None);
    }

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
