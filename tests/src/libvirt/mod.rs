//! libvirt on hosts of the lab: each has a daemon with folders of its own, as on a machine of its
//! own.

pub mod bare;
mod domain;
mod hosts;
pub mod nfs;
mod release;
pub mod san;
pub mod switch;
pub mod untouched;
pub mod witness;

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::image::{Qemu, text};
use crate::lab::Lab;
use crate::lab::machine::{self, Machine};
use crate::lab::netns;
use crate::lab::topology::Host;
use crate::lab::vm::VmDef;
use crate::procs::{MARK, Process};

pub use hosts::{Libvirts, boot};
use release::activator;
pub use release::{MODULAR, Release};

/// Where a release has its libraries.
const LIBRARIES: &str = "usr/lib/x86_64-linux-gnu";
/// Parts of a release that its daemon finds where Debian installs them.
const PARTS_OF_RELEASE: [(&str, &str); 2] =
    [("drivers", "usr/lib/x86_64-linux-gnu/libvirt"), ("data", "usr/share/libvirt")];
/// The folders that libvirt's programs know by name, and what they are called in a host's folder.
pub const FOLDERS: [(&str, &str); 5] = [
    ("etc", "/etc/libvirt"),
    ("run", "/run/libvirt"),
    ("lib", "/var/lib/libvirt"),
    ("cache", "/var/cache/libvirt"),
    ("log", "/var/log/libvirt"),
];
/// Where domains of a host find disks that it does not share.
pub const DISKS: &str = "/var/lib/libvirt/images";
const WRAPPERS: &str = "bin";
/// Files of the machine that a host has with another line.
const FILES: [(&str, &str); 3] =
    [("passwd", "/etc/passwd"), ("group", "/etc/group"), ("hosts", "/etc/hosts")];
/// Where emulated TPMs get their certificates, as the user of QEMUs.
const TPM: (&str, &str) = ("tpm", "/var/lib/swtpm-localca");
/// Parts of the lab's QEMU that its program finds where Debian installs them: libvirt starts it
/// without options that name others.
const PARTS: [(&str, &str); 2] =
    [("firmware", "usr/share/qemu"), ("modules", "usr/lib/x86_64-linux-gnu/qemu")];
/// Hidden where QEMU's user cannot open it: else libvirt finds it as root, misses it as that user,
/// and asks QEMU anew what it can do at each call.
const KVM: (&str, &str) = ("kvm", "/dev/kvm");
/// See [`allow_postcopy`].
const USERFAULT: (&str, &str) = ("userfaultfd", "/dev/userfaultfd");
/// A host has its own once it has booted again.
const BOOT_ID: (&str, &str) = ("boot_id", "/proc/sys/kernel/random/boot_id");
/// Unless a test names another. Not 7.2: under emulation that one loses writes of guests whose
/// memory is whole MiBs, and libvirt gives no other.
pub const QEMU: Qemu = Qemu::V10_0;
/// What domains are plugged into, on every host.
const BRIDGE: &str = "link add guests type bridge mcast_snooping 0\nlink set guests up\n";
/// The user of QEMUs, `libvirt-qemu`.
pub const QEMU_USER: u32 = 64055;
/// What a daemon that has ended by itself has said last.
const LAST_LINES: usize = 5;
/// A daemon on a busy or emulated machine listens within this.
const START_WAIT: Duration = Duration::from_secs(120);
/// A daemon on a busy or emulated machine probes its QEMUs within this.
const PROBE_WAIT: Duration = Duration::from_secs(600);
/// Puts a host's folders and files in the place of the machine's, for one program: each start makes
/// the same mounts again.
const ENTER: &str = r#"set -e
folder=$1 host=$2; shift 2
[ ! -e "$folder/cards" ] || { mount -t sysfs sysfs /sys; mount -t cgroup2 cgroup2 /sys/fs/cgroup; }
while [ "$1" != -- ]; do mount --rbind "$folder/$1" "$2"; shift 2; done
shift; hostname "$host"; exec "$@""#;

/// AppArmor, where it confines libvirt's daemon: `cargo xtask lab-b --apparmor`.
fn security_driver() -> &'static str {
    let profiles = fs::read_to_string("/sys/kernel/security/apparmor/profiles");
    let confines = profiles.is_ok_and(|all| all.lines().any(|one| one == "libvirtd (enforce)"));
    if confines { "apparmor" } else { "none" }
}

/// libvirt on one host.
#[derive(Debug)]
pub struct Libvirt<'a> {
    lab: &'a Lab,
    pub host: Host,
    release: Release,
    qemu: Qemu,
    folder: PathBuf,
    daemon: Option<Process>,
    /// The other modular daemons.
    others: Vec<Process>,
    /// The machine of an untouched host, whose systemd runs the daemon.
    machine: Option<Machine<'a>>,
}

impl<'a> Libvirt<'a> {
    /// Starts a daemon on a host.
    pub fn start(lab: &'a Lab, host: &Host) -> Result<Self> {
        Self::start_with(lab, host, Release::default(), QEMU)
    }

    /// Starts a daemon of a release on a host whose domains run in this QEMU.
    pub fn start_with(lab: &'a Lab, host: &Host, release: Release, qemu: Qemu) -> Result<Self> {
        netns::ip(Some(&host.namespace), BRIDGE)?;
        let machine =
            (release == Release::Untouched).then(|| untouched::boot(lab, host)).transpose()?;
        let (folder, daemon, others) = (folder(lab, host), None, Vec::new());
        let mut libvirt =
            Self { lab, host: host.clone(), release, qemu, folder, daemon, others, machine };
        if libvirt.machine.is_none() {
            libvirt.install()?;
        }
        libvirt.start_daemon()?;
        Ok(libvirt)
    }

    /// The machine of an untouched host.
    pub fn machine(&self) -> Result<&Machine<'a>> {
        self.machine.as_ref().context("the host is no machine")
    }

    /// Provides what packages and systemd do on an untouched host.
    fn install(&mut self) -> Result<()> {
        let Self { lab, ref host, release, qemu, ref folder, .. } = *self;
        // Lab B begins with an empty `/run`.
        make_folders()?;
        for (own, _) in FOLDERS.iter().chain([&TPM]) {
            fs::create_dir_all(folder.join(own))?;
        }
        // Debian's package has this folder, and the agents' settings name it.
        self.disks()?;
        chown(folder.join(TPM.0), Some(QEMU_USER), Some(QEMU_USER))?;
        let lines = [
            // Without the user of libvirt's package the daemon does not start.
            format!("libvirt-qemu:x:{QEMU_USER}:{QEMU_USER}::/var/lib/libvirt:/usr/sbin/nologin"),
            format!("libvirt-qemu:x:{QEMU_USER}:"),
            // It looks up its own name while a domain is stopped.
            format!("127.0.0.1 {}", host.name()),
        ];
        for ((own, usual), line) in FILES.into_iter().zip(lines) {
            let text = fs::read_to_string(usual)?;
            fs::write(folder.join(own), format!("{}\n{line}\n", text.trim_end()))?;
        }
        if fs::metadata(KVM.1).is_ok_and(|kvm| kvm.mode() & 0o006 != 0o006) {
            fs::write(folder.join(KVM.0), "")?;
            fs::set_permissions(folder.join(KVM.0), fs::Permissions::from_mode(0o600))?;
        }
        // A storage network has given the host other modules.
        for (own, usual) in PARTS.into_iter().filter(|(own, _)| !folder.join(own).exists()) {
            symlink(qemu.root().join(usual), folder.join(own))?;
        }
        for (own, usual) in PARTS_OF_RELEASE {
            symlink(release.root().join(usual), folder.join(own))?;
        }
        let [address @ .., number] = host.address.octets();
        let uuid = format!("{:08x}-1111-4222-8333-4444444444{number:02x}", u32::from(address[1]));
        fs::write(
            folder
                .join("etc")
                .join(release.program().with_extension("conf").file_name().context("no daemon")?),
            format!(
                "host_uuid = \"{uuid}\"\nunix_sock_rw_perms = \"0700\"\nauth_unix_rw = \"none\"\n\
                 listen_tls = 0\nlisten_tcp = 1\nauth_tcp = \"none\"\n"
            ),
        )?;
        // docs/internals/libvirt.md gives the reason of each setting.
        fs::write(
            folder.join("etc/qemu.conf"),
            format!(
                "security_driver = \"{}\"\nuser = \"libvirt-qemu\"\ngroup = \"libvirt-qemu\"\n\
                 namespaces = [ ]\ncgroup_controllers = [ ]\nstdio_handler = \"file\"\n\
                 swtpm_user = \"libvirt-qemu\"\nswtpm_group = \"libvirt-qemu\"\n\
                 shared_filesystems = [ {:?} ]\n{}",
                security_driver(),
                shared(lab)?,
                if folder.join("etc/tls").exists() { MIGRATE_TLS } else { "" }
            ),
        )?;
        for daemon in MODULAR[1..].iter().filter(|_| release == Release::Modular) {
            let pid_file = format!("--pid-file=/run/libvirt/{daemon}.pid");
            let mut command = inside(lab, host, activator(daemon).arg(pid_file));
            self.others.push(lab.spawn(
                host,
                &format!("{daemon}-{}", host.name()),
                &mut command,
            )?);
        }
        Ok(())
    }

    /// Starts the daemon, if it does not run.
    pub fn start_daemon(&mut self) -> Result<()> {
        if let Some(machine) = &self.machine {
            // systemd limits the rate of starts.
            let start = "systemctl reset-failed; systemctl start libvirtd.socket libvirtd";
            return machine.run(start).map(drop);
        }
        if let Some(daemon) = &mut self.daemon {
            let Some(status) = daemon.ended()? else { return Ok(()) };
            eprintln!("{}", self.last_words(status));
        }
        let _ = fs::remove_file(self.socket());
        let mut command = match self.release {
            Release::Modular => activator(MODULAR[0]),
            release => Command::new(release.program()),
        };
        if self.release == Release::V11_3 {
            command.env("LD_LIBRARY_PATH", self.release.root().join(LIBRARIES));
        }
        // libvirt looks there for its default QEMU.
        let path = std::env::var("PATH").unwrap_or_default();
        let qemu = self.qemu.binary();
        let qemus = qemu.parent().context("a QEMU without a folder")?;
        let wrappers = self.folder.join(WRAPPERS);
        command.env("PATH", format!("{}:{}:{path}", wrappers.display(), qemus.display()));
        command.args(wrappers.exists().then_some("--listen"));
        command.args(["--pid-file", &text(&self.folder.join("libvirtd.pid"))]);
        let name = format!("libvirtd-{}", self.host.name());
        let mut command = inside(self.lab, &self.host, &command);
        let mut daemon = self.lab.spawn(&self.host, &name, &mut command)?;
        let start = Instant::now();
        while !self.socket().exists() {
            let ended = daemon.ended()?;
            ensure!(
                ended.is_none() && start.elapsed() < START_WAIT,
                "{name} does not listen: {}",
                self.lab.printed(&name)
            );
            thread::sleep(Duration::from_millis(20));
        }
        self.daemon = Some(daemon);
        Ok(())
    }

    /// Describes a daemon that has ended by itself.
    fn last_words(&self, how: impl Display) -> String {
        let name = self.host.name();
        let log = self.lab.printed(&format!("libvirtd-{name}"));
        let last: Vec<&str> = log.lines().rev().take(LAST_LINES).collect();
        format!("libvirtd on {name} has ended by itself, {how}; the last lines first: {last:#?}")
    }

    /// Stops the daemon: calls are taken, and not answered.
    pub fn freeze_daemon(&self) -> Result<()> {
        match &self.daemon {
            Some(daemon) => daemon.signal(Signal::STOP),
            None => {
                self.machine()?.run("systemctl kill -s STOP --kill-whom=main libvirtd").map(drop)
            }
        }
    }

    /// Kills the daemon, as a fault of its own would; its domains go on.
    pub fn kill_daemon(&mut self) {
        if let Some(machine) = &self.machine {
            // systemd restarts it at once.
            machine.run("systemctl kill --signal=KILL --kill-whom=main libvirtd").expect("it runs");
        }
        if let Some(daemon) = self.daemon.take() {
            daemon.kill();
        }
    }

    /// Stops the daemon as systemd does: it is killed only if it does not end by itself.
    pub fn stop_daemon(&mut self) -> Result<()> {
        let Some(mut daemon) = self.daemon.take() else {
            return self.machine()?.run("systemctl stop libvirtd").map(drop);
        };
        daemon.signal(Signal::TERM)?;
        rackferry_test_support::Wait::within(Duration::from_secs(5)).try_find(|| daemon.ended())?;
        daemon.kill();
        Ok(())
    }

    /// Kills the daemon and its domains at once, as a power cut would. The host's agent is the
    /// caller's to kill.
    pub fn cut_power(&mut self) -> Result<()> {
        if let Some(machine) = &mut self.machine {
            return machine.cut_power();
        }
        let files = ["run/qemu", "run/qemu/swtpm"].map(|own| fs::read_dir(self.folder.join(own)));
        let files = files.into_iter().flatten().flatten().flatten().map(|file| file.path());
        let files = files.filter(|file| file.extension().is_some_and(|is| is == "pid"));
        let pid = |file| Pid::from_raw(fs::read_to_string(file).ok()?.trim().parse().ok()?);
        let open = |pid| pidfd_open(pid, PidfdFlags::empty()).ok();
        let processes: Vec<_> = files.filter_map(pid).filter_map(open).collect();
        // It must not see its domains end.
        self.daemon.as_ref().map(|daemon| daemon.signal(Signal::KILL)).transpose()?;
        for process in processes {
            // It may have ended by itself.
            let _ = pidfd_send_signal(process, Signal::KILL);
        }
        self.kill_daemon();
        Ok(())
    }

    /// Boots a host whose power was cut, up to the autostart of its domains.
    pub fn boot_again(&mut self) -> Result<()> {
        fs::remove_dir_all(self.folder.join("run"))?;
        fs::create_dir(self.folder.join("run"))?;
        match &mut self.machine {
            Some(machine) => machine.power_on()?,
            None => {
                fs::write(self.folder.join(BOOT_ID.0), fs::read("/proc/sys/kernel/random/uuid")?)?
            }
        }
        self.start_daemon()?;
        // libvirt answers when it has started them.
        self.virsh(&["list"]).map(drop)
    }

    /// The folder with this host's own [`FOLDERS`].
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The daemon, as `virsh` names it.
    pub fn uri(&self) -> String {
        format!("qemu+unix:///system?socket={}", self.socket().display())
    }

    /// Listens to the lifecycle events of all domains, for [`Self::events`].
    pub fn listen(&self) -> Result<Process> {
        let mut virsh = Command::new("stdbuf");
        virsh.env("LC_ALL", "C.UTF-8").args(["-oL", "virsh", "--connect", &self.uri()]);
        virsh.args(["event", "--event", "lifecycle", "--loop"]);
        self.lab.spawn(&self.host, &format!("events-{}", self.host.name()), &mut virsh)
    }

    /// The events that were heard so far, as `virsh` prints them.
    pub fn events(&self) -> String {
        self.lab.printed(&format!("events-{}", self.host.name()))
    }

    /// The daemon's socket, as it is reached from everywhere.
    pub fn socket(&self) -> PathBuf {
        let name = if self.release == Release::Modular { MODULAR[0] } else { "libvirt" };
        self.folder.join(format!("run/{name}-sock"))
    }

    /// Where a QEMU of this host can listen: it has a user of its own.
    pub fn listening(&self, name: &str) -> Result<PathBuf> {
        let folder = self.folder.join("streams");
        fs::create_dir_all(&folder)?;
        chown(&folder, Some(QEMU_USER), Some(QEMU_USER))?;
        Ok(folder.join(name))
    }

    /// Runs `virsh`; what it printed.
    pub fn virsh(&self, arguments: &[&str]) -> Result<String> {
        self.run_virsh(&mut Command::new("virsh"), arguments)
    }

    /// Has the daemon probe its QEMUs now, which it would otherwise do at the first call that needs
    /// them. It sets no time limit for that, and a QEMU may never answer.
    pub fn probe_qemus(&self) -> Result<()> {
        let mut virsh = Command::new("timeout");
        virsh.args(["--verbose", &PROBE_WAIT.as_secs().to_string(), "virsh"]);
        self.run_virsh(&mut virsh, &["capabilities"]).map(drop)
    }

    fn run_virsh(&self, virsh: &mut Command, arguments: &[&str]) -> Result<String> {
        virsh.env("LC_ALL", "C.UTF-8").args(["--connect", &self.uri()]);
        let output = virsh.args(arguments).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            let signal = self.daemon.as_ref().and_then(Process::fatal_signal);
            let crash = signal.map(|signal| self.last_words(format_args!("by signal {signal}")));
            bail!(
                "virsh {arguments:?} on {}: {said}{}",
                self.host.name(),
                crash.unwrap_or_default()
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Where [`DISKS`] of this host are.
    pub fn disks(&self) -> Result<PathBuf> {
        let folder = self.folder.join("lib/images");
        fs::create_dir_all(&folder)?;
        Ok(folder)
    }

    /// Defines a domain and starts it.
    pub fn start_domain(&self, def: &VmDef) -> Result<()> {
        self.start_domain_with(def, "")
    }

    /// Starts a domain with more devices, which are given in libvirt's XML.
    pub fn start_domain_with(&self, def: &VmDef, devices: &str) -> Result<()> {
        let xml = self.xml(def);
        self.start_xml(&def.name, &xml.replace("</devices>", &format!("{devices}</devices>")))
    }

    pub fn xml(&self, def: &VmDef) -> String {
        domain::xml(def, self.lab.prefix())
    }

    /// Defines the domain that this XML describes, and starts it.
    pub fn start_xml(&self, name: &str, xml: &str) -> Result<()> {
        let path = self.folder.join(format!("{name}.xml"));
        fs::write(&path, xml)?;
        self.virsh(&["define", &text(&path)])?;
        self.virsh(&["start", name]).map(drop)
    }

    /// The process of a domain's QEMU.
    pub fn pid_of(&self, domain: &str) -> Result<Pid> {
        let text = fs::read_to_string(self.folder.join(format!("run/qemu/{domain}.pid")))?;
        if let Some(init) = machine::init_of(self.lab, &self.host.name()) {
            return untouched::outer_pid(init, text.trim());
        }
        Pid::from_raw(text.trim().parse()?).context("no process has the number 0")
    }

    /// Puts `content` into a domain's memory, from its ninth MiB on.
    pub fn fill_memory(&self, domain: &str, content: &[u8]) -> Result<()> {
        let said = self.virsh(&["qemu-monitor-command", domain, "--hmp", "gpa2hva 0x800000"])?;
        let address = u64::from_str_radix(said.rsplit("0x").next().unwrap_or_default(), 16)?;
        let memory = format!("/proc/{}/mem", self.pid_of(domain)?);
        Ok(fs::File::options().write(true).open(memory)?.write_all_at(content, address)?)
    }

    /// What `virsh` calls a domain's state; none if it does not know the domain.
    pub fn state_of(&self, domain: &str) -> Option<String> {
        self.virsh(&["domstate", domain]).ok()
    }
}

fn folder(lab: &Lab, host: &Host) -> PathBuf {
    lab.folder().join(host.name()).join("libvirt")
}

/// A folder that [`Release::V11_3`] takes for shared storage.
pub(crate) fn shared(lab: &Lab) -> Result<PathBuf> {
    let folder = lab.folder().join("shared-images");
    fs::create_dir_all(&folder)?;
    Ok(folder)
}

/// Lets the programs of a host see the cards of its network namespace: the kernel lists them by who
/// has mounted `/sys`. To be done before they start.
pub fn show_cards(lab: &Lab, host: &Host) -> Result<()> {
    fs::create_dir_all(folder(lab, host))?;
    Ok(fs::write(folder(lab, host).join("cards"), "")?)
}

/// Gives a host's QEMUs the device for their own post-copy, as libvirt does where it has mount
/// namespaces. To be done before its daemon starts.
pub(crate) fn allow_postcopy(lab: &Lab, host: &Host) -> Result<()> {
    fs::create_dir_all(folder(lab, host))?;
    let node = folder(lab, host).join(USERFAULT.0);
    let status = Command::new("cp").args(["--archive", USERFAULT.1]).arg(&node).status()?;
    ensure!(status.success(), "stock post-copy needs {}", USERFAULT.1);
    Ok(chown(node, Some(QEMU_USER), None)?)
}

/// Prepares a host for a manager, before its daemon starts: that then listens on TCP, and its default
/// QEMU is started by `wrapper`.
pub(crate) fn open_to_manager(lab: &Lab, host: &Host, wrapper: &Path) -> Result<()> {
    let folder = folder(lab, host).join(WRAPPERS);
    fs::create_dir_all(&folder)?;
    // QEMU's user may not reach the original.
    let copy = folder.join("wrapper");
    fs::copy(wrapper, &copy)?;
    let script = format!("{MARK}={} exec bash {copy:?} {:?} \"$@\"", lab.prefix(), QEMU.binary());
    rackferry_test_support::write_script(&folder.join("qemu-system-x86_64"), &script);
    Ok(())
}

const MIGRATE_TLS: &str = "migrate_tls_x509_cert_dir = \"/etc/libvirt/tls\"\n";

/// Gives the QEMUs of all hosts certificates for native TLS.
pub(crate) fn certify(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let mut command = Command::new("bash");
        command.args(["-c", include_str!("certify.sh"), "certify"]);
        command.arg(lab.folder().join("qemu-ca")).arg(folder(lab, host).join("etc/tls"));
        let output = command.arg(host.address.to_string()).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Starts the agent of a host that has libvirt.
pub(crate) fn spawn_agent(
    lab: &Lab,
    host: &Host,
    name: &str,
    agent: &mut Command,
) -> Result<Process> {
    match machine::init_of(lab, &host.name()) {
        Some(init) => untouched::start_agent(lab, init, name, agent),
        None => lab.spawn(host, name, &mut inside(lab, host, agent)),
    }
}

/// A command that finds the libvirt of its host under the usual names.
pub(crate) fn inside(lab: &Lab, host: &Host, command: &Command) -> Command {
    let mut wrapped = Command::new("unshare");
    wrapped.args(["--mount", "--uts", "--propagation", "private", "sh", "-c", ENTER, "sh"]);
    wrapped.arg(folder(lab, host)).arg(host.name());
    let is_here = |(own, usual): &(&str, &str)| {
        Path::new(usual).exists() && folder(lab, host).join(own).exists()
    };
    let here = [KVM, USERFAULT, TPM, BOOT_ID, switch::FOLDER].into_iter().filter(is_here);
    for (own, usual) in FOLDERS.into_iter().chain(FILES).chain(here) {
        wrapped.args([own, usual]);
    }
    for (own, usual) in PARTS.into_iter().chain(PARTS_OF_RELEASE) {
        wrapped.arg(own).arg(Path::new("/").join(usual));
    }
    if folder(lab, host).join(nfs::MOUNT).exists() {
        wrapped.arg(nfs::MOUNT).arg(nfs::mount_point(lab));
    }
    wrapped.arg("--").arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        if let Some(value) = value {
            wrapped.env(name, value);
        }
    }
    wrapped
}

/// Makes the folders that hosts put theirs in the place of.
pub fn make_folders() -> Result<()> {
    let usual = FOLDERS.iter().map(|(_, usual)| PathBuf::from(usual));
    let parts = PARTS.iter().map(|(_, usual)| Path::new("/").join(usual));
    for folder in usual.chain(parts) {
        fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    }
    Ok(())
}

/// Whether this machine has libvirt; a test that needs it says why it does not run.
pub fn is_here(test: &str) -> bool {
    let here = crate::runs_here(test);
    if here && !Release::default().program().exists() {
        rackferry_test_support::skip("run `cargo xtask setup` first");
        return false;
    }
    here
}
