//! Real guests: their systems, their data, and their saved states.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use rackferry_tests::bench::baseline::at_a_time;
use rackferry_tests::real::data::{Data, FILES};
use rackferry_tests::real::{Disks, Guest, Hosts, Level, Role};
use rackferry_tests::{Lab, Topology, image};

use super::stamp::Stamp;
use super::{apt, libvirt};
use crate::run::{quiet, root};

/// Raise it after a change to `tests/real`, the data or the domains' devices.
const VERSION: &str = "1";
const RELEASE: &str = "deb http://deb.debian.org/debian bookworm main";
const SECURITY: &str = "deb http://deb.debian.org/debian-security bookworm-security main";

pub fn build(guests: &[Guest]) -> Result<()> {
    apt::install(&["openssl"])?;
    libvirt::install()?;
    libvirt::unpack_newer()?;
    guests.iter().try_for_each(|guest| system(guest.level))?;
    // A saved guest fits only the very image that it has booted from.
    let input = |guest: &Guest| -> Result<String> {
        let image = fs::metadata(guest.level.folder().join("system.raw"))?;
        Ok(format!("{VERSION} {:?}", image.modified()?))
    };
    let mut missing = Vec::new();
    for guest in guests {
        if !Stamp::new(guest.name).is_done(&input(guest)?, &[guest.state()]) {
            missing.push(guest);
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    apt::update()?;
    let lab = Lab::up(&Topology::of(1))?;
    let hosts = Hosts::start(&lab, Disks::Shared)?;
    let save = |guest: &Guest| {
        Stamp::new(guest.name).step(&input(guest)?, &[guest.state()], || {
            println!("set-up: booting the real guest {} with its data", guest.name);
            disks(guest)?;
            hosts.boot_and_save(&lab.hosts()[0], guest)
        })
    };
    at_a_time(missing, std::thread::available_parallelism()?.get(), save).into_iter().collect()
}

fn script(name: &str) -> Command {
    Command::new(root().join("tests/real").join(name))
}

pub fn system(level: Level) -> Result<()> {
    apt::install(&["mmdebstrap"])?;
    let (name, sources) = match level {
        Level::Release => ("real-release", &[RELEASE][..]),
        Level::Patched => ("real-patched", &[RELEASE, SECURITY][..]),
    };
    Stamp::new(name).step(VERSION, &[level.folder().join("system.raw")], || {
        println!("set-up: installing Debian for real guests ({name})");
        quiet(script("system.sh").arg(level.folder()).args(sources)).map(drop)
    })
}

fn disks(guest: &Guest) -> Result<()> {
    let folder = guest.folder();
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    let work = folder.join("work");
    let files = data(guest, &work)?;
    let raw = work.join("data.raw");
    let mkfs = ["-q", "-E", "lazy_itable_init=0", "-d"];
    quiet(Command::new("mkfs.ext4").args(mkfs).args([&files, &raw]).arg("1G"))?;
    let qemu_img = |options: &[&str], from: PathBuf, to: &str| {
        quiet(Command::new("qemu-img").args(options).args([from, folder.join(to)]))
    };
    qemu_img(&["convert", "-O", "qcow2"], raw, "data.qcow2")?;
    let base = guest.level.folder().join("system.raw");
    qemu_img(&["create", "-f", "qcow2", "-F", "raw", "-b"], base, "system.qcow2")?;
    Ok(fs::remove_dir_all(work)?)
}

/// Makes the files of a guest's data disk; their folder.
fn data(guest: &Guest, work: &Path) -> Result<PathBuf> {
    let files = work.join("files");
    for folder in ["postgresql", "redis", "www", "build"] {
        fs::create_dir_all(files.join(folder))?;
    }
    let data = Data::of(guest);
    let load = |service: &str, write: fn(&Data, &mut dyn Write) -> io::Result<()>| {
        let input = work.join("input");
        let mut file = BufWriter::new(fs::File::create(&input)?);
        write(&data, &mut file)?;
        file.flush()?;
        let mut command = script("data.sh");
        command.arg(guest.level.folder().join("root")).arg(&files).arg(service);
        quiet(command.stdin(fs::File::open(input)?)).map(drop)
    };
    match guest.role {
        Role::Postgres => load("postgresql", Data::write_orders)?,
        Role::Redis => load("redis", Data::write_sessions)?,
        Role::Web => (0..FILES).try_for_each(|number| {
            fs::write(files.join(format!("www/{number}")), data.file(number))
        })?,
        Role::Build => {
            let packages = match guest.level {
                Level::Release => ["llvm-14-dev"].as_slice(),
                Level::Patched => &["libstd-rust-dev", "golang-1.19-src"],
            };
            for package in packages {
                let file = apt::download(package, &image::cache().join("debs").join(package))?;
                apt::unpack(&file, &files.join("build"))?;
            }
        }
    }
    Ok(files)
}
