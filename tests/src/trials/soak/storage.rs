//! The domain's disks, and the storage that they lie on.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::Result;

use super::VM;
use crate::lab::throttle::Throttle;
use crate::lab::volume::{Lun, Volume};
use crate::lab::{Lab, mounts};
use crate::libvirt::DISKS;
use crate::libvirt::san::{self, Ceph, SERVER, San};
use crate::procs::{Process, shell};

pub const DISK_BYTES: usize = 8 << 20;
/// The guest has its counter in the first block. The operator's repairs write the second one.
pub const MARK_AT: usize = 4096;
/// Nobody changes the disk from here on.
pub const CONTENTS_AT: usize = 8192;
const NOISE_BYTES: usize = 2 << 20;
const VOLUME_MIB: u64 = 128;
const SLOW_WRITES_PER_SECOND: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    SharedRaw,
    LocalRaw,
    /// Each host has its own loop device on one file, and so its own page cache.
    Block,
    /// qcow2 on a base, which at first only one host has.
    LocalOverlay,
    SharedQcow2,
    /// A clone. No seed chooses it.
    Ceph,
}

impl Layout {
    pub fn of(seed: u64) -> Self {
        [Self::SharedRaw, Self::LocalRaw, Self::Block, Self::LocalOverlay, Self::SharedQcow2]
            [(seed % 5) as usize]
    }

    pub fn is_local(self) -> bool {
        matches!(self, Self::LocalRaw | Self::LocalOverlay)
    }

    /// With either mode, QEMU flushes each write before the guest confirms it.
    pub fn cache(self) -> &'static str {
        if self == Self::Block { "directsync" } else { "writethrough" }
    }
}

/// What the domain's disk has at first.
pub static CONTENTS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut disk = vec![0; DISK_BYTES];
    blake3::Hasher::new().finalize_xof().fill(&mut disk[CONTENTS_AT..][..NOISE_BYTES]);
    disk
});

/// The names of the domain's files, as each host sees them.
#[derive(Clone, Debug)]
pub struct Paths {
    pub layout: Layout,
    /// The lab's folder.
    pub scratch: PathBuf,
    /// If the disk is at Ceph: its element `source`, and the settings of Ceph's administrator.
    pub ceph: Option<(String, PathBuf)>,
}

impl Paths {
    fn text(&self, name: &str) -> String {
        self.scratch.join(name).display().to_string()
    }

    /// Where the snapshots are made.
    pub fn folder(&self) -> String {
        if self.layout.is_local() { DISKS.to_owned() } else { self.text("shared") }
    }

    /// The disk, when it has no snapshot.
    pub fn disk(&self) -> String {
        if self.layout == Layout::Ceph {
            return format!("vms/{VM}");
        }
        let folder = if self.layout == Layout::Block { DISKS.to_owned() } else { self.folder() };
        format!("{folder}/{VM}")
    }

    /// How QEMU's tools name an image that `virsh` lists.
    pub fn for_tools(&self, image: &str) -> String {
        match &self.ceph {
            Some((_, settings)) => format!("rbd:{image}:conf={}", settings.display()),
            None => image.to_owned(),
        }
    }

    pub fn format_of(&self, image: &str) -> &'static str {
        let is_raw = !matches!(self.layout, Layout::LocalOverlay | Layout::SharedQcow2);
        if is_raw && image == self.disk() { "raw" } else { "qcow2" }
    }

    pub fn spare(&self) -> String {
        self.text("shared/spare")
    }

    /// A script that gives a host the disk's base, if there is one.
    pub fn provide_base(&self) -> String {
        let original = self.text("original");
        match self.layout {
            Layout::LocalOverlay => {
                format!("[ -e {DISKS}/base ] || cp {original} {DISKS}/base; sync -f {DISKS}")
            }
            _ => "true".to_owned(),
        }
    }

    /// A script that makes the disk anew on a host: blank, or as its base has it.
    pub fn create(&self) -> String {
        let (disk, base) = (self.disk(), self.provide_base());
        let create = format!("qemu-img create -q -f {}", self.format_of(&disk));
        match self.layout {
            Layout::LocalOverlay => {
                format!("{base}; {create} -F raw -b {DISKS}/base {disk}; sync -f {DISKS}")
            }
            _ => format!("{create} {disk} {DISK_BYTES}; sync -f {disk}"),
        }
    }

    /// A script that gives the first host the disk with its contents.
    pub fn install(&self) -> String {
        let (disk, original) = (self.disk(), self.text("original"));
        let format = self.format_of(&disk);
        match self.layout {
            Layout::Block | Layout::Ceph => "true".to_owned(),
            Layout::LocalOverlay => self.create(),
            _ => format!("qemu-img convert -f raw -O {format} {original} {disk}; sync -f {disk}"),
        }
    }

    /// The guest mounts this read-only disk.
    pub fn system(&self) -> String {
        self.text("system")
    }

    /// The domain's disks and the controller for the spare one, as libvirt writes them.
    pub fn devices(&self) -> String {
        let (kind, key) =
            if self.layout == Layout::Block { ("block", "dev") } else { ("file", "file") };
        let (disk, cache) = (self.disk(), self.layout.cache());
        let format = self.format_of(&disk);
        let disk = match &self.ceph {
            Some((source, _)) => san::disk("vdb", cache, source),
            None => format!(
                "<disk type='{kind}'><driver name='qemu' type='{format}' cache='{cache}'/>
                 <source {key}='{disk}'/><target dev='vdb'/></disk>"
            ),
        };
        disk + "<controller type='scsi' model='virtio-scsi'/>"
    }
}

/// What a host loses unflushed writes of.
struct Own {
    images: Volume,
    state: Volume,
    lun: Option<Lun>,
}

pub struct Storage<'a> {
    pub paths: Paths,
    pub ceph: Option<Ceph>,
    throttle: Option<&'a Throttle>,
    slow_devices: Vec<u64>,
    hosts: Vec<Own>,
    _server: Process,
    shared: Volume,
}

fn ceph_with_clone(lab: &Lab) -> Result<Ceph> {
    let ceph = San::connect(lab)?.ceph(SERVER)?;
    ceph.import(&lab.folder().join("original"), "original")?;
    ceph.make_parent("original")?;
    ceph.clone_image("original", VM).map(|()| ceph)
}

impl<'a> Storage<'a> {
    /// To be done before the hosts' daemons start.
    pub fn make(lab: &Lab, layout: Layout, throttle: Option<&'a Throttle>) -> Result<Self> {
        let folder = lab.folder();
        // A flush then waits for no disk of this machine.
        mounts::tmpfs(folder)?;
        fs::create_dir(folder.join("logs"))?;
        let shared = Volume::mount(&folder.join("stored"), VOLUME_MIB)?;
        let server = mounts::share(lab, shared.folder(), &folder.join("shared"))?;
        for name in ["original", "lun"] {
            fs::write(folder.join(name), &*CONTENTS)?;
        }
        let others = r#"cd "$0"; truncate -s 4M system; mkfs.ext4 -q -O ^has_journal system
                        truncate -s 1M shared/spare"#;
        shell(others, &[folder])?;
        let mut hosts = Vec::new();
        for host in lab.hosts() {
            let mount = |name| Volume::mount(&folder.join(host.name()).join(name), VOLUME_MIB);
            let (images, state) = (mount("libvirt/lib/images")?, mount("state")?);
            let (node, scratch) = (images.folder().join(VM), folder.join(host.name()).join("lun"));
            let attach = || Lun::attach(&folder.join("lun"), &node, &scratch);
            let lun = (layout == Layout::Block).then(attach).transpose()?;
            images.flush()?;
            hosts.push(Own { images, state, lun });
        }
        let ceph = (layout == Layout::Ceph).then(|| ceph_with_clone(lab)).transpose()?;
        let at_ceph = ceph.as_ref().map(|ceph| (ceph.source(VM), ceph.settings()));
        let paths = Paths { layout, scratch: folder.to_owned(), ceph: at_ceph };
        Ok(Self { paths, ceph, throttle, slow_devices: Vec::new(), hosts, _server: server, shared })
    }

    /// The folders in which a host has images. Its agent keeps those of block devices with its state.
    pub fn folders(&self, at: usize) -> impl Iterator<Item = PathBuf> {
        let Own { images, state, .. } = &self.hosts[at];
        let devices = Some(state.folder().join("devices")).filter(|it| it.exists());
        [images.folder(), self.shared.folder()].map(Path::to_owned).into_iter().chain(devices)
    }

    /// Where a host puts copies of the disk.
    fn volume(&self, at: usize) -> &Volume {
        match self.paths.layout {
            Layout::LocalRaw | Layout::LocalOverlay => &self.hosts[at].images,
            Layout::Block => &self.hosts[at].state,
            Layout::SharedRaw | Layout::SharedQcow2 | Layout::Ceph => &self.shared,
        }
    }

    pub fn fill(&self, at: usize) -> Result<()> {
        self.volume(at).fill()
    }

    /// Says whether this machine can do that.
    pub fn slow_down(&mut self, at: usize) -> Result<bool> {
        let Some(throttle) = self.throttle else { return Ok(false) };
        let device = match &self.hosts[at].lun {
            Some(lun) => lun.number,
            None => fs::metadata(self.volume(at).folder())?.dev(),
        };
        self.slow_devices.push(device);
        throttle.limit(device, SLOW_WRITES_PER_SECOND).map(|()| true)
    }

    pub fn speed_up(&mut self) -> Result<()> {
        let Some(throttle) = self.throttle else { return Ok(()) };
        self.slow_devices.drain(..).try_for_each(|device| throttle.limit(device, 0))
    }

    pub fn make_room(&self, at: usize) -> Result<()> {
        self.volume(at).make_room()
    }

    pub fn flush(&self, at: usize) -> Result<()> {
        self.hosts[at].images.flush().and_then(|()| self.hosts[at].state.flush())
    }

    pub fn cut_power(&self, at: usize) -> Result<()> {
        self.hosts[at].images.cut_power().and_then(|()| self.hosts[at].state.cut_power())
    }

    pub fn restore_power(&self, at: usize) -> Result<()> {
        let Own { images, state, lun } = &self.hosts[at];
        images.restore_power()?;
        if lun.is_some() {
            shell(r#"blockdev --flushbufs "$0""#, &[&images.folder().join(VM)])?;
        }
        state.restore_power()
    }
}
