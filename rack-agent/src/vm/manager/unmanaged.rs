//! QEMUs on this host that its agent does not manage: a host that has one is not empty. Others have
//! started them, or an earlier installation of the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rackferry_libvirt::wire::Domain;
use rackferry_model::control::Strangers;
use rackferry_proto::convert::STRANGERS_NAMED;
use tokio::sync::{Mutex, watch};
use uuid::Uuid;

use crate::host::process::{Arguments, PROC, Process};
use crate::spec::{is_of, is_of_an_agent};
use crate::vm::identity::{uuid, vm_name};
use crate::vm::process::{TICKS, uptime};
use crate::vm::{VmDir, VmManager, foreign_managers};

/// How long what was seen holds: a look goes through all processes of the host, and takes some 4 µs
/// for each.
const HOLDS: Duration = Duration::from_secs(1);
/// Ticks. QEMUs that only say what they are live for less.
const SETTLED: u64 = 2 * TICKS;
/// The names of QEMUs that run whole machines, without what is behind them.
const QEMUS: [&str; 2] = ["qemu-system-", "qemu-kvm"];

/// A QEMU of others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnmanagedQemu {
    /// What it is called.
    pub name: String,
    /// Who runs it, if that is known.
    pub manager: Option<&'static str>,
    /// Its UUID, if it has one: libvirt gives every QEMU that of its domain.
    pub uuid: Option<String>,
    /// The process runs in another network namespace, as those of containers do.
    pub is_contained: bool,
    pid: u32,
}

/// What was seen last, and when.
#[derive(Debug, Default)]
pub struct Unmanaged {
    running: Mutex<Option<(Instant, Vec<UnmanagedQemu>)>>,
    /// Domains that are shut off, by the names of their VMs, with their UUIDs; none until libvirt
    /// has listed them, and none while it stays down.
    off: watch::Sender<Option<BTreeMap<String, String>>>,
}

/// The QEMUs that the agent manages.
#[derive(Debug, Default)]
pub struct Managed {
    /// Those whose process is known.
    pub pids: BTreeSet<u32>,
    /// Folders of VMs that are being started, or whose QEMU has not answered this agent yet.
    pub folders: Vec<VmDir>,
}

impl VmManager {
    /// QEMUs that this agent does not manage, and domains that are shut off. `defined` has the
    /// domains of a libvirt that the agent does not ask. Cancel safe.
    pub async fn unmanaged(&self, defined: &[Domain]) -> Strangers {
        let running = self.supervisor.unmanaged.look(self.supervisor.managed()).await;
        let off = self.supervisor.unmanaged.off.borrow();
        let mut all = report(&running, off.as_ref().unwrap_or(&shut_off(defined, &running)));
        all.moves_definitions = self.supervisor.toolstack.is_some();
        all.domains_unknown = all.moves_definitions && off.is_none();
        all
    }

    /// These domains are shut off now.
    pub(crate) fn see_domains_off(&self, domains: &[Domain]) {
        self.report_domains_off(Some(
            domains.iter().map(|one| (vm_name(one), uuid(one))).collect(),
        ));
    }

    /// libvirt stays down, so its last list no longer says which domains there are.
    pub(crate) fn forget_domains_off(&self) {
        self.report_domains_off(None);
    }

    fn report_domains_off(&self, now: Option<BTreeMap<String, String>>) {
        if self.supervisor.unmanaged.off.send_replace(now.clone()) != now {
            // An evacuation may wait for it.
            self.supervisor.table.changed();
        }
    }
}

/// Those of these domains that have no QEMU, by the names of their VMs, with their UUIDs.
fn shut_off(defined: &[Domain], running: &[UnmanagedQemu]) -> BTreeMap<String, String> {
    let runs = |name: &String| running.iter().any(|it| !it.is_contained && it.name == *name);
    defined.iter().map(|one| (vm_name(one), uuid(one))).filter(|(name, _)| !runs(name)).collect()
}

/// What is on a host beside its agent's VMs: QEMUs of others, and domains that are shut off, by
/// name with their UUIDs.
fn report(running: &[UnmanagedQemu], off: &BTreeMap<String, String>) -> Strangers {
    let off_uuids: BTreeMap<_, _> = off.clone().into_iter().take(STRANGERS_NAMED).collect();
    let mut all = Strangers {
        count: running.len() as u32,
        off: off_uuids.keys().cloned().collect(),
        off_uuids,
        ..Strangers::default()
    };
    let named = &running[..running.len().min(STRANGERS_NAMED)];
    for one in named {
        let name = || one.name.clone();
        all.names.push(name());
        all.managers.extend(one.manager.map(|manager| (name(), manager.to_owned())));
        // These rule out that a QEMU is a copy of a VM, so they must hold for every QEMU of the
        // name.
        let namesakes = || running.iter().filter(|other| other.name == one.name);
        if namesakes().all(|other| other.uuid == one.uuid) {
            all.uuids.extend(one.uuid.clone().map(|uuid| (name(), uuid)));
        }
        if namesakes().all(|other| other.is_contained) {
            all.contained.insert(name());
        }
    }
    all
}

impl Unmanaged {
    /// All of them, by name. Cancel safe.
    pub async fn look(&self, managed: Managed) -> Vec<UnmanagedQemu> {
        let mut last = self.running.lock().await;
        if let Some((_, seen)) = last.as_ref().filter(|(at, _)| at.elapsed() < HOLDS) {
            // One that has ended since is none any more, nor is a domain that the agent has begun
            // to manage.
            let lives = |one: &&UnmanagedQemu| is_qemu(&Process::of(one.pid).program_name());
            let unmanaged = seen.iter().filter(|one| !managed.pids.contains(&one.pid));
            return unmanaged.filter(lives).cloned().collect();
        }
        let look = move || seen(PROC.as_ref(), std::process::id(), &managed);
        let seen = tokio::task::spawn_blocking(look).await.unwrap_or_default();
        *last = Some((Instant::now(), seen.clone()));
        seen
    }
}

/// A process that matters here.
struct Candidate {
    process: Process,
    /// The process is an agent, or else a QEMU.
    is_agent: bool,
    /// Where several agents run on one machine, each answers for a network namespace.
    network: Option<PathBuf>,
}

/// `agent` is the process that looks.
fn seen(proc: &Path, agent: u32, managed: &Managed) -> Vec<UnmanagedQemu> {
    let own = Process::own_within(proc).network().ok();
    let all = Process::all_within(proc).into_iter().flatten();
    let (agents, qemus): (Vec<_>, Vec<_>) = all.filter_map(candidate).partition(|one| one.is_agent);
    let others: BTreeSet<_> = agents
        .into_iter()
        .map(|one| one.network)
        .filter(|network| are_apart(network, &own))
        .collect();
    let settled = uptime(proc).saturating_sub(SETTLED);
    let is_strange = |one: &Candidate| {
        let birth = one.process.birth().ok()?.filter(|birth| birth.start_time <= settled)?;
        let arguments = one.process.arguments().ok()?;
        let strange = if arguments.iter().any(is_of_an_agent) {
            // QEMU runs where its agent does, or did.
            !are_apart(&one.network, &own) && !managed.has(&arguments)
        } else {
            birth.parent != agent && !runs_no_guest(&arguments)
        };
        let pid = one.process.pid();
        let manager = foreign_managers::of_command(&arguments);
        let uuid = arguments.value("uuid");
        let is_contained = are_apart(&one.network, &own);
        let name = name(pid, &arguments);
        let name = as_vm(&name, uuid.as_deref().filter(|_| manager.is_none())).unwrap_or(name);
        strange.then_some(UnmanagedQemu { name, manager, uuid, is_contained, pid })
    };
    let here = qemus.iter().filter(|one| !others.contains(&one.network));
    let here = here.filter(|one| !managed.pids.contains(&one.process.pid()));
    let mut seen: Vec<UnmanagedQemu> = here.filter_map(is_strange).collect();
    seen.sort_unstable();
    seen
}

/// Whether two network namespaces are known to differ. A QEMU whose namespace cannot be read counts
/// as this agent's concern, because nothing shows that another agent reports it.
pub(in crate::vm) fn are_apart(one: &Option<PathBuf>, other: &Option<PathBuf>) -> bool {
    one.is_some() && other.is_some() && one != other
}

fn candidate(process: Process) -> Option<Candidate> {
    let program = process.program_name();
    let is_agent = program.starts_with("rackferry-agent");
    (is_agent || is_qemu(&program)).then(|| Candidate {
        network: process.network().ok(),
        is_agent,
        process,
    })
}

/// Whether a program of this name runs whole machines.
pub(in crate::vm) fn is_qemu(program: &str) -> bool {
    QEMUS.iter().any(|name| program.starts_with(name))
}

impl Managed {
    fn has(&self, arguments: &Arguments) -> bool {
        let is_in = |dir: &VmDir| {
            let log = dir.log();
            let monitor = dir.qmp_socket();
            arguments.iter().any(|argument| is_of(argument, &log, &monitor))
        };
        self.folders.iter().any(is_in)
    }
}

/// QEMU is only asked what it can do: by others, or by an agent that has ended since.
pub(in crate::vm) fn runs_no_guest(arguments: &Arguments) -> bool {
    let is_asked = arguments.values("qmp").any(|monitor| monitor == "stdio") && arguments.has("-S");
    let machine = arguments.value("machine").or_else(|| arguments.value("M"));
    is_asked || machine.is_some_and(|machine| machine.split(',').next() == Some("none"))
}

/// The name that a domain's VM has on every host: coordinators find copies by it.
pub(in crate::vm) fn as_vm(name: &str, uuid: Option<&str>) -> Option<String> {
    let uuid = Uuid::parse_str(uuid?).ok()?;
    Some(vm_name(&Domain::new(name.to_owned(), uuid.into_bytes())))
}

/// What a QEMU is called.
pub(in crate::vm) fn name(pid: u32, arguments: &Arguments) -> String {
    let Some(text) = arguments.value("name") else { return format!("QEMU {pid}") };
    // A comma in a name is doubled.
    let text = text.replace(",,", "\0");
    let guest = text.split(',').next().unwrap_or_default();
    guest.strip_prefix("guest=").unwrap_or(guest).replace('\0', ",")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::vm::StateDir;

    const AGENT: u32 = 7;
    const QEMU: &str = "/usr/bin/qemu-system-x86_64";

    fn called(proc: &Path, managed: &Managed) -> Vec<String> {
        seen(proc, AGENT, managed).into_iter().map(|one| one.name).collect()
    }

    /// A folder like /proc, 100 s after the start of a host whose agent is in this namespace.
    fn host(network: &str) -> tempfile::TempDir {
        let proc = tempfile::tempdir().unwrap();
        fs::create_dir_all(proc.path().join("self/ns")).unwrap();
        std::os::unix::fs::symlink(network, proc.path().join("self/ns/net")).unwrap();
        fs::write(proc.path().join("uptime"), "100.25 1.00\n").unwrap();
        proc
    }

    /// Adds a process that has run for a while.
    fn with(proc: &Path, pid: u32, program: &str, network: &str, arguments: &[&str]) {
        let folder = proc.join(pid.to_string());
        fs::create_dir_all(folder.join("ns")).unwrap();
        std::os::unix::fs::symlink(program, folder.join("exe")).unwrap();
        std::os::unix::fs::symlink(network, folder.join("ns/net")).unwrap();
        fs::write(folder.join("cmdline"), arguments.join("\0")).unwrap();
        started(proc, pid, 1, 5000);
    }

    fn started(proc: &Path, pid: u32, parent: u32, ticks: u64) {
        let stat =
            format!("{pid} (a) b) S {parent} {} {ticks}{}\n", ["0"; 17].join(" "), " 0".repeat(30));
        fs::write(proc.join(pid.to_string()).join("stat"), stat).unwrap();
    }

    fn seen_by_new_agent(proc: &Path) -> Vec<String> {
        called(proc, &Managed::default())
    }

    #[test]
    fn qemus_of_others_are_named() {
        let host = host("net:[1]");
        let proc = host.path();
        let old = ["qemu", "-name", "guest=old,debug-threads=on"];
        with(proc, 1, &format!("{QEMU} (deleted)"), "net:[1]", &old);
        with(proc, 2, "/usr/libexec/qemu-kvm", "net:[1]", &["qemu-kvm"]);
        with(proc, 3, "/usr/bin/qemu-ga", "net:[1]", &["qemu-ga"]);
        with(proc, 4, QEMU, "net:[3]", &["qemu", "-name", "in a container"]);
        assert_eq!(seen_by_new_agent(proc), ["QEMU 2", "in a container", "old"]);
        let attached = Managed { pids: BTreeSet::from([1, 2, 4]), folders: Vec::new() };
        assert_eq!(called(proc, &attached), [""; 0]);
        // An agent answers for its namespace alone.
        with(proc, 8, "/usr/bin/rackferry-agent", "net:[3]", &["rackferry-agent"]);
        with(proc, AGENT, "/usr/bin/rackferry-agent", "net:[1]", &["rackferry-agent"]);
        assert_eq!(seen_by_new_agent(proc), ["QEMU 2", "old"]);
    }

    #[test]
    fn a_qemu_is_not_left_to_an_agent_because_neither_namespace_can_be_read() {
        let host = host("net:[1]");
        let proc = host.path();
        with(proc, 1, QEMU, "net:[1]", &["qemu", "-name", "web"]);
        with(proc, 8, "/usr/bin/rackferry-agent", "net:[3]", &["rackferry-agent"]);
        for link in ["1/ns/net", "8/ns/net"] {
            fs::remove_file(proc.join(link)).unwrap();
        }
        let seen = seen(proc, AGENT, &Managed::default());
        let found = Vec::from_iter(seen.iter().map(|one| (one.name.as_str(), one.is_contained)));
        assert_eq!(found, [("web", false)]);
    }

    #[test]
    fn what_tells_a_copy_from_a_namesake_is_reported() {
        let host = host("net:[1]");
        let proc = host.path();
        let domain = |name, uuid| ["qemu", "-name", name, "-uuid", uuid];
        with(proc, 1, QEMU, "net:[1]", &domain("guest=a,,b,debug-threads=on", "1"));
        with(proc, 2, QEMU, "net:[2]", &domain("guest=pod", "2"));
        with(proc, 3, QEMU, "net:[1]", &domain("twice", "3"));
        with(proc, 4, QEMU, "net:[2]", &domain("twice", "4"));
        let seen = seen(proc, AGENT, &Managed::default());
        let all = report(&seen, &Default::default());
        let uuids: Vec<_> = all.uuids.iter().map(|(name, id)| format!("{name}={id}")).collect();
        assert_eq!(uuids, ["a,b=1", "pod=2"]);
        assert_eq!(Vec::from_iter(all.contained), ["pod"]);
    }

    #[test]
    fn a_domain_is_named_as_its_vm_would_be() {
        let host = host("net:[1]");
        let uuid = "00000000-0000-0000-0000-0000000000ab";
        with(host.path(), 1, QEMU, "net:[1]", &["qemu", "-name", "guest=My Web", "-uuid", uuid]);
        assert_eq!(seen_by_new_agent(host.path()), ["My-Web-000000ab"]);
    }

    #[test]
    fn a_definition_without_a_qemu_is_reported_as_shut_off() {
        let host = host("net:[1]");
        with(host.path(), 1, QEMU, "net:[1]", &["qemu", "-name", "guest=web"]);
        with(host.path(), 2, QEMU, "net:[2]", &["qemu", "-name", "guest=db"]);
        let running = seen(host.path(), AGENT, &Managed::default());
        let defined = ["web", "db"].map(|name| Domain::new(name.to_owned(), [7; 16]));
        assert_eq!(report(&running, &shut_off(&defined, &running)).off, ["db"]);
    }

    #[test]
    fn managers_are_recognized() {
        let host = host("net:[1]");
        let proc = host.path();
        let proxmox = [
            "/usr/bin/kvm",
            "-id",
            "100",
            "-name",
            "a",
            "-pidfile",
            "/var/run/qemu-server/100.pid",
        ];
        with(proc, 1, QEMU, "net:[1]", &proxmox);
        let key =
            r#"{"file":"/var/run/kubevirt-private/libvirt/qemu/lib/domain-1-b/master-key.aes"}"#;
        with(
            proc,
            2,
            "/usr/libexec/qemu-kvm",
            "net:[5]",
            &["qemu-kvm", "-name", "guest=b", "-object", key],
        );
        with(proc, 3, QEMU, "net:[1]", &["qemu", "-name", "qemu-server"]);
        let seen = seen(proc, AGENT, &Managed::default());
        let managers: Vec<_> = seen.iter().map(|one| one.manager).collect();
        assert_eq!(managers, [Some("Proxmox VE"), Some("KubeVirt"), None]);
    }

    #[test]
    fn a_qemu_that_only_answers_questions_is_not_named() {
        let host = host("net:[1]");
        let proc = host.path();
        with(proc, 1, QEMU, "net:[1]", &["qemu", "-S", "-machine", "none,accel=kvm"]);
        with(proc, 2, QEMU, "net:[1]", &["qemu", "-S", "-machine", "q35", "-qmp", "stdio"]);
        started(proc, 2, 1, 5000);
        with(proc, 4, QEMU, "net:[1]", &["qemu", "--version"]);
        started(proc, 4, AGENT, 5000);
        with(proc, 3, QEMU, "net:[1]", &["qemu", "--version"]);
        started(proc, 3, 1, 9900);
        assert_eq!(seen_by_new_agent(proc), [""; 0]);
        started(proc, 3, 1, 9800);
        assert_eq!(seen_by_new_agent(proc), ["QEMU 3"], "it was there for 2 s");
    }

    /// The agent has a new state directory, at the same place or at another one.
    #[test]
    fn a_qemu_of_an_earlier_installation_is_named() {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(temp.path()).unwrap();
        let vm = state.vm("web");
        let log = format!("fd=9,set=0,opaque={}", vm.log().display());
        let monitor = format!("unix:{},server=on,wait=off", vm.qmp_socket().display());
        for argument in [log, monitor] {
            let host = host("net:[1]");
            let proc = host.path();
            with(proc, 1, QEMU, "net:[1]", &["qemu", "-name", "web,debug-threads=on", &argument]);
            assert_eq!(seen_by_new_agent(proc), ["web"], "{argument}");
            let known = Managed { pids: BTreeSet::from([1]), folders: Vec::new() };
            assert_eq!(called(proc, &known), [""; 0], "{argument}");
            let starts = |name| Managed { pids: BTreeSet::new(), folders: vec![state.vm(name)] };
            assert_eq!(called(proc, &starts("web")), [""; 0], "{argument}");
            assert_eq!(called(proc, &starts("other")), ["web"], "{argument}");
            // The agent of another namespace may come back.
            with(proc, 2, QEMU, "net:[2]", &["qemu", "-name", "elsewhere", &argument]);
            assert_eq!(seen_by_new_agent(proc), ["web"], "{argument}");
        }
    }
}
