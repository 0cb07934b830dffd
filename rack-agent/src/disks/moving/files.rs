//! The names that an image has during a migration. All of it blocks, and nothing replaces a file.

use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use rackferry_agent_core::MigrationId;
use rackferry_agent_core::disks::{Arrival, Copy, Name, Whose};
use serde::{Deserialize, Serialize};
use tracing::info;

use crate::disks::left::place_aside;
use crate::disks::unfinished;
use crate::host::storage::access::{self, Access};
use crate::host::storage::blank;
use crate::host::storage::folder::{Files, Proofs};
use crate::host::storage::layout::Layout;
use crate::host::storage::version::ImageMark;
use crate::metrics::Fallback;
use crate::spec::DiskFormat;

/// An image that a source asks its target to create.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewImage {
    pub path: PathBuf,
    pub format: DiskFormat,
    /// The size that the guest sees.
    pub bytes: u64,
    /// The bytes that the image will take on storage.
    pub used: u64,
    /// Counts for qcow2 only.
    pub layout: Layout,
    pub access: Option<Access>,
    /// The ids of the left images that it continues.
    pub ancestors: Vec<u64>,
}

impl NewImage {
    pub fn format(&self, file: &File) -> io::Result<()> {
        match self.format {
            DiskFormat::Raw => blank::write_raw(file, self.bytes)?,
            DiskFormat::Qcow2 => blank::write_qcow2(file, self.bytes, &self.layout)?,
        }
        if let Err(why) = self.give_access(file) {
            Fallback::ImageDefaults
                .report("", format!("the owner of {}: {why}", self.path.display()));
        }
        file.sync_all()
    }

    fn give_access(&self, file: &File) -> io::Result<()> {
        match &self.access {
            Some(access) if !access.apply(file, Some(access::agent()), true)? => {
                Err(io::Error::other("this host lacks its user or its group"))
            }
            _ => Ok(()),
        }
    }
}

/// A noted image.
pub(super) struct Image<'a> {
    pub folder: &'a File,
    /// The name that the spec gives the image.
    pub name: &'a Path,
    pub mark: ImageMark,
    pub migration: MigrationId,
}

impl Image<'_> {
    pub fn check(&self) -> io::Result<()> {
        self.arrive(self.files(), Arrival::Whole)
    }

    pub fn take_name(&self) -> io::Result<()> {
        self.arrive(self.files(), Arrival::Committed)
    }

    /// Deletes a copy that its QEMU still keeps others from.
    pub fn discard(&self) -> io::Result<()> {
        self.arrive(self.files().held(Name::Unfinished), Arrival::Discarded)
    }

    pub fn set_aside(&self) -> io::Result<()> {
        self.set_aside_from(Name::Disk)?;
        self.set_unnamed_aside()
    }

    pub fn set_unnamed_aside(&self) -> io::Result<()> {
        self.set_aside_from(Name::Unfinished)
    }

    fn files(&self) -> Files<'_> {
        Files::new(self.folder)
            .at(Name::Disk, self.name)
            .at(Name::Unfinished, unfinished(self.name))
    }

    fn arrive(&self, files: Files<'_>, stage: Arrival) -> io::Result<()> {
        files.run(Copy::Arriving { has_placeholder: false, stage }, self)?.strict().map(drop)
    }

    fn set_aside_from(&self, name: Name) -> io::Result<()> {
        let (_, aside) = self.aside()?;
        if self.files().at(Name::Aside, &aside).run(Copy::Departing(name), self)?.has_changed {
            info!(image = %aside.display(), "a left image is renamed");
        }
        Ok(())
    }

    /// If it was set aside: how many files were in the way.
    pub fn namesakes(&self) -> io::Result<Option<usize>> {
        let (namesakes, aside) = self.aside()?;
        Ok(self.is_at(&aside)?.then_some(namesakes))
    }

    fn aside(&self) -> io::Result<(usize, PathBuf)> {
        place_aside(self.folder, self.name, &self.migration.0.to_string(), self.mark)
    }

    fn is_at(&self, name: &Path) -> io::Result<bool> {
        self.mark.is_at(self.folder, name)
    }
}

impl Proofs for Image<'_> {
    fn whose(&self, _: Name, about: &Metadata) -> Whose {
        if self.mark.matches(about) { Whose::Copy } else { Whose::Foreign }
    }

    /// The rule deletes such an image only while the QEMU that it was made for still has it.
    fn prove(&self, _: Name, _: &Metadata) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;
    use crate::disks::arriving::create;
    use crate::host::storage::lock::tests::writer;

    #[test]
    fn no_step_replaces_a_file_and_a_named_image_is_never_deleted() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        let folder = &File::open(temp.path()).unwrap();
        let name = Path::new("a");
        create(folder, name).unwrap();
        let mut file = create(folder, name).expect("an empty file is a leftover");
        let about = file.metadata().unwrap();
        file.write_all(b"ours").unwrap();
        assert!(create(folder, name).is_err() && !at("a").exists());

        let image = Image { folder, name, mark: ImageMark::of(&about), migration: MigrationId(7) };
        fs::write(at("a"), "theirs").unwrap();
        assert!(image.check().is_err() && image.take_name().is_err());
        fs::rename(at("a"), at("a.rackferry-left-7")).unwrap();
        let user = writer(&at(".a.rackferry-new"));
        assert!(image.set_aside().is_err(), "a QEMU has it");
        drop(user);
        for step in [Image::take_name, Image::discard, Image::set_aside] {
            step(&image).unwrap();
            step(&image).expect("it may be repeated");
        }
        assert_eq!(fs::read(at("a.rackferry-left-7")).unwrap(), b"theirs");
        assert_eq!(fs::read(at("a.rackferry-left-7+")).unwrap(), b"ours");
        assert_eq!(image.namesakes().unwrap(), Some(1));
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 2);
    }
}
