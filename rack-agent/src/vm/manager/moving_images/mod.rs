//! Tells [`crate::disks`] what has become of a VM whose local images are copied, and ends its mirrors.

mod lineage;
mod undone;

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use rackferry_migrator::qmp::{QmpError, RunState};
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use rackferry_text::causes;
use tracing::warn;

use crate::disks::moving::{MOVING_IMAGES, Moving, NewImage};
use crate::host::BOOT_ID;
use crate::host::note::{Note, kinds};
use crate::host::storage::version::Version;
use crate::vm::error::{Named, blocking};
use crate::vm::state_dir::at;
use crate::vm::{Supervisor, Vm, VmDir, VmError};

/// Exists on a source while its target cannot have whole copies. It is removed without a sync,
/// because the guest waits; so it names the host's boot, and counts only during that.
const UNSENT: Note<String> = Note::text(&kinds::IMAGES_UNSENT);
/// Exists while the guest may be paused for the removal of its mirrors.
const PAUSING: Note<()> = Note::mark(&kinds::ENDING_MIRRORS);

impl Supervisor {
    /// The local images of a VM in its migration; none if it takes part in none.
    fn moving<'a>(&'a self, vm: &'a str) -> Option<Moving<'a>> {
        let migration = self.table.standing(vm)?.mark?.migration;
        let vm_folder = self.state.vm(vm).path().to_owned();
        Some(Moving { disks: &self.disks, vm, vm_folder, migration })
    }

    /// The local images of a VM that must take part in a migration.
    pub(crate) fn moving_images<'a>(&'a self, vm: &'a str) -> Result<Moving<'a>, VmError> {
        self.moving(vm).ok_or_else(|| VmError::Unknown { name: vm.to_owned() })
    }

    pub(crate) fn has_moving_images(&self, name: &str) -> Result<bool, VmError> {
        let noted = self.moving(name).map(|images| images.noted()).transpose()?;
        Ok(noted.is_some_and(|noted| !noted.is_empty()))
    }

    /// Notes on a source that its images are the only whole ones, until [`VmDir::note_images_sent`].
    pub(crate) async fn note_unsent(&self, name: &str) -> Result<(), VmError> {
        let images = self.moving_images(name)?;
        let text = unsent_text(&images).map_err(at(&images.vm_folder))?;
        Ok(UNSENT.at(&images.vm_folder).save(&text).await?)
    }

    /// Creates the empty images of a target, under names that no spec has.
    pub(super) async fn create_images(
        &self,
        name: &str,
        images: &[NewImage],
    ) -> Result<(), VmError> {
        if images.is_empty() {
            return Ok(());
        }
        for image in images {
            self.make_folders(name, &image.path).await?;
        }
        let state = Arc::clone(&self.state);
        Ok(self
            .moving_images(name)?
            .create(images, move |path: &Path| state.make_room(path, 0))
            .await?)
    }

    /// Notes that the copies are whole. Fails if [`Self::take_over_images`] would.
    pub(crate) async fn check_images(&self, name: &str) -> Result<(), VmError> {
        let Some(images) = self.moving(name) else { return Ok(()) };
        images.check().await?;
        let dir = self.state.vm(name);
        blocking(move || dir.copies().note_whole().map_err(at(dir.path()))).await
    }

    /// Gives the copies their names, and ends the source's access. Only after the commit. May be
    /// repeated.
    pub(crate) async fn take_over_images(&self, name: &str) -> Result<(), VmError> {
        if !self.has_moving_images(name)? {
            return Ok(());
        }
        let named = async {
            let dir = self.state.vm(name);
            blocking(move || dir.copies().seal_unfinished().map_err(at(dir.path()))).await?;
            rackferry_hold::hold!(NamingDue);
            Ok::<_, VmError>(self.moving_images(name)?.give_names().await?)
        };
        let named = named.await;
        // A VM that has died or was removed meanwhile waits for nothing.
        let waiting = || self.table.get(name).filter(|vm| !vm.is_dead());
        self.naming_stalls(name, named.as_ref().err().filter(|_| waiting().is_some()));
        named?;
        rackferry_hold::hold!(CopiesNamed);
        let Some(vm) = waiting() else { return Ok(()) };
        match vm.monitor().end_exports().await {
            // An earlier call has stopped the server.
            Err(QmpError::Refused { .. }) => Ok(()),
            ended => ended.of_vm(name),
        }
    }

    /// Tells `doctor` why a VM that belongs here still waits for its disks; none if it does not.
    fn naming_stalls(&self, name: &str, why: Option<&VmError>) {
        let problem = why.map(|why| HostProblem {
            code: ProblemCode::Halted,
            vm: Some(name.into()),
            cause: format!("{name} is paused until its disks have their names: {}", causes(why)),
            fix: "move a file that is in the way to another folder, or repair the storage. The VM \
                  then continues by itself; end neither QEMU"
                .to_owned(),
        });
        self.problems.set(&format!("names of {name}"), Vec::from_iter(problem));
    }

    /// Gives up the copies that never had their names, unless they may be the last ones. A
    /// failure must not keep their QEMU alive.
    pub(super) async fn discard_images(&self, name: &str) {
        // Copies that no QEMU has need a proof, and go with the VM's folder, as those of a domain do.
        if self.table.get(name).is_none_or(|vm| vm.is_dead()) {
            return;
        }
        let discard = async {
            let copies = self.state.vm(name).copies();
            let may_be_last = blocking(move || Ok(copies.may_be_last())).await?;
            let Some(images) = self.moving(name).filter(|_| !may_be_last) else { return Ok(()) };
            images.discard().await.map_err(VmError::from)
        };
        if let Err(error) = discard.await {
            warn!(vm = name, error = %causes(&error), "cannot remove the copy of a disk");
        }
    }

    /// Renames the images of a VM that is removed during its migration. May be repeated. After a
    /// failure the VM must stay listed, which keeps it from being started. There are `seals` if its
    /// QEMU has ended as migrated.
    pub(super) async fn set_images_aside(
        &self,
        name: &str,
        seals: Option<&[Version]>,
    ) -> Result<(), VmError> {
        self.naming_stalls(name, None);
        self.keep_undone_copies(name).await;
        let may_have_run = self.table.standing(name).is_some_and(|it| it.may_have_run(true));
        match self.moving(name) {
            Some(images) if may_have_run && !is_unsent(&images) => {
                Ok(images.set_aside(seals).await?)
            }
            _ => Ok(()),
        }
    }

    /// Sees to the copies without names of a VM that stays here dead. Those of a domain get their
    /// names if they are whole, because libvirt is about to start it.
    pub(super) async fn keep_unnamed_images(&self, name: &str) -> Result<(), VmError> {
        self.naming_stalls(name, None);
        let dir = self.state.vm(name);
        let name_late = move || dir.copies().give_names_late().map_err(at(dir.path()));
        for (path, why) in blocking(name_late).await? {
            self.disks.spare(name, &path, why).await;
        }
        let Some(images) = self.moving(name) else { return Ok(()) };
        Ok(images.set_unnamed_aside().await?)
    }
}

fn unsent_text(images: &Moving<'_>) -> io::Result<String> {
    Ok(format!("{} {}", images.migration, fs::read_to_string(BOOT_ID)?))
}

/// False if that is not certain.
fn is_unsent(images: &Moving<'_>) -> bool {
    unsent_text(images).is_ok_and(|text| UNSENT.at(&images.vm_folder).says(&text))
}

impl VmDir {
    /// From now on the VM may run on another host, so its images here are renamed when it is removed.
    pub(crate) fn note_images_sent(&self) -> Result<(), VmError> {
        Ok(UNSENT.at(self.path()).remove().map(drop)?)
    }
}

/// Removes the mirrors of a VM whose migration is over. If that fails, the next migration or the
/// next agent does it.
pub(super) async fn end_copy(vm: &Vm) {
    let note = MOVING_IMAGES.at(vm.dir().path());
    if vm.status().standing.mark.is_some() || vm.is_dead() || !note.exists() {
        return;
    }
    let ended = end_mirrors(vm).await;
    if let Err(error) = ended.and_then(|()| note.remove().map_err(VmError::from)) {
        warn!(vm = vm.name(), error = %causes(&error), "cannot remove the mirrors of its disks");
    }
}

/// Removes a VM's mirrors. Also resumes a guest that a killed agent has paused for this.
pub(crate) async fn end_mirrors(vm: &Vm) -> Result<(), VmError> {
    let qmp = vm.monitor();
    let pausing = PAUSING.at(vm.dir().path());
    match qmp.run_state().await.of_vm(vm.name())? {
        RunState::Running => pausing.save(&()).await?,
        RunState::Paused if pausing.exists() => qmp.cont().await.of_vm(vm.name())?,
        _ => {}
    }
    let ended = qmp.end_mirrors().await.of_vm(vm.name());
    pausing.remove().map_err(VmError::from).and(ended)
}
