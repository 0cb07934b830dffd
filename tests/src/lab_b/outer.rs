//! QEMU command line of the outer machine.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Result, ensure};

use super::Options;
use crate::image::{self, Qemu, text};

/// The port that the job's output comes by; `machine.sh` looks for it.
const OUTPUT: &str = "output";

/// Two network cards with virtual functions, an IOMMU for them, and another card at the end of
/// their wires. Below 4 GiB QEMU 10.0.2 finds the registers of functions.
const VFS: [&str; 10] = [
    "intel-iommu,intremap=off,caching-mode=on",
    "hubport,id=card0,hubid=0",
    "hubport,id=card1,hubid=0",
    "hubport,id=wire,hubid=0",
    "pcie-root-port,id=port0,chassis=1",
    "pcie-root-port,id=port1,chassis=2",
    "igb,netdev=card0,bus=port0",
    "igb,netdev=card1,bus=port1",
    "virtio-net-pci,netdev=wire",
    "q35-pcihost.pci-hole64-size=0",
];

/// QEMU's arguments. Its standard output is the job's, its console goes to `console`.
pub(super) fn arguments(options: &Options, console: &Path) -> Result<Vec<OsString>> {
    let results = text(&options.results);
    ensure!(
        !results.contains(|c: char| c == ',' || c.is_whitespace()),
        "{results}: the path of the results folder goes to a kernel, without blanks and commas"
    );
    let firmware = Qemu::V10_0.firmware();
    let mut arguments: Vec<OsString> =
        firmware.iter().flat_map(|folder| ["-L".into(), folder.into()]).collect();
    let mut add = |words: &[&str]| arguments.extend(words.iter().map(OsString::from));
    add(&["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
    add(&["-machine", "q35", "-accel", "tcg,thread=multi", "-cpu", "max"]);
    // The first one runs no programs: see `kernel_arguments`.
    add(&["-smp", &(options.cpus + 1).to_string(), "-m", &options.memory_mib.to_string()]);
    add(&["-kernel", &text(&image::lab_b_kernel()), "-initrd", &text(&image::lab_b_initrd())]);
    let iommu = if options.vfs { " intel_iommu=on iommu=pt" } else { "" };
    add(&["-append", &(kernel_arguments(&results) + iommu)]);
    if options.vfs {
        for part in VFS {
            let option = match part.split([',', '.']).next() {
                Some("hubport") => "-netdev",
                Some("q35-pcihost") => "-global",
                _ => "-device",
            };
            add(&[option, part]);
        }
    }
    add(&["-serial", &format!("file:{}", text(console))]);
    add(&["-fsdev", "local,id=host,path=/,security_model=none,readonly=on,multidevs=remap"]);
    add(&["-device", "virtio-9p-pci,fsdev=host,mount_tag=host"]);
    let folder = format!("local,id=results,path={results},security_model=none,multidevs=remap");
    add(&["-fsdev", &folder, "-device", "virtio-9p-pci,fsdev=results,mount_tag=results"]);
    add(&["-chardev", "stdio,id=output,signal=off", "-device", "virtio-serial-pci"]);
    add(&["-device", &format!("virtserialport,chardev=output,name={OUTPUT}")]);
    Ok(arguments)
}

/// `no_timer_check`: on a busy machine the kernel's check of its timer panics. `tsc=reliable`:
/// reading any other clock is a device access, which stops the other virtual CPU. `isolcpus`: the
/// other emulated CPUs overwrite flags of the first one, which crashes the kernel if a guest runs
/// there (decision 16). A panic ends QEMU, which does not reboot.
fn kernel_arguments(results: &str) -> String {
    format!(
        "console=ttyS0 quiet mitigations=off no_timer_check tsc=reliable isolcpus=0 panic=-1 lab_b.results={results}"
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_folder_that_a_kernel_cannot_be_told_is_refused() {
        let mut options = Options::of("/tmp/results".into(), Duration::from_secs(1));
        assert!(arguments(&options, Path::new("/tmp/console")).is_ok());
        for path in ["/tmp/two words", "/tmp/a,b"] {
            options.results = path.into();
            assert!(arguments(&options, Path::new("/tmp/console")).is_err(), "{path}");
        }
    }

    #[test]
    fn the_machine_looks_for_the_port_that_qemu_has() {
        assert!(super::super::MACHINE.contains(&format!("= {OUTPUT} ]")));
        assert!(super::super::INITRD.contains("lab_b.results="));
    }
}
