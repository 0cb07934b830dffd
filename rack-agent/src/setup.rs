//! `rackferry-agent setup`: from the package to a running agent.

use std::io::IsTerminal;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Error, Result, ensure};
use procfs::{Current, Meminfo};
use rackferry_agent::config::{Config, SETUP_LEFT_IMAGES_MIB};
use rackferry_agent::daemon::control::enrol;
use rackferry_libvirt::client::SOCKETS;
use rackferry_model::name::is_written_name;
use rackferry_text::{file, print, program};

use crate::args::{SETTINGS, STATE_DIR, Setup};

const POLICY: &str = include_str!("../../docs/examples/systemd/policy.toml");
const PORT: u16 = 7401;
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Only the operator knows whether an address means the same server in each rack.
const UNPROVED_DISKS: &str = "\
    # Nothing tells a disk on iSCSI or NBD from a copy on another server with the same address.\n\
    # If all hosts reach the same storage under each address, write \"warn\".\n\
    unproved_disks = \"refuse\"\n";

/// The settings are written last, so that a failed attempt can be repeated.
pub async fn run(asked: Setup, path: &Path) -> Result<()> {
    let Setup { coordinator, token, host, rack, address } = asked;
    let token = token.parse()?;
    ensure!(path == SETTINGS, "setup writes {SETTINGS}, which the service reads: remove --config");
    ensure!(rustix::process::geteuid().is_root(), "setup needs root");
    ensure!(
        !path.exists(),
        "{SETTINGS} exists: keep it and use rackferry-agent join, or move it away"
    );
    let host_name = fs::read_to_string("/proc/sys/kernel/hostname")?;
    let host = host.unwrap_or_else(|| host_name.trim().split('.').take(1).collect());
    let rack = rack.or_else(|| rack_in(&host).map(str::to_owned)).map_or_else(ask_rack, Ok)?;
    for (name, option) in [(&host, "--host"), (&rack, "--rack")] {
        ensure!(is_written_name(name), "{option} {name:?}: use 1 to 63 of a-z A-Z 0-9 - _ . :");
    }
    let listen = SocketAddr::new(address.map_or_else(|| address_toward(&coordinator), Ok)?, PORT);
    std::net::TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
    let memory = guest_memory_mib(Meminfo::current()?.mem_total >> 20);
    let has_libvirt = SOCKETS.iter().any(|socket| Path::new(socket).exists());
    // A coordinator on the same host has /etc/rackferry/tls.
    let settings = format!(
        "host = {host:?}\nrack = {rack:?}\ncoordinator = [{coordinator:?}]\nlisten = \"{listen}\"\n\
         guest_memory_mib = {memory}\nstate_dir = \"{STATE_DIR}\"\n\
         metrics_listen = \"127.0.0.1:9401\"\n{UNPROVED_DISKS}\n[tls]\ndir = \"/etc/rackferry/agent-tls\"\n{}",
        if has_libvirt { libvirt_section() } else { String::new() }
    );
    enrol::join(&toml::from_str::<Config>(&settings)?, &token).await?;
    let policy = path.with_file_name("policy.toml");
    if !policy.exists() {
        let text = POLICY.split_once("\n\n").unwrap_or_default().1;
        let text = if has_libvirt {
            text.replace("# domains = true", "domains = true  ")
        } else {
            text.into()
        };
        file::replace(&policy, text.as_bytes(), 0o644)?;
    }
    file::replace(path, settings.as_bytes(), 0o644)?;
    program::output("systemctl", &["enable", "--now", "rackferry-agent"]).map_err(Error::msg).context(
        "the host has joined, but its agent did not start: see journalctl -u rackferry-agent, then \
         run systemctl enable --now rackferry-agent",
    )?;
    print::line(format_args!(
        "{host} has joined rack {rack}: address {listen}, {memory} MiB for VMs, {}.\n\
         Its settings are in {SETTINGS}; {} names what arriving VMs may use.",
        if has_libvirt { "with libvirt" } else { "without libvirt" },
        policy.display()
    ));
    Ok(())
}

/// Only the operator knows which folders are not shared, so `local_disks` is left to them.
fn libvirt_section() -> String {
    format!(
        "\n[libvirt]\n\
         # To have local disks copied with each migration, name their folders:\n\
         # local_disks = [\"/var/lib/libvirt/images\"]\n\
         # Space for the old images that domains leave there. With 0, domains cannot return.\n\
         left_images_mib = {SETUP_LEFT_IMAGES_MIB}\n\
         # Remove this to have the agent delete them, unless you base overlays on such images.\n\
         keep_left_images = true\n"
    )
}

/// A part such as `r12` or `rack3`, with all before it.
fn rack_in(host: &str) -> Option<&str> {
    host.match_indices('-').map(|(at, _)| &host[..at]).find(|before| {
        let part = before.rsplit('-').next().unwrap_or_default();
        let number = part.strip_prefix("rack").or(part.strip_prefix('r'));
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    })
}

fn ask_rack() -> Result<String> {
    ensure!(io::stdin().is_terminal(), "this host's name does not show its rack: add --rack NAME");
    print::part("Name of this host's rack: ");
    Ok(io::stdin().lines().next().transpose()?.unwrap_or_default().trim().to_owned())
}

fn address_toward(coordinator: &str) -> Result<IpAddr> {
    let mut stream = Err(io::ErrorKind::NotFound.into());
    for address in
        coordinator.to_socket_addrs().with_context(|| format!("coordinator {coordinator}"))?
    {
        stream = stream.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_WITHIN));
    }
    let stream =
        stream.with_context(|| format!("cannot reach the coordinator at {coordinator}"))?;
    let own = stream.local_addr()?.ip();
    ensure!(
        !own.is_loopback(),
        "other hosts cannot reach {own}: add --address with one of this host's"
    );
    Ok(own)
}

/// The host keeps 5 %: at least 2 GiB, at most half.
fn guest_memory_mib(total: u64) -> u64 {
    total - (total / 20).max(2048).min(total / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_rack_is_taken_from_a_name() {
        let racks =
            ["r12-h01", "fra1-rack3-n-2", "kvm-01", "fra1-kvm2", "r12", "rhel9-1"].map(rack_in);
        assert_eq!(racks, [Some("r12"), Some("fra1-rack3"), None, None, None, None]);
    }

    #[test]
    fn a_new_host_deletes_no_left_image() {
        let settings: toml::Table = toml::from_str(&libvirt_section()).unwrap();
        let libvirt: rackferry_agent::config::LibvirtSettings =
            settings["libvirt"].clone().try_into().unwrap();
        assert!(libvirt.keep_left_images && libvirt.left_images_mib > 0);
    }

    #[test]
    fn a_new_host_refuses_unproved_disks() {
        let settings: toml::Table = toml::from_str(UNPROVED_DISKS).unwrap();
        let chosen = settings["unproved_disks"].clone().try_into();
        assert_eq!(chosen, Ok(rackferry_agent::config::UnprovedDisks::Refuse));
    }

    #[test]
    fn the_host_keeps_some_memory() {
        assert_eq!([2048, 16_384, 500_000].map(guest_memory_mib), [1024, 14_336, 475_000]);
    }
}
