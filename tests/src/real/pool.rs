//! The disks of real guests at Ceph, as a cloud has them: each system is a clone of its base image.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;

use super::Guest;
use crate::Lab;
use crate::libvirt::san::{self, Ceph, SERVER, San};

#[derive(Debug)]
pub(super) struct Pool<'a> {
    pub ceph: Ceph,
    pub san: San<'a>,
    /// The images that exist. It is locked while one is made, because two guests share a parent.
    images: Mutex<BTreeSet<String>>,
}

impl<'a> Pool<'a> {
    /// To be done before the hosts' daemons start.
    pub fn start(lab: &'a Lab) -> Result<Self> {
        let san = San::connect(lab)?;
        Ok(Self { ceph: san.ceph(SERVER)?, san, images: Mutex::default() })
    }

    /// Makes a guest's image anew, with what its saved disk has.
    pub fn provide(&self, guest: &Guest, disk: &str) -> Result<()> {
        let mut images = self.images.lock().unwrap_or_else(PoisonError::into_inner);
        let (image, saved) = (name(guest, disk), guest.folder().join(disk));
        if !images.insert(image.clone()) {
            self.ceph.run(&format!("rbd rm --no-progress vms/{image}"))?;
        }
        if !disk.starts_with("system") {
            let saved = saved.display();
            return self
                .ceph
                .run(&format!("qemu-img convert -O raw {saved} rbd:vms/{image}"))
                .map(drop);
        }
        let parent = format!("{:?}", guest.level);
        if images.insert(parent.clone()) {
            self.ceph.import(&guest.level.folder().join("system.raw"), &parent)?;
            self.ceph.make_parent(&parent)?;
        }
        self.ceph.clone_image(&parent, &image)?;
        // The clone gets only what the overlay has, as if its guest had written that.
        let overlay = self.ceph.settings().with_file_name("overlay");
        std::fs::copy(saved, &overlay)?;
        self.ceph.run(&format!("qemu-img rebase -u -F raw -b rbd:vms/{image} overlay"))?;
        self.ceph.run("qemu-img commit -q -d overlay").map(drop)
    }

    /// The XML of a guest's disk.
    pub fn disk(&self, device: &str, guest: &Guest, disk: &str) -> String {
        san::disk(device, "writeback", &self.ceph.source(&name(guest, disk)))
    }
}

fn name(guest: &Guest, disk: &str) -> String {
    format!("{}-{}", guest.name, disk.trim_end_matches(".qcow2"))
}
