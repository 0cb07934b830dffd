//! An administrator who knows `virsh` and `ls`, and nothing of Rackferry's insides. Each act is
//! done only where it would be right on a site without Rackferry.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use rackferry_test_support::Wait;

use super::console::{Console, Copies, INTERRUPTED_AFTER};
use super::patience::Patience;
use super::step::{Act, Outcome, Way};
use super::storage::{Layout, MARK_AT, Paths};
use super::{History, VM};

/// The operator looks for so long whether the domain is ready for an act.
const LOOK: Wait = Wait::within(Duration::from_millis(700)).every_ms(150);
/// The QEMU and the job of a migration that is rolled back take a moment to end.
const ROLLED_BACK: Wait = Wait::within(Duration::from_secs(4)).every_ms(250);
/// A suspended domain runs for a moment if its migration is rolled back.
const SUSPENDED_AGAIN_WITHIN: Patience = Patience::seconds(3);
pub const SNAPSHOT: &str = "snapshot-";

/// What was confirmed to the operator. A command that fails makes its item unknown.
#[derive(Clone, Debug, Default)]
pub struct Notes {
    pub description: Option<String>,
    pub has_spare: Option<bool>,
    /// When one of those two was last changed.
    pub changed_at: Option<Instant>,
    /// What a repair has written to the image.
    pub mark: Option<u8>,
    pub suspension: Option<Suspension>,
    pub has_destroyed: bool,
    /// The operator has interrupted a `virsh migrate`, whose job may outlast the command.
    pub has_interrupted: bool,
    /// The host on which `qemu-nbd` has the image open.
    pub nbd: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub struct Suspension {
    pub at: usize,
    /// A migration may have been under way. libvirt then resumes the domain on its target.
    pub is_in_migration: bool,
    /// The job of an interrupted `virsh migrate` was left. libvirt resumes the domain at its end.
    pub is_in_left_job: bool,
}

impl Suspension {
    /// Whether the domain, which runs now, does so only for the moment of a rollback.
    pub fn is_suspended_again(self, hosts: &[Console]) -> bool {
        let is_paused = || Copies::on(hosts).running().is_empty();
        self.is_in_migration && SUSPENDED_AGAIN_WITHIN.wait().sees(is_paused)
    }
}

/// The operator, with all that is known when an act begins.
pub struct Operator {
    pub hosts: Vec<Console>,
    pub roles: [usize; 3],
    pub paths: Paths,
    pub history: History,
    /// The host whose console has shown the guest last.
    pub ran_last: usize,
    /// No two acts of a seed have the same one.
    pub serial: u32,
    pub notes: Notes,
}

impl Act {
    /// It may wait for libvirt's lock, so the schedule goes on beside it.
    pub fn may_wait(self) -> bool {
        matches!(self, Self::Suspend | Self::Resume | Self::Describe | Self::AttachDisk)
            || self.switches_images()
    }

    /// libvirt itself can lose writes if it ends in the middle of this.
    pub fn switches_images(self) -> bool {
        matches!(self, Self::Snapshot | Self::Blockcommit)
    }
}

impl Operator {
    /// None if the state of the site rules the act out.
    pub fn act(&mut self, act: Act) -> Option<Outcome> {
        let done = match act {
            Act::Migrate(role) => self.migrate(self.roles[role as usize])?,
            Act::Destroy => {
                let at = self.active()?;
                // The suspension is kept: a migration's target may have the domain already.
                self.notes.has_destroyed = true;
                self.virsh(at, "destroy")
            }
            Act::Start => {
                let at = self.shut_off()?;
                self.close_nbd().and_then(|()| self.start(at))
            }
            Act::Suspend => {
                let at = self.running()?;
                let is_in_left_job =
                    self.notes.has_interrupted && self.hosts[at].has_job().unwrap_or(true);
                let suspension =
                    Suspension { at, is_in_migration: self.history.moves > 0, is_in_left_job };
                let done = self.virsh(at, "suspend");
                done.inspect(|()| self.notes.suspension = Some(suspension))
            }
            Act::Resume => {
                let at = self.suspended()?;
                self.virsh(at, "resume").inspect(|()| self.notes.suspension = None)
            }
            Act::Describe => self.describe(self.active()?),
            Act::AttachDisk => self.attach(self.active()?),
            // At Ceph an operator takes snapshots with `rbd`, which no host notices.
            Act::Snapshot if self.paths.layout == Layout::Ceph => return None,
            Act::Snapshot => self.snapshot(self.running()?)?,
            Act::Blockcommit => self.commit(self.running()?)?,
            Act::Restore(_) if self.notes.nbd.is_some() => return None,
            Act::Restore(way) => self.restore(self.destroyed()?, way),
            Act::Nbd if self.notes.nbd.is_some() => self.close_nbd(),
            Act::Nbd => self.open_nbd(self.destroyed()?),
        };
        Some(Outcome::of(done))
    }

    fn virsh(&self, at: usize, command: &str) -> Result<()> {
        let (verb, options) = command.split_once(' ').unwrap_or((command, ""));
        self.hosts[at].virsh(&format!("{verb} {VM} {options}")).map(drop)
    }

    /// The host of the one running copy. A checkpoint shows it as paused for a moment.
    fn running(&self) -> Option<usize> {
        let look = || match Copies::on(&self.hosts).running()[..] {
            [at] => Some(at),
            _ => None,
        };
        let may_flicker = self.history.protection.is_some() && self.notes.suspension.is_none();
        if may_flicker { LOOK.find(look) } else { look() }
    }

    /// The host of the one running copy, or of the copy that the operator has suspended.
    fn active(&self) -> Option<usize> {
        self.running().or_else(|| self.suspended())
    }

    /// The host of the copy that the operator has suspended, unless any copy runs.
    pub fn suspended(&self) -> Option<usize> {
        self.notes.suspension?;
        let copies = Copies::on(&self.hosts);
        let paused = copies.that_are("paused");
        if paused.len() < copies.0.len() {
            return None;
        }
        let is_protected = self.history.protection.is_some();
        let may_have_ended = self.history.has_crashed || self.notes.has_destroyed;
        let by_user = copies.that_are("paused (user)");
        match (&paused[..], &by_user[..]) {
            (&[at], _) if !is_protected && !may_have_ended => Some(at),
            (&[at], _) => (at == self.ran_last || by_user == [at]).then_some(at),
            (_, &[at]) if is_protected => Some(at),
            // Of two copies, only the source of a migration under way is known to be the domain.
            _ => Some(self.ran_last).filter(|at| {
                paused.contains(at) && (is_protected || self.hosts[*at].has_job().unwrap_or(false))
            }),
        }
    }

    /// Where a domain that has ended may be started: where it ran last, or else where its only
    /// definition is. Only a backup may still have a QEMU.
    pub fn shut_off(&self) -> Option<usize> {
        let copies = Copies::on(&self.hosts);
        let last = &self.hosts[self.ran_last];
        if let [(at, state)] = &copies.0[..] {
            let is_backup = self.history.protection.is_some() && state == "paused (migrating)";
            let is_waiting = is_backup && *at != self.ran_last && !self.history.is_forced;
            return (is_waiting && last.is_defined()).then_some(self.ran_last);
        }
        if !copies.0.is_empty() {
            return None;
        }
        let defined: Vec<_> =
            (0..self.hosts.len()).filter(|at| self.hosts[*at].is_defined()).collect();
        match defined[..] {
            _ if last.is_defined() => Some(self.ran_last),
            [at] if self.hosts.iter().all(|host| host.has_power) => Some(at),
            _ => None,
        }
    }

    /// Where a domain may be started that the operator has ended, and that nobody is to restart.
    fn destroyed(&self) -> Option<usize> {
        (self.notes.has_destroyed && !self.history.has_crashed).then(|| self.shut_off())?
    }

    pub fn start(&mut self, at: usize) -> Result<()> {
        self.virsh(at, "start").inspect(|()| self.notes.suspension = None)
    }

    fn describe(&mut self, at: usize) -> Result<()> {
        let text = format!("change-{}", self.serial);
        self.notes.description = None;
        self.virsh(at, &format!("desc --live --config {text}"))?;
        (self.notes.description, self.notes.changed_at) = (Some(text), Some(Instant::now()));
        Ok(())
    }

    fn attach(&mut self, at: usize) -> Result<()> {
        let had = self.hosts[at].source("sda", "")?.is_some();
        let attach = format!("attach-disk {} sda --cache writethrough", self.paths.spare());
        self.notes.has_spare = None;
        self.virsh(at, &format!("{} --persistent", if had { "detach-disk sda" } else { &attach }))?;
        (self.notes.has_spare, self.notes.changed_at) = (Some(!had), Some(Instant::now()));
        Ok(())
    }

    fn migrate(&mut self, to: usize) -> Option<Result<()>> {
        let target = &self.hosts[to];
        let is_free = || target.qemu().is_none();
        let from = self.running().filter(|from| *from != to)?;
        if self.notes.suspension.is_some_and(|it| it.is_suspended_again(&self.hosts)) {
            return None;
        }
        let source = &self.hosts[from];
        let is_local = self.paths.layout.is_local();
        let is_reachable = target.has_power && !source.is_isolated && !target.is_isolated;
        let is_idle = || is_free() && source.has_job().is_ok_and(|has_job| !has_job);
        if !is_reachable || !ROLLED_BACK.sees(is_idle) {
            return None;
        }
        let mut order = format!(
            "migrate {VM} --live --persistent --undefinesource --desturi {} --migrateuri tcp://{}",
            target.uri, target.management
        );
        if is_local {
            // The operator would merge a snapshot first. The product may have moved the domain.
            if source.image("").ok()? != self.paths.disk() || !is_free() || source.qemu().is_none()
            {
                return None;
            }
            let is_overlay = self.paths.layout == Layout::LocalOverlay;
            let copy = if is_overlay { "inc" } else { "all" };
            order += &format!(" --copy-storage-{copy} --migrate-disks vdb");
            // Without a storage pool, libvirt needs a file to copy into.
            if let Err(why) = target.shell(&self.paths.create()) {
                return Some(Err(why));
            }
        }
        self.notes.suspension.take_if(|it| it.is_in_migration);
        let began = Instant::now();
        let done = source.virsh_until_interrupted(&order).map(drop);
        self.notes.has_interrupted |= began.elapsed() >= INTERRUPTED_AFTER;
        Some(done)
    }

    fn snapshot(&self, at: usize) -> Option<Result<()>> {
        let host = &self.hosts[at];
        let disk = host.image("").ok().filter(|image| *image == self.paths.disk())?;
        let spare = host.source("sda", "").ok()?.map_or("", |_| "--diskspec sda,snapshot=no");
        let order = format!(
            "snapshot-create-as --disk-only --no-metadata --atomic --diskspec vda,snapshot=no \
             {spare} --diskspec vdb,file={}/{SNAPSHOT}{}",
            self.paths.folder(),
            self.serial
        );
        let copy = format!("cp -H {disk} {}/backup", self.paths.scratch.display());
        Some(self.virsh(at, &order).and_then(|()| host.shell(&copy).map(drop)))
    }

    /// None if the domain has no snapshot.
    pub fn commit(&self, at: usize) -> Option<Result<()>> {
        let host = &self.hosts[at];
        let top = host.image("").ok().filter(|image| *image != self.paths.disk())?;
        if !host.virsh(&format!("dumpxml {VM}")).ok()?.contains("job='active-commit'") {
            return Some(self.virsh(at, "blockcommit vdb --active --shallow"));
        }
        let pivot = LOOK.retry(|| self.virsh(at, "blockjob vdb --pivot"));
        Some(pivot.and_then(|()| {
            if [host.image("")?, host.image("--inactive")?].contains(&top) {
                return Ok(());
            }
            host.shell(&format!("rm {top}")).map(drop)
        }))
    }

    /// The command of `qemu-io` that a repair consists of, and what it writes.
    fn repair(&self) -> (String, u8) {
        let mark = (self.serial % 255) as u8 + 1;
        (format!("qemu-io -c 'write -q -P {mark} {MARK_AT} 512' -c flush"), mark)
    }

    fn restore(&mut self, at: usize, way: Way) -> Result<()> {
        let image = self.hosts[at].image("--inactive")?;
        let (format, (repair, mark)) = (self.paths.format_of(&image), self.repair());
        if self.paths.layout == Layout::Ceph {
            self.notes.mark = None;
            self.hosts[at].shell(&format!("{repair} -f raw {}", self.paths.for_tools(&image)))?;
            self.notes.mark = Some(mark);
            return Ok(());
        }
        let is_device = self.paths.layout == Layout::Block && image == self.paths.disk();
        let copy = format!("{}/restored", self.paths.folder());
        let uncache = if is_device { "blockdev --flushbufs" } else { "test -e" };
        let prepare = format!(
            "{uncache} {image}; rm -f {copy}; cp {image} {copy}
             {repair} -f {format} {copy}; sync {copy}"
        );
        self.hosts[at].shell(&prepare)?;
        self.notes.mark = None;
        // This needs no free space, so full storage cannot tear the image.
        let put = match way {
            Way::Rename if !is_device => format!("mv {copy} {image}"),
            _ => {
                format!("dd status=none bs=1M conv=notrunc,sparse if={copy} of={image}; rm {copy}")
            }
        };
        self.hosts[at].shell(&format!("{put}; sync {image}; sync -f {image}"))?;
        self.notes.mark = Some(mark);
        Ok(())
    }

    fn socket(&self) -> String {
        self.paths.scratch.join("nbd").display().to_string()
    }

    fn open_nbd(&mut self, at: usize) -> Result<()> {
        let image = self.hosts[at].image("--inactive")?;
        let (format, cache) = (self.paths.format_of(&image), self.paths.layout.cache());
        let (socket, image) = (self.socket(), self.paths.for_tools(&image));
        self.hosts[at].shell(&format!(
            "rm -f {socket}; qemu-nbd --fork -k {socket} -f {format} --cache {cache} {image}"
        ))?;
        self.notes.nbd = Some(at);
        Ok(())
    }

    /// `qemu-nbd` ends with its first client.
    pub fn close_nbd(&mut self) -> Result<()> {
        let Some(host) = self.notes.nbd.take().map(|at| &self.hosts[at]) else { return Ok(()) };
        let ((repair, mark), socket) = (self.repair(), self.socket());
        self.notes.mark = None;
        host.shell(&format!("{repair} -f raw nbd+unix:///?socket={socket}"))?;
        self.notes.mark = Some(mark);
        // It releases the image's lock a moment later.
        sleep(Duration::from_millis(200));
        Ok(())
    }
}
