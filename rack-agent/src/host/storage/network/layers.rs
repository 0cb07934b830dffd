//! Finds the parts of a network disk that have data, and that are worth reading.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use rackferry_dedup_index::{PAGE_SIZE, SEGMENT_BLOCKS};
use rackferry_libvirt::disks::Remote;
use rackferry_model::storage::NetworkStorage;
use rackferry_text::unit::show_size;
use serde::Deserialize;
use tracing::info;

use super::rbd::Parent;
use super::{Login, OpenError, Reader, rbd};

/// A server that does not open an image within this time is not read.
const OPENED_WITHIN: Duration = Duration::from_secs(10);
/// An image is read if its data is at most so many times its guest's memory,
const DATA_PER_MEMORY: u64 = 8;
/// and a snapshot up to so many times, because it is read once for all of its clones.
const SNAPSHOT_DATA_PER_MEMORY: u64 = 32;

/// An image that is read by itself: a disk, or the snapshot that it was cloned from.
pub struct Layer {
    pub image: Remote,
    /// Tells a snapshot from all others, whatever their names. Only these never change.
    pub snapshot_id: Option<String>,
    part: Part,
    /// The reader that has shown that a parent opens, until [`Self::open`] takes it.
    opened: Mutex<Option<Box<Reader>>>,
}

/// Which bytes of its image a layer has. The ranges are those that a clone has written, in order.
enum Part {
    All,
    Written(Vec<Range<u64>>),
    /// All but these: the clone shows them in the place of a parent that cannot be opened.
    Inherited(Vec<Range<u64>>),
}

/// Where the image lies, if its blocks can be a guest's page cache as they are stored. The rest of
/// an image with a slice may be another tenant's, which must not enter this VM's dedup domain.
pub fn storage_of(image: &Remote) -> Option<NetworkStorage> {
    let is_plain = matches!(&*image.format, "" | "raw" | "qcow2") && !image.is_encrypted;
    let is_readable = is_plain && !image.has_tls && !image.is_slice;
    NetworkStorage::of_image(&image.protocol, &image.servers, &image.name).filter(|_| is_readable)
}

/// Ceph's account of an image holds for the guest only if the image is raw.
fn is_raw_at_ceph(image: &Remote) -> bool {
    image.protocol == "rbd" && image.format != "qcow2"
}

impl Layer {
    fn new(image: &Remote, part: Part) -> Self {
        Self { image: image.clone(), snapshot_id: None, part, opened: Mutex::default() }
    }

    /// The layers of an image, a parent first. Cancel safe.
    pub async fn all_of(image: &Remote, login: &Login) -> Result<Vec<Self>> {
        let whole = Self::new(image, Part::All);
        if image.protocol != "rbd" {
            return Ok(vec![whole]);
        }
        let info: Info = rbd::ask(image, login, &["info"]).await?;
        if !image.snapshot.is_empty() {
            return Ok(vec![Self::snapshot(image, &info.block_name_prefix, login).await?]);
        }
        let settings: Vec<Setting> = rbd::ask(image, login, &["config", "image", "list"]).await?;
        if let Some(cause) = info.makes_readers_lock(&settings) {
            bail!("a reader would take the guest's lock on it, because of {cause}");
        }
        let parent = info.separable_parent(image).filter(|_| is_raw_at_ceph(image));
        let Some((parent, id)) = parent else { return Ok(vec![whole]) };
        let (opened, snapshot, objects) = tokio::join!(
            Box::pin(Reader::open(&parent, login, OPENED_WITHIN)),
            Self::snapshot(&parent, &id, login),
            rbd::object_map(image, &info.id, login)
        );
        let written = existing(&objects?, info.object_size).context("its object map is unknown")?;
        let base = match opened {
            Ok(reader) => Self { opened: Mutex::new(Some(Box::new(reader))), ..snapshot? },
            // QEMU opens every image for writing, and Nova's user may only read Glance's pool.
            // Nor can it open a snapshot that was deleted while it had clones.
            Err(OpenError::Refused(why)) => {
                info!(%image, %why, "its parent is read through this clone");
                Self::new(image, Part::Inherited(written.clone()))
            }
            Err(error) => return Err(error.into()),
        };
        Ok(vec![base, Self { part: Part::Written(written), ..whole }])
    }

    /// A snapshot may be deleted and made again under its name, but then gets another number.
    async fn snapshot(image: &Remote, image_id: &str, login: &Login) -> Result<Self> {
        let all = rbd::snapshots(image, login).await?;
        let own = all.iter().find(|it| it.name == image.snapshot);
        let number = own.with_context(|| format!("{} has lost its snapshot", image.name))?.id;
        Ok(Self {
            snapshot_id: Some(format!("{image_id}@{number}")),
            ..Self::new(image, Part::All)
        })
    }

    /// Whether it is a clone that has written nothing.
    pub fn is_empty(&self) -> bool {
        matches!(&self.part, Part::Written(written) if written.is_empty())
    }

    /// Whether other VMs are likely to have its blocks too.
    pub fn is_common(&self) -> bool {
        self.snapshot_id.is_some() || matches!(self.part, Part::Inherited(_))
    }

    pub async fn open(&self, login: &Login) -> Result<Reader> {
        let opened = self.opened.lock().take();
        match opened {
            Some(reader) => Ok(*reader),
            None => Ok(Reader::open(&self.image, login, OPENED_WITHIN).await?),
        }
    }

    /// Closes the image if it was open only to be read soon.
    pub fn close(&self) {
        *self.opened.lock() = None;
    }

    /// The blocks to read, a few MiB at a time, if the image has this size. Fails if they are too
    /// many for what a guest with this memory can have cached.
    pub async fn pieces(&self, login: &Login, bytes: u64, memory: u64) -> Result<Vec<Range<u32>>> {
        let data = match &self.part {
            Part::Written(written) => written.clone(),
            _ if is_raw_at_ceph(&self.image) => {
                let all: Vec<Extent> =
                    rbd::ask(&self.image, login, &["diff", "--whole-object"]).await?;
                with_data(&all)
            }
            _ => Vec::from_iter(Some(0..bytes)),
        };
        let times =
            if self.snapshot_id.is_some() { SNAPSHOT_DATA_PER_MEMORY } else { DATA_PER_MEMORY };
        let sum: u64 = data.iter().map(|it| it.end.min(bytes).saturating_sub(it.start)).sum();
        ensure!(
            sum <= memory.saturating_mul(times),
            "reading its {} would not pay: that is over {times} times the guest's memory",
            show_size(sum)
        );
        let mut pieces = in_pieces(&data, bytes);
        if let Part::Inherited(written) = &self.part {
            pieces.retain(|piece| !begins_in(piece, written));
        }
        Ok(pieces)
    }
}

/// The whole blocks of the first 16 TiB. No piece crosses a segment of the index.
fn in_pieces(data: &[Range<u64>], bytes: u64) -> Vec<Range<u32>> {
    let block = |at: u64| u32::try_from(at.min(bytes) / PAGE_SIZE as u64).unwrap_or(u32::MAX);
    let mut pieces = Vec::new();
    for range in data {
        let (mut first, end) = (block(range.start), block(range.end));
        while first < end {
            let next = end.min((first | (SEGMENT_BLOCKS - 1)).saturating_add(1));
            pieces.push(first..next);
            first = next;
        }
    }
    pieces
}

/// The ranges ascend.
fn begins_in(piece: &Range<u32>, ranges: &[Range<u64>]) -> bool {
    let start = u64::from(piece.start) * PAGE_SIZE as u64;
    ranges.get(ranges.partition_point(|it| it.end <= start)).is_some_and(|it| it.start <= start)
}

/// What `rbd diff` says of a range.
#[derive(Deserialize)]
struct Extent {
    offset: u64,
    length: u64,
    /// The text `false` if the range was discarded.
    #[serde(default)]
    exists: serde_json::Value,
}

fn with_data(all: &[Extent]) -> Vec<Range<u64>> {
    let kept = all.iter().filter(|it| it.exists != "false");
    kept.map(|it| it.offset..it.offset.saturating_add(it.length)).collect()
}

/// What `rbd info` says.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Info {
    id: String,
    block_name_prefix: String,
    object_size: u64,
    features: Vec<String>,
    /// Each says that the object map is out of date.
    flags: Vec<String>,
    parent: Option<Parent>,
}

#[derive(Deserialize)]
struct Setting {
    name: String,
    value: String,
}

impl Info {
    /// The feature or setting with which Ceph lets only the owner of the exclusive lock read.
    fn makes_readers_lock<'a>(&self, settings: &'a [Setting]) -> Option<&'a str> {
        let locks = |it: &&Setting| match it.name.as_str() {
            "rbd_clone_copy_on_read" => it.value != "false",
            "rbd_persistent_cache_mode" => it.value != "disabled",
            _ => false,
        };
        let setting = settings.iter().find(locks).map(|it| it.name.as_str());
        self.has("journaling").then_some("journaling").or(setting)
    }

    fn has(&self, feature: &str) -> bool {
        self.features.iter().any(|it| it == feature)
    }

    /// The parent and its ID, if it has a name, and if the clone's object map tells which bytes
    /// are the clone's own. `rbd diff` does not: it includes the parent.
    fn separable_parent(&self, clone: &Remote) -> Option<(Remote, String)> {
        let has_map = self.has("object-map") && !self.has("striping") && self.flags.is_empty();
        let parent = self.parent.as_ref().filter(|it| has_map && !it.trash)?;
        Some((parent.of(clone), format!("rbd_data.{}", parent.id)))
    }
}

/// The bytes of the objects that an object map has. Its header of 18 bytes ends with their count;
/// then each object has two bits, from the highest on, which are zero if it does not exist.
fn existing(map: &[u8], object_bytes: u64) -> Option<Vec<Range<u64>>> {
    let (count, states) = map.strip_prefix(b"\x0e\0\0\0\x01\x01\x08\0\0\0")?.split_first_chunk()?;
    let count = usize::try_from(u64::from_le_bytes(*count)).ok()?;
    let states = states.get(..count.div_ceil(4))?;
    let exists = |number: &usize| (states[number / 4] >> (6 - number % 4 * 2)) & 3 != 0;
    let start = |number: usize| (number as u64).saturating_mul(object_bytes);
    Some((0..count).filter(exists).map(|number| start(number)..start(number + 1)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::user::User;

    const MIB: u64 = 1 << 20;

    #[test]
    fn an_object_map_names_what_a_clone_has_written() {
        // Ceph 16 has stored this after writes at 4 and at 36 MiB.
        let map = b"\x0e\0\0\0\x01\x01\x08\0\0\0\x10\0\0\0\0\0\0\0\x10\0\x10\0\x0c\0\0\0";
        assert_eq!(existing(map, 4 * MIB).unwrap(), [4 * MIB..8 * MIB, 36 * MIB..40 * MIB]);
        assert_eq!(existing(&map[..21], 4 * MIB), None);
        assert_eq!(existing(&map[1..], 4 * MIB), None);
    }

    #[test]
    fn discarded_objects_are_not_read() {
        let said = r#"[{"offset":0,"length":4,"exists":"true"},
            {"offset":4,"length":4,"exists":"false"},{"offset":8,"length":4,"exists":"true"}]"#;
        assert_eq!(with_data(&serde_json::from_str::<Vec<Extent>>(said).unwrap()), [0..4, 8..12]);
    }

    #[tokio::test]
    async fn what_a_clone_has_written_is_not_read_again_as_its_parents() {
        let login = Login { user: User { uid: 0, gid: 0 }, key: None };
        let part = Part::Inherited(vec![0..4 * MIB, 8 * MIB..12 * MIB]);
        let layer = Layer::new(&Remote::default(), part);
        let pieces = layer.pieces(&login, 16 * MIB, 16 * MIB).await.unwrap();
        assert_eq!(pieces, [1024..2048, 3072..4096]);
    }

    #[test]
    fn a_parent_is_read_apart_only_if_the_object_map_is_right() {
        let parent = |info: &str| {
            let parent =
                r#"{"pool":"images","pool_namespace":"","image":"a","id":"7","snapshot":"s"}"#;
            let info: Info =
                serde_json::from_str(&format!(r#"{{{info},"parent":{parent}}}"#)).unwrap();
            let (image, id) = info.separable_parent(&Remote::default())?;
            Some(format!("{}@{} {id}", image.name, image.snapshot))
        };
        assert_eq!(parent(r#""features":["object-map"]"#).unwrap(), "images/a@s rbd_data.7");
        assert_eq!(parent(r#""features":["layering"]"#), None);
        assert_eq!(parent(r#""features":["object-map","striping"]"#), None);
        assert_eq!(parent(r#""features":["object-map"],"flags":["object map invalid"]"#), None);
    }

    #[test]
    fn an_image_whose_readers_take_its_lock_is_known() {
        let settings =
            |value: &str| [Setting { name: "rbd_clone_copy_on_read".into(), value: value.into() }];
        let (off, on) = (settings("false"), settings("true"));
        assert_eq!(Info::default().makes_readers_lock(&off), None);
        assert_eq!(Info::default().makes_readers_lock(&on), Some("rbd_clone_copy_on_read"));
        let mirrored = Info { features: vec!["journaling".into()], ..Info::default() };
        assert_eq!(mirrored.makes_readers_lock(&off), Some("journaling"));
    }

    #[tokio::test]
    async fn a_disk_is_read_in_pieces_unless_it_dwarfs_the_memory() {
        let login = Login { user: User { uid: 0, gid: 0 }, key: None };
        let image = Remote { protocol: "iscsi".into(), ..Remote::default() };
        let layer = Layer::all_of(&image, &login).await.unwrap().remove(0);
        let pieces = layer.pieces(&login, 5 * MIB + 512, MIB).await.unwrap();
        assert_eq!(pieces, [0..1024, 1024..1280]);
        let why = layer.pieces(&login, 9 * MIB, MIB).await.unwrap_err().to_string();
        assert!(why.contains("would not pay"), "{why}");
    }

    #[test]
    fn an_image_of_which_its_guest_sees_only_a_slice_is_never_read() {
        let is_read = |more: &str| {
            let xml = format!(
                "<domain><devices><disk><source protocol='rbd' name='vms/a'>{more}</source>
                <target dev='vda'/></disk></devices></domain>"
            );
            storage_of(&rackferry_libvirt::disks::remotes(&xml).unwrap()[0]).is_some()
        };
        assert!(is_read(""));
        assert!(!is_read("<slices><slice type='storage' offset='512' size='512'/></slices>"));
    }

    #[test]
    fn an_encrypted_disk_is_never_read() {
        let plain = Remote { protocol: "rbd".into(), name: "vms/a".into(), ..Remote::default() };
        assert_eq!(storage_of(&plain).unwrap().to_string(), "rbd:vms");
        assert_eq!(storage_of(&Remote { is_encrypted: true, ..plain }), None);
    }
}
