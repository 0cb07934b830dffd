//! Questions to Ceph about an image, by its program `rbd`.

use std::io::ErrorKind;
use std::process::Output;

use anyhow::{Result, anyhow};
use rackferry_libvirt::disks::Remote;

use super::Login;

/// Runs one of its commands on the image. Has no time limit. Cancel safe.
pub async fn run(image: &Remote, login: &Login, verb: &[&str]) -> Result<Output> {
    let mut command = login.command("rbd")?;
    command.args(arguments(image, login.key.is_some(), verb)).kill_on_drop(true);
    command.output().await.map_err(|error| match error.kind() {
        ErrorKind::NotFound => anyhow!("the program rbd is not installed (package ceph-common)"),
        _ => anyhow!("cannot run rbd: {error}"),
    })
}

/// Why the program has failed, without the log of its libraries.
pub fn complaint(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stderr);
    said.lines().rfind(|line| line.starts_with("rbd: ")).unwrap_or(said.trim()).to_owned()
}

fn arguments(image: &Remote, has_key: bool, verb: &[&str]) -> Vec<String> {
    let monitors = image.servers.join(",");
    let key = if has_key { "-" } else { "" };
    let options =
        [("conf", &*image.config), ("mon_host", &monitors), ("id", &image.user), ("keyfile", key)];
    let given = options.into_iter().filter(|(_, value)| !value.is_empty());
    let given = given.map(|(name, value)| format!("--{name}={value}"));
    let name = match image.snapshot.as_str() {
        "" => image.name.clone(),
        snapshot => format!("{}@{snapshot}", image.name),
    };
    let words = verb.iter().chain(&["--format=json", "--"]).map(|word| (*word).to_owned());
    given.chain(words).chain([name]).collect()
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
