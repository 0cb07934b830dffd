//! Network connections of tap devices: an arriving VM needs the network that it had.

use std::fs;
use std::path::Path;

use dashmap::DashMap;
use futures::future::join_all;
use rackferry_proto::v1::{self, FindingCode, Severity};
use serde::Deserialize;

use super::{finding, warns};
use crate::host::tool;

/// The kernel's folder of network devices.
const DEVICES: &str = "/sys/class/net";
/// Flag of a device that is up.
const UP: u32 = 1;
/// The device by which the kernel shows all bridges of Open vSwitch.
const OPEN_VSWITCH: &str = "ovs-system";
/// How a site says that it connects taps itself.
const ALLOW: &str = "or, if taps are connected only after VMs have arrived, set allow_unconnected_taps in this host's agent.toml";

/// Taps that were down at their source in the last check, by VM. The order to prepare for a VM does
/// not name them, and must not refuse what the check has allowed.
#[derive(Debug, Default)]
pub struct DownAtSource(DashMap<String, Vec<v1::TapLink>>);

impl DownAtSource {
    pub(super) fn note(&self, vm: &str, there: &[v1::TapLink]) {
        let down: Vec<_> = there.iter().filter(|link| !link.up).cloned().collect();
        if down.is_empty() {
            self.0.remove(vm);
        } else {
            self.0.insert(vm.to_owned(), down);
        }
    }

    pub(super) fn of(&self, vm: &str) -> Vec<v1::TapLink> {
        self.0.get(vm).map(|down| down.clone()).unwrap_or_default()
    }
}

/// The index of a network device in the agent's namespace.
pub fn device(name: &str) -> std::io::Result<u32> {
    use rustix::net::{AddressFamily, SocketType, netdevice, socket};
    let any = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    Ok(netdevice::name_to_index(any, name)?)
}

/// How each of these devices is connected on this host; those that are not here are left out.
pub async fn links(taps: &[&str]) -> Vec<v1::TapLink> {
    join_all(taps.iter().map(|tap| link(tap))).await.into_iter().flatten().collect()
}

/// What speaks against devices that are here. `there`: how they are connected where the VM is, as
/// far as that is known.
pub fn findings(here: &[v1::TapLink], there: &[v1::TapLink], allowed: bool) -> Vec<v1::Finding> {
    let severity = if allowed { Severity::Warns } else { Severity::Blocks };
    let one = |link: &v1::TapLink| {
        let known = there.iter().find(|known| known.tap == link.tap);
        unconnected(link, known, severity).map_or_else(
            || known.map_or_else(Vec::new, |known| differences(link, known)),
            |finding| vec![finding],
        )
    };
    here.iter().flat_map(one).collect()
}

/// Why the VM would have no network.
fn unconnected(
    here: &v1::TapLink,
    there: Option<&v1::TapLink>,
    severity: Severity,
) -> Option<v1::Finding> {
    let v1::TapLink { tap, bridge, .. } = here;
    let network = |cause, fix: String| {
        Some(finding(severity, FindingCode::Network, cause, format!("{fix}; {ALLOW}")))
    };
    if !here.up {
        let (device, name) =
            if here.bridge_down { ("bridge", bridge) } else { ("tap device", tap) };
        let cause = format!("{device} {name} is down");
        let fix = format!("ip link set {name} up");
        if there.is_some_and(|there| !there.up) {
            let cause = format!("{cause}; on the VM's host {tap} has no link either");
            return Some(warns(FindingCode::Network, cause, fix));
        }
        return network(cause, fix);
    }
    let there = there?;
    if bridge.is_empty() && !there.bridge.is_empty() {
        let cause =
            format!("tap device {tap} is in no bridge; on the VM's host it is in {}", there.bridge);
        return network(cause, format!("add {tap} to the bridge of that network"));
    }
    if here.vlans == NO_VLAN && there.vlans != NO_VLAN {
        let cause = format!("bridge {bridge} accepts no VLAN from tap device {tap}");
        return network(cause, format!("bridge vlan add dev {tap} vid VLAN pvid untagged"));
    }
    None
}

/// What is not as it is where the VM is. Names of bridges and numbers of VLANs may differ between
/// racks and mean one network.
fn differences(here: &v1::TapLink, there: &v1::TapLink) -> Vec<v1::Finding> {
    let tap = &here.tap;
    let mut findings = Vec::new();
    let mut differs = |cause: String, fix| findings.push(warns(FindingCode::Network, cause, fix));
    if here.bridge != there.bridge {
        let named = |name: &str| if name.is_empty() { "none".to_owned() } else { name.to_owned() };
        let own = named(&here.bridge);
        let other = named(&there.bridge);
        let cause = format!("tap device {tap} is in bridge {own}; on the VM's host in {other}");
        differs(cause, "make sure that both are the same network");
    }
    let known = !here.vlans.is_empty() && !there.vlans.is_empty();
    if known && here.vlans != there.vlans {
        let cause =
            format!("tap device {tap} has VLANs {}; on the VM's host {}", here.vlans, there.vlans);
        differs(cause, "make sure that both are the same network");
    }
    if here.mtu < there.mtu {
        let cause = format!(
            "tap device {tap} has an MTU of {} bytes; on the VM's host {}: longer packets would be lost",
            here.mtu, there.mtu
        );
        differs(cause, "raise the MTU of the tap device, its bridge and the network behind it");
    }
    findings
}

/// VLANs of a device that has none, in a bridge that looks at them.
const NO_VLAN: &str = "none";
/// VLANs of a device in a bridge that does not look at them.
const ALL_VLANS: &str = "all";

async fn link(tap: &str) -> Option<v1::TapLink> {
    let (mut link, switch) = link_in(Path::new(DEVICES), tap)?;
    match switch {
        Switch::Other => {}
        Switch::Filtering => {
            let said = tool::output("bridge", &["-j", "vlan", "show", "dev", tap]).await;
            link.vlans = said.and_then(|said| bridge_vlans(&said)).unwrap_or_default();
        }
        Switch::OpenVswitch => {
            let asked =
                ["--timeout=2", "iface-to-br", tap, "--", "get", "port", tap, "tag", "trunks"];
            if let Some((bridge, vlans)) =
                tool::output("ovs-vsctl", &asked).await.and_then(|said| ovs(&said))
            {
                (link.bridge, link.vlans) = (bridge, vlans);
            }
        }
    }
    Some(link)
}

/// Who knows the VLANs of a device.
#[derive(Debug, PartialEq, Eq)]
enum Switch {
    /// Nobody: there are none.
    Other,
    /// A bridge that looks at VLANs.
    Filtering,
    OpenVswitch,
}

/// What the kernel shows in its folder. None: the device is not here, or the folder is that of
/// another network namespace.
fn link_in(devices: &Path, tap: &str) -> Option<(v1::TapLink, Switch)> {
    let read = |name: &str, file: &str| fs::read_to_string(devices.join(name).join(file)).ok();
    let is_up = |name: &str| {
        let flags = read(name, "flags")?;
        let flags = u32::from_str_radix(flags.trim().trim_start_matches("0x"), 16).ok()?;
        Some(flags & UP != 0)
    };
    let mtu = |name: &str| read(name, "mtu")?.trim().parse::<u32>().ok();
    let own_up = is_up(tap)?;
    let own_mtu = mtu(tap)?;
    let master = fs::read_link(devices.join(tap).join("master")).ok();
    let bridge = master.and_then(|path| Some(path.file_name()?.to_str()?.to_owned()));
    let bridge = bridge.unwrap_or_default();
    let switch = match read(&bridge, "bridge/vlan_filtering") {
        _ if bridge == OPEN_VSWITCH => Switch::OpenVswitch,
        Some(filters) if filters.trim() == "1" => Switch::Filtering,
        _ => Switch::Other,
    };
    // Open vSwitch forwards whatever state its device is in.
    let behind = !bridge.is_empty() && switch != Switch::OpenVswitch;
    let bridge_down = behind && own_up && is_up(&bridge) == Some(false);
    let bridge_mtu = mtu(&bridge).filter(|_| behind);
    let link = v1::TapLink {
        tap: tap.to_owned(),
        up: own_up && !bridge_down,
        mtu: bridge_mtu.map_or(own_mtu, |mtu| mtu.min(own_mtu)),
        bridge,
        vlans: ALL_VLANS.to_owned(),
        bridge_down,
    };
    Some((link, switch))
}

#[derive(Deserialize)]
struct Port {
    vlans: Vec<Vlan>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Vlan {
    vlan: u16,
    vlan_end: Option<u16>,
    #[serde(default)]
    flags: Vec<String>,
}

/// VLANs of a port of a Linux bridge, from `bridge -j vlan show dev`.
fn bridge_vlans(said: &str) -> Option<String> {
    let ports: Vec<Port> = serde_json::from_str(said).ok()?;
    let one = |vlan: &Vlan| {
        let range = vlan.vlan_end.map_or_else(String::new, |end| format!("-{end}"));
        let is_untagged = vlan.flags.iter().any(|flag| flag == "Egress Untagged");
        format!("{}{range}{}", vlan.vlan, if is_untagged { " untagged" } else { "" })
    };
    let all: Vec<String> = ports.iter().flat_map(|port| &port.vlans).map(one).collect();
    Some(if all.is_empty() { NO_VLAN.to_owned() } else { all.join(", ") })
}

/// Bridge and VLANs of a port of Open vSwitch, from `ovs-vsctl`: the bridge's name, the tag, the
/// trunks.
fn ovs(said: &str) -> Option<(String, String)> {
    let mut lines = said.lines().map(str::trim);
    let bridge = lines.next().filter(|name| !name.is_empty())?.to_owned();
    let list = |line: &str| line.trim_matches(['[', ']']).to_owned();
    let tag = list(lines.next()?);
    let trunks = list(lines.next()?);
    let vlans = match (tag.as_str(), trunks.as_str()) {
        ("", "") => ALL_VLANS.to_owned(),
        (tag, "") => format!("{tag} untagged"),
        ("", trunks) => trunks.to_owned(),
        (tag, trunks) => format!("{tag} untagged, {trunks}"),
    };
    Some((bridge, vlans))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn at(bridge: &str) -> v1::TapLink {
        v1::TapLink {
            tap: "t0".into(),
            up: true,
            mtu: 1500,
            bridge: bridge.into(),
            vlans: ALL_VLANS.into(),
            bridge_down: false,
        }
    }

    /// Severities and causes.
    fn found(here: &v1::TapLink, there: Option<&v1::TapLink>) -> Vec<(Severity, String)> {
        let there: Vec<_> = there.into_iter().cloned().collect();
        let all = findings(std::slice::from_ref(here), &there, false);
        all.into_iter().map(|one| (one.severity(), one.cause)).collect()
    }

    #[test]
    fn a_vm_that_would_have_no_network_does_not_move() {
        let here = at("br0");
        let down = v1::TapLink { up: false, ..at("br0") };
        let no_vlan = v1::TapLink { vlans: NO_VLAN.into(), ..at("br0") };
        let bridge_down = v1::TapLink { bridge_down: true, ..down.clone() };
        for (bad, there, cause) in [
            (&down, None, "tap device t0 is down"),
            (&down, Some(&here), "tap device t0 is down"),
            (&bridge_down, Some(&here), "bridge br0 is down"),
            (&at(""), Some(&here), "in no bridge"),
            (&no_vlan, Some(&here), "accepts no VLAN"),
        ] {
            let found = found(bad, there);
            assert!(found.len() == 1 && found[0].0 == Severity::Blocks, "{found:?}");
            assert!(found[0].1.contains(cause), "{found:?}");
            let allowed =
                findings(std::slice::from_ref(bad), there.map_or(&[], std::slice::from_ref), true);
            assert!(allowed.iter().all(|one| one.severity() == Severity::Warns), "{allowed:?}");
        }
    }

    #[test]
    fn what_may_be_another_network_is_told_and_moves() {
        let there = at("br0");
        assert_eq!(found(&there, Some(&there)), []);
        assert_eq!(found(&at(""), Some(&at(""))), [], "it is routed at both");
        assert_eq!(found(&at(""), None), [], "it may be routed");
        let vlan = v1::TapLink { vlans: "10 untagged".into(), ..at("br0") };
        let short = v1::TapLink { mtu: 1400, ..at("br0") };
        for (here, cause) in [(&at("br1"), "br1"), (&vlan, "10 untagged"), (&short, "1400")] {
            let found = found(here, Some(&there));
            assert!(found.len() == 1 && found[0].0 == Severity::Warns, "{found:?}");
            assert!(found[0].1.contains(cause), "{found:?}");
        }
        assert_eq!(found(&there, Some(&short)), [], "longer packets harm nobody");
    }

    #[test]
    fn the_kernel_shows_how_a_tap_is_connected() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, file: &str, text: &str| {
            let path = folder.path().join(name).join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let device = |name: &str, flags: &str, mtu: &str| {
            write(name, "flags", flags);
            write(name, "mtu", mtu);
        };
        let look = || link_in(folder.path(), "t0");
        assert_eq!(look(), None);
        device("t0", "0x1002\n", "1500\n");
        assert_eq!(look().unwrap(), (v1::TapLink { up: false, ..at("") }, Switch::Other));
        device("t0", "0x1003\n", "9000\n");
        device("br0", "0x1003\n", "1500\n");
        write("br0", "bridge/vlan_filtering", "0\n");
        symlink("../br0", folder.path().join("t0/master")).unwrap();
        assert_eq!(look().unwrap(), (at("br0"), Switch::Other));
        write("br0", "bridge/vlan_filtering", "1\n");
        assert_eq!(look().unwrap().1, Switch::Filtering);
        device("br0", "0x1002\n", "1500\n");
        let down = v1::TapLink { up: false, bridge_down: true, ..at("br0") };
        assert_eq!(look().unwrap().0, down);
        fs::remove_file(folder.path().join("t0/master")).unwrap();
        symlink("../ovs-system", folder.path().join("t0/master")).unwrap();
        device("ovs-system", "0x1002\n", "1500\n");
        let ovs = v1::TapLink { mtu: 9000, ..at("ovs-system") };
        assert_eq!(look().unwrap(), (ovs, Switch::OpenVswitch));
    }

    #[test]
    fn vlans_are_read_from_what_tools_say() {
        let said = r#"[{"ifname":"t0","vlans":[{"vlan":10,"flags":["PVID","Egress Untagged"]},{"vlan":20,"vlanEnd":30}]}]"#;
        assert_eq!(bridge_vlans(said).unwrap(), "10 untagged, 20-30");
        assert_eq!(bridge_vlans("[]").unwrap(), NO_VLAN);
        assert_eq!(bridge_vlans(""), None);
        let port = |tag: &str, trunks: &str| ovs(&format!("br-int\n{tag}\n{trunks}\n")).unwrap().1;
        assert_eq!((port("[]", "[]"), port("10", "[]")), ("all".into(), "10 untagged".into()));
        assert_eq!(port("[]", "[20, 30]"), "20, 30");
        assert_eq!(ovs(""), None);
    }

    #[test]
    fn a_tap_that_is_down_on_both_hosts_only_warns_in_the_check_and_after_it() {
        let down = [v1::TapLink { up: false, ..at("br0") }];
        let known = DownAtSource::default();
        for (there, severity) in [(&down, Severity::Warns), (&[at("br0")], Severity::Blocks)] {
            assert_eq!(findings(&down, there, false)[0].severity(), severity);
            known.note("web", there);
            assert_eq!(findings(&down, &known.of("web"), false)[0].severity(), severity);
        }
    }
}
