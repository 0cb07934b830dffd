//! An image that a `qemu-nbd` of its own has open for reading. It asks for no lock, but
//! Ceph locks some images for every read: [`Layer::all_of`](super::Layer::all_of) refuses those.

use std::io::{self, PipeWriter};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Stdio;
use std::time::Duration;

use command_fds::{CommandFdExt, FdMapping};
use rackferry_dedup_index::{PAGE_SIZE, Page};
use rackferry_libvirt::disks::Remote;
use rackferry_migrator::nbd::Client;
use tokio::io::AsyncReadExt;
use tokio::process::Child;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use tracing::warn;

use super::{Login, options};

/// Runs the program with a listener at descriptor 3, and ends it when the pipe at descriptor 4
/// closes. So it gives the image up in good order even if the agent is killed. `qemu-nbd` forgets a
/// signal that comes while it opens its image, so the signal is repeated, and after 30 s it is killed.
const LAUNCH: &str = r#"(read -r _ <&4; left=150
while [ $((left -= 1)) -gt 0 ]; do kill -TERM $$ || exit; sleep 0.2; done
kill -KILL $$) >/dev/null 2>&1 3<&- &
LISTEN_PID=$$ LISTEN_FDS=1 exec "$@""#;
/// The program closes its image within this time, or is killed.
const CLOSED_WITHIN: Duration = Duration::from_secs(3);
/// So many of the program's last bytes of complaints are kept.
const COMPLAINT_BYTES: usize = 2048;
/// Blocks are read in one request if they are at most so far apart: a request of 64 KiB costs as
/// much CPU time as one of 4 KiB.
const NEAR_BLOCKS: u32 = 16;

/// Why an image was not opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The reader cannot try, which says nothing about QEMU.
    #[error("{0}")]
    NotTried(String),
    /// The words of QEMU's block layer.
    #[error("{0}")]
    Refused(String),
    /// The time limit has passed.
    #[error("its storage does not answer within {0:?}")]
    Silent(Duration),
}

/// Dropping it closes the image in the background.
pub struct Reader {
    client: Client,
    bytes: u64,
    program: Program,
}

/// The program is told to end when this is dropped.
struct Program {
    lifeline: (PipeWriter, oneshot::Sender<()>),
    /// Gives the program's complaints when it has ended.
    ended: JoinHandle<String>,
}

impl Reader {
    /// Opens the image alone, without its bases. A qcow2 image reads as its guest sees it, unless
    /// it is encrypted or in a slice; all others read as they are stored. Cancel safe.
    pub async fn open(remote: &Remote, login: &Login, within: Duration) -> Result<Self, OpenError> {
        let name = options::file_name(remote, login.key.is_some()).map_err(OpenError::NotTried)?;
        let started = Program::start(name, login).await;
        let (program, socket) = started
            .map_err(|error| OpenError::NotTried(format!("cannot run qemu-nbd: {error}")))?;
        match timeout(within, Client::open(socket, "")).await {
            Ok(Ok((client, bytes))) => Ok(Self { client, bytes, program }),
            Ok(Err(error)) => Err(failure(&program.end().await, &error)),
            Err(_) => Err(OpenError::Silent(within)),
        }
    }

    /// The size of the image.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Has no time limit. After an error or a cancel, the reader is of no further use.
    pub async fn read_at(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.client.read_at(offset, bytes).await
    }

    /// Reads a block for each of the ascending numbers, in runs. It is like [`Self::read_at`]
    /// otherwise.
    pub async fn read(&mut self, numbers: &[u32], blocks: &mut [Page]) -> io::Result<()> {
        let runs = in_runs(numbers);
        if runs == numbers {
            return self.client.read(numbers, blocks).await;
        }
        let mut read = vec![[0; PAGE_SIZE]; runs.len()];
        self.client.read(&runs, &mut read).await?;
        for (number, block) in numbers.iter().zip(blocks) {
            let at = runs.binary_search(number);
            *block = read[at.map_err(|_| io::Error::other("the blocks are out of order"))?];
        }
        Ok(())
    }

    /// Returns when the program has ended.
    pub async fn close(self) {
        drop(self.client);
        self.program.end().await;
    }
}

/// The numbers, each once, with the small gaps between them filled.
fn in_runs(numbers: &[u32]) -> Vec<u32> {
    let runs = numbers.chunk_by(|one, next| next.saturating_sub(*one) <= NEAR_BLOCKS);
    runs.flat_map(|run| run[0]..=run[run.len() - 1]).collect()
}

fn failure(complaints: &str, error: &io::Error) -> OpenError {
    let Some(said) = complaints.lines().rev().find_map(|line| line.strip_prefix("qemu-nbd: "))
    else {
        let why = complaints.lines().next_back().map_or_else(|| error.to_string(), str::to_owned);
        return OpenError::NotTried(format!("cannot run qemu-nbd (package qemu-utils): {why}"));
    };
    // The program repeats the whole description of the image first.
    OpenError::Refused(said.rsplit_once("}': ").map_or(said, |(_, why)| why).to_owned())
}

impl Program {
    async fn start(name: String, login: &Login) -> io::Result<(Self, tokio::net::UnixStream)> {
        let (listener, socket) = spawn_blocking(connected).await??;
        let (watched, pipe) = io::pipe()?;
        let mut command = login.command("sh")?;
        command.args(["-c", LAUNCH, "sh", "qemu-nbd", "--read-only", "--cache=none"]);
        if login.key.is_some() {
            let key = options::KEY;
            command.arg(format!("--object=secret,id={key},format=base64,file=/proc/self/fd/0"));
        }
        command.arg(name).stdout(Stdio::null()).process_group(0);
        let descriptors = vec![
            FdMapping { parent_fd: listener.into(), child_fd: 3 },
            FdMapping { parent_fd: watched.into(), child_fd: 4 },
        ];
        command.as_std_mut().fd_mappings(descriptors).map_err(io::Error::other)?;
        let (wanted, unwanted) = oneshot::channel();
        let ended = tokio::spawn(attend(command.spawn()?, unwanted));
        Ok((Self { lifeline: (pipe, wanted), ended }, tokio::net::UnixStream::from_std(socket)?))
    }

    async fn end(self) -> String {
        drop(self.lifeline);
        self.ended.await.unwrap_or_else(|error| error.to_string())
    }
}

/// A listener without a name, with the only connection that it can ever have. Blocks.
fn connected() -> io::Result<(UnixListener, UnixStream)> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let folder = tempfile::Builder::new().permissions(private).tempdir()?;
    let path = folder.path().join("nbd");
    let listener = UnixListener::bind(&path)?;
    let socket = UnixStream::connect(&path)?;
    socket.set_nonblocking(true)?;
    folder.close()?;
    Ok((listener, socket))
}

/// Collects the program's complaints until it ends, and kills it if it outstays its reader.
async fn attend(mut child: Child, unwanted: oneshot::Receiver<()>) -> String {
    let mut complaints = Vec::new();
    let mut errors = child.stderr.take();
    let ends = async {
        while let Some(errors) = &mut errors
            && errors.read_buf(&mut complaints).await.is_ok_and(|bytes| bytes > 0)
        {
            complaints.drain(..complaints.len().saturating_sub(COMPLAINT_BYTES));
        }
        child.wait().await.is_ok()
    };
    let outstays = async {
        let _closed = unwanted.await;
        tokio::time::sleep(CLOSED_WITHIN).await;
    };
    let has_ended = tokio::select! { has_ended = ends => has_ended, () = outstays => false };
    if !has_ended && let Err(error) = child.kill().await {
        warn!(%error, "cannot end the reader of a network disk");
    }
    String::from_utf8_lossy(&complaints).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_blocks_are_read_as_one_run() {
        assert_eq!(in_runs(&[1, 1, 4, 21, 22, 100]), [1, 2, 3, 4, 21, 22, 100]);
        assert_eq!(in_runs(&[0, 16]).len(), 17);
    }

    #[test]
    fn a_program_that_forgets_the_first_signal_still_ends_in_good_order() {
        use std::io::Read;
        use std::os::unix::process::{CommandExt, ExitStatusExt};

        let forgets = "trap 'trap - TERM' TERM; echo; for _ in $(seq 600); do sleep 0.1; done";
        let (watched, lifeline) = io::pipe().unwrap();
        let mut command = std::process::Command::new("sh");
        command.args(["-c", LAUNCH, "sh", "sh", "-c", forgets]).stdout(Stdio::piped());
        command.fd_mappings(vec![FdMapping { parent_fd: watched.into(), child_fd: 4 }]).unwrap();
        let mut program = command.process_group(0).spawn().unwrap();
        program.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        drop(lifeline);
        assert_eq!(program.wait().unwrap().signal(), Some(nix::libc::SIGTERM));
    }

    #[test]
    fn only_the_programs_own_word_is_a_refusal() {
        let told = |said: &str| format!("{:?}", failure(said, &io::Error::other("closed")));
        let refused = "noise\nqemu-nbd: Failed to blk_new_open 'json:{\"a\":{}}': no image: db\n";
        assert_eq!(told(refused), r#"Refused("no image: db")"#);
        assert!(told("sh: 2: exec: qemu-nbd: not found\n").starts_with("NotTried"));
        assert!(told("").contains("closed"));
    }
}
