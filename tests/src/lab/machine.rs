//! Places of the lab as machines of their own: each boots Debian with systemd, in a container in
//! its place's network.
//!
//! What is tested there is what an administrator does: packages, services, reboots.
//! `cargo xtask setup --machines` makes the root file system that all of them read.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::image;
use crate::lab::Lab;
use crate::procs::{MARK, Process};

/// The shell script that becomes `systemd-nspawn`.
const BOOT: &str = include_str!("machine.sh");
/// The one that becomes systemd.
const INIT: &str = include_str!("machine_init.sh");
/// Also where a dozen compilers run beside it.
const BOOT_WAIT: Duration = Duration::from_secs(300);
const END_WAIT: Duration = Duration::from_secs(30);
/// Exit code of `systemd-nspawn` when its machine wants to boot again.
const REBOOT: i32 = 133;
const INIT_PID: &str = "init.pid";
const GROUPS: &str = "/sys/fs/cgroup";
/// What `systemd-nspawn` leaves behind where `/run` is no tmpfs.
const PROPAGATED: &str = "/run/systemd/nspawn/propagate";
/// The folder that all machines share: their storage.
pub const STORAGE: &str = "/srv";

/// A running machine. Its processes end with the handle, its VMs too.
#[derive(Debug)]
pub struct Machine<'a> {
    lab: &'a Lab,
    name: String,
    namespace: String,
    root: PathBuf,
    /// Further arguments of `systemd-nspawn`.
    mounts: Vec<String>,
    /// PID 1 inside, and the `systemd-nspawn` around it.
    processes: Option<(Pid, Process)>,
}

impl<'a> Machine<'a> {
    /// Boots a machine in a network namespace of the lab.
    pub fn boot(lab: &'a Lab, name: &str, namespace: &str) -> Result<Self> {
        Self::boot_from(lab, name, namespace, image::machine_root(), Vec::new())
    }

    /// Boots a machine from another root file system, with `--bind` options of `systemd-nspawn`.
    pub(crate) fn boot_from(
        lab: &'a Lab,
        name: &str,
        namespace: &str,
        root: PathBuf,
        mounts: Vec<String>,
    ) -> Result<Self> {
        let (name, namespace) = (name.into(), namespace.into());
        let mut machine = Self { lab, name, namespace, root, mounts, processes: None };
        machine.start()?;
        Ok(machine)
    }

    /// The folder that is [`STORAGE`] in all machines.
    pub fn storage(lab: &Lab) -> PathBuf {
        lab.folder().join("storage")
    }

    fn start(&mut self) -> Result<()> {
        self.power_on()?;
        // Hosts on one kernel may have the same files, and agents ask it for this name.
        // `systemd-nspawn` makes one up.
        self.run("umount /proc/sys/kernel/random/boot_id").map(drop)
    }

    /// Boots a machine that is off. It gets a new boot ID.
    pub fn power_on(&mut self) -> Result<()> {
        sweep(self.lab.prefix(), &self.name)?;
        let changes = self.lab.folder().join("machines").join(&self.name);
        let settings = changes.join("files/etc");
        fs::create_dir_all(settings.join("apt/apt.conf.d"))?;
        fs::write(settings.join("hostname"), &self.name)?;
        // As Debian's installer writes it.
        fs::write(
            settings.join("hosts"),
            format!("127.0.0.1 localhost\n127.0.1.1 {}\n", self.name),
        )?;
        // Nobody is there to answer.
        fs::write(settings.join("apt/apt.conf.d/yes"), "APT::Get::Assume-Yes \"true\";\n")?;
        fs::create_dir_all(Self::storage(self.lab).join("images"))?;
        let log = fs::File::create(changes.join("console.log"))?;
        let prefix = self.lab.prefix();
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", BOOT, "machine"]).arg(full_name(prefix, &self.name)?);
        command.args([image::machine_nspawn(), self.root.clone(), changes.clone()]);
        command.arg(format!("--bind={}:{STORAGE}", Self::storage(self.lab).display()));
        command.arg(format!("--bind-ro={}:{STORAGE}/images", image::folder().display()));
        command.args(&self.mounts);
        // By this a later lab finds it if we are killed.
        command.arg(format!("--setenv={MARK}={prefix}")).args(["sh", "-c", INIT]);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // `systemd-nspawn` runs there, too: by its own option, /sys would show the devices of this
        // machine.
        let nspawn = Process::start(prefix, &self.namespace, &self.name, &mut command)?;
        let init = self.await_init(&nspawn)?;
        self.processes = Some((init, nspawn));
        fs::write(changes.join(INIT_PID), init.to_string())?;
        self.await_boot()
    }

    /// Kills all of its processes at once. Unlike a real power cut, this loses no writes.
    pub fn cut_power(&mut self) -> Result<()> {
        if let Some((init, nspawn)) = self.processes.take() {
            // All of its processes end with the first.
            kill_process(init, Signal::KILL)?;
            nspawn.wait(END_WAIT)?;
        }
        Ok(())
    }

    fn await_init(&self, nspawn: &Process) -> Result<Pid> {
        let deadline = Instant::now() + BOOT_WAIT;
        let children = format!("/proc/{0}/task/{0}/children", nspawn.id());
        loop {
            let pids = fs::read_to_string(&children).with_context(|| self.console())?;
            for pid in pids.split_whitespace() {
                let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
                if name.trim() == "systemd" {
                    return Pid::from_raw(pid.parse()?).context("no process has the number 0");
                }
            }
            ensure!(Instant::now() < deadline, "{} does not boot: {}", self.name, self.console());
            thread::sleep(Duration::from_millis(100));
        }
    }

    fn await_boot(&self) -> Result<()> {
        let deadline = Instant::now() + BOOT_WAIT;
        loop {
            let asked = Instant::now();
            // `degraded` ends with 1.
            let state = self.command("timeout 60 systemctl is-system-running --wait")?.output()?;
            let state = String::from_utf8_lossy(&state.stdout).trim().to_owned();
            match state.as_str() {
                "running" => return Ok(()),
                "degraded" => {
                    bail!("{}: {}", self.name, self.run("systemctl --failed --no-pager")?)
                }
                _ => ensure!(Instant::now() < deadline, "{} does not boot: {state}", self.name),
            }
            // In Lab B, asking would take the CPU from the boot.
            thread::sleep(
                (asked.elapsed() * 4).clamp(Duration::from_millis(200), Duration::from_secs(5)),
            );
        }
    }

    fn console(&self) -> String {
        let log = self.lab.folder().join("machines").join(&self.name).join("console.log");
        fs::read_to_string(log).unwrap_or_default()
    }

    /// What opens a shell in it.
    pub fn entrance(&self) -> Result<String> {
        let (init, _) = self.processes.as_ref().with_context(|| format!("{} is off", self.name))?;
        let init = init.as_raw_nonzero();
        Ok(format!("nsenter --target {init} --all env -i HOME=/root TERM=linux bash --login"))
    }

    /// A line for the shell of its root user.
    pub fn command(&self, line: &str) -> Result<Command> {
        let (init, _) = self.processes.as_ref().with_context(|| format!("{} is off", self.name))?;
        Ok(shell(self.lab, *init, line))
    }

    /// Confines it to one CPU. To be done before it has domains.
    pub fn pin(&self, cpu: usize) -> Result<()> {
        let v1 = Path::new(GROUPS).join("cpuset");
        let tree = if v1.exists() { &v1 } else { Path::new(GROUPS) };
        let file = tree.join(full_name(self.lab.prefix(), &self.name)?).join("cpuset.cpus");
        fs::write(&file, cpu.to_string())
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Runs a line; what it prints.
    pub fn run(&self, line: &str) -> Result<String> {
        let output = self.command(line)?.output()?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let complaint = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}: {line}\n{said}{complaint}", self.name);
        Ok(said)
    }

    /// Runs a line that must fail; what it says.
    pub fn refused(&self, line: &str) -> Result<String> {
        let output = self.command(line)?.output()?;
        ensure!(!output.status.success(), "{}: {line}\nwas not refused", self.name);
        // apt prints what scripts of packages complain of as its own output.
        let said = [output.stdout, output.stderr].concat();
        Ok(String::from_utf8_lossy(&said).into_owned())
    }

    /// Reboots in order, and waits until it is up again.
    pub fn reboot(&mut self) -> Result<()> {
        self.run("reboot")?;
        let (_, nspawn) = self.processes.take().context("it is off")?;
        let status = nspawn.wait(BOOT_WAIT)?;
        ensure!(status.code() == Some(REBOOT), "{} ended with {status}", self.name);
        self.start()
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.cut_power() {
            eprintln!("{}: {error:#}", self.name);
        }
    }
}

/// PID 1 of a machine's last boot; none if the lab has no such machine.
pub(crate) fn init_of(lab: &Lab, name: &str) -> Option<Pid> {
    let file = lab.folder().join("machines").join(name).join(INIT_PID);
    Pid::from_raw(fs::read_to_string(file).ok()?.parse().ok()?)
}

/// A line for root's shell in the machine with this PID 1.
pub(crate) fn shell(lab: &Lab, init: Pid, line: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &init.as_raw_nonzero().to_string(), "--all"]);
    command.args(["env", "--ignore-environment", "--chdir=/root", "HOME=/root", "LANG=C.UTF-8"]);
    command.args(["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND=noninteractive"]);
    command.arg(format!("{MARK}={}", lab.prefix()));
    command.args(["sh", "-e", "-c", line]).stdin(Stdio::null());
    command
}

/// A machine's name among those of all labs. Isolated tests have the same prefix, but folders of their own.
fn full_name(prefix: &str, name: &str) -> Result<String> {
    Ok(format!("{prefix}-{}-{name}", fs::metadata(super::FOLDER)?.ino()))
}

/// Removes the control groups of ended machines whose names match a pattern.
pub(super) fn sweep(prefix: &str, pattern: &str) -> Result<()> {
    if !Path::new(super::FOLDER).join(prefix).join("machines").exists() {
        return Ok(());
    }
    let name = full_name(prefix, pattern)?;
    let remove = format!(
        "for it in {GROUPS}/{name} {GROUPS}/*/{name} {PROPAGATED}/{name}; do \
         [ ! -e $it ] || find $it -depth -type d -delete; done"
    );
    // A group is busy until its killed processes have exited.
    let deadline = Instant::now() + END_WAIT;
    loop {
        let output = Command::new("sh").args(["-ec", &remove]).output()?;
        if output.status.success() {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{}", String::from_utf8_lossy(&output.stderr));
        thread::sleep(Duration::from_millis(100));
    }
}
