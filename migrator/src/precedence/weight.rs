//! CPU weights of control groups.
//!
//! A raised or lowered group has its usual weight in an extended attribute. That outlives a killed
//! agent, ends with the group, and needs no disk during the downtime.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use rustix::io::Errno;

/// The last is a domain on a host without systemd.
const UNITS: [&str; 3] = ["scope", "service", "libvirt-qemu"];
/// Holds the usual weight, and after it the present one if that is lower.
const USUAL: &str = "trusted.rackferry.weight";

/// How many sessions need each raised weight.
static USERS: Mutex<BTreeMap<PathBuf, usize>> = Mutex::new(BTreeMap::new());

/// The CPU weight of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Weight {
    file: PathBuf,
    /// A hundred times the default, and odd: any other value is an operator's.
    first: u32,
    /// The default, which a VM has.
    of_vm: u32,
}

impl Weight {
    /// The weight of the scope or service that a process is in. `groups`: its `/proc/PID/cgroup`.
    ///
    /// Not of slices: all VMs in there would then go before the kernel's threads.
    pub fn of_unit(mounts: &Path, groups: &str) -> Option<Self> {
        let of = |controller| {
            groups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
                controllers.split(',').any(|one| one == controller).then_some(path)
            })
        };
        let (tree, path, file, first, of_vm) = match of("cpu") {
            Some(path) => (mounts.join("cpu"), path, "cpu.shares", 102_397, 1024),
            None => (mounts.to_owned(), of("")?, "cpu.weight", 9973, 100),
        };
        // Groups outside of our container begin with `..`.
        let path = path.strip_prefix('/').filter(|path| !path.starts_with(".."))?;
        let is_unit = |group: &&Path| {
            group.extension().is_some_and(|kind| UNITS.iter().any(|unit| kind == *unit))
        };
        let file = tree.join(Path::new(path).ancestors().find(is_unit)?).join(file);
        // In cgroup v2, a group without the controller is scheduled as part of its parent.
        file.exists().then_some(Self { file, first, of_vm })
    }

    pub fn group(&self) -> &Path {
        self.file.parent().unwrap_or(&self.file)
    }

    /// Must be followed by [`Self::release`], also if it fails.
    pub fn raise(&self) -> io::Result<()> {
        let mut users = USERS.lock();
        *users.entry(self.file.clone()).or_default() += 1;
        let usual = self.read()?;
        if usual < self.first {
            setxattr(self.group(), USUAL, &usual.to_le_bytes(), XattrFlags::empty())?;
            fs::write(&self.file, self.first.to_string())?;
        }
        Ok(())
    }

    /// Lowers the usual weight to that of so many VMs, until [`Self::restore`].
    pub fn lower(&self, vms: f64) -> io::Result<()> {
        let (usual, lower) = (self.read()?, (f64::from(self.of_vm) * vms) as u32);
        if lower < usual {
            let note = [usual, lower].map(u32::to_le_bytes);
            setxattr(self.group(), USUAL, note.as_flattened(), XattrFlags::empty())?;
            fs::write(&self.file, lower.to_string())?;
        }
        Ok(())
    }

    pub fn release(&self) -> io::Result<()> {
        USERS.lock().entry(self.file.clone()).and_modify(|count| *count -= 1);
        self.restore()
    }

    /// Restores the usual weight, unless a session needs it raised or someone else has changed it.
    pub fn restore(&self) -> io::Result<()> {
        let mut users = USERS.lock();
        users.retain(|_, count| *count > 0);
        if users.contains_key(&self.file) {
            return Ok(());
        }
        let mut note = [0, self.first].map(u32::to_le_bytes);
        match getxattr(self.group(), USUAL, note.as_flattened_mut()) {
            Err(Errno::NODATA) => return Ok(()),
            length => length?,
        };
        let [usual, ours] = note.map(u32::from_le_bytes);
        if self.read()? == ours {
            fs::write(&self.file, usual.to_string())?;
        }
        Ok(removexattr(self.group(), USUAL)?)
    }

    fn read(&self) -> io::Result<u32> {
        fs::read_to_string(&self.file)?.trim().parse().map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_is_found_in_both_versions() {
        let mounts = tempfile::tempdir().unwrap();
        for (groups, file, is_found) in [
            (
                "3:cpuset:/\n1:cpu,cpuacct:/m.slice/a.scope/libvirt\n0::/",
                "cpu/m.slice/a.scope/cpu.shares",
                true,
            ),
            ("0::/m.slice/a.scope/libvirt/emulator", "m.slice/a.scope/cpu.weight", true),
            ("0::/s.slice/a.service", "s.slice/cpu.weight", false),
            ("1:cpu:/../b.scope", "b.scope/cpu.shares", false),
        ] {
            let file = mounts.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, "").unwrap();
            let found = Weight::of_unit(mounts.path(), groups).map(|weight| weight.file);
            assert_eq!(found, is_found.then_some(file), "{groups}");
        }
    }

    #[test]
    fn the_last_session_restores_a_weight_unless_an_operator_has_changed_it() {
        if !rustix::process::geteuid().is_root() {
            return rackferry_test_support::skip("not root");
        }
        let group = tempfile::tempdir().unwrap();
        let weight = Weight { file: group.path().join("cpu.weight"), first: 9973, of_vm: 100 };
        let after = |step: fn(&Weight) -> io::Result<()>| {
            step(&weight).and_then(|()| weight.read()).unwrap()
        };
        fs::write(&weight.file, "33\n").unwrap();
        let steps =
            [Weight::raise, Weight::raise, Weight::restore, Weight::release, Weight::release];
        assert_eq!(steps.map(after), [9973, 9973, 9973, 9973, 33]);
        after(Weight::raise);
        fs::write(&weight.file, "44\n").unwrap();
        assert_eq!(after(Weight::release), 44);
        let lower = |weight: &Weight| weight.lower(0.5);
        assert_eq!(after(lower), 44);
        fs::write(&weight.file, "1500\n").unwrap();
        assert_eq!([after(lower), after(Weight::restore)], [50, 1500]);
        after(lower);
        fs::write(&weight.file, "55\n").unwrap();
        assert_eq!(after(Weight::restore), 55);
    }
}
