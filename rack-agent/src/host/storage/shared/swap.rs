//! Reads the names on shared storage for [`swap`], and carries out its steps. All of it blocks.

use std::fs::File;
use std::io;

use rackferry_agent_core::protection::swap::{Aside, CopyName, Holder, Names, Swap, swap};
use rustix::fs::OFlags;

use super::{COPY, Folder, IMAGE, MARKED, OF_PRIMARY, SharedFile, UNMERGED};
use crate::host::storage::image;

/// Gives a backup's copies the names of their images. May be repeated.
pub fn put_in_place(files: &[SharedFile]) -> io::Result<()> {
    let mut swapper = Swapper::new(files);
    loop {
        match swapper.step()? {
            Swap::Run => return Ok(()),
            Swap::Link(_, Aside::Stale) => {
                rackferry_hold::hold!(blocking ImageLinked);
            }
            Swap::Mark(_) | Swap::Place(_) => {
                rackferry_hold::hold!(blocking SwapStepped);
            }
            _ => {}
        }
    }
}

pub(super) struct Swapper<'a> {
    files: Vec<&'a SharedFile>,
    /// The links that this swapper has made, each with the inode of its image. Some FUSE storage
    /// gives each name its own inode.
    linked: Vec<(usize, Aside, Option<u64>)>,
}

impl<'a> Swapper<'a> {
    pub(super) fn new(files: &'a [SharedFile]) -> Self {
        let mut files = Vec::from_iter(files);
        files.sort_by_key(|file| &file.real);
        Self { files, linked: Vec::new() }
    }

    /// Carries out the next step, and returns it.
    pub(super) fn step(&mut self) -> io::Result<Swap> {
        let looks =
            (0..self.files.len()).map(|at| self.names(at)).collect::<io::Result<Vec<_>>>()?;
        let (names, images): (Vec<_>, Vec<_>) = looks.into_iter().unzip();
        let (files, step) = (&self.files, swap(&names));
        match step {
            Swap::Free(at, Aside::Stale) => files[at].in_folder(|it| it.make_way(OF_PRIMARY))?,
            // Restored coordinators use the numbers of pairs again.
            Swap::Free(at, Aside::Unmerged) => {
                let suffix = files[at].suffix(Aside::Unmerged);
                files[at].in_folder(|folder| folder.displace(&suffix))?;
            }
            Swap::Link(at, aside) => {
                let suffix = files[at].suffix(aside);
                files[at].in_folder(|folder| folder.link(IMAGE, &suffix))?;
                self.linked.push((at, aside, images[at]));
            }
            Swap::Mark(at) => {
                files[at].rename(&files[at].numbered(COPY), &files[at].numbered(MARKED))?;
            }
            Swap::Vacate(at) => files[at].rename(IMAGE, OF_PRIMARY)?,
            Swap::Place(at) => files[at].place(names[at].copy, images[at])?,
            // An earlier agent may have ended between a rename and its flush.
            Swap::Run => files.iter().try_for_each(|file| file.in_folder(Folder::sync))?,
            Swap::Lost(at) => {
                return Err(io::Error::other(format!(
                    "{} was deleted or replaced, so the backup cannot run; end it with \
                     rackferry-agent vm destroy --force, and boot the VM unless it runs elsewhere",
                    files[at].copy_path().display()
                )));
            }
        }
        Ok(step)
    }

    /// Also gives the inode that has the image's name.
    fn names(&self, at: usize) -> io::Result<(Names, Option<u64>)> {
        let file = self.files[at];
        let copy = file.copy_name()?;
        file.in_folder(|folder| {
            let image = folder.inode(IMAGE)?;
            let holder = |aside: Aside| -> io::Result<Holder> {
                Ok(match folder.inode(&file.suffix(aside))? {
                    None => Holder::Nothing,
                    found if found == image || self.linked.contains(&(at, aside, image)) => {
                        Holder::Image
                    }
                    Some(_) => Holder::Other,
                })
            };
            let names = Names {
                copy,
                has_image: image.is_some(),
                stale: holder(Aside::Stale)?,
                unmerged: file.is_ahead.then(|| holder(Aside::Unmerged)).transpose()?,
                is_variables: file.is_unmirrored,
            };
            Ok((names, image))
        })
    }
}

impl SharedFile {
    pub(super) fn copy_name(&self) -> io::Result<CopyName> {
        let names = [
            (self.numbered(COPY), CopyName::Own),
            (self.numbered(MARKED), CopyName::Marked),
            (IMAGE.to_owned(), CopyName::Placed),
        ];
        self.in_folder(|folder| {
            for (suffix, name) in &names {
                if folder.inode(suffix)? == Some(self.inode) {
                    return Ok(*name);
                }
            }
            Ok(CopyName::Missing)
        })
    }

    fn suffix(&self, aside: Aside) -> String {
        match aside {
            Aside::Stale => OF_PRIMARY.to_owned(),
            Aside::Unmerged => self.numbered(UNMERGED),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.in_folder(|folder| folder.rename(from, to))
    }

    /// `seen` is the inode that had the image's name at the last look.
    pub(super) fn place(&self, name: CopyName, seen: Option<u64>) -> io::Result<()> {
        let copy = self.numbered(if name == CopyName::Marked { MARKED } else { COPY });
        self.in_folder(|folder| {
            if seen.is_some() && self.is_unmirrored {
                let image = folder.open(IMAGE, OFlags::RDONLY)?;
                update_variables(&image, &folder.open(&copy, OFlags::RDWR)?)?;
            }
            // libvirt would make variables anew if they had no name.
            folder.place(&copy, seen, !self.is_unmirrored)
        })
    }
}

/// QEMU writes the variables from its memory when it resumes, but it may die before that. It has
/// cached the tables of a qcow2 file.
fn update_variables(mut image: &File, mut copy: &File) -> io::Result<()> {
    if !image::is_qcow2(image)? {
        io::copy(&mut image, &mut copy)?;
    }
    copy.sync_all()
}
