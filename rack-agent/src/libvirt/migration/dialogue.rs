//! What two agents say to each other about a domain. All frames are of [`Kind::Domain`], so only
//! its position says what a frame means. Each end of a dialogue is a type here, whose methods are
//! called in their order. The target or the backup may refuse instead of any answer.
//!
//! A migration, between [`ToTarget`] and [`FromSource`]. The source calls before its session does,
//! and the connection stays until the domain is stopped:
//!
//! | from | what |
//! |---|---|
//! | source | the offer: the domain's XML, and the cookie of its libvirt |
//! | target | nothing: it takes a definition. Agents of earlier versions leave this out, and the next two |
//! | source | the definition; nothing of a transient domain |
//! | source | its UEFI variables, if it has some |
//! | target | nothing, if the offer says that bases are sent: its hook has run. Earlier agents leave this out, and the next |
//! | source | the bases were sent, by calls of their own. The frame lists those that the domain can do without, if any |
//! | target | only to such a list: whether it has their contents, or wants whole disks. Earlier agents leave this out |
//! | target | the cookie of its libvirt, which has defined the domain and waits for the stream |
//! | source | the cookie of the end of the stream |
//! | target | nothing: it was received |
//!
//! A protection, between [`ToBackup`] and [`FromPrimary`], begins with the same four frames, but the
//! primary does not wait for the second. If the domain has a TPM, its state and an empty answer
//! follow.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use prost::Message;
use rackferry_libvirt::wire::call::Cookie;
use rackferry_migrator_protocol::frame::{FrameError, Kind, MAX_PAYLOAD};
use rackferry_proto::v1;
use tokio::time::timeout;

use super::wire;
use crate::host::storage::READ_WITHIN;
use crate::libvirt::{Definition, FILES_WITHIN, Handover};
use crate::peer::{Call, CallError};

/// A libvirt that asks its QEMU for the first time what it can do takes seconds, and the target's
/// hook may take 30 s.
pub const PREPARED_WITHIN: Duration = Duration::from_secs(120);
/// A target may take so much longer for each GiB: QEMU may allocate and lock all memory before it
/// answers.
const PREPARED_PER_GIB: Duration = Duration::from_secs(2);
/// A source waits so long for its last cookie to be confirmed. The VM is stopped meanwhile, and
/// libvirt can do without.
const HEARD_WITHIN: Duration = Duration::from_millis(500);
/// A source that is silent for so long has given up: a VM may take hours to copy.
const SILENCE: Duration = Duration::from_secs(24 * 60 * 60);

/// What a target says of the bases that a domain can do without. No cookie looks like these.
const HAS_BASES: &[u8] = b"bases";
const WANTS_WHOLE: &[u8] = b"whole";

/// The source's end of a migration's dialogue.
pub struct ToTarget {
    call: Call,
    host: String,
    prepared_within: Duration,
    /// The cookie of a target that has not answered a list of bases.
    early_cookie: Option<Cookie>,
}

/// What a target answers to an offer.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    /// The cookie of the target's libvirt; empty if the target first waits for base images.
    pub cookie: Cookie,
    /// The target has taken the definition. Agents of earlier versions do not.
    pub has_definition: bool,
}

impl ToTarget {
    pub fn new(call: Call, host: &str, memory_bytes: u64) -> Self {
        let prepared_within = PREPARED_WITHIN + PREPARED_PER_GIB * (memory_bytes >> 30) as u32;
        Self { call, host: host.to_owned(), prepared_within, early_cookie: None }
    }

    pub async fn offer(&mut self, handover: &Handover) -> Result<Answer> {
        let Frames { offer, definition, variables } = Frames::of(handover)?;
        let call = &mut self.call;
        let exchange = async {
            let cookie = call.ask(Kind::Domain, &offer, Duration::MAX).await?;
            if !cookie.is_empty() {
                return Ok(Answer { cookie, has_definition: false });
            }
            call.send(Kind::Domain, &definition).await?;
            let cookie = call.ask(Kind::Domain, &variables, Duration::MAX).await?;
            Ok::<_, CallError>(Answer { cookie, has_definition: true })
        };
        let answer = timeout(self.prepared_within, exchange).await;
        Ok(answer.ok().with_context(|| self.late())??)
    }

    /// True if the target lacks the contents of one of the `dispensable` bases, and wants whole disks.
    pub async fn bases_are_sent(&mut self, dispensable: Vec<v1::DiskPlace>) -> Result<bool> {
        let list = v1::CheckTarget { disks: dispensable, ..Default::default() }.encode_to_vec();
        self.call.send(Kind::Domain, &list).await?;
        if list.is_empty() {
            return Ok(false);
        }
        let answer = self.call.receive(Kind::Domain, READ_WITHIN + self.prepared_within).await?;
        let wants_whole = answer == WANTS_WHOLE;
        self.early_cookie = (!wants_whole && answer != HAS_BASES).then_some(answer);
        Ok(wants_whole)
    }

    /// Gives the cookie of the target's libvirt.
    pub async fn prepared(&mut self) -> Result<Cookie> {
        if let Some(cookie) = self.early_cookie.take() {
            return Ok(cookie);
        }
        let prepared = self.call.receive(Kind::Domain, SILENCE);
        let cookie = timeout(self.prepared_within, prepared).await;
        Ok(cookie.ok().with_context(|| self.late())??)
    }

    /// The last cookie has libvirt's figures, and the state of locks and switch ports.
    pub async fn send_last_cookie(mut self, cookie: &[u8]) -> Result<(), CallError> {
        self.call.ask(Kind::Domain, cookie, HEARD_WITHIN).await.map(drop)
    }

    fn late(&self) -> String {
        let (host, limit) = (&self.host, self.prepared_within.as_secs());
        format!(
            "the hook and the libvirt of {host} have not made the domain ready within {limit} s"
        )
    }
}

/// The target's end of a migration's dialogue.
pub struct FromSource(pub Call);

/// An offer as its target has read it.
pub struct ReceivedOffer {
    pub handover: Handover,
    /// The source's agent is of an earlier version, which sends no definition.
    pub is_of_earlier: bool,
}

impl FromSource {
    pub async fn read_offer(&mut self) -> Result<ReceivedOffer, CallError> {
        read_offer(&mut self.0, PREPARED_WITHIN).await
    }

    /// Returns when the source has sent the base images. Gives those that the domain can do without.
    pub async fn ask_for_bases(&mut self) -> Result<Vec<v1::DiskPlace>, CallError> {
        let list = self.0.ask(Kind::Domain, &[], Duration::MAX).await?;
        Ok(v1::CheckTarget::decode(&list[..]).map_err(|_| FrameError::Text)?.disks)
    }

    /// Answers a list that was not empty.
    pub async fn say_whether_whole(&mut self, wants_whole: bool) -> Result<(), CallError> {
        self.0.send(Kind::Domain, if wants_whole { WANTS_WHOLE } else { HAS_BASES }).await
    }

    /// Returns when a source that waits for the cookie has given up. Cancel safe, because such a
    /// source sends nothing.
    pub async fn hung_up(&mut self) {
        let _closed = self.0.next(SILENCE).await;
    }

    /// Says that libvirt has answered with this cookie, and waits for the stream.
    pub async fn say_prepared(&mut self, cookie: &[u8]) -> Result<(), CallError> {
        self.0.send(Kind::Domain, cookie).await
    }

    pub async fn refuse(mut self, why: &str) -> Result<(), CallError> {
        self.0.refuse(why).await
    }

    /// A source that rolls back closes the connection instead.
    pub async fn read_last_cookie(&mut self) -> Result<Cookie, CallError> {
        self.0.receive(Kind::Domain, SILENCE).await
    }

    pub async fn confirm_last_cookie(mut self) -> Result<(), CallError> {
        self.0.send(Kind::Domain, &[]).await
    }
}

/// The primary's end of a protection's dialogue. The call goes on to carry checkpoints.
pub struct ToBackup<'a>(pub &'a mut Call);

impl ToBackup<'_> {
    pub async fn offer(&mut self, handover: &Handover) -> Result<()> {
        let Frames { offer, definition, variables } = Frames::of(handover)?;
        let exchange = async {
            self.0.send(Kind::Domain, &offer).await?;
            self.0.send(Kind::Domain, &definition).await?;
            self.0.ask(Kind::Domain, &variables, Duration::MAX).await
        };
        timeout(PREPARED_WITHIN, exchange).await??;
        Ok(())
    }

    pub async fn send_tpm(&mut self, state: &[u8]) -> Result<(), CallError> {
        self.0.ask(Kind::Domain, state, FILES_WITHIN * 2).await.map(drop)
    }
}

/// The backup's end of a protection's dialogue.
pub struct FromPrimary<'a>(pub &'a mut Call);

impl FromPrimary<'_> {
    pub async fn read_offer(&mut self, limit: Duration) -> Result<Handover, CallError> {
        Ok(read_offer(self.0, limit).await?.handover)
    }

    pub async fn read_tpm(&mut self) -> Result<Vec<u8>, CallError> {
        self.0.receive(Kind::Domain, FILES_WITHIN * 2).await
    }

    pub async fn confirm_tpm(&mut self) -> Result<(), CallError> {
        self.0.send(Kind::Domain, &[]).await
    }
}

/// The payloads that describe a domain.
struct Frames {
    offer: Vec<u8>,
    definition: Vec<u8>,
    variables: Vec<u8>,
}

impl Frames {
    fn of(handover: &Handover) -> Result<Self> {
        let offer = wire::encode(handover)?;
        let defined = handover.definition.clone().map(|it| (it.xml.into_bytes(), it.variables));
        let (definition, variables) = defined.unwrap_or_default();
        ensure!(
            offer.len().max(definition.len()) <= MAX_PAYLOAD,
            "its XML and the LUKS headers of its local disks take more than 4 MiB"
        );
        Ok(Self { offer, definition, variables })
    }
}

async fn read_offer(call: &mut Call, limit: Duration) -> Result<ReceivedOffer, CallError> {
    let read = async {
        let offer = call.receive(Kind::Domain, limit).await?;
        let (mut handover, definition_follows) = wire::decode(&offer)?;
        if definition_follows {
            let xml = call.ask(Kind::Domain, &[], limit).await?;
            let xml = String::from_utf8(xml).map_err(|_| FrameError::Text)?;
            let variables = call.receive(Kind::Domain, limit).await?;
            handover.definition = (!xml.is_empty()).then_some(Definition { xml, variables });
        }
        Ok(ReceivedOffer { handover, is_of_earlier: !definition_follows })
    };
    timeout(limit, read).await.unwrap_or(Err(CallError::Silent))
}

/// Each end is tested against the frames that released agents send and expect.
#[cfg(test)]
mod tests {
    use rackferry_libvirt::moves::Offer;

    use super::*;
    use crate::peer::script::{Line::*, play};

    /// Persistent, with a definition and bases to follow; the cookie `c`, and the XML.
    const OFFER: &[u8] = b"\x31\x01\0\0\0c<running/>";

    fn handover() -> Handover {
        let xml = "<running/>".to_owned();
        Handover {
            offer: Offer { xml, cookie: b"c".to_vec(), persistent: true, paused: false },
            autostart: false,
            copied: Vec::new(),
            sends_bases: true,
            definition: Some(Definition {
                xml: "<saved/>".to_owned(),
                variables: b"uefi".to_vec(),
            }),
        }
    }

    #[tokio::test]
    async fn a_source_says_what_released_targets_expect() {
        let target = [
            Hears(OFFER),
            Says(b""),
            Hears(b"<saved/>"),
            Hears(b"uefi"),
            Says(b""),
            Hears(b""),
            Says(b"prepared"),
            Hears(b"last"),
            Says(b""),
        ];
        play(&target, async |call| {
            let mut target = ToTarget::new(call, "b1", 0);
            let answer = target.offer(&handover()).await.unwrap();
            assert_eq!(answer, Answer { cookie: Vec::new(), has_definition: true });
            assert!(!target.bases_are_sent(Vec::new()).await.unwrap());
            assert_eq!(target.prepared().await.unwrap(), b"prepared");
            target.send_last_cookie(b"last").await.unwrap();
        })
        .await;
    }

    #[tokio::test]
    async fn disks_are_whole_only_if_the_target_says_so() {
        let list = vec![v1::DiskPlace { dispensable: true, ..Default::default() }];
        let sent = v1::CheckTarget { disks: list.clone(), ..Default::default() }.encode_to_vec();
        let sent: &'static [u8] = sent.leak();
        for answer in [None, Some(HAS_BASES), Some(WANTS_WHOLE)] {
            let mut script = vec![Hears(sent)];
            script.extend(answer.map(Says));
            script.push(Says(b"prepared"));
            play(&script, async |call| {
                let mut target = ToTarget::new(call, "b1", 0);
                let are_whole = target.bases_are_sent(list.clone()).await.unwrap();
                assert_eq!(are_whole, answer == Some(WANTS_WHOLE));
                assert_eq!(target.prepared().await.unwrap(), b"prepared");
            })
            .await;
        }
    }

    #[tokio::test]
    async fn a_target_that_answers_at_once_gets_no_definition() {
        play(&[Hears(OFFER), Says(b"prepared")], async |call| {
            let answer = ToTarget::new(call, "b1", 0).offer(&handover()).await.unwrap();
            assert_eq!(answer, Answer { cookie: b"prepared".to_vec(), has_definition: false });
        })
        .await;
    }

    #[tokio::test]
    async fn a_target_says_what_released_sources_expect() {
        let source = [
            Says(OFFER),
            Hears(b""),
            Says(b"<saved/>"),
            Says(b"uefi"),
            Hears(b""),
            Says(b""),
            Hears(b"prepared"),
            Says(b"last"),
            Hears(b""),
        ];
        play(&source, async |call| {
            let mut source = FromSource(call);
            let received = source.read_offer().await.unwrap();
            assert_eq!((received.handover, received.is_of_earlier), (handover(), false));
            source.ask_for_bases().await.unwrap();
            source.say_prepared(b"prepared").await.unwrap();
            assert_eq!(source.read_last_cookie().await.unwrap(), b"last");
            source.confirm_last_cookie().await.unwrap();
        })
        .await;
    }

    #[tokio::test]
    async fn a_primary_says_what_released_backups_expect() {
        let backup =
            [Hears(OFFER), Hears(b"<saved/>"), Hears(b"uefi"), Says(b""), Hears(b"tpm"), Says(b"")];
        play(&backup, async |mut call| {
            let mut backup = ToBackup(&mut call);
            backup.offer(&handover()).await.unwrap();
            backup.send_tpm(b"tpm").await.unwrap();
        })
        .await;
    }
}
