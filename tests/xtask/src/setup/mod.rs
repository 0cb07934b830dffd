//! `cargo xtask setup`: makes a Debian 12 machine able to run the lab. Every step says what it
//! does, does it once, and is skipped while its stamp in the cache folder is still true.

mod apt;
mod base;
mod group;
mod guest;
mod initrd;
mod kernel;
mod lab_b;
mod libvirt;
mod machines;
mod network;
mod nova;
pub mod promtool;
mod qemu;
mod real;
mod selinux;
mod stamp;
pub mod tools;

use anyhow::{Context, Result, ensure};
use clap::Args;
use rackferry_tests::image;
use rackferry_tests::real::{GUESTS as REAL_GUESTS, Level, SMALL};

use crate::run::quiet;
pub use guest::{HOST, static_program};
pub use machines::hypervisor;
use stamp::Stamp;

#[derive(Args)]
pub struct Arguments {
    /// Also fetch the kernel of Lab B and pack its initrd.
    #[arg(long)]
    lab_b: bool,
    /// Build the root file system of machines that boot Debian, for `cargo xtask package --test`.
    #[arg(long, conflicts_with = "lab_b")]
    machines: bool,
    /// Pack the initrd of `cargo xtask group`, for the kernel of Lab B.
    #[arg(long, conflicts_with_all = ["lab_b", "machines"])]
    group: bool,
    /// Unpack a newer libvirt, and build its modular daemons and untouched hosts, for tests that are ignored by
    /// default.
    #[arg(long, conflicts_with_all = ["lab_b", "machines", "group"])]
    libvirts: bool,
    /// Build and save all real guests, for `cargo xtask bench real`; by default only two.
    #[arg(long, exclusive = true)]
    real: bool,
    /// Install Ceph, iSCSI and Open vSwitch, for tests that are ignored by default.
    #[arg(long, exclusive = true)]
    network: bool,
}

/// Runs the steps that are asked for.
pub fn set_up(arguments: &Arguments) -> Result<()> {
    match arguments {
        Arguments { lab_b: true, .. } => run_lab_b(),
        Arguments { machines: true, .. } => for_machines(),
        Arguments { group: true, .. } => for_groups(),
        Arguments { libvirts: true, .. } => for_other_libvirts(),
        Arguments { real: true, .. } => for_real_guests(),
        Arguments { network: true, .. } => for_network(),
        _ => for_tests(),
    }
}

/// Provides the tools, libvirt and the synthetic guests.
pub fn run() -> Result<()> {
    check_machine()?;
    apt::add_backports()?;
    apt::install(&[&GUESTS[..], &WITNESSES, &LIBRARIES].concat())?;
    for_guests()?;
    libvirt::install()?;
    promtool::ready().map(drop)
}

/// Provides what the tests need that are not ignored.
pub fn for_tests() -> Result<()> {
    run()?;
    real::build(&REAL_GUESTS[..SMALL])
}

/// Builds and saves all real guests.
pub fn for_real_guests() -> Result<()> {
    for_first_real_guests(REAL_GUESTS.len())
}

pub fn for_first_real_guests(count: usize) -> Result<()> {
    for_hosts()?;
    libraries()?;
    real::build(&REAL_GUESTS[..count])
}

/// Installs a fence agent and a simulated BMC, against which the example for fencing is tested.
pub fn fencing() -> Result<()> {
    apt::install(&["fence-agents", "ipmitool", "openipmi"])
}

/// Installs the Debian that lean guests boot.
pub fn for_lean_guests() -> Result<()> {
    real::system(Level::Release)
}

/// Installs Slurm's daemons, against which the example for jobs is tested.
pub fn slurm() -> Result<()> {
    apt::install(&["slurmctld", "slurmd", "slurm-client"])
}

/// Installs a program from the package of its name, unless the machine has it.
pub fn linter(name: &str) -> Result<()> {
    if quiet(std::process::Command::new(name).arg("--version")).is_ok() {
        return Ok(());
    }
    apt::install(&[name]).with_context(|| format!("install {name}, or run as root on Debian 12"))
}

/// Runs the steps that a lab with guests needs.
pub fn for_guests() -> Result<()> {
    for_hosts()?;
    kernel::fetch(&Stamp::new("kernel"))?;
    guest::build(&Stamp::new("guest"))?;
    base::build(&Stamp::new("base"))
}

/// Runs the steps that hosts of the lab need, whatever their guests are.
fn for_hosts() -> Result<()> {
    check_machine()?;
    let cache = image::cache();
    std::fs::create_dir_all(&cache)
        .with_context(|| format!("cannot create {}", cache.display()))?;
    apt::add_backports()?;
    apt::install(&GUESTS)?;
    qemu::fetch()
}

/// Installs what crates of the workspace are built with, beside a C compiler. This program itself
/// needs none of it.
pub fn libraries() -> Result<()> {
    apt::install(&LIBRARIES).context(
        "libclang and cmake cannot be installed: run as root on Debian 12, or install both yourself",
    )
}

/// Installs libvirt, for guests that are its domains.
pub fn for_domains() -> Result<()> {
    libvirt::install()
}

/// Installs libvirt, Ceph, iSCSI and Open vSwitch.
pub fn for_network() -> Result<()> {
    for_hosts()?;
    libvirt::install()?;
    network::install()
}

/// Installs OpenStack, with libvirt and Ceph.
pub fn for_nova() -> Result<()> {
    for_network()?;
    nova::install()
}

/// Makes what machines that boot Debian are made of, after all that guests need.
pub fn for_machines() -> Result<()> {
    for_guests()?;
    machines::build()
}

/// Makes an emulated machine with SELinux; its folder.
pub fn for_selinux() -> Result<std::path::PathBuf> {
    for_hosts()?;
    selinux::build()
}

/// Provides untouched hosts, a newer libvirt, and the modular daemons.
pub fn for_other_libvirts() -> Result<()> {
    run()?;
    hypervisor()?;
    libvirt::unpack_newer()?;
    libvirt::build_modular()
}

/// Makes what guests that talk by RDMA need.
pub fn for_groups() -> Result<()> {
    for_hosts()?;
    group::build()
}

/// Installs the linker and Rust's library for programs of arm64 guests.
pub fn for_arm64(target: &str) -> Result<()> {
    apt::install(&["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"])?;
    quiet(std::process::Command::new("rustup").args(["target", "add", target])).map(drop)
}

/// Runs the steps of Lab B that are not done yet, after all others.
pub fn run_lab_b() -> Result<()> {
    run()?;
    lab_b::build()
}

/// What guests and their hosts run, beside what the steps fetch into the cache folder.
const GUESTS: [&str; 5] = ["build-essential", "iproute2", "ipxe-qemu", "seabios", "e2fsprogs"];

/// What single tests run.
const WITNESSES: [&str; 15] = [
    "ovmf",
    // Power cuts that lose what was not flushed.
    "xfsprogs",
    // Carriers, and the example of a driver.
    "nftables",
    "jq",
    // The example for guests in rack-agent/guest/c.
    "libibverbs-dev",
    // The example balancer in docs/examples.
    "python3-grpcio",
    "python3-protobuf",
    "protobuf-compiler",
    "protobuf-compiler-grpc",
    // The traffic simulator's reports are shown by a browser, and its arithmetic is compared with
    // SimGrid's.
    "chromium",
    "libsimgrid-dev",
    // The dashboard, and its JSON.
    "chromium-driver",
    "python3-jsonschema",
    // Our packages are installed for a test, with their units and users.
    "systemd",
    "rpm",
];

/// What the RDMA binding is built with.
const LIBRARIES: [&str; 2] = ["libclang-dev", "cmake"];

fn check_machine() -> Result<()> {
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    ensure!(release.contains("VERSION_CODENAME=bookworm"), "the set-up knows Debian 12 only");
    ensure!(rustix::process::geteuid().is_root(), "the set-up and the lab need root");
    Ok(())
}
