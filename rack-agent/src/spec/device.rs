use rackferry_model::control::Devices;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::arguments::option_name;
use super::{Fields, Place, SpecError, VmSpec, machine_type};

/// Most devices of the host that a VM can have.
const DEVICES_MAX: usize = 16;
/// The first number of their slots, away from those that further arguments may use.
const CHASSIS: usize = 200;

/// A device of the host, such as a GPU or a function of a network card. At its target the VM gets
/// another one of its kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    /// Its kind, as the settings of agents name it.
    pub kind: Spanned<String>,
    /// When it can be detached; if that is not said and it does not migrate, the VM does not move.
    pub detach: Option<Detach>,
    /// The device is not detached: QEMU moves its state to the other one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub migrates: bool,
    /// The hardware address of a virtual function of a network card.
    pub mac: Option<Spanned<String>>,
    /// The VLAN that the network puts such a function into.
    pub vlan: Option<Spanned<u16>>,
}

/// When a device can be detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Detach {
    /// While the guest runs: it releases the device.
    Running,
    /// While the guest is shut down.
    Off,
}

pub(super) fn check(at: &Place<'_>, fields: &Fields) -> Result<(), SpecError> {
    let devices = &fields.devices;
    let machine = &fields.machine;
    let off = devices.iter().any(|device| device.detach == Some(Detach::Off));
    for (n, Device { kind, mac, vlan, detach, migrates }) in devices.iter().enumerate() {
        if *migrates && (off || detach.is_some()) {
            let advice = "leave out either migrates or detach; and a VM that is shut down for another device cannot have one that migrates";
            return Err(at.refuse("device.kind", kind, advice));
        }
        // libvirt has slots of its own.
        if !unplugs(machine) && !fields.libvirt {
            let advice = "devices need machine = \"q35\", from version 6.1 on";
            return Err(at.refuse("device.kind", kind, advice));
        }
        if kind.get_ref().is_empty() {
            let advice = "write a kind of [devices] in the agents' settings";
            return Err(at.refuse("device.kind", kind, advice));
        }
        if let Some(mac) = mac.as_ref().filter(|mac| !is_mac(mac.get_ref())) {
            return Err(at.refuse("device.mac", mac, "write it like \"52:54:00:12:34:56\""));
        }
        if let Some(vlan) = vlan.as_ref().filter(|vlan| !(1..=4094).contains(vlan.get_ref())) {
            return Err(at.refuse("device.vlan", vlan, "take 1 to 4094, or leave it out"));
        }
        if n == DEVICES_MAX {
            let advice = format!("a VM can have up to {DEVICES_MAX} devices");
            return Err(at.refuse("device.kind", kind, advice));
        }
    }
    let args = fields.extra_args.iter().filter(|_| off);
    let kept =
        |arg: &String| matches!(option_name(arg), Some("no-shutdown" | "no-reboot" | "action"));
    match args.into_iter().find(|args| args.get_ref().iter().any(kept)) {
        Some(args) => {
            let advice = "leave -no-shutdown, -no-reboot and -action out: the agent shuts the guest down for its device";
            Err(at.refuse("extra_args", args, advice))
        }
        None => Ok(()),
    }
}

/// Whether a machine type removes devices that were unplugged with its next reset, as `q35` does
/// from QEMU 6.1 on. Distributions name versions in their own ways, and only those that are known
/// to be older are refused.
fn unplugs(machine: &str) -> bool {
    const OLD_UBUNTU: [&str; 12] = [
        "xenial", "yakkety", "zesty", "artful", "bionic", "cosmic", "disco", "eoan", "focal",
        "groovy", "hirsute", "impish",
    ];
    let name = machine_type(machine);
    let Some(version) = name.strip_prefix("pc-q35-") else {
        return matches!(name, "q35" | "ubuntu-q35");
    };
    let (version, first) =
        version.strip_prefix("rhel").map_or((version, (6, 1)), |rhel| (rhel, (8, 6)));
    let mut numbers = version.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    match numbers.next() {
        Some(major) => (major, numbers.next().unwrap_or(0)) >= first,
        None => !OLD_UBUNTU.iter().any(|old| version.starts_with(old)),
    }
}

/// A hardware address of one card, not of a group.
fn is_mac(text: &str) -> bool {
    let parts: Vec<_> =
        text.split(':').map(|part| (part.len(), u8::from_str_radix(part, 16))).collect();
    let is_part = |(len, byte): &(usize, Result<u8, _>)| *len == 2 && byte.is_ok();
    parts.len() == 6
        && parts.iter().all(is_part)
        && matches!(parts[0], (_, Ok(first)) if first & 1 == 0)
}

impl VmSpec {
    /// Devices of the host that it has.
    #[must_use]
    pub fn devices(&self) -> &[Device] {
        &self.fields.devices
    }

    /// How many devices of each kind it has.
    #[must_use]
    pub fn device_kinds(&self) -> Devices {
        let mut kinds = Devices::new();
        for device in self.devices() {
            *kinds.entry(device.kind.get_ref().clone()).or_default() += 1;
        }
        kinds
    }

    /// How many of them migrate with it.
    #[must_use]
    pub fn migrating_devices(&self) -> u32 {
        self.devices().iter().filter(|device| device.migrates).count() as u32
    }

    /// Its guest is shut down before it moves, and boots at its target.
    #[must_use]
    pub fn moves_off(&self) -> bool {
        self.devices().iter().any(|device| device.detach == Some(Detach::Off))
    }

    /// The slots that its devices are plugged into.
    pub(super) fn slots(&self) -> impl Iterator<Item = String> {
        (0..self.devices().len())
            .map(|n| format!("pcie-root-port,id=port{n},chassis={}", CHASSIS + n))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(device: &str) -> Option<String> {
        let text = format!("name = 'a'\nmemory = '2MiB'\n{device}");
        VmSpec::parse(&text).err().map(|error| error.to_string())
    }

    #[test]
    fn devices_are_refused_where_they_could_not_leave_again() {
        let off = "[[device]]\nkind = 'gpu'\ndetach = 'off'\n";
        assert_eq!(refused(off), None);
        assert_eq!(refused(&format!("machine = 'pc-q35-10.0,hpet=off'\n{off}")), None);
        for (more, why) in [
            ("machine = 'pc'", "machine"),
            ("machine = 'pc-q35-6.0'", "6.1"),
            ("extra_args = ['-no-reboot']", "-no-reboot"),
            ("extra_args = ['-no-shutdown']", "-no-shutdown"),
        ] {
            let refused = refused(&format!("{more}\n{off}")).expect(more);
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn addresses_and_vlans_are_checked() {
        let device = |more: &str| refused(&format!("[[device]]\nkind = 'lan'\n{more}"));
        assert_eq!(device("mac = '52:54:00:12:34:56'\nvlan = 7"), None);
        for wrong in
            ["mac = '52-54-00-12-34-56'", "mac = '01:00:5e:00:00:01'", "vlan = 0", "vlan = 4095"]
        {
            assert!(device(wrong).is_some(), "{wrong}");
        }
    }

    #[test]
    fn machine_types_of_distributions_take_devices_and_are_saved() {
        let text = "name = 'a'\nmemory = '2MiB'\n[[device]]\nkind = 'gpu'";
        let saved =
            |version| VmSpec::parse(text).unwrap().with_machine(&format!("pc-q35-{version}"));
        for new in ["rhel9.4.0", "rhel10.0.0", "rhel8.6.0", "noble", "jammy-hpb", "6.1+pve0"] {
            assert_eq!(saved(new).unwrap().machine(), format!("pc-q35-{new}"));
        }
        for old in ["rhel7.6.0", "rhel8.4.0", "focal", "focal-hpb", "6.0+pve0"] {
            saved(old).unwrap_err();
        }
        let started = saved("9.2+pve1,hpet=off").unwrap().with_machine("pc-q35-9.2").unwrap();
        assert_eq!(started.machine(), "pc-q35-9.2+pve1,hpet=off");
        assert_eq!(started.needs().machine, "pc-q35-9.2");
    }
}
