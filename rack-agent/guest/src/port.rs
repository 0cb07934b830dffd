//! The port to the host, whose end is connected only now and then.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use rackferry_model::control::{GROUP_PORT, GROUP_VMS_MAX, GUEST_TEXT_MAX, GuestReport};

use crate::daemon::Event;
use crate::log;

/// A full table whose every byte is escaped, with names.
const LINE_MAX: u64 = (GROUP_VMS_MAX * GUEST_TEXT_MAX * 3) as u64;
/// A port without a host reads as its end at once, so it is read again after this time.
const LOOK_IDLE: Duration = Duration::from_millis(500);
/// The port is read again after this time for [`BUSY_FOR`] after a line: the host changes in the
/// middle of a suspension.
const LOOK_BUSY: Duration = Duration::from_millis(50);
const BUSY_FOR: Duration = Duration::from_secs(60);

/// The way to the host. Writes block while it is away, so only the newest report waits.
#[derive(Default)]
pub struct Reports {
    outgoing: Mutex<Outgoing>,
    changed: Condvar,
}

#[derive(Default)]
struct Outgoing {
    port: Option<Arc<File>>,
    report: Option<GuestReport>,
}

impl Reports {
    /// Sends a report, if the host is there. It asks again if not.
    pub fn send(&self, report: &GuestReport) {
        self.outgoing().report = Some(report.clone());
        self.changed.notify_one();
    }

    fn outgoing(&self) -> MutexGuard<'_, Outgoing> {
        self.outgoing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) {
        loop {
            let waited = self.changed.wait_while(self.outgoing(), |out| out.report.is_none());
            let mut outgoing = waited.unwrap_or_else(PoisonError::into_inner);
            let port = outgoing.port.clone();
            let report = outgoing.report.take();
            drop(outgoing);
            if let (Some(port), Ok(line)) = (port, serde_json::to_string(&report)) {
                let _ = (&*port).write_all((line + "\n").as_bytes());
            }
        }
    }
}

/// Starts the threads of the port: this one, or else the one of [`GROUP_PORT`].
pub fn serve(path: Option<PathBuf>, events: SyncSender<Event>) -> Arc<Reports> {
    let reports = Arc::new(Reports::default());
    let writer = Arc::clone(&reports);
    let reader = Arc::clone(&reports);
    spawn(move || writer.write());
    spawn(move || {
        let mut heard = Instant::now();
        let mut complaint = String::new();
        loop {
            let read = open(path.as_deref()).and_then(|(port, is_device)| {
                let port = Arc::new(port);
                reader.outgoing().port = Some(Arc::clone(&port));
                loop {
                    read_orders(&*port, &events, &mut heard)?;
                    // A device can be open only once, and stays the same for the next host.
                    if !is_device {
                        return Ok(());
                    }
                    pause(heard);
                }
            });
            reader.outgoing().port = None;
            if let Some(why) = read.err().map(|why| why.to_string()).filter(|why| *why != complaint)
            {
                log(format_args!("waiting for the port: {why}"));
                complaint = why;
            }
            pause(heard);
        }
    });
    reports
}

fn pause(heard: Instant) {
    sleep(if heard.elapsed() < BUSY_FOR { LOOK_BUSY } else { LOOK_IDLE });
}

/// The port, and whether it is a device.
fn open(path: Option<&Path>) -> io::Result<(File, bool)> {
    let path = path.map_or_else(find, |path| Ok(path.to_owned()))?;
    let open = || {
        let kind = fs::metadata(&path)?.file_type();
        if kind.is_socket() {
            Ok((OwnedFd::from(UnixStream::connect(&path)?).into(), false))
        } else if kind.is_char_device() {
            Ok((File::options().read(true).write(true).open(&path)?, true))
        } else {
            Err(io::Error::other("it is neither a device nor a socket"))
        }
    };
    open().map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
}

/// By sysfs: small guests have no udev.
fn find() -> io::Result<PathBuf> {
    let mut ports = fs::read_dir("/sys/class/virtio-ports").into_iter().flatten().flatten();
    let is_ours = |name: String| name.trim_end() == GROUP_PORT;
    let port = ports.find(|port| fs::read_to_string(port.path().join("name")).is_ok_and(is_ours));
    port.map(|port| Path::new("/dev").join(port.file_name())).ok_or_else(|| {
        io::Error::other(format!(
            "there is no {GROUP_PORT}: set group_port = true in the VM's spec"
        ))
    })
}

/// Reads until the host goes. A line that is cut short or not understood is dropped: orders are
/// repeated.
fn read_orders(port: impl Read, events: &SyncSender<Event>, heard: &mut Instant) -> io::Result<()> {
    let mut port = BufReader::new(port);
    loop {
        let mut line = Vec::new();
        if port.by_ref().take(LINE_MAX).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        *heard = Instant::now();
        match serde_json::from_slice(&line) {
            Ok(order) => drop(events.send(Event::Order(order))),
            Err(_) if line.trim_ascii().is_empty() => {}
            Err(error) => log(format_args!("a line of the host is ignored: {error}")),
        }
    }
}
