//! An open device with everything registered on it, kept in one place so that it can be released:
//! the kernel delays a removal until the last handle is closed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_migrator::rack::{Member, Rack};
use rackferry_rdma::{Device, Domain, Export, Landing, Memory, RdmaError, Region, Which};
use tokio::runtime::Handle;

use super::Settings;
use super::reader::Reader;

/// An open device.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) device: Device,
    /// What neighbours read by.
    pub(super) export: Domain<Export>,
    pub(super) arena: Region<Export>,
    /// What this host reads by.
    pub(super) landing: Domain<Landing>,
    pub(super) ring: Region<Landing>,
    readers: Mutex<HashMap<u32, Arc<Reader>>>,
    /// A round may be the first to read from a neighbour, and the link must not inherit its priority.
    runtime: Handle,
}

/// Why there is no device.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error(transparent)]
    Rdma(#[from] RdmaError),
    #[error("cannot create the arena: {0}")]
    Memory(#[from] rackferry_migrator::memory::MemoryError),
}

impl Opened {
    /// Opens the device and registers all memory: blocks for about a second per GiB. Must be called
    /// within a runtime.
    pub(super) fn open(
        settings: &Settings,
        address: IpAddr,
        rack: &Rack,
    ) -> Result<Self, OpenError> {
        let traffic_class = settings.dscp << 2;
        let device = match &settings.device {
            Some(name) => Device::open(&Which::Named(name.clone()), traffic_class)?,
            None => Device::open(&Which::At(address), traffic_class)
                .or_else(|_| Device::open(&Which::Any, traffic_class))?,
        };
        let export = device.domain()?;
        let landing = device.domain()?;
        let arena = Region::of_file(&export, rack.store.arena_memory()?.as_fd())?;
        let ring = Region::register(&landing, Memory::new(settings.landing_pages())?)?;
        let (readers, runtime) = (Mutex::default(), Handle::current());
        Ok(Self { device, export, arena, landing, ring, readers, runtime })
    }

    /// What this host reads from a neighbour.
    pub(super) fn reader(&self, rack: &Rack, holder: &Member) -> Arc<Reader> {
        let mut readers = self.readers.lock();
        match readers.get(&holder.id.0) {
            Some(reader) if reader.is_of(holder) => reader.clone(),
            _ => {
                // Those of hosts that have left the rack would call them for ever.
                readers.retain(|host, _| rack.name_of(*host).is_some());
                let _context = self.runtime.enter();
                let reader = Arc::new(Reader::new(rack, holder));
                readers.insert(holder.id.0, reader.clone());
                reader
            }
        }
    }

    /// Queue pairs that read from neighbours.
    pub(super) fn fetching(&self) -> usize {
        let readers = self.readers.lock();
        readers.values().filter(|reader| reader.is_connected()).count()
    }
}
