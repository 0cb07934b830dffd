//! What the small domains are made of: shared storage, disks, pools, a network.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use rackferry_tests::Lab;
use rackferry_tests::libvirt::{self, Libvirt, QEMU_USER, nfs};
use rackferry_tests::procs::Process;

use super::guest;
use super::list::{Boot, Kind};

/// Files in a folder of the lab, a block device that is one of them, and shared storage.
pub struct Files {
    folder: PathBuf,
    /// NFS in Lab B. Elsewhere libvirt takes it for GlusterFS. As on NFS, it cannot count the users of a file there.
    shared: PathBuf,
    device: String,
    _servers: [Process; 2],
}

/// How many huge pages the machine sets aside.
const HUGE_PAGES: &str = "/proc/sys/vm/nr_hugepages";
/// For a guest of 64 MiB on both hosts.
const HUGE_PAGES_NEEDED: i32 = 72;
/// What guests see of their boot disks.
const DISK_SIZE: &str = "32M";

impl Files {
    /// To be made before the hosts start: they see the mounts of that moment.
    pub fn make(lab: &Lab) -> Self {
        let [folder, stored, shared] = ["files", "stored", "shared"].map(|name| {
            fs::create_dir_all(lab.folder().join(name)).unwrap();
            lab.folder().join(name)
        });
        let at = |name: &str| folder.join(name);
        fs::write(at("boot.img"), guest::disk()).unwrap();
        fs::write(at("boot.ign"), r#"{"ignition":{"version":"3.3.0"}}"#).unwrap();
        for (name, bytes) in [
            ("cd.iso", 1 << 20),
            ("floppy.img", 1_474_560),
            ("own.img", 1 << 20),
            ("device.img", 1 << 20),
        ] {
            fs::File::create(at(name)).unwrap().set_len(bytes).unwrap();
        }
        let network =
            "<network><name>lan</name><forward mode='bridge'/><bridge name='br0'/></network>";
        fs::write(at("lan.xml"), network).unwrap();
        let secret =
            "<secret private='yes'><uuid>5ec2e700-0000-4000-8000-000000000001</uuid></secret>";
        fs::write(at("secret.xml"), secret).unwrap();
        fs::write(at("passphrase"), "example").unwrap();
        overlay(&at("boot.img"), "raw", &at("top.qcow2"));
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(at("device.img")));
        // The hosts' policy has the lab's folder.
        let number = device.strip_prefix("/dev/loop").unwrap();
        run(Command::new("mknod").arg(at("device")).args(["b", "7", number]));
        chown(at("device"), Some(QEMU_USER), None).unwrap();

        add_huge_pages(HUGE_PAGES_NEEDED);

        let mut nbd = Command::new("qemu-nbd");
        nbd.args(["--persistent", "--read-only", "--shared=0", "--format=raw", "--socket"]);
        nbd.arg(at("nbd.sock")).arg(at("cd.iso"));
        let mut storage = Command::new("bindfs");
        storage.args(["-f", "--multithreaded", "--xattr-none", "-o", "subtype=glusterfs"]);
        storage.args([&stored, &shared]);
        let spawn = |name, mut server| lab.spawn(lab.host("a", 1), name, &mut server);
        let storage =
            if nfs::is_here() { nfs::serve(lab, &shared) } else { spawn("storage", storage) };
        let servers = [spawn("nbd", nbd).unwrap(), storage.unwrap()];
        let files = Self { folder, shared, device, _servers: servers };
        let device_of = |path: &Path| fs::metadata(path).unwrap().dev();
        let socket = files.folder.join("nbd.sock");
        let is_mounted = || nfs::is_here() || device_of(&files.shared) != device_of(&stored);
        crate::libvirt::wait_for(|| socket.exists() && is_mounted());
        fs::set_permissions(socket, fs::Permissions::from_mode(0o666)).unwrap();
        files
    }

    pub fn folder(&self) -> &str {
        self.folder.to_str().unwrap()
    }

    pub fn shared(&self) -> &str {
        self.shared.to_str().unwrap()
    }

    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.folder())
    }

    /// Makes the LUKS disk, and gives hosts its secret. QEMU takes seconds for that.
    pub fn encrypt(&self, hosts: &[Libvirt<'_>]) {
        let (file, secret) = (self.path("passphrase"), self.path("secret.xml"));
        crate::libvirt::luks::create(
            &self.shared,
            "-f luks -o key-secret=s,iter-time=10 luks.img 1M",
        );
        let uuid = "5ec2e700-0000-4000-8000-000000000001";
        for host in hosts {
            host.virsh(&["secret-define", &secret]).unwrap();
            host.virsh(&["secret-set-value", uuid, "--plain", "--file", &file]).unwrap();
        }
    }

    /// Gives a host its network, its pools, and the base of its local overlays.
    pub fn equip(&self, host: &Libvirt<'_>) {
        if nfs::is_here() {
            nfs::mount(host, &self.shared).unwrap();
        }
        if let Ok(machine) = host.machine() {
            // On Debian, a domain's own user needs this group to start.
            machine.run("usermod --append --groups libvirt-qemu nobody").unwrap();
        }
        host.virsh(&["net-define", &self.path("lan.xml")]).unwrap();
        host.virsh(&["net-start", "lan"]).unwrap();
        self.image("qcow2", &host.disks().unwrap().join("box.qcow2"));
        for (pool, folder) in [("default", libvirt::DISKS), ("vms", self.shared())] {
            host.virsh(&["pool-create-as", pool, "dir", "--target", folder]).unwrap();
        }
    }

    /// Where this process finds the boot disk of a domain that is on this host.
    pub fn disk(&self, kind: &Kind, host: &Libvirt<'_>) -> PathBuf {
        let folder = if kind.boot.is_local() { host.disks().unwrap() } else { self.shared.clone() };
        folder.join(kind.file())
    }

    /// Makes a domain's boot disk as libvirt makes volumes: it is root's alone while no domain uses
    /// it.
    pub fn make_disk(&self, kind: &Kind, host: &Libvirt<'_>) {
        let disk = self.disk(kind, host);
        match kind.boot {
            Boot::LocalOverlay => {
                overlay(&Path::new(libvirt::DISKS).join("box.qcow2"), "qcow2", &disk)
            }
            boot => self.image(boot.format(), &disk),
        }
        fs::set_permissions(&disk, fs::Permissions::from_mode(0o600)).unwrap();
        if nfs::is_here() {
            // A squashed root cannot change owners.
            chown(&disk, Some(QEMU_USER), Some(QEMU_USER)).unwrap();
        }
        refresh(host);
    }

    fn image(&self, format: &str, path: &Path) {
        let convert = ["convert", "-f", "raw", "-O", format, &self.path("boot.img")];
        run(Command::new("qemu-img").args(convert).arg(path));
        run(Command::new("qemu-img").args(["resize", "-f", format]).arg(path).arg(DISK_SIZE));
    }
}

/// Has a host's pools list the files that are there now.
pub fn refresh(host: &Libvirt<'_>) {
    host.virsh(&["pool-refresh default; pool-refresh vms"]).unwrap();
}

impl Drop for Files {
    fn drop(&mut self) {
        // These stay when the lab's folder is gone.
        add_huge_pages(-HUGE_PAGES_NEEDED);
        let _ = Command::new("losetup").args(["--detach", &self.device]).status();
        let _ = Command::new("umount").arg("--lazy").arg(&self.shared).status();
    }
}

/// Other labs may have added theirs.
fn add_huge_pages(more: i32) {
    let now: i32 = fs::read_to_string(HUGE_PAGES).unwrap().trim().parse().unwrap();
    fs::write(HUGE_PAGES, (now + more).max(0).to_string()).unwrap();
}

/// The base need not be there for this process.
fn overlay(base: &Path, format: &str, path: &Path) {
    let create = ["create", "-q", "-u", "-f", "qcow2", "-F", format, "-b"];
    run(Command::new("qemu-img").args(create).args([base, path]).arg(DISK_SIZE));
}

pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
