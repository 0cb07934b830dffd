//! Carries a QEMU's stream from one socket to another, and keeps the target's last word until it is
//! asked for.

use std::io;
use std::path::{Path, PathBuf};

use rackferry_migrator_protocol::stream::return_path::{Message, ReturnPathParser};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// A stream under way; closed when dropped.
pub struct Relay {
    loaded: Option<oneshot::Receiver<()>>,
    release: Option<oneshot::Sender<()>>,
    task: JoinHandle<io::Result<()>>,
}

impl Relay {
    /// Waits for the source at one socket, and goes to the target at the other.
    pub fn new(source: &Path, target: PathBuf) -> Self {
        let _ = std::fs::remove_file(source);
        let listener = UnixListener::bind(source).unwrap();
        let (tell, loaded) = oneshot::channel();
        let (release, released) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (mut from, back) = listener.accept().await?.0.into_split();
            let (answers, mut to) = UnixStream::connect(target).await?.into_split();
            let forward = async {
                tokio::io::copy(&mut from, &mut to).await?;
                to.shutdown().await
            };
            tokio::try_join!(forward, carry_back(answers, back, tell, released)).map(drop)
        });
        Self { loaded: Some(loaded), release: Some(release), task }
    }

    /// Waits until the target has everything. The source does not know.
    pub async fn loaded(&mut self) {
        self.loaded.take().unwrap().await.expect("the stream broke before the target had it");
    }

    /// Tells the source that the target has everything.
    pub fn release(&mut self) {
        self.release.take().unwrap().send(()).unwrap();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn carry_back(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    loaded: oneshot::Sender<()>,
    released: oneshot::Receiver<()>,
) -> io::Result<()> {
    let (mut path, mut bytes, mut messages) = (ReturnPathParser::default(), [0; 4096], Vec::new());
    let (mut loaded, mut released) = (Some(loaded), Some(released));
    loop {
        let read = from.read(&mut bytes).await?;
        if read == 0 {
            return Ok(());
        }
        path.push(&bytes[..read], &mut messages).map_err(io::Error::other)?;
        for message in messages.drain(..) {
            if let Message::Shut(code) = message
                && let (0, Some(loaded), Some(released)) = (code, loaded.take(), released.take())
            {
                let _ = loaded.send(());
                released.await.map_err(io::Error::other)?;
            }
            let mut out = Vec::new();
            message.encode(&mut out);
            to.write_all(&out).await?;
        }
    }
}
