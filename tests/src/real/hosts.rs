//! Hosts for real guests: libvirt, storage, and a network between guests and clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rackferry_test_support::Wait;
use serde::Serialize;
use serde_json::{Value, json};

use super::clients::Client;
use super::pool::Pool;
use super::{Guest, MEMORY_MIB, Role};
use crate::bench::baseline::at_a_time;
use crate::image::text;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::{self, Host};
use crate::lab::vm::{MACHINE, VmDef};
use crate::lab::{Lab, netns};
use crate::libvirt::{self, Libvirt, Libvirts, Release};
use crate::procs::MARK;

const BOOT_WAIT: Duration = Duration::from_secs(1200);
const SAVED_WAIT: Duration = Duration::from_secs(300);
const DISKS: [(&str, &str); 2] = [("vda", "system.qcow2"), ("vdb", "data.qcow2")];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Disks {
    Shared,
    /// Shared, and within reach of the target rack, which has indexed the images.
    Nearby,
    /// Migrations copy the overlay and the data disk. The target rack has indexed nothing.
    Local,
    /// Local, and the target rack has indexed the base images.
    Based,
    /// Clones of the base images, and data disks, at a Ceph that the inventory names.
    Ceph,
}

impl Disks {
    pub fn are_local(self) -> bool {
        matches!(self, Self::Local | Self::Based)
    }
}

/// How `virsh migrate` sends memory. All but the first use TLS, which libvirt then gives the
/// copies of local disks too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Virsh {
    /// Over two connections.
    Plain,
    /// As `Plain`, with TLS.
    Tls,
    /// As `Tls`, with zstd.
    ZstdTls,
    /// As `ZstdTls`, with throttling.
    AutoConverge,
    /// With a cache for all memory.
    Xbzrle,
    /// Once `virsh migrate-postcopy` asks for it.
    Postcopy,
}

impl Virsh {
    fn options(self) -> String {
        match self {
            Self::Plain => "--parallel --parallel-connections=2".into(),
            Self::Tls => Self::Plain.options() + " --tls",
            Self::ZstdTls => Self::Tls.options() + " --compressed --comp-methods=zstd",
            Self::AutoConverge => Self::ZstdTls.options() + " --auto-converge",
            Self::Xbzrle => format!(
                "--compressed --comp-methods=xbzrle --comp-xbzrle-cache={} --tls",
                MEMORY_MIB << 20
            ),
            Self::Postcopy => "--postcopy --tls".into(),
        }
    }
}

/// All hosts of a lab.
#[derive(Debug)]
pub struct Hosts<'a> {
    lab: &'a Lab,
    libvirts: Libvirts<'a>,
    disks: Disks,
    pool: Option<Pool<'a>>,
    has_monitors: bool,
    /// `RACKFERRY_LOG` of a site.
    log: String,
}

impl<'a> Hosts<'a> {
    pub fn start(lab: &'a Lab, disks: Disks) -> Result<Self> {
        libvirt::certify(lab)?;
        let pool = (disks == Disks::Ceph).then(|| Pool::start(lab)).transpose()?;
        // 9.0 cannot ask QEMU for zstd.
        let libvirts = Libvirts::start_with(lab, Release::V11_3)?;
        // Clients' traffic avoids the core link, whose counters are the measure.
        let clients = topology::management(lab.prefix());
        let bridge = "link add guests up type bridge\naddr add 172.16.0.254/24 dev guests\n";
        netns::ip(Some(&clients), bridge)?;
        for host in lab.hosts() {
            libvirts.of(host)?.disks()?;
            pool.iter().try_for_each(|pool| pool.ceph.give_secret(libvirts.of(host)?))?;
            let port = format!("guests-{}", host.port());
            let link =
                format!("link add up0 up master guests type veth peer {port} netns {clients}\n");
            netns::ip(Some(&host.namespace), &link)?;
            netns::ip(Some(&clients), &format!("link set {port} master guests up\n"))?;
        }
        // A host that is in service has probed its QEMU long before.
        on_each(libvirts.all(), Libvirt::probe_qemus)?;
        Ok(Self { lab, libvirts, disks, pool, has_monitors: false, log: Settings::default().log })
    }

    /// Guests get a monitor for [`Lab::monitor`].
    #[must_use]
    pub fn with_monitors(self) -> Self {
        Self { has_monitors: true, ..self }
    }

    /// The daemons of a site log what this filter names too.
    #[must_use]
    pub fn with_log(mut self, filter: Option<&str>) -> Self {
        self.log.extend(filter.map(|filter| format!(",{filter}")));
        self
    }

    pub fn disks(&self) -> Disks {
        self.disks
    }

    /// What rack `b` has received from Ceph so far, if the disks are there.
    pub fn received_from_ceph(&self) -> Result<Option<u64>> {
        let Some(pool) = &self.pool else { return Ok(None) };
        self.lab.rack("b").map(|host| pool.san.received_bytes(host)).sum::<Result<_>>().map(Some)
    }

    pub fn lab(&self) -> &'a Lab {
        self.lab
    }

    pub fn libvirts(&self) -> &Libvirts<'a> {
        &self.libvirts
    }

    /// Starts Rackferry with its default settings, but for the [indexed images](Self::indexed).
    pub fn site(&self, guests: &[Guest]) -> Result<Site<'a>> {
        self.site_with(guests, "", "")
    }

    /// Starts Rackferry as `site` does, with the settings for old images that `setup` writes.
    pub fn site_that_keeps_images(&self, guests: &[Guest]) -> Result<Site<'a>> {
        let agent = "libvirt.left_images_mib = 102400\nlibvirt.keep_left_images = true\n";
        self.site_with(guests, agent, "")
    }

    /// Starts Rackferry as `site` does, and makes the guests' base images public.
    pub fn public_site(&self, guests: &[Guest]) -> Result<Site<'a>> {
        self.site_with(guests, "", format!("public_images = {:?}\n", bases(guests)).leak())
    }

    fn site_with(
        &self,
        guests: &[Guest],
        agent: &'static str,
        all: &'static str,
    ) -> Result<Site<'a>> {
        let images = self.indexed(guests);
        let scan = if images.is_empty() { all } else { format!("{all}images = {images:?}").leak() };
        let site = Site::up(
            self.lab,
            Settings {
                libvirt: true,
                agent: [agent; 2],
                scan: [all, scan],
                log: self.log.clone(),
                ..Settings::default()
            },
        )?;
        for host in self.lab.rack("b") {
            images.iter().try_for_each(|image| self.lab.wait_indexed(host, &text(image)))?;
        }
        Ok(site)
    }

    /// Has the target rack hash the guests' backing files now, instead of when the first guest has
    /// arrived. Agents hash no file on shared storage, but the lab's is a local file system.
    pub fn hash_backing_files(&self, guests: &[Guest]) -> Result<()> {
        let saved = guests.iter().flat_map(|it| DISKS.map(|(_, disk)| it.folder().join(disk)));
        let disks = String::from_iter(saved.zip('a'..).map(|(path, letter)| {
            format!(
                "<disk type='file'><driver type='qcow2'/><source file='{}'/><target dev='vd{letter}'/><readonly/></disk>",
                path.display()
            )
        }));
        let hash = |host: &Host| -> Result<()> {
            let (libvirt, name) = (self.libvirts.of(host)?, format!("reader-{}", host.number));
            let xml = format!(
                "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><name>{name}</name>
                 <memory unit='MiB'>16</memory><os><type machine='{MACHINE}'>hvm</type></os>
                 <devices><emulator>{}</emulator>{disks}</devices>
                 <qemu:commandline><qemu:env name='{MARK}' value='{}'/></qemu:commandline></domain>",
                libvirt::QEMU.binary().display(),
                self.lab.prefix()
            );
            libvirt.start_xml(&name, &xml)?;
            self.wait_saved(host, &name)?;
            ["undefine", "destroy"].iter().try_for_each(|it| libvirt.virsh(&[it, &name]).map(drop))
        };
        on_each(self.lab.rack("b"), hash)
    }

    /// Waits until an agent has saved a domain's definition, for which it hashes the backing files.
    pub fn wait_saved(&self, host: &Host, domain: &str) -> Result<()> {
        let agent = format!("agent-{}", host.name());
        let is_it = |line: &str| line.contains("its definition is saved") && line.contains(domain);
        let is_saved = || Ok(self.lab.printed(&agent).lines().any(is_it));
        Wait::within(SAVED_WAIT).every_ms(100).try_until(&format!("{domain} is saved"), is_saved)
    }

    /// The images that the target rack has indexed.
    pub fn indexed(&self, guests: &[Guest]) -> Vec<PathBuf> {
        let mut images = bases(guests);
        match self.disks {
            Disks::Shared | Disks::Local | Disks::Ceph => images.clear(),
            Disks::Nearby => images
                .extend(guests.iter().flat_map(|it| DISKS.map(|(_, disk)| it.folder().join(disk)))),
            Disks::Based => {}
        }
        images
    }

    /// The images of a guest on this host that migrations copy.
    pub fn copied(&self, host: &Host, guest: &Guest) -> Result<Vec<PathBuf>> {
        let copied = DISKS.iter().filter(|_| self.disks.are_local());
        copied.map(|(_, disk)| self.image(self.libvirts.of(host)?, guest, disk)).collect()
    }

    /// Writes a guest's memory to a new file.
    pub fn dump(&self, host: &Host, guest: &Guest, file: &Path) -> Result<()> {
        fs::write(file, "")?;
        std::os::unix::fs::chown(file, Some(libvirt::QEMU_USER), None)?;
        let command = format!("pmemsave 0 {} {file:?}", MEMORY_MIB << 20);
        let answer = self.libvirts.of(host)?.virsh(&[
            "qemu-monitor-command",
            guest.name,
            "--hmp",
            &command,
        ])?;
        ensure!(answer.trim().is_empty(), "{answer}");
        Ok(())
    }

    /// Prints what a guest that has failed its clients does, and what its kernel has logged.
    pub fn show(&self, guest: &Guest) {
        for libvirt in self.libvirts.all() {
            let console = libvirt.folder().join(format!("log/{}.console", guest.name));
            let console = fs::read_to_string(console).unwrap_or_default();
            let state = libvirt.state_of(guest.name);
            eprintln!("{} on {}: {state:?}\n{console}", guest.name, libvirt.host.name());
            for query in ["info registers", "info lapic"].into_iter().filter(|_| state.is_some()) {
                let answer = libvirt.virsh(&["qemu-monitor-command", guest.name, "--hmp", query]);
                eprintln!("{}", answer.unwrap_or_else(|why| why.to_string()));
            }
        }
    }

    /// Runs a program on a host.
    pub fn run(&self, host: &Host, command: &Command) -> Result<Output> {
        let mut command = libvirt::inside(self.lab, host, command);
        Ok(netns::inside(&host.namespace, || command.output())??)
    }

    /// Boots a guest from its own disks, and saves it once it serves.
    pub fn boot_and_save(&self, host: &Host, guest: &Guest) -> Result<()> {
        let libvirt = self.libvirts.of(host)?;
        libvirt.start_xml(
            guest.name,
            &self.xml(guest, |device, disk| file(device, &guest.folder().join(disk))),
        )?;
        let mut client = self.wait_booted(libvirt, guest)?;
        if guest.role == Role::Postgres {
            let blocks = client.ask("select pg_prewarm('orders');")?;
            ensure!(blocks.parse::<u32>().is_ok(), "{blocks}");
        }
        client.load()?;
        drop(client);
        libvirt.virsh(&["save", guest.name, &text(&guest.state())]).map(drop)
    }

    fn wait_booted(&self, libvirt: &Libvirt, guest: &Guest) -> Result<Client> {
        let start = Instant::now();
        loop {
            match Client::connect(self.lab, guest) {
                Ok(client) => return Ok(client),
                Err(error) if start.elapsed() > BOOT_WAIT => {
                    let console = libvirt.folder().join(format!("log/{}.console", guest.name));
                    return Err(error.context(fs::read_to_string(console)?));
                }
                Err(_) => thread::sleep(Duration::from_secs(3)),
            }
        }
    }

    /// Cuts the power of a guest with PostgreSQL, and fails unless its disks have every
    /// transaction. Until then, its memory hides what they lack.
    pub fn check_durability(&self, libvirt: &Libvirt, guest: &Guest) -> Result<()> {
        let mut before = Client::connect(self.lab, guest)?;
        let sums = before.sums()?;
        ensure!(sums.split('|').all(|sum| sum.parse::<i64>().is_ok()), "{sums}");
        libvirt.virsh(&["destroy", guest.name])?;
        libvirt.virsh(&["start", guest.name])?;
        let mut after = self.wait_booted(libvirt, guest)?;
        after.follows(&before)?;
        let found = after.sums()?;
        ensure!(found == sums, "the sums are {found}, and were {sums}");
        after.load().map(drop)
    }

    /// Continues a saved guest, with disks of its own.
    pub fn restore(&self, host: &Host, guest: &Guest) -> Result<()> {
        let libvirt = self.libvirts.of(host)?;
        DISKS.iter().try_for_each(|(_, disk)| self.provide(libvirt, guest, disk))?;
        let folder =
            if self.disks.are_local() { libvirt::DISKS.into() } else { libvirt::shared(self.lab)? };
        let describe = |device: &str, disk: &str| match &self.pool {
            Some(pool) => pool.disk(device, guest, disk),
            None => file(device, &folder.join(format!("{}-{disk}", guest.name))),
        };
        let xml = self.lab.folder().join(format!("{}.xml", guest.name));
        fs::write(&xml, self.xml(guest, describe))?;
        // The guest remembers the clients' MAC address in another lab, until they ask for its own.
        let forget = format!("neigh flush to {}\n", guest.address());
        netns::ip(Some(&topology::management(self.lab.prefix())), &forget)?;
        libvirt.virsh(&["define", &text(&xml)])?;
        libvirt.virsh(&["restore", &text(&guest.state()), "--xml", &text(&xml)]).map(drop)
    }

    /// Gives a guest a disk of its own, with what the saved one has.
    fn provide(&self, libvirt: &Libvirt, guest: &Guest, disk: &str) -> Result<()> {
        let (saved, path) = (guest.folder().join(disk), self.image(libvirt, guest, disk)?);
        match &self.pool {
            Some(pool) => pool.provide(guest, disk),
            None if self.disks.are_local() => {
                fs::copy(saved, &path)?;
                // Else the kernel would write the copy during the migration.
                Ok(fs::File::open(&path)?.sync_all()?)
            }
            None => create_image(&path, &["-F", "qcow2", "-b", &text(&saved)]),
        }
    }

    /// Ends a guest wherever it is, and deletes the disks of [`Hosts::restore`].
    pub fn remove(&self, guest: &Guest) -> Result<()> {
        for host in self.lab.hosts() {
            let libvirt = self.libvirts.of(host)?;
            if libvirt.state_of(guest.name).is_some() {
                libvirt.virsh(&["undefine", guest.name])?;
                libvirt.virsh(&["destroy", guest.name])?;
            }
        }
        for host in self.lab.hosts() {
            for (_, disk) in DISKS {
                let path = self.image(self.libvirts.of(host)?, guest, disk)?;
                if path.exists() {
                    fs::remove_file(path)?;
                }
            }
        }
        Ok(())
    }

    /// Ends all domains, which must be running, and deletes all disks with whatever lies beside them.
    pub fn clear(&self) -> Result<()> {
        on_each(self.libvirts.all(), |libvirt| {
            for name in libvirt.virsh(&["list", "--all", "--name"])?.lines() {
                libvirt.virsh(&["undefine", name])?;
                libvirt.virsh(&["destroy", name])?;
            }
            empty(&libvirt.disks()?)
        })?;
        empty(&libvirt::shared(self.lab)?)
    }

    /// Sets the level for a guest's next migration with zstd. Debian 12's `virsh` has no option for
    /// it, and libvirt leaves alone what it is not asked to set.
    pub fn set_zstd_level(&self, host: &Host, guest: &Guest, level: u8) -> Result<()> {
        let arguments = json!({ "multifd-zstd-level": level });
        let command = json!({ "execute": "migrate-set-parameters", "arguments": arguments });
        let virsh = ["qemu-monitor-command", guest.name, &command.to_string()];
        let answer: Value = serde_json::from_str(&self.libvirts.of(host)?.virsh(&virsh)?)?;
        ensure!(answer["return"].is_object(), "{answer}");
        Ok(())
    }

    /// Migrates a guest without Rackferry.
    pub fn migrate(&self, guest: &Guest, from: &Host, to: &Host, how: Virsh) -> Result<()> {
        let options = how.options();
        let mut options: Vec<_> = options.split(' ').collect();
        if self.disks.are_local() {
            let [system, data] =
                DISKS.map(|(_, disk)| self.image(self.libvirts.of(to)?, guest, disk));
            let base = text(&guest.level.folder().join("system.raw"));
            create_image(&system?, &["-F", "raw", "-b", &base])?;
            create_image(&data?, &["-o", "size=1G"])?;
            options.push("--copy-storage-inc");
        }
        self.libvirts.migrate_with(guest.name, from, to, &options)
    }

    /// A restored guest's disk, as it is reached from outside its host.
    fn image(&self, libvirt: &Libvirt, guest: &Guest, disk: &str) -> Result<PathBuf> {
        let folder =
            if self.disks.are_local() { libvirt.disks()? } else { libvirt::shared(self.lab)? };
        Ok(folder.join(format!("{}-{disk}", guest.name)))
    }

    fn xml(&self, guest: &Guest, describe: impl Fn(&str, &str) -> String) -> String {
        let Guest { name, number, role, level } = guest;
        let monitor =
            VmDef::named(name).monitor_arguments().map(|it| format!("<qemu:arg value='{it}'/>"));
        let monitor = if self.has_monitors { monitor.concat() } else { String::new() };
        let disks = DISKS.map(|(device, disk)| describe(device, disk));
        format!(
            "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{name}</name>
  <uuid>c0ffee00-0000-4000-8001-{number:012x}</uuid>
  <memory unit='MiB'>{MEMORY_MIB}</memory>
  <os>
    <type arch='x86_64' machine='{MACHINE}'>hvm</type>
    <kernel>{boot}/vmlinuz</kernel>
    <initrd>{boot}/initrd</initrd>
    <cmdline>root=/dev/vda rw console=ttyS0 no_timer_check mitigations=off net.ifnames=0 \
ip={address}:::255.255.255.0:{name}:eth0:off systemd.wants={unit}</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <emulator>{emulator}</emulator>
    {disks}
    <interface type='bridge'>
      <mac address='52:54:00:00:01:{number:02x}'/><source bridge='guests'/><model type='virtio'/>
    </interface>
    <serial type='file'><source path='/var/log/libvirt/{name}.console'/></serial>
    <controller type='usb' model='none'/>
  </devices>
  <qemu:commandline>{monitor}<qemu:env name='{MARK}' value='{prefix}'/></qemu:commandline>
</domain>
",
            boot = level.folder().display(),
            address = guest.address(),
            unit = role.unit(),
            emulator = libvirt::QEMU.binary().display(),
            disks = disks.concat(),
            prefix = self.lab.prefix(),
        )
    }
}

fn file(device: &str, path: &Path) -> String {
    format!(
        "<disk type='file'><driver type='qcow2'/><source file='{}'/><target dev='{device}'/></disk>",
        path.display()
    )
}

/// Works on all at the same time.
fn on_each<T: Send>(
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<()> + Sync,
) -> Result<()> {
    at_a_time(all.into_iter().collect(), usize::MAX, work).into_iter().collect()
}

/// Deletes what a folder has. The folder stays, because it may be mounted elsewhere.
fn empty(folder: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
    }
    Ok(())
}

fn bases(guests: &[Guest]) -> Vec<PathBuf> {
    let mut images: Vec<_> = guests.iter().map(|it| it.level.folder().join("system.raw")).collect();
    images.dedup();
    images
}

fn create_image(path: &Path, options: &[&str]) -> Result<()> {
    let output = Command::new("qemu-img")
        .args(["create", "-f", "qcow2"])
        .args(options)
        .arg(path)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
