//! All that an operator can see of a domain on two hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use rackferry_tests::libvirt::Libvirt;
use rustix::fs::{lgetxattr, llistxattr};
use rustix::process::getpriority_process;

use super::files::{Files, run};
use super::guest;
use super::list::Kind;
use crate::libvirt::weights::scope;

/// Two hosts number these each in its own way, by what has run there before.
const NUMBERED: [&str; 8] =
    [" id='", "/domain-", "channel/", "vnet", "macvtap", "/dev/pts/", " port='59", " index='"];
/// Huge pages come and go as a whole, and so do blocks of a disk.
const SLACK_BYTES: u64 = 4 << 20;

/// A domain after a move.
#[derive(Debug)]
pub struct Seen {
    /// What must be equal, by what it is.
    texts: BTreeMap<&'static str, String>,
    /// What must not be larger by more than a tenth, bytes.
    sizes: BTreeMap<&'static str, u64>,
    /// How often the old host has defined the domain again.
    bars: usize,
    is_persistent: bool,
}

impl Seen {
    /// A domain that has left one host for another. `events`: what both have reported of it.
    pub fn of(
        kind: &Kind,
        [left, at]: [&Libvirt<'_>; 2],
        files: &Files,
        events: [Vec<String>; 2],
    ) -> Self {
        let (name, disk) = (kind.name, files.disk(kind, at));
        let said = |host: &Libvirt<'_>, arguments: &[&str]| {
            host.virsh(&[arguments, &[name]].concat()).unwrap_or_else(|_| "unknown".to_owned())
        };
        let (uuid, memory) = (said(at, &["domuuid"]), Mapped::of(at, name));
        let info = said(at, &["dominfo"]);
        let is_kept = |line: &&str| {
            !["Id:", "CPU time:", "Autostart:"].iter().any(|one| line.starts_with(one))
        };
        let [mut source, mut target] = events;
        let is_bar = |event: &mut String| event.starts_with("Defined Updated");
        let bars = source.extract_if(.., is_bar).count();
        // The target is sent the definition earlier, and defines it again to lift its bar.
        target.sort_by_key(|event| !event.starts_with("Defined"));
        target.dedup_by(|later, first| is_bar(later) && first.starts_with("Defined"));
        let texts = [
            ("state", said(at, &["domstate", "--reason"])),
            ("dominfo", info.lines().filter(is_kept).collect::<Vec<_>>().join("\n")),
            ("definition", definition(at, name)),
            ("live XML", unnumbered(&said(at, &["dumpxml", "--security-info"]))),
            ("state on the old host", said(left, &["domstate"])),
            ("events on the old host", source.join(", ")),
            ("events on the new host", target.join(", ")),
            ("owner of the disk", owner(&disk)),
            ("files on the old host", own_files(left, kind, &uuid)),
            ("files on the new host", own_files(at, kind, &uuid)),
            ("flags of the memory", memory.flags),
            ("process", process(at, name)),
            ("control groups", groups(at, name)),
        ];
        let taken = fs::metadata(&disk).unwrap().blocks() * 512;
        let sizes = [
            ("allocated size of the disk", taken),
            ("resident memory", memory.resident),
            ("memory outside of huge pages", memory.resident - memory.huge),
        ];
        Self { texts: texts.into(), sizes: sizes.into(), bars, is_persistent: kind.persistent }
    }

    /// How this differs from what `virsh migrate` has left.
    pub fn differences(&self, oracle: &Self) -> Vec<String> {
        let texts = self.texts.iter().filter(|(what, text)| oracle.texts[*what] != **text);
        let texts = texts.map(|(what, text)| {
            let [ours, theirs] =
                [text, &oracle.texts[what]].map(|text| BTreeSet::from_iter(text.lines()));
            let (ours, theirs) = (&ours - &theirs, &theirs - &ours);
            format!("{what}: {ours:?}, with virsh {theirs:?}")
        });
        let sizes = self.sizes.iter().map(|(what, size)| (what, size, oracle.sizes[what]));
        let sizes = sizes.filter(|(_, size, theirs)| **size > theirs + theirs / 10 + SLACK_BYTES);
        let sizes =
            sizes.map(|(what, size, theirs)| format!("{what}: {size}, with virsh {theirs}"));
        // Rackferry's source defines the domain once, to bar it.
        let bars = (self.bars != oracle.bars + usize::from(self.is_persistent))
            .then(|| format!("defined again: {} times, with virsh {}", self.bars, oracle.bars));
        texts.chain(sizes).chain(bars).collect()
    }
}

/// A domain's definition, with its controllers in one order.
pub fn definition(host: &Libvirt<'_>, name: &str) -> String {
    let xml = host.virsh(&["dumpxml", "--inactive", "--security-info", name]).unwrap_or_default();
    unnumbered(&xml)
}

/// The part of a guest's memory that it has written, and writes no more.
pub fn memory(host: &Libvirt<'_>, name: &str) -> Vec<u8> {
    let file = host.listening("memory").unwrap();
    // A domain may have a user of its own.
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o666)).unwrap();
    // Without quotes QEMU would divide.
    let save = format!("pmemsave {:#x} {:#x} {file:?}", guest::BEGIN, guest::LENGTH);
    host.virsh(&["qemu-monitor-command", name, "--hmp", &save]).unwrap();
    let memory = fs::read(&file).unwrap();
    fs::remove_file(file).unwrap();
    memory
}

/// An XML without the numbers that its host has chosen.
fn unnumbered(xml: &str) -> String {
    let (rest, controllers) = controllers_apart(xml);
    // `virsh migrate` indents metadata further each time.
    let rest = rest.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let without = |xml: String, before: &str, is_of_number: fn(char) -> bool| {
        let mut parts = xml.split(before);
        let first = parts.next().unwrap_or_default();
        let rest = parts.map(|part| part.trim_start_matches(is_of_number));
        [first].into_iter().chain(rest).collect::<Vec<_>>().join(before)
    };
    let rest =
        NUMBERED.iter().fold(rest, |xml, before| without(xml, before, |c| c.is_ascii_digit()));
    without(rest, "portid='", |c| c != '\'') + &Vec::from_iter(controllers).join("\n")
}

/// A definition without its controllers, and these: libvirt puts them into another order each time
/// that it reads one.
fn controllers_apart(xml: &str) -> (String, BTreeSet<&str>) {
    let (mut rest, mut controllers) = (String::new(), BTreeSet::new());
    let mut parts = xml.split("    <controller ");
    rest.push_str(parts.next().unwrap_or_default());
    for part in parts {
        let line = part.find('\n').unwrap();
        let end = match part[..line].ends_with("/>") {
            true => line,
            false => part.find("</controller>").unwrap() + "</controller>".len(),
        };
        controllers.insert(&part[..end]);
        rest.push_str(&part[end + 1..]);
    }
    (rest, controllers)
}

fn owner(path: &Path) -> String {
    let about = fs::symlink_metadata(path).unwrap();
    format!("{}:{} {:o} {:?}", about.uid(), about.gid(), about.mode() & 0o777, attributes(path))
}

/// Extended attributes: libvirt remembers a file's owner there, and counts its users.
fn attributes(path: &Path) -> BTreeMap<String, String> {
    let mut names = [0; 4096];
    // Shared storage has none.
    let length = llistxattr(path, &mut names).unwrap_or(0);
    let with_value = |name: &str| {
        let mut value = [0; 4096];
        let length = lgetxattr(path, name, &mut value).unwrap();
        (name.to_owned(), String::from_utf8_lossy(&value[..length]).into_owned())
    };
    str::from_utf8(&names[..length]).unwrap().split_terminator('\0').map(with_value).collect()
}

/// QEMU's credentials, limits and nice values, once its precedence has ended.
fn process(host: &Libvirt<'_>, name: &str) -> String {
    let pid = host.pid_of(name).unwrap();
    crate::libvirt::wait_for(|| getpriority_process(Some(pid)).unwrap() >= 0);
    let mut show = format!(
        "grep -E '^(Uid|Gid|Groups|Cap|Seccomp|Cpus_allowed)' status; cat limits oom_score_adj; ps -Lo nice= {pid} | sort -u"
    );
    if host.machine().is_ok() {
        show += "; stat -c '%n %U:%G %a' root/dev/*";
    }
    run(Command::new("sh").args(["-ec", &show]).current_dir(format!("/proc/{pid}")))
}

/// The settings of a domain's scope and of the groups in it.
fn groups(host: &Libvirt<'_>, name: &str) -> String {
    let show = "find . -regextype egrep -regex '.*[.](shares|weight|max|cfs_quota_us|cpus|mems|list)' -exec grep -H . {} + | sort";
    let scopes =
        ["cpu", "cpuset", "devices", "pids"].into_iter().filter_map(|tree| scope(host, name, tree));
    let all: Vec<_> =
        scopes.map(|scope| run(Command::new("sh").args(["-c", show]).current_dir(scope))).collect();
    assert_eq!(all.concat().contains("vcpu0"), host.machine().is_ok(), "{all:?}");
    all.join("\n")
}

/// What a host has of a domain on its own disks: definition, UEFI variables, TPM, images; each with
/// its owner.
fn own_files(host: &Libvirt<'_>, kind: &Kind, uuid: &str) -> String {
    let paths = [
        format!("etc/qemu/{}.xml", kind.name),
        format!("lib/qemu/nvram/{}_VARS.fd", kind.name),
        format!("lib/swtpm/{uuid}/tpm2/tpm2-00.permall"),
        format!("lib/images/{}", kind.file()),
    ];
    let there = paths.iter().filter(|path| host.folder().join(path).exists());
    there.map(|path| format!("{path} {}\n", owner(&host.folder().join(path)))).collect()
}

/// The mappings of a QEMU that are guest memory: only those are left out of a fork.
#[derive(Default)]
struct Mapped {
    resident: u64,
    huge: u64,
    /// Shared, hugetlbfs, open to KSM, open to transparent huge pages.
    flags: String,
}

impl Mapped {
    fn of(host: &Libvirt<'_>, name: &str) -> Self {
        let pid = host.pid_of(name).unwrap().as_raw_nonzero();
        let maps = fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
        let (mut all, mut bytes, mut flags) = (Self::default(), BTreeMap::new(), BTreeSet::new());
        for (key, value) in maps.lines().filter_map(|line| line.split_once(':')) {
            if let Some(kib) = value.trim().strip_suffix(" kB") {
                bytes.insert(key, kib.parse::<u64>().unwrap() << 10);
            } else if key == "VmFlags" && value.contains(" dc") && bytes["Size"] >= 32 << 20 {
                all.resident += bytes["Rss"];
                all.huge += bytes["AnonHugePages"];
                flags.extend(
                    value.split(' ').filter(|flag| ["sh", "ht", "mg", "hg"].contains(flag)),
                );
            }
        }
        Self { flags: Vec::from_iter(flags).join(" "), ..all }
    }
}
