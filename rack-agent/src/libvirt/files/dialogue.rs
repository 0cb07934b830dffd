//! What two agents say to each other before a file is copied. Each file has a call of its own:
//!
//! | from | what |
//! |---|---|
//! | source | the file's entry in the list of disks, then its [`Header`] |
//! | target | `wait` while another call brings the file; then `skip`, `send` or a refusal |
//! | source | a carried NBD connection: a write for each piece of data, and a flush that names the file |

use anyhow::{Result, bail};
use prost::Message;
use rackferry_migrator::conn::Framed;
use rackferry_migrator_protocol::frame::{FrameError, Kind};
use rackferry_proto::v1;

use super::{Header, SILENCE};
use crate::peer::{Call, CallError};

const WAIT: &[u8] = b"wait";
const SKIP: &[u8] = b"skip";
const SEND: &[u8] = b"send";

/// The source's end of a file's call.
pub(super) struct ToReceiver(pub Call);

impl ToReceiver {
    /// Gives the connection that is to carry the file; none if the target does not need the file.
    pub async fn offer(self, file: &v1::DiskPlace, header: &Header) -> Result<Option<Framed>> {
        let Self(mut call) = self;
        call.send(Kind::Domain, &file.encode_to_vec()).await?;
        call.send(Kind::Domain, &serde_json::to_vec(header)?).await?;
        loop {
            match &call.receive(Kind::Domain, SILENCE).await?[..] {
                WAIT => {}
                SKIP => return Ok(None),
                SEND => return Ok(Some(call.into_framed())),
                _ => bail!("its answer is not understood"),
            }
        }
    }
}

/// The target's end of a file's call.
pub(super) struct FromSender(pub Call);

impl FromSender {
    pub async fn read_offer(&mut self) -> Result<(v1::DiskPlace, Header), CallError> {
        let file = self.0.receive(Kind::Domain, SILENCE).await?;
        let file = v1::DiskPlace::decode(&file[..]).map_err(|_| FrameError::Text)?;
        let header = self.0.receive(Kind::Domain, SILENCE).await?;
        Ok((file, serde_json::from_slice(&header).map_err(|_| FrameError::Text)?))
    }

    /// Says that another call brings the same file at the moment.
    pub async fn ask_to_wait(&mut self) -> Result<(), CallError> {
        self.0.send(Kind::Domain, WAIT).await
    }

    /// Says that this host has the file already.
    pub async fn skip(mut self) -> Result<(), CallError> {
        self.0.send(Kind::Domain, SKIP).await
    }

    pub async fn refuse(mut self, why: &str) -> Result<(), CallError> {
        self.0.refuse(why).await
    }

    /// Gives the connection that carries the file.
    pub async fn ask_for_file(mut self) -> Result<Framed, CallError> {
        self.0.send(Kind::Domain, SEND).await?;
        Ok(self.0.into_framed())
    }
}
