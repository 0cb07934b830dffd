//! OpenStack for the lab.

use std::process::Command;

use anyhow::Result;
use rackferry_tests::nova;

use super::apt;
use super::stamp::{Stamp, fingerprint};
use crate::run::quiet;

const PACKAGES: [&str; 7] = [
    "ceph-mgr",
    "curl",
    "python3-rbd",
    "nftables",
    "python3-venv",
    "python3-libvirt",
    "mariadb-server-core",
];
/// What RabbitMQ needs of Erlang.
const ERLANG: &str = "base crypto eldap inets mnesia os-mon parsetools public-key runtime-tools ssl syntax-tools tools xmerl";

pub fn install() -> Result<()> {
    let erlang = ERLANG.split(' ').map(|part| format!("erlang-{part}"));
    apt::install(&PACKAGES.map(String::from).into_iter().chain(erlang).collect::<Vec<_>>())?;
    let read = |name| std::fs::read(nova::file(name));
    let versions =
        fingerprint(&[read("constraints.txt")?, read("install.sh")?].concat()).to_string();
    Stamp::new("nova").step(&versions, &[nova::installed().join("venv")], || {
        println!("set-up: installing OpenStack");
        apt::update()?;
        quiet(Command::new(nova::file("install.sh")).arg(nova::installed())).map(drop)
    })
}
