//! Reads and writes an image of any format through `qemu-nbd`. No other QEMU may have it active.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::nbd::Client;

const TOOL: &str = "qemu-nbd";
const POLL: Duration = Duration::from_millis(10);
const LISTENS_WITHIN: Duration = Duration::from_secs(60);

/// Dropping it kills the tool.
pub struct Served {
    pub client: Client,
    server: Child,
}

impl Served {
    /// `socket` is a path in a folder that only the caller and `user` can enter.
    pub async fn open(
        image: &Path,
        options: &[&str],
        socket: &Path,
        user: Option<(u32, u32)>,
    ) -> io::Result<Self> {
        let (folder, name) =
            socket.parent().zip(socket.file_name()).ok_or(ErrorKind::InvalidInput)?;
        let opened = File::open(folder)?;
        // The path of a socket has at most 107 bytes.
        let short = |folder: &str| Path::new("/proc/self").join(folder).join(name);
        let socket = short(&format!("fd/{}", opened.as_raw_fd()));
        let mut command = Command::new(TOOL);
        command.current_dir(folder);
        if let Some((uid, gid)) = user {
            // It may not enter the folders above.
            command.uid(uid).gid(gid).current_dir(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        } else if let Ok(left) = UnixStream::connect(&socket).await {
            // The tool of a killed agent locks the image until it has had a client.
            Client::open(left, "").await?;
        }
        command.args(options).arg("--socket").args([&short("cwd"), Path::new("--"), image]);
        let mut server =
            command.stderr(Stdio::piped()).kill_on_drop(true).spawn().map_err(missing)?;
        let connect = async {
            loop {
                match UnixStream::connect(&socket).await {
                    Err(_) if server.try_wait()?.is_none() => sleep(POLL).await,
                    stream => return stream,
                }
            }
        };
        let greeted = match timeout(LISTENS_WITHIN, connect).await? {
            Ok(stream) => {
                let peer = stream.peer_cred()?.pid().map(i32::cast_unsigned);
                if peer != server.id() {
                    return Err(io::Error::other("another process has replaced its socket"));
                }
                Client::open(stream, "").await
            }
            Err(error) => Err(error),
        };
        match greeted {
            Ok((client, _)) => Ok(Self { client, server }),
            Err(error) => {
                let output = timeout(LISTENS_WITHIN, server.wait_with_output()).await??;
                let printed = String::from_utf8_lossy(&output.stderr);
                Err(io::Error::other(format!("{error}; {}", printed.trim())))
            }
        }
    }

    /// Makes the writes durable, and waits until the image is released.
    pub async fn close(mut self) -> io::Result<()> {
        self.client.flush().await?;
        // It ends with its client.
        drop(self.client);
        self.server.wait_with_output().await.map(drop)
    }
}

/// An error unless this host can write images without a VM.
pub async fn check_image_tool() -> io::Result<()> {
    Command::new(TOOL).arg("--version").output().await.map(drop).map_err(missing)
}

fn missing(error: io::Error) -> io::Error {
    io::Error::other(format!("cannot run {TOOL}; install it: {error}"))
}
