//! Checks a spec against the host's policy. Pure: resolved paths are arguments.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{Breach, Policy, paths};
use crate::spec::arguments::{Argument, given, is_never, split};
use crate::spec::{Claims, Qemu, VmSpec};

/// Where distributions have firmware.
pub(super) const FIRMWARE: &str = "/usr/share";
/// Keys whose values QEMU runs as programs.
const PROGRAMS: [&str; 3] = ["script", "downscript", "helper"];

/// A policy, and the way to learn where paths lead.
pub struct Judge<'a> {
    pub policy: &'a Policy,
    /// As [`crate::host::storage::real`].
    pub real: &'a dyn Fn(&Path) -> Option<PathBuf>,
}

/// Every path that a judge asks for, whatever it is told of the others.
pub fn paths(policy: &Policy, spec: &VmSpec, own: &Qemu) -> BTreeSet<PathBuf> {
    let asked = RefCell::new(BTreeSet::new());
    // A path that lies where its name says is no breach: the judge goes on.
    let real = |path: &Path| {
        asked.borrow_mut().insert(path.to_owned());
        Some(path.to_owned())
    };
    Judge { policy, real: &real }.breaches(spec, own);
    asked.into_inner()
}

impl Judge<'_> {
    fn inside(&self, folders: &[PathBuf], path: &Path) -> bool {
        paths::inside(folders, path, self.real).is_some()
    }

    fn outside(&self, what: &'static str, path: &Path) -> Breach {
        Breach::outside(what, path, &self.policy.paths, self.real)
    }

    /// Everything of a spec that the policy does not let it have; `own` is the agent's QEMU.
    pub fn breaches(&self, spec: &VmSpec, own: &Qemu) -> Vec<Breach> {
        let claims = spec.claims();
        let mut breaches = Vec::new();
        if spec.is_domain() && self.policy.is_enforced && !self.policy.domains {
            breaches.push(Breach::Domain);
        }
        if let Some(qemu) = claims.qemu {
            breaches.extend(self.binary(&qemu.binary, own));
            breaches.extend(qemu.firmware.iter().filter_map(|folder| self.firmware(folder, own)));
        }
        breaches.extend(claims.files.iter().filter_map(|(what, path)| self.file(what, path)));
        breaches.extend(self.serial(&claims));
        let foreign = claims.taps.iter().filter(|tap| !self.policy.has_tap(tap));
        breaches.extend(foreign.map(|tap| Breach::Tap { tap: (*tap).to_owned() }));
        for (field, text) in claims.arguments {
            breaches
                .extend(split("", text).iter().filter_map(|(_, value)| self.value(field, value)));
        }
        match given(claims.extra_args) {
            Ok(options) => {
                breaches.extend(options.iter().filter_map(|one| {
                    let data = one.value.filter(|_| spec.is_domain() && one.name == "fw_cfg");
                    match data.and_then(guest_data) {
                        Some(file) => file.and_then(|file| self.file("extra_args", &file)),
                        None => self.option(one.name, one.value),
                    }
                }));
            }
            Err(unread) => breaches.push(unread.into()),
        }
        breaches
    }

    fn binary(&self, binary: &Path, own: &Qemu) -> Option<Breach> {
        // Such as `kvm`. Only beside the program: whoever can change a link there can replace the
        // program as well.
        let is_link_to = |one: &PathBuf| {
            one.parent() == binary.parent() && {
                let leads = (self.real)(binary);
                let program = (self.real)(one);
                leads.is_some() && leads == program
            }
        };
        let mut known = self.policy.binaries.iter().chain([&own.binary]);
        let allowed = known.clone().any(|one| one == binary) || known.any(is_link_to);
        (!allowed).then(|| Breach::Binary { binary: binary.to_owned() })
    }

    fn firmware(&self, folder: &Path, own: &Qemu) -> Option<Breach> {
        let allowed = own.firmware.iter().any(|one| one == folder)
            || self.is_distributed(folder)
            || self.inside(&self.policy.paths, folder);
        (!allowed).then(|| self.outside("qemu.firmware", folder))
    }

    fn file(&self, what: &'static str, path: &Path) -> Option<Breach> {
        // QEMU takes several initrds, with commas between them.
        let several = what == "boot.initrd" && path.as_os_str().as_encoded_bytes().contains(&b',');
        let allowed = self.inside(&self.policy.paths, path)
            || (what == "uefi.code" && self.is_distributed(path));
        if several {
            return Some(Breach::path(what, path));
        }
        (!allowed).then(|| self.outside(what, path))
    }

    /// A relative path lies in the VM's own folder.
    fn serial(&self, claims: &Claims<'_>) -> Option<Breach> {
        let path = claims.serial?;
        let own = path.is_relative() && paths::is_straight(path);
        (!own && !self.inside(&self.policy.paths, path)).then(|| self.outside("serial", path))
    }

    pub fn option(&self, name: &str, value: Option<&str>) -> Option<Breach> {
        if is_never(name) {
            return Some(Breach::Never { option: name.to_owned() });
        }
        let Some(text) = value else {
            let allowed = self.policy.extra_args.iter().any(|kind| kind.allows(name, None));
            return (!allowed).then(|| Breach::kind(name, None));
        };
        let Some(argument) = Argument::parse(name, text) else {
            return Some(Breach::Unread { option: name.to_owned() });
        };
        let kinds = argument.kinds.as_slice();
        if !self.policy.extra_args.iter().any(|kind| kind.allows(name, Some(kinds))) {
            return Some(Breach::kind(name, Some(kinds.first().map_or("KIND", String::as_str))));
        }
        let program = |(key, value): &&(String, String)| {
            PROGRAMS.contains(&key.as_str()) && !matches!(value.as_str(), "no" | "")
        };
        if let Some((key, _)) = argument.pairs.iter().find(program) {
            return Some(Breach::Program { option: name.to_owned(), key: key.clone() });
        }
        // An option that is one path is not taken apart at its commas.
        let whole = text.starts_with('/').then_some(text);
        let values = argument.pairs.iter().flat_map(|(key, value)| [key.as_str(), value.as_str()]);
        let is_firmware = is_firmware(name, text);
        let mut values = values
            .chain(whole)
            .filter(|value| !(is_firmware && self.is_distributed(Path::new(value))));
        values.find_map(|value| self.value("extra_args", value))
    }

    fn is_distributed(&self, path: &Path) -> bool {
        self.inside(&[PathBuf::from(FIRMWARE)], path)
    }

    /// A value may be the name of a file. QEMU runs in a folder of the VM's, where relative names
    /// lead.
    fn value(&self, field: &'static str, value: &str) -> Option<Breach> {
        let path = Path::new(value);
        let allowed = if path.is_absolute() {
            self.inside(&self.policy.paths, path)
        } else if value.starts_with("json:") {
            false
        } else {
            // `fat:rw:/etc`, `file:/etc/shadow`
            let protocol = value.find(':').zip(value.rfind('/')).is_some();
            !protocol && paths::is_straight(path)
        };
        (!allowed).then(|| self.outside(field, path))
    }
}

/// Takes apart an argument of `-fw_cfg` that only hands data to the guest, as Ignition's does: its
/// file, if it has one. Names outside of `opt/` are the firmware's.
fn guest_data(text: &str) -> Option<Option<PathBuf>> {
    match &split("name", text)[..] {
        [(name, item), (key, value)] if name == "name" && item.starts_with("opt/") => {
            match key.as_str() {
                "file" => Some(Some(PathBuf::from(value))),
                "string" => Some(None),
                _ => None,
            }
        }
        _ => None,
    }
}

/// Whether an option names firmware that its VM only reads.
fn is_firmware(option: &str, text: &str) -> bool {
    let pairs = split("", text);
    // QEMU takes the last value of a key that is given twice.
    let is = |key: &str, value: &str| {
        pairs.iter().rfind(|(k, _)| k == key).is_some_and(|(_, v)| v == value)
    };
    option == "bios" || (option == "drive" && is("if", "pflash") && is("readonly", "on"))
}
