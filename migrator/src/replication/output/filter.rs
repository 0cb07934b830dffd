//! The `tc` filter that diverts a guest's packets at its tap. It outlives its agent, so it says
//! itself whose it is, and how the tap was found. All functions block.

use std::io;
use std::process::Command;

use super::cards::has_tap;
use crate::process::unless_gone;

/// Before all others, so that they see each packet once: when it is released.
const FIRST: &str = "ingress pref 1 protocol all";
/// These class ids mark our filters. Their handle is the id of the QEMU process.
const QDISC_FOUND: &str = "7266:1";
const QDISC_ADDED: &str = "7266:2";
/// A result of classic BPF.
pub const MATCH: u32 = u32::MAX;

/// Classic BPF with one result for packets that come straight from a tap, and one for others. A
/// tap notes its queue in each packet, counting from 1. Sending it on a veth resets that to 0.
pub fn bytecode(from_tap: u32, other: u32) -> String {
    const QUEUE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_QUEUE).cast_unsigned();
    // ld queue; jeq #0, other; ret #from_tap; other: ret #other
    format!("bytecode 4,32\t0\t0\t{QUEUE},21\t1\t0\t0,6\t0\t0\t{from_tap},6\t0\t0\t{other}")
}

/// Runs `ip` or `tc`. Only spaces separate arguments.
pub fn run(line: &str) -> io::Result<String> {
    let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
    let output = Command::new(program).args(arguments.split(' ')).output();
    let output = output.map_err(|it| io::Error::new(it.kind(), format!("{program}: {it}")))?;
    if !output.status.success() {
        let said = format!("`{line}` says: {}", String::from_utf8_lossy(&output.stderr));
        return Err(io::Error::other(Vec::from_iter(said.split_whitespace()).join(" ")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The ingress filters of a device.
#[derive(Default)]
pub struct Filters {
    /// The QEMU process, and whether the qdisc is ours too.
    ours: Option<(u32, bool)>,
    /// Another program's filter has priority 1. The kernel may run it before ours.
    pub is_occupied: bool,
    has_later: bool,
}

impl Filters {
    pub fn of(device: &str) -> io::Result<Self> {
        Self::parse(&run(&format!("tc filter show dev {device} ingress"))?)
    }

    fn parse(listed: &str) -> io::Result<Self> {
        let mut filters = Self::default();
        let mut has_first = false;
        for line in listed.lines().filter(|line| line.starts_with("filter ")) {
            // Packets begin in chain 0.
            if after("pref", line) != Some("1") || after("chain", line).is_some_and(|it| it != "0")
            {
                filters.has_later = true;
                continue;
            }
            has_first = true;
            // Each priority also has a line without a handle.
            let Some(handle) = after("handle", line) else { continue };
            match after("flowid", line).zip(handle.strip_prefix("0x")) {
                Some((mark @ (QDISC_FOUND | QDISC_ADDED), handle)) => {
                    let pid = u32::from_str_radix(handle, 16).map_err(io::Error::other)?;
                    filters.ours = Some((pid, mark == QDISC_ADDED));
                }
                _ => filters.is_occupied = true,
            }
        }
        filters.is_occupied |= has_first && filters.ours.is_none();
        Ok(filters)
    }

    pub fn has_ours(&self) -> bool {
        self.ours.is_some()
    }
}

fn after<'a>(key: &str, line: &'a str) -> Option<&'a str> {
    line.split(' ').skip_while(|word| *word != key).nth(1)
}

fn devices_with_ingress_qdisc() -> io::Result<Vec<String>> {
    let listed = run("tc qdisc show")?;
    let ingress = listed.lines().filter(|line| after("parent", line) == Some("ffff:fff1"));
    Ok(ingress.filter_map(|line| after("dev", line).map(String::from)).collect())
}

/// Diverts what the process writes to `tap`. Once `to` is gone, the kernel drops it.
pub fn add(tap: &str, pid: u32, to: &str) -> io::Result<()> {
    remove_from(tap, None)?;
    let is_found = devices_with_ingress_qdisc()?.iter().any(|device| device == tap);
    if !is_found {
        run(&format!("tc qdisc add dev {tap} ingress"))?;
    }
    let added = run(&format!(
        "tc filter add dev {tap} {FIRST} handle {pid} bpf {} flowid {} \
         action mirred egress redirect dev {to}",
        bytecode(MATCH, 0),
        if is_found { QDISC_FOUND } else { QDISC_ADDED },
    ));
    if added.is_err() && !is_found {
        run(&format!("tc qdisc del dev {tap} ingress"))?;
    }
    added.map(drop)
}

/// Removes the filters of the process `of`, and those whose QEMU has left its tap.
pub fn remove(of: Option<u32>) -> io::Result<()> {
    // Without `tc`, none was added.
    for tap in unless_gone(devices_with_ingress_qdisc())?.unwrap_or_default() {
        let removed = remove_from(&tap, of);
        // Other VMs end at any time, and their taps with them.
        if removed.is_err() && devices_with_ingress_qdisc()?.contains(&tap) {
            return removed;
        }
    }
    Ok(())
}

fn remove_from(tap: &str, of: Option<u32>) -> io::Result<()> {
    let filters = Filters::of(tap)?;
    let Some((pid, has_added_qdisc)) = filters.ours else { return Ok(()) };
    if of != Some(pid) && has_tap(pid, tap)? {
        return Ok(());
    }
    let line = match has_added_qdisc && !filters.has_later && !filters.is_occupied {
        true => format!("tc qdisc del dev {tap} ingress"),
        false => format!("tc filter del dev {tap} {FIRST} handle {pid} bpf"),
    };
    run(&line).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_other_filter_of_priority_1_occupies_the_place() {
        let head = "pref 1 bpf chain 0 ";
        let ours = "pref 1 bpf chain 0 handle 0x2a flowid 7266:2 not_in_hw";
        let beside = "pref 1 bpf chain 0 handle 0x1 direct-action not_in_hw";
        let cases: [(&[&str], _); 7] = [
            (&[], (false, false)),
            (&[head, ours], (true, false)),
            (&[head, ours, "pref 2 u32 chain 0 fh 800::800"], (true, false)),
            (&[head, ours, "pref 1 flower chain 5 handle 0x1"], (true, false)),
            (&[head, beside, ours], (true, true)),
            (&[head, beside], (false, true)),
            (&["pref 1 u32 chain 0 fh 800::800 flowid :1"], (false, true)),
        ];
        for (lines, expected) in cases {
            let lines = lines.iter().map(|line| format!("filter protocol all {line}"));
            let listed = Vec::from_iter(lines).join("\n");
            let filters = Filters::parse(&listed).unwrap();
            assert_eq!((filters.has_ours(), filters.is_occupied), expected, "{listed}");
        }
    }
}
