//! The source's end. It takes no lock, and reads images while their guests write them.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rackferry_dedup_index::{PAGE_SIZE, Page};
use rackferry_migrator::carrier::{Outbound, StreamProgress};
use rackferry_migrator::nbd::Client;
use rackferry_migrator_protocol::frame::Kind;
use tokio::io::{DuplexStream, duplex};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::list::Image;
use super::{BUFFER_BYTES, Crosses, Disks, Offer, PIECE_BLOCKS, SEND, SILENCE, SKIP, WAIT};
use crate::host::storage::blocks::{Blocks, EXPANSION_MAX};
use crate::host::storage::image;
use crate::host::storage::version::Version;
use crate::preparation::Sending;

/// Writes that are not confirmed yet. The carrier bounds their bytes.
const WRITES: usize = 64;
/// Unchanged blocks hardly use the link, so only this keeps a round from crowding the guests'
/// storage: it reads at most 200 MiB per second.
const PIECE_EVERY: Duration = Duration::from_millis(5);

/// An image that is open for reading.
struct Opened {
    offer: Offer,
    blocks: Arc<Blocks>,
    /// Its bytes on storage.
    takes: u64,
}

impl Opened {
    /// None for a block device, which may show what is encrypted on storage, and for an image
    /// whose guest's blocks cannot be read. Blocks.
    fn new(Image { path, link, crosses }: Image) -> io::Result<Option<Self>> {
        let file = image::open(&link)?;
        let about = file.metadata()?;
        if !about.is_file() {
            return Ok(None);
        }
        let blocks = match crosses {
            Crosses::Mirrored => Blocks::open(&link)?,
            Crosses::AsFile | Crosses::IfLacked => Blocks::plain(file)?,
        };
        let offer = Offer { path, crosses, version: Version::of(&about), all: None };
        let opened = Self { offer, blocks: Arc::new(blocks), takes: about.blocks() * 512 };
        Ok(Some(opened).filter(|it| it.blocks.is_readable()))
    }
}

/// Blocks with data and their numbers, and where to go on. Blocks.
fn read_piece(image: &Blocks, first: u32) -> io::Result<(Vec<u32>, Vec<Page>, Option<u32>)> {
    let mut numbers = Vec::new();
    let next = image.allocated(first, PIECE_BLOCKS, &mut numbers)?;
    let blocks = image.read(&numbers)?;
    Ok((numbers, blocks, next))
}

impl Disks {
    /// Sends the blocks of a VM's images that the target lacks. One that fails does not keep the
    /// others from it. Cancel safe.
    pub async fn send(&self, round: &Sending) -> Result<()> {
        let images = Box::pin(self.images_of(&round.vm)).await;
        let mut all: Vec<Opened> = Vec::new();
        let mut all_sent = Ok(());
        for image in images.context("its disks cannot be listed")? {
            let path = image.path.clone();
            let opened = self.ask(&path, move || Opened::new(image));
            match opened.await.with_context(|| path.display().to_string()) {
                Ok(opened) => all.extend(opened),
                Err(error) => all_sent = all_sent.and(Err(error)),
            }
        }
        round.tally.expect(all.iter().map(|image| image.takes).sum());
        let names = Vec::from_iter(all.iter().map(|it| (it.offer.path.clone(), it.offer.crosses)));
        if let Some(last) = all.last_mut() {
            last.offer.all = Some(names);
        }
        for image in all {
            let sent = Box::pin(self.send_one(round, &image)).await;
            let failed = || format!("{} was not sent ahead", image.offer.path.display());
            all_sent = all_sent.and(sent.with_context(failed));
        }
        all_sent
    }

    async fn send_one(&self, round: &Sending, image: &Opened) -> Result<()> {
        let (mut call, route) = round.call().await?;
        call.send(Kind::Domain, &serde_json::to_vec(&image.offer)?).await?;
        loop {
            match &call.receive(Kind::Domain, SILENCE).await?[..] {
                WAIT => {}
                SEND => break,
                SKIP => {
                    round.tally.read(image.takes);
                    return Ok(());
                }
                _ => bail!("the target's answer is not understood"),
            }
        }
        let outbound = Outbound::start(call.into_framed(), route).without_guest();
        round.tally.count(outbound.counters());
        let (near, mut far) = duplex(BUFFER_BYTES);
        let progress = StreamProgress::default();
        let carried = async { Ok(outbound.run(&mut far, &progress).await?) };
        tokio::try_join!(self.write(round, image, near), carried).map(drop)
    }

    async fn write(&self, round: &Sending, image: &Opened, socket: DuplexStream) -> Result<()> {
        let (mut client, _) = answered(Client::open(socket, "ahead")).await?;
        let mut turns = interval(PIECE_EVERY);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut next, mut open, mut done) = (Some(0), 0, 0);
        while let Some(first) = next {
            let source = image.blocks.clone();
            let piece = self.ask(&image.offer.path, move || read_piece(&source, first)).await?;
            let (numbers, blocks, then) = piece;
            next = then;
            let mut rest = blocks.as_flattened();
            for run in numbers.chunk_by(|one, other| one + 1 == *other) {
                let bytes;
                (bytes, rest) = rest.split_at(run.len() * PAGE_SIZE);
                answered(client.write_ahead(u64::from(run[0]) * PAGE_SIZE as u64, bytes)).await?;
                if open < WRITES {
                    open += 1;
                } else {
                    answered(client.confirmed()).await?;
                }
            }
            // Compressed clusters give more than the image takes.
            let bytes = (blocks.len() * PAGE_SIZE) as u64;
            round.tally.read(bytes.min(image.takes.saturating_sub(done)));
            done += bytes;
            ensure!(done / EXPANSION_MAX <= image.takes, "its tables are not plausible");
            if bytes > 0 {
                turns.tick().await;
            }
        }
        round.tally.read(image.takes.saturating_sub(done));
        for _ in 0..open {
            answered(client.confirmed()).await?;
        }
        answered(client.flush()).await
    }
}

async fn answered<T>(step: impl Future<Output = io::Result<T>>) -> Result<T> {
    Ok(timeout(SILENCE, step).await.ok().context("the target does not answer")??)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::host::storage::lock;

    #[test]
    fn an_image_in_use_is_read_without_a_lock_and_an_encrypted_one_only_as_a_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = |crosses| {
            let path = file.path().to_owned();
            Opened::new(Image { link: path.clone(), path, crosses }).unwrap()
        };
        file.as_file().write_all_at(&[7; PAGE_SIZE], 64 << 20).unwrap();
        let qemu = lock::tests::writer(file.path());
        let image = open(Crosses::Mirrored).unwrap();
        let (numbers, blocks, _) = read_piece(&image.blocks, 0).unwrap();
        assert_eq!((numbers.last(), blocks.last()), (Some(&16_384), Some(&[7; PAGE_SIZE])));
        drop(qemu);
        assert!(!lock::is_in_use(file.as_file()).unwrap());

        file.as_file().write_all_at(b"LUKS\xba\xbe", 0).unwrap();
        assert!(open(Crosses::Mirrored).is_none() && open(Crosses::AsFile).is_some());
    }
}
