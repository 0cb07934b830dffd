//! A Ceph of one monitor and one OSD, which keeps its data in memory. Clients need a key.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rackferry_test_support::Wait;
use serde_json::Value;

use super::{STARTED_WITHIN, San, run_in, source};
use crate::image::text;
use crate::libvirt::Libvirt;
use crate::procs::{MARK, Process};

/// The UUID of libvirt's secret with the key of the user `libvirt`.
const SECRET: &str = "c0ffee00-0000-4000-8002-000000000001";
/// Each user with its rights at the monitor and at the OSD.
const USERS: [(&str, &str, &str); 5] = [
    ("mon.", "allow *", "allow *"),
    ("osd.0", "allow profile osd", "allow *"),
    ("mgr.a", "allow profile mgr", "allow *"),
    ("client.admin", "allow *", "allow *"),
    ("client.libvirt", "profile rbd", "profile rbd pool=vms, profile rbd-read-only pool=images"),
];

/// It has the pool `vms`, and ends when this is dropped.
#[derive(Debug)]
pub struct Ceph {
    address: &'static str,
    folder: PathBuf,
    namespace: String,
    prefix: String,
    /// The monitor, the OSD, and then the manager if it was started.
    pub daemons: Vec<Process>,
}

impl Ceph {
    /// The pool, as the inventory names it.
    pub const STORAGE: &str = "rbd:vms";

    pub(super) fn start(san: &San<'_>, address: &'static str) -> Result<Self> {
        let folder = san.lab.folder().join(format!("ceph-{address}"));
        ["mon", "osd"].iter().try_for_each(|it| fs::create_dir_all(folder.join(it)))?;
        let (namespace, prefix) = (san.namespace.clone(), san.lab.prefix().to_owned());
        let mut ceph = Self { address, folder, namespace, prefix, daemons: Vec::new() };
        let (cluster, osd) = (new_uuid()?, new_uuid()?);
        let monitor = format!("[v2:{address}:3300,v1:{address}:6789]");
        fs::write(ceph.settings(), ceph.settings_text(&cluster, &monitor))?;
        ceph.run("ceph-authtool --create-keyring keyring")?;
        for (user, at_monitor, at_osd) in USERS {
            let mut add = ceph.command(&format!("ceph-authtool keyring --gen-key --name {user}"));
            add.args(["--cap", "mon", at_monitor, "--cap", "osd", at_osd]);
            run_in(&ceph.namespace, &mut add)?;
        }
        let key = ceph.run("ceph-authtool keyring --print-key --name client.libvirt")?;
        fs::write(ceph.folder.join("key"), key)?;
        ceph.run(&format!("monmaptool --create --fsid {cluster} --addv a {monitor} monmap"))?;
        ceph.run("ceph-mon --mkfs --id a --monmap monmap")?;
        let daemon = san.spawn("ceph-mon", &mut ceph.command("ceph-mon --foreground --id a"))?;
        ceph.daemons.push(daemon);
        ceph.run(&format!("ceph-osd --mkfs --no-mon-config --id 0 --osd-uuid {osd}"))?;
        let within = format!("timeout {}", STARTED_WITHIN.as_secs());
        ceph.run(&format!("{within} ceph osd new {osd}"))?;
        let daemon = san.spawn("ceph-osd", &mut ceph.command("ceph-osd --foreground --id 0"))?;
        ceph.daemons.push(daemon);
        ceph.run(&format!("{within} ceph osd pool create vms 1"))?;
        // It writes to the pool, so it waits for the OSD.
        ceph.run(&format!("{within} rbd pool init vms")).context("Ceph does not start")?;
        Ok(ceph)
    }

    fn settings_text(&self, cluster: &str, monitor: &str) -> String {
        let (here, address) = (self.folder.display(), self.address);
        let lines = [
            format!("[global]\nfsid = {cluster}\nmon_host = {monitor}\nkeyring = {here}/keyring"),
            format!("run_dir = {here}\ncrash_dir = {here}\nlog_file = {here}/$name.log"),
            format!("mon_cluster_log_file = {here}/cluster.log"),
            "osd_pool_default_size = 1\nosd_crush_chooseleaf_type = 0".to_owned(),
            "osd_pool_default_pg_autoscale_mode = off".to_owned(),
            format!("[mon]\nmon_data = {here}/mon\nmon_data_avail_crit = 0"),
            "paxos_propose_interval = 0.05".to_owned(),
            format!("[osd]\nosd_data = {here}/osd\npublic_addr = {address}\nosd_op_num_shards = 1"),
            format!("osd_objectstore = memstore\nmemstore_device_bytes = {}\n", 16_u64 << 30),
        ];
        lines.join("\n")
    }

    /// Its `ceph.conf`, which leads to the administrator's key.
    pub fn settings(&self) -> PathBuf {
        self.folder.join("ceph.conf")
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(&self.folder);
        command.env("CEPH_CONF", self.settings()).env(MARK, &self.prefix);
        command
    }

    /// Runs a program such as `rbd` or `qemu-img` as Ceph's administrator, and returns what it has
    /// printed.
    pub fn run(&self, line: &str) -> Result<String> {
        run_in(&self.namespace, &mut self.command(line))
    }

    /// Makes an image of a raw file.
    pub fn import(&self, file: &Path, image: &str) -> Result<()> {
        self.run(&format!("rbd import --no-progress {} vms/{image}", file.display())).map(drop)
    }

    /// Makes the snapshot of an image from which [`Self::clone_image`] clones it.
    pub fn make_parent(&self, image: &str) -> Result<()> {
        self.run(&format!("rbd snap create --no-progress vms/{image}@base"))?;
        self.run(&format!("rbd snap protect vms/{image}@base")).map(drop)
    }

    pub fn clone_image(&self, parent: &str, image: &str) -> Result<()> {
        self.run(&format!("rbd clone vms/{parent}@base vms/{image}")).map(drop)
    }

    /// Stores an image as Glance does, in a pool that libvirt's user may only read. Gives the URL by
    /// which Glance names it.
    pub fn import_as_glance(&self, file: &Path) -> Result<String> {
        let within = format!("timeout {}", STARTED_WITHIN.as_secs());
        let lines = [
            format!("{within} ceph osd pool create images 1"),
            format!("{within} rbd pool init images"),
            format!("rbd import --no-progress --object-size 8M {} images/a", file.display()),
            "rbd snap create --no-progress images/a@snap".to_owned(),
            "rbd snap protect images/a@snap".to_owned(),
        ];
        lines.iter().try_for_each(|line| self.run(line).map(drop))?;
        Ok(format!("rbd://{}/images/a/snap", self.run("ceph-conf --lookup fsid")?))
    }

    /// Clones as Nova does, from Glance's pool.
    pub fn clone_as_nova(&self, file: &Path, image: &str) -> Result<()> {
        self.import_as_glance(file)?;
        self.run(&format!("rbd clone images/a@snap vms/{image}")).map(drop)
    }

    /// Starts Ceph's manager, without which Nova learns no size of the pool. Gives the lines for the
    /// section `libvirt` of `nova.conf` that Ceph's manual has.
    pub fn open_to_nova(&mut self, san: &San<'_>) -> Result<String> {
        let daemon = san.spawn("ceph-mgr", &mut self.command("ceph-mgr --foreground --id a"))?;
        self.daemons.push(daemon);
        let has_size = || Ok(self.run("ceph df --format=json")?.contains(r#""name":"vms""#));
        Wait::within(STARTED_WITHIN).every_ms(1000).try_until("Ceph knows its size", has_size)?;
        Ok(format!(
            "images_type = rbd\nimages_rbd_pool = vms\nimages_rbd_ceph_conf = {}\n\
             rbd_user = libvirt\nrbd_secret_uuid = {SECRET}\ndisk_cachemodes = network=writeback\n\
             hw_disk_discard = unmap\n",
            self.settings().display()
        ))
    }

    /// How many clients have an image open, as far as Ceph knows.
    pub fn watchers(&self, image: &str) -> Result<usize> {
        let status = self.run(&format!("rbd status --format=json vms/{image}"))?;
        Ok(serde_json::from_str::<Value>(&status)?["watchers"].as_array().map_or(0, Vec::len))
    }

    /// Gives a host's libvirt the key of this Ceph, in the place of any other.
    pub fn give_secret(&self, libvirt: &Libvirt<'_>) -> Result<()> {
        let file = self.folder.join("secret.xml");
        let usage = "<usage type='ceph'><name>client.libvirt</name></usage>";
        fs::write(&file, format!("<secret private='no'><uuid>{SECRET}</uuid>{usage}</secret>"))?;
        libvirt.virsh(&["secret-define", &text(&file)])?;
        let key = text(&self.folder.join("key"));
        libvirt.virsh(&["secret-set-value", SECRET, "--file", &key]).map(drop)
    }

    /// The element `source` of a disk that is this image.
    pub fn source(&self, image: &str) -> String {
        let auth = format!("<auth username='libvirt'><secret type='ceph' uuid='{SECRET}'/></auth>");
        source("rbd", &format!("vms/{image}"), self.address, 6789, &auth)
    }
}

fn new_uuid() -> Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned())
}
