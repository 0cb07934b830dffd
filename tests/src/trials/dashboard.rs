//! A small site with its dashboard, for the demo and for tests.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::bench::limit;
use crate::image::text;
use crate::lab::site::{Settings, Site};
use crate::lab::vm::VmDef;
use crate::lab::{netns, topology};
use crate::procs::Process;
use crate::{Lab, Topology};

const WAIT: Duration = Duration::from_secs(300);

/// What `rackferry dashboard` prints.
#[derive(Debug, Deserialize)]
pub struct Address {
    pub url: String,
    pub api: String,
    pub token: String,
}

/// Starts it in the management network, with the certificate of `holder`.
pub fn start(site: &Site<'_>, holder: &str) -> Result<(Process, Address)> {
    let (lab, name, began) = (site.lab(), format!("dashboard-{holder}"), Instant::now());
    let mut command = site.command_as(holder, &["dashboard", "--output", "json"]);
    let mut process = lab.spawn_in(&topology::management(lab.prefix()), &name, &mut command)?;
    loop {
        if let Some(address) =
            lab.printed(&name).lines().find_map(|it| serde_json::from_str(it).ok())
        {
            return Ok((process, address));
        }
        ensure!(process.ended()?.is_none() && began.elapsed() < WAIT, "{}", lab.printed(&name));
        thread::sleep(Duration::from_millis(50));
    }
}

/// Boots VMs in rack `a`, each with the start of its name as its label `tier`. The core link gets a
/// limit that leaves time to watch them move.
pub fn populate(site: &Site<'_>, names: &[&str], memory_mib: u32) -> Result<()> {
    let hosts: Vec<_> = site.lab().rack("a").cloned().collect();
    let defs = names.iter().map(|name| VmDef::named(name).memory_mib(memory_mib));
    site.boot(&Vec::from_iter(hosts.into_iter().cycle().zip(defs)), 4, WAIT)?;
    limit::import(site)?;
    let label = |name: &&str| {
        format!(
            "  - {{name: {name}, labels: {{tier: {}}}}}\n",
            name.split('-').next().unwrap_or(name)
        )
    };
    let (file, labels) =
        (site.lab().folder().join("inventory.yaml"), String::from_iter(names.iter().map(label)));
    fs::write(&file, format!("{}\nvms:\n{labels}", fs::read_to_string(&file)?))?;
    site.cli_json(&["inventory", "import", &text(&file)])?;
    site.cli_json(&["limit", "set", "all=30Mbit"]).map(drop)
}

/// Keeps a site up until it is interrupted.
pub fn demo(programs: PathBuf) -> Result<()> {
    let lab = Lab::up(&Topology::of(2))?;
    let site = Site::up(&lab, Settings { programs, ..Settings::default() })?;
    println!("Six VMs boot in rack a.");
    populate(&site, &["web-1", "web-2", "web-3", "web-4", "db-1", "db-2"], 192)?;
    let (_dashboard, Address { api, token, .. }) = start(&site, "admin")?;
    let (namespace, command) = (topology::management(lab.prefix()), site.command_as("admin", &[]));
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    // The lab has a loopback of its own.
    let outside = TcpListener::bind("127.0.0.1:0")?;
    println!(
        "\nOpen http://{}/#token={token} and evacuate rack a. For the command line:\n\n  \
         alias rackferry='ip netns exec {namespace} {}'\n\nCtrl-C ends the site.",
        outside.local_addr()?,
        Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ")
    );
    let inside = api.split('/').nth(2).unwrap_or_default();
    loop {
        let browser = outside.accept()?.0;
        let server = netns::inside(&namespace, || TcpStream::connect(inside))??;
        for (mut from, mut to) in [(browser.try_clone()?, server.try_clone()?), (server, browser)] {
            thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Write)));
        }
    }
}
