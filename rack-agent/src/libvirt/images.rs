//! Examines the images of disks that are copied, and makes the files for their copies.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rackferry_libvirt::disks::{Disks, Drive};
use rackferry_text::unit::show_size;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{OF_QEMU, luks, qemu_conf, user};
use crate::disks::arriving::{self, Made, Placeholder};
use crate::disks::{in_the_way, not_own, unfinished};
use crate::host::process::Process;
use crate::host::storage::access::Access;
use crate::host::storage::layout::Layout;
use crate::host::storage::{Storage, blank, folder, image, users};
use crate::metrics::Fallback;
use crate::policy;
use crate::vm::StateDir;

/// Makes and describes images of every format.
const TOOL: &str = "qemu-img";

/// A disk that is copied along with its domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedDisk {
    /// What libvirt calls it: `vda`.
    pub name: String,
    /// Its file on the source.
    pub path: PathBuf,
    /// `raw`, `qcow2` or another of QEMU's formats.
    pub format: String,
    /// What the guest sees, bytes.
    pub bytes: u64,
    /// What its contents take on storage, bytes; of a compressed image, once they are expanded.
    pub used: u64,
    /// The image that it is based on, which the target must have too, and the format of that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<(PathBuf, String)>,
    /// If it is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub luks: Option<luks::Header>,
    /// Counts for qcow2 only. Older agents neither send nor read it, nor `access`.
    #[serde(default)]
    pub layout: Layout,
    #[serde(default)]
    pub access: Option<Access>,
    /// The ids of the left images that it continues. Older agents drop them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<u64>,
    /// It is a block device, and so is its copy. Older agents refuse such a disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_device: bool,
    /// What its image has and a copy has not, such as `snapshot monday`. Only its source knows.
    #[serde(skip)]
    pub left_behind: Vec<String>,
    /// The names of its internal snapshots. Only its source knows.
    #[serde(skip)]
    pub snapshots: Vec<String>,
    /// On a backup's host: the copy that is mounted over `path`, which is shared.
    #[serde(skip)]
    pub shared_copy: Option<PathBuf>,
}

/// A file that is to be made for a copy.
#[derive(Clone, Debug)]
pub struct New {
    /// Where libvirt will look for it.
    pub path: PathBuf,
    /// QEMU's name of its format.
    pub format: String,
    /// The image that it is based on, and the format of that.
    pub base: Option<(PathBuf, String)>,
    /// What the guest sees, bytes.
    pub bytes: u64,
    /// What it will take on storage, bytes.
    pub takes: u64,
    /// If it is encrypted.
    pub luks: Option<luks::Header>,
    pub layout: Layout,
    pub access: Option<Access>,
}

impl New {
    fn placeholder(&self) -> Placeholder {
        match self.format.as_str() {
            _ if self.base.is_some() || self.luks.is_some() => Placeholder::Empty,
            "raw" => Placeholder::Raw(self.bytes),
            "qcow2" => Placeholder::Qcow2(self.bytes),
            _ => Placeholder::Empty,
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Told {
    virtual_size: u64,
    actual_size: u64,
    backing_filename: Option<String>,
    #[serde(default)]
    snapshots: Vec<Extra>,
    cluster_size: Option<u64>,
    #[serde(default)]
    format_specific: Specific,
}

impl Told {
    fn of(path: &Path, format: &str) -> Result<Self> {
        // Never by its content: a guest writes what it likes to a raw disk.
        let told = run(tool_for(path)?
            .args(["info", "--force-share", "--output=json", "-f", format, "--"])
            .arg(path))?;
        Ok(serde_json::from_slice(&told)?)
    }

    fn extras(&self) -> Vec<String> {
        let snapshots = self.snapshots.iter().map(|one| format!("snapshot {}", one.name));
        let bitmaps = self.format_specific.data.bitmaps.iter();
        snapshots.chain(bitmaps.map(|one| format!("bitmap {}", one.name))).collect()
    }

    fn layout(&self) -> Layout {
        let mut layout = self.format_specific.data.layout.clone();
        layout.cluster_size = self.cluster_size.unwrap_or(layout.cluster_size);
        layout
    }
}

#[derive(Default, Deserialize)]
struct Specific {
    data: Details,
}

#[derive(Default, Deserialize)]
struct Details {
    #[serde(flatten)]
    layout: Layout,
    #[serde(default)]
    bitmaps: Vec<Extra>,
}

#[derive(Deserialize)]
struct Extra {
    name: String,
}

impl CopiedDisk {
    /// What libvirt is told of these disks; their contents go through `socket`.
    #[must_use]
    pub fn along(copied: &[Self], socket: PathBuf) -> Disks {
        let names = copied.iter().map(|disk| disk.name.clone()).collect();
        Disks { names, socket, has_overlays: copied.iter().any(|disk| disk.base.is_some()) }
    }

    /// Has these copies include the contents of their bases, which take about so many bytes.
    pub fn make_whole(copied: &mut [Self], base_bytes: u64) {
        for disk in copied {
            if disk.base.take().is_some() {
                disk.used = disk.used.saturating_add(base_bytes).min(disk.bytes.max(disk.used));
            }
        }
    }

    /// Bytes that a copy of this qcow2 image takes without its bases: compressed clusters arrive
    /// expanded. Cancel safe.
    pub async fn measure(&self, storage: &Storage) -> Result<u64> {
        #[derive(Deserialize)]
        struct Measured {
            required: u64,
        }
        let tool = storage.ask(&self.path, tool_for).await?;
        let file = json!({"driver": "file", "filename": self.path.to_string_lossy()});
        let image = json!({"driver": "qcow2", "backing": null, "file": file});
        let mut measure = tokio::process::Command::from(tool);
        measure.args(["measure", "--force-share", "--output=json", "-O", "qcow2"]);
        measure.args(["-o", &self.layout.options()?]);
        let output = measure.arg(format!("json:{image}")).kill_on_drop(true).output().await;
        Ok(serde_json::from_slice::<Measured>(&printed(output)?)?.required)
    }

    /// Looks at the image of a disk that a guest may be writing to. Blocks.
    pub fn look(drive: &Drive, path: &Path, base: Option<(PathBuf, String)>) -> Result<Self> {
        let image = image::open(path).with_context(|| path.display().to_string())?;
        let luks = drive.encrypted.then(|| luks::Header::read(&image, &drive.format));
        let luks = luks.transpose().map_err(|why| {
            anyhow!("{} cannot be copied: {why:#}; move it to shared storage", path.display())
        })?;
        let format = if luks.is_some() && drive.format == "raw" { "luks" } else { &drive.format };
        let told = Told::of(path, format)?;
        let layout = told.layout();
        let snapshots = told.snapshots.iter().map(|one| one.name.clone()).collect();
        let mut left_behind = told.extras();
        if drive.is_slice {
            left_behind.push("the data outside its slice".to_owned());
        }
        if luks.is_some() && layout != layout.for_luks() {
            left_behind.push("its qcow2 layout".to_owned());
        }
        let access = Access::of(&image, user::usual()?, &mut left_behind).inspect_err(|why| {
            Fallback::ImageDefaults.report("", format!("the owner of {}: {why:#}", path.display()));
        });
        let Told { virtual_size, actual_size, backing_filename, .. } = told;
        // Without the chain that QEMU runs with, its bases cannot be compared.
        if let Some(base) = backing_filename.filter(|_| drive.bases.is_none()) {
            bail!("{} is based on {base}: merge that first (virsh blockpull)", path.display());
        }
        let is_device = image.metadata()?.file_type().is_block_device();
        let actual_size = if is_device { virtual_size } else { actual_size };
        // Preallocated clusters of an encrypted image are holes of its file, but noise to its
        // guest.
        let used =
            if luks.is_some() && format == "qcow2" { image.metadata()?.len() } else { actual_size };
        Ok(Self {
            name: drive.name.clone(),
            path: path.to_owned(),
            format: drive.format.clone(),
            bytes: virtual_size,
            used,
            base,
            luks,
            layout,
            access: access.ok(),
            ancestors: Vec::new(),
            is_device,
            left_behind,
            snapshots,
            shared_copy: None,
        })
    }
}

/// The snapshots and bitmaps of a qcow2 image. Blocks.
pub fn extras(path: &Path) -> Result<Vec<String>> {
    // A host without libvirt may lack the tool.
    if !image::has_extras(&image::open(path)?)? {
        return Ok(Vec::new());
    }
    Ok(Told::of(path, "qcow2")?.extras())
}

/// Makes a file for each disk of a domain that arrives. `folders`: where disks are this host's own.
/// Blocks.
///
/// # Errors
/// A file is there already, is not to be here, or has no room.
pub fn make(
    state: &StateDir,
    name: &str,
    disks: &[New],
    folders: &[PathBuf],
    xml: &str,
) -> Result<()> {
    let copies = state.vm(name).copies();
    let user = owner(xml)?;
    let mut made = Vec::new();
    let mut used = BTreeSet::new();
    for disk in disks {
        let shown = disk.path.display();
        let real = policy::inside(folders, &disk.path, crate::host::storage::real);
        let real = real.with_context(|| not_own(&disk.path))?;
        let parts = real.parent().zip(real.file_name()).context("a disk without a folder")?;
        used.insert(parts.0.to_owned());
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::AlreadyExists if real.exists() => {
                anyhow::Error::msg(in_the_way(&disk.path))
            }
            _ => anyhow::Error::from(error).context(format!("cannot make {shown}")),
        };
        let (parent, own_name) = (File::open(parts.0).map_err(failed)?, Path::new(parts.1));
        let file = arriving::create(&parent, own_name).map_err(failed)?;
        made.push(Made::new(real.clone(), &file.metadata()?, disk.takes, Some(disk.placeholder())));
        // Written down and sealed before it has its name: what is not would stay, and be in the way.
        copies.note(made.clone())?;
        format(name, disk, &file, &real, user)?;
        file.sync_all()?;
        copies.seal(&file.metadata()?)?.sync_all()?;
        folder::rename(&parent, &unfinished(own_name), own_name).map_err(failed)?;
        if let Err(why) = give_access(disk.access.as_ref(), &file, xml) {
            Fallback::ImageDefaults.report(name, format!("the owner of {shown}: {why:#}"));
        }
    }
    // Looked at when all are written down: of two domains that arrive at once, one at least sees
    // the other.
    for folder in used {
        let shown = folder.display();
        // The source may delete its images, so the new names must outlast a power cut.
        let room = File::open(&folder)
            .and_then(|it| it.sync_all())
            .and_then(|()| state.make_room(&folder, 0));
        let room = room.with_context(|| format!("cannot use {shown}"))?;
        ensure!(
            room.to_come <= room.free,
            "disks that are copied to {shown} need {}, and {} are free",
            show_size(room.to_come),
            show_size(room.free)
        );
    }
    Ok(())
}

pub(super) fn give_access(access: Option<&Access>, file: &File, xml: &str) -> Result<()> {
    let Some(access) = access else { return Ok(()) };
    let is_known = access.apply(file, user::usual()?, qemu_conf::changes_owners(xml))?;
    ensure!(is_known, "this host lacks its user or its group");
    Ok(())
}

/// The default user and group of a domain's new images. As libvirt makes volumes: they are root's
/// while no domain uses them.
pub(super) fn owner(xml: &str) -> io::Result<(u32, u32)> {
    let is_relabelled = qemu_conf::changes_owners(xml);
    let like = if is_relabelled { Process::own().metadata() } else { fs::metadata(OF_QEMU) }?;
    let own = rackferry_libvirt::identity::user(xml).filter(|_| !is_relabelled);
    Ok((own.map_or(Ok(like.uid()), |user| super::sockets::uid_of(&user))?, like.gid()))
}

/// Makes a blank image of the new file that is to get this path.
fn format(vm: &str, disk: &New, file: &File, path: &Path, (uid, gid): (u32, u32)) -> Result<()> {
    let new = unfinished(path);
    fchown(file, Some(uid), Some(gid))?;
    match (disk.format.as_str(), &disk.luks) {
        ("raw", None) => blank::write_raw(file, disk.bytes)?,
        ("raw", Some(header)) => header.write_raw(file, disk.bytes)?,
        (_, header) => {
            let layout =
                if header.is_some() { disk.layout.for_luks() } else { disk.layout.clone() };
            if let Err(why) = create(disk, &layout, &new) {
                // This host's QEMU may be built without zstd.
                create(disk, &Layout::default(), &new)?;
                Fallback::ImageDefaults
                    .report(vm, format!("the layout of {}: {why:#}", path.display()));
            }
            header.iter().try_for_each(|header| header.write_qcow2(file))?;
        }
    }
    Ok(())
}

fn create(disk: &New, layout: &Layout, path: &Path) -> Result<()> {
    let mut create = Command::new(TOOL);
    create.args(["create", "-q", "-f", &disk.format]);
    if let Some((base, format)) = &disk.base {
        // Not opened: another domain may have locked it, or it may be encrypted.
        create.args(["-u", "-F", format, "-b"]).arg(base);
    }
    if disk.format == "qcow2" {
        create.args(["-o", &layout.options()?]);
    }
    run(create.arg("--").arg(path).arg(disk.bytes.to_string())).map(drop)
}

/// It runs as the image's owner if storage with `root_squash` denies the agent. Blocks.
fn tool_for(image: &Path) -> io::Result<Command> {
    let mut tool = Command::new(TOOL);
    if users::is_denied(&File::open(image)) {
        let about = users::permitted(|| fs::metadata(image))?;
        tool.uid(about.uid()).gid(about.gid());
    }
    Ok(tool)
}

fn run(command: &mut Command) -> Result<Vec<u8>> {
    printed(command.output())
}

fn printed(output: io::Result<Output>) -> Result<Vec<u8>> {
    let output = output.with_context(|| format!("cannot run {TOOL}: install it"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", said.trim());
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::{LocalRole, Mark, MigrationId, Side, Status};

    fn status(standing: LocalRole) -> Status {
        let process = None;
        let memfd = None;
        let uid = None;
        Status {
            standing,
            process,
            memfd,
            attached: true,
            uid,
            powered_off: false,
            devices: Vec::new(),
        }
    }

    fn new(path: &Path, format: &str) -> New {
        New {
            path: path.to_owned(),
            format: format.to_owned(),
            base: None,
            bytes: 1 << 20,
            takes: 7,
            luks: None,
            layout: Layout::default(),
            access: None,
        }
    }

    #[test]
    fn a_copy_has_the_layout_of_its_original() {
        if Command::new(TOOL).arg("--version").output().is_err() {
            return rackferry_test_support::skip("no qemu-img");
        }
        let temp = tempfile::tempdir().unwrap();
        let [original, copy] = ["a", "b"].map(|name| temp.path().join(name));
        for option in [
            "compat=0.10",
            "cluster_size=4k",
            "refcount_bits=8",
            "refcount_bits=2",
            "cluster_size=512,refcount_bits=64",
            "lazy_refcounts=on",
            "extended_l2=on",
            "compression_type=zstd",
        ] {
            let arguments = ["create", "-f", "qcow2", "-o", option];
            run(Command::new(TOOL).args(arguments).arg(&original).arg("1M")).unwrap();
            let layout = Told::of(&original, "qcow2").unwrap().layout();
            assert_ne!(layout, Layout::default(), "{option}");
            create(&new(&copy, "qcow2"), &layout, &copy).unwrap();
            assert_eq!(Told::of(&copy, "qcow2").unwrap().layout(), layout);
            blank::write_qcow2(&File::create(&copy).unwrap(), 16 << 30, &layout).unwrap();
            assert_eq!(Told::of(&copy, "qcow2").unwrap().layout(), layout);
            run(Command::new(TOOL).arg("check").arg(&copy)).unwrap();
        }
    }

    #[test]
    fn a_new_image_gets_its_name_only_if_that_is_free() {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(&temp.path().join("state")).unwrap();
        state.create("web", "", &status(LocalRole::BACKUP)).unwrap();
        let path = temp.path().join("a.img");
        let xml = "<domain><seclabel type='dynamic' model='dac' relabel='yes'/></domain>";
        let make = || make(&state, "web", &[new(&path, "raw")], &[temp.path().to_owned()], xml);
        make().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 1 << 20);
        assert!(fs::metadata(&path).unwrap().blocks() > 0, "QEMU probes its first block");
        for theirs in [path.clone(), unfinished(&path)] {
            fs::rename(&path, &theirs).unwrap();
            fs::write(&theirs, "mine").unwrap();
            let why = format!("{:#}", make().unwrap_err());
            assert!(why.contains("is not overwritten"), "{why}");
            assert_eq!(fs::read(&theirs).unwrap(), b"mine");
        }
    }

    #[test]
    fn what_arrives_still_takes_the_room_that_it_will_need() {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(temp.path()).unwrap();
        let mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };
        let to_come = || state.room(temp.path()).unwrap().to_come;
        for name in ["db", "web"] {
            let dir = state.create(name, "", &status(LocalRole::incoming(mark))).unwrap();
            let path = temp.path().join(name);
            fs::write(&path, "").unwrap();
            let about = fs::metadata(&path).unwrap();
            dir.copies().note(vec![Made::new(path, &about, 1 << 30, None)]).unwrap();
        }
        assert_eq!(to_come(), 2 << 30);
        fs::write(temp.path().join("db"), vec![1; 1 << 20]).unwrap();
        assert!(to_come() < 2 << 30, "a part of it is there");
        state.vm("db").write_status(&status(LocalRole::owned(2))).unwrap();
        assert_eq!(to_come(), 1 << 30, "it has arrived");
    }

    #[test]
    fn snapshots_and_bitmaps_of_an_image_are_named() {
        if Command::new(TOOL).arg("--version").output().is_err() {
            return rackferry_test_support::skip("no qemu-img");
        }
        let temp = tempfile::tempdir().unwrap();
        for order in ["create -f qcow2 a 1M", "snapshot -c monday a", "bitmap --add a daily"] {
            run(Command::new(TOOL).args(order.split(' ')).current_dir(temp.path())).unwrap();
        }
        let xml = "<domain><devices><disk><driver type='qcow2'/><source file='/a'/>
                   <target dev='vda'/></disk></devices></domain>";
        let drive = &rackferry_libvirt::disks::drives(xml).unwrap()[0];
        let copy = CopiedDisk::look(drive, &temp.path().join("a"), None).unwrap();
        assert_eq!(copy.left_behind, ["snapshot monday", "bitmap daily"]);
        assert_eq!(extras(&copy.path).unwrap(), copy.left_behind);
        run(Command::new(TOOL).args(["snapshot", "-d", "monday"]).arg(&copy.path)).unwrap();
        assert_eq!(extras(&copy.path).unwrap(), ["bitmap daily"]);
    }
}
