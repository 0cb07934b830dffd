//! An administrator who knows `virsh`, and nothing of Rackferry's insides.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::process::Command;

use anyhow::{Result, ensure};

use super::schedule::Act;
use super::{DISK_BYTES, Soak, VM};

/// The operator gives up on a command after so many seconds.
const PATIENCE_S: &str = "60";

impl Soak<'_> {
    pub(super) fn virsh(&self, at: usize, arguments: &[&str]) -> Result<String> {
        let mut virsh = Command::new("timeout");
        virsh.args([PATIENCE_S, "virsh", "--quiet", "--connect", &self.hosts[at].uri()]);
        let output = virsh.args(arguments).env("LC_ALL", "C.UTF-8").output()?;
        let said = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ");
        ensure!(output.status.success(), "virsh {}: {said}", arguments[0]);
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// The domain's state with its reason, on each host that has power and knows the domain.
    pub(super) fn states(&self) -> Vec<(usize, String)> {
        let powered = (0..self.hosts.len()).filter(|at| !self.broken.powerless.contains(at));
        let of = |at| Some((at, self.virsh(at, &["domstate", VM, "--reason"]).ok()?));
        powered.filter_map(of).collect()
    }

    /// The hosts on which the domain has a QEMU, with its state.
    pub(super) fn active(&self) -> Vec<(usize, String)> {
        let mut all = self.states();
        all.retain(|(_, state)| !state.starts_with("shut off"));
        all
    }

    /// Acts on the one copy that runs, or that the operator has suspended. libvirt may refuse.
    pub(super) fn act(&mut self, act: Act) -> Result<Option<String>> {
        let is_suspended = self.expected.is_suspended;
        let mut copies = self.active();
        copies.retain(|(_, it)| it.starts_with("running") || is_suspended && it == "paused (user)");
        let [(at, _)] = copies[..] else { return Ok(None) };
        let done = match act {
            Act::Migrate(role) => match self.host(role) {
                to if to == at || self.broken.is_core_cut => return Ok(None),
                to => self.migrate_by_hand(at, to)?,
            },
            Act::DestroyAndStart => {
                (self.expected.may_have_ended, self.expected.is_suspended) = (true, false);
                self.virsh(at, &["destroy", VM]).and_then(|_| self.virsh(at, &["start", VM]))
            }
            Act::Suspend | Act::Resume => {
                let is_suspend = act == Act::Suspend;
                let done = self.virsh(at, &[if is_suspend { "suspend" } else { "resume" }, VM]);
                done.inspect(|_| self.expected.is_suspended = is_suspend)
            }
            Act::Describe => {
                let text = format!("after entry {}", self.client.answers().len());
                let done = self.virsh(at, &["desc", VM, "--live", "--config", &text]);
                done.inspect(|_| self.expected.description = Some(text))
            }
        };
        Ok(Some(done.map_or_else(|why| format!("refused: {why}"), |_| "done".to_owned())))
    }

    /// The inner result is that of `virsh`.
    fn migrate_by_hand(&self, from: usize, to: usize) -> Result<Result<String>> {
        let (uri, stream) =
            (self.hosts[to].uri(), format!("tcp://{}", self.hosts[to].host.address));
        let mut order = vec!["migrate", "--live", "--persistent", "--undefinesource", VM];
        order.extend(["--desturi", &uri, "--migrateuri", &stream]);
        if self.shared.is_some() {
            return Ok(self.virsh(from, &order));
        }
        order.extend(["--copy-storage-all", "--migrate-disks", "vdb"]);
        // Without a storage pool, libvirt needs a file to copy into.
        let is_new = match File::create_new(self.disk(to)?) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
            file => file?.set_len(DISK_BYTES).map(|()| true)?,
        };
        let done = self.virsh(from, &order);
        if done.is_err() && is_new && self.active().iter().all(|(at, _)| *at != to) {
            fs::remove_file(self.disk(to)?)?;
        }
        Ok(done)
    }

    /// Removes the definitions and local disks that other hosts than the domain's still have.
    pub(super) fn tidy(&self, home: usize) -> Result<()> {
        for (at, _) in self.states().into_iter().filter(|(at, _)| *at != home) {
            // The product may remove it at the same moment. The judge sees one that stays.
            if let Err(why) = self.virsh(at, &["undefine", VM]) {
                println!("  {why}");
            }
        }
        for at in (0..self.hosts.len()).filter(|at| *at != home && self.shared.is_none()) {
            match fs::remove_file(self.disk(at)?) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }
}
