use std::path::{Path, PathBuf};

use super::arguments::option_name;
use super::{Disk, DiskFormat, Qemu, VmSpec, machine_type};

/// What a host must have for a spec, beside memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needs<'a> {
    /// Machine type.
    pub machine: &'a str,
    /// QEMU, if the spec names one.
    pub qemu: Option<&'a Qemu>,
    /// CPU model with its options, if the spec names one.
    pub cpu: Option<&'a str>,
    /// Accelerator, as QEMU takes it.
    pub accel: &'a str,
    /// Hardware virtualisation.
    pub kvm: bool,
    /// The guest sees the host's own CPU, so the next host must have all its features.
    pub host_cpu: bool,
    /// Files, and whether they are written.
    pub files: Vec<(&'a Path, bool)>,
    /// Those of them that are disks which the guest writes to.
    pub disks: Vec<&'a Path>,
    /// Those of them that may be based on others.
    pub images: Vec<&'a Path>,
    /// Files of further arguments, which QEMU opens itself.
    pub named: Vec<PathBuf>,
    /// Tap devices.
    pub taps: Vec<&'a str>,
}

impl VmSpec {
    /// What a host must have for it. Of a VM that was started outside of Rackferry only the spec is
    /// known.
    #[must_use]
    pub fn needs(&self) -> Needs<'_> {
        let fields = &self.fields;
        let kvm = fields.accel.split([',', ':']).any(|accel| accel == "kvm");
        let model = fields.cpu.as_deref().and_then(|cpu| cpu.split(',').next());
        let boot = fields.boot.iter().flat_map(|boot| [Some(&boot.kernel), boot.initrd.as_ref()]);
        let boot = boot.flatten().map(|path| (path.as_path(), false));
        let disks = self.flash.iter().chain(&fields.disks);
        let disks = disks.map(|disk| (disk.path.as_path(), !disk.readonly));
        let disks_that = |is_wanted: fn(&Disk) -> bool| {
            let wanted = fields.disks.iter().filter(|disk| is_wanted(disk));
            wanted.map(|disk| disk.path.as_path()).collect()
        };
        Needs {
            machine: machine_type(&fields.machine),
            qemu: fields.qemu.as_ref(),
            cpu: fields.cpu.as_deref(),
            accel: &fields.accel,
            kvm,
            host_cpu: kvm && matches!(model, Some("host" | "max")),
            files: boot.chain(disks).collect(),
            disks: disks_that(|disk| !disk.readonly),
            images: disks_that(|disk| disk.format() == DiskFormat::Qcow2),
            named: self.named_files(),
            taps: fields.nics.iter().map(|nic| nic.tap.as_str()).collect(),
        }
    }

    /// Ordinary memory does not do: it has huge pages, or a device whose back end is another
    /// process, which maps guest memory.
    #[must_use]
    pub fn needs_memfd(&self) -> bool {
        let shared = ["vhost-user", "vfio-user", "x-pci-proxy-dev"];
        let shares = |argument: &String| shared.iter().any(|kind| argument.contains(kind));
        self.huge_pages.is_some() || self.extra_args().iter().any(shares)
    }

    /// Kinds of the devices that its further arguments add.
    pub fn more_devices(&self) -> impl Iterator<Item = &str> {
        let pairs = self.extra_args().iter().zip(self.extra_args().iter().skip(1));
        let devices = pairs.filter(|(word, _)| option_name(word) == Some("device"));
        devices.filter_map(|(_, device)| device.split(',').next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_says_what_it_needs() {
        let text = "name = 'a'\nmemory = '64MiB'\naccel = 'kvm'\ncpu = 'host,-x2apic'\n[boot]\nkernel = '/k'\n\
                    [[disk]]\npath = '/d'\n[[nic]]\ntap = 't0'\nmac = '52:54:00:00:00:01'\n";
        let spec = VmSpec::parse(text).unwrap();
        let needs = spec.needs();
        assert!(needs.kvm && needs.host_cpu);
        assert_eq!(needs.files, [(Path::new("/k"), false), (Path::new("/d"), true)]);
        assert_eq!((needs.cpu, needs.accel), (Some("host,-x2apic"), "kvm"));
        assert_eq!((needs.machine, needs.taps), ("q35", vec!["t0"]));
    }

    #[test]
    fn devices_are_found_among_further_arguments() {
        let text = "name = 'a'\nmemory = '64MiB'\nextra_args = ['-no-reboot', '--device', 'e1000,id=x', '-device', 'VGA']";
        let spec = VmSpec::parse(text).unwrap();
        assert_eq!(spec.more_devices().collect::<Vec<_>>(), ["e1000", "VGA"]);
    }

    #[test]
    fn only_huge_pages_and_other_processes_need_a_memfd() {
        let needs = |more: &str| {
            VmSpec::parse(&format!("name = 'a'\nmemory = '64MiB'\n{more}")).unwrap().needs_memfd()
        };
        assert!(needs("hugepages = '2MiB'"));
        assert!(needs("extra_args = ['-netdev', 'type=vhost-user,id=n,chardev=c']"));
        assert!(!needs("group_port = true\nextra_args = ['-device', 'VGA']"));
    }

    #[test]
    fn an_emulated_cpu_is_the_same_everywhere() {
        let spec = VmSpec::parse("name = 'a'\nmemory = '64MiB'\ncpu = 'max'\n").unwrap();
        assert!(!spec.needs().kvm && !spec.needs().host_cpu);
    }
}
