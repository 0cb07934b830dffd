//! Both agents: the sessions that agents run, with the rest of an agent played.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{BoxStream, StreamExt, once};
use rackferry_dedup_index::{DomainId, DomainKey};
use rackferry_migrator::conn;
use rackferry_migrator::dscp::Dscp;
use rackferry_migrator::memory::{GuestMemory, MemoryFile};
use rackferry_migrator::pace::Pace;
use rackferry_migrator::precedence::Precedence;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::Placed;
use rackferry_migrator::source::{self, Command, Notice, SourceParts, SourceSpec};
use rackferry_migrator::target::{self, TargetOutcome, TargetParts, TargetSpec};
use rackferry_migrator::vm::{
    ArrivingVm, LeavingVm, Left, Perform, Performing, Sent, Stop, VmFailure,
};
use rackferry_migrator_protocol::session::source::Outcome;
use rackferry_model::MoveOptions;
use rackferry_tls::Admission;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use crate::figures::{Figures, Meter};
use crate::{HOSTS, Load, copy, qemu};

const KEY: DomainKey = DomainKey([7; 32]);
const SESSION: u64 = 2;
/// As agents have by default.
const INDEX: usize = 256 << 20;
const SCANS: usize = 32 << 20;
const QUEUE: usize = 64;
const AGAIN: Duration = Duration::from_millis(10);

fn rack(folder: &Path, host: usize) -> Arc<Rack> {
    let tls = Some(copy::tls(folder, host));
    Arc::new(Rack::new(host as u32 + 1, &KEY, INDEX, INDEX, tls).with_scans(SCANS, SCANS))
}

/// The source's QEMU.
#[derive(Debug)]
struct Leaving {
    folder: PathBuf,
    bytes: u64,
}

async fn connect(path: &Path) -> io::Result<UnixStream> {
    loop {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tokio::time::sleep(AGAIN).await
            }
            connected => return connected,
        }
    }
}

#[async_trait]
impl LeavingVm for Leaving {
    async fn perform(&self, _: Perform) -> Result<Performing, VmFailure> {
        let main = connect(&self.folder.join(qemu::STREAM))
            .await
            .map_err(|error| VmFailure::Hypervisor(error.to_string()))?;
        Ok(Performing {
            main,
            channels: Vec::new(),
            memory_bytes: self.bytes,
            awaits_ack: false,
            is_stopped: false,
        })
    }

    fn stops(&self) -> BoxStream<'static, Stop> {
        let path = self.folder.join(qemu::STOP);
        let stopped = async move {
            let mut stop = connect(&path).await.expect("the played QEMU listens");
            stop.read_u8().await.expect("it says when the VM stops");
            Stop::Seen
        };
        once(stopped).boxed()
    }

    async fn sent(&self) -> Option<Sent> {
        Some(Sent::Unknown)
    }

    async fn why_closed(&self) -> Option<String> {
        None
    }

    async fn allow_stop(&self, _: Left) -> Result<(), VmFailure> {
        Ok(())
    }

    async fn slow_down(&self) {}

    async fn moved_out(&self) -> Result<(), VmFailure> {
        Ok(())
    }

    async fn stays(&self, _: &AtomicBool) -> Result<(), VmFailure> {
        Ok(())
    }

    async fn downtime_ms(&self) -> Option<u64> {
        None
    }
}

/// The target's QEMU.
#[derive(Debug)]
struct Arriving {
    folder: PathBuf,
}

#[async_trait]
impl ArrivingVm for Arriving {
    async fn connect(&self) -> io::Result<UnixStream> {
        connect(&self.folder.join(qemu::INCOMING)).await
    }

    async fn loaded(&self) -> Result<(), VmFailure> {
        Ok(())
    }

    async fn finish(&self) -> Result<(), VmFailure> {
        Ok(())
    }

    async fn hangs(&self) {
        std::future::pending().await
    }

    async fn ends(&self) {}

    fn explain(&self, what: &str) -> String {
        what.to_owned()
    }
}

pub async fn source(folder: PathBuf, load: Load) -> Figures {
    let rack = rack(&folder, 0);
    let target_addr = copy::address(&folder).await;
    let pid = loop {
        match std::fs::read_to_string(folder.join(qemu::PID)) {
            Ok(pid) => break pid.parse().expect("a number"),
            Err(_) => tokio::time::sleep(AGAIN).await,
        }
    };
    let memory = MemoryFile::open_of_process(pid, qemu::MEMORY, load.bytes()).expect("memory");
    let memory = GuestMemory::from(memory);
    let pace = Arc::new(Pace::default());
    pace.set(load.limit * 125_000);
    let spec = SourceSpec {
        domain: Some(DomainId::SITE),
        has_devices: false,
        free_pages: Default::default(),
        written_disks: Vec::new(),
        session: SESSION,
        migration_id: "m-2".into(),
        generation: 1,
        crossing: 7,
        target_host: 2,
        target_name: HOSTS[1].into(),
        target_addr,
        options: MoveOptions {
            dedup: load.dedup,
            compress: load.compress,
            ..MoveOptions::default()
        },
        dscp: Dscp::default(),
    };
    let parts = SourceParts {
        pipelines: Vec::new(),
        seed: None,
        lender: None,
        last_look: None,
        finish_disks: None,
        vm: Arc::new(Leaving { folder, bytes: load.bytes() }),
        memory: Some(Arc::new(memory)),
        rack,
        pace,
        precedence: Precedence::default(),
        shut: Arc::default(),
        lane: None,
    };
    let (commands, queue) = mpsc::channel(QUEUE);
    let (notices, mut noticed) = mpsc::channel(QUEUE);
    tokio::spawn(async move {
        while let Some(notice) = noticed.recv().await {
            let command = match notice {
                Notice::AskSlot => Command::SlotGranted,
                Notice::AskCommit => Command::Decision { granted: true, reason: String::new() },
                _ => continue,
            };
            let _ = commands.send(command).await;
        }
    });
    let meter = Meter::begin();
    let report = source::run(spec, parts, std::future::pending(), queue, notices).await;
    assert_eq!(report.outcome, Outcome::Moved);
    meter.end(report.totals.wire_bytes, &report.totals.stages())
}

pub async fn target(folder: PathBuf, load: Load) -> Figures {
    let rack = rack(&folder, 1);
    let memory = Arc::new(GuestMemory::create("bench.there", load.bytes(), None).expect("memory"));
    let id = rack.store.add_memory(memory.clone());
    let listener = copy::listen(&folder).await;
    let (stream, _, ticket) = Admission::default().accept(&listener).await;
    let greeted = conn::greeting(stream, rack.tls.as_ref(), ticket).await;
    let (_, _peer, (reader, mut writer)) = greeted.expect("a source");
    conn::accept(&mut writer, 2).await.expect("it listens");
    let spec = TargetSpec {
        notes_early: true,
        has_devices: false,
        session: SESSION,
        migration_id: "m-2".into(),
        verify: false,
        placed: Some(Placed { memory, id }),
    };
    let vm = Arc::new(Arriving { folder });
    let parts = TargetParts {
        puller: None,
        vm,
        rack,
        precedence: Precedence::default(),
        lane: Default::default(),
        pipelines: Vec::new(),
    };
    let (_commands, queue) = mpsc::channel(QUEUE);
    let meter = Meter::begin();
    let (died, noted) = (std::future::pending(), async { Ok(()) });
    let report = target::run(spec, parts, (reader, writer), died, noted, async {}, queue).await;
    assert_eq!(report.outcome, TargetOutcome::Running);
    meter.end(0, &report.totals.stages())
}
