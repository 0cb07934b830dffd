//! Values that several procedures share.

use super::error::WireError;
use super::xdr::{Reader, Writer};

/// A domain as libvirt names it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Domain {
    /// Unique on its host.
    pub name: String,
    /// The domain keeps its UUID on every host that it moves to.
    pub uuid: [u8; 16],
    /// Another one with each start; -1 while it is off.
    pub id: i32,
}

impl Domain {
    /// The domain of this UUID, whether a host has it or not: libvirt finds domains by that alone.
    #[must_use]
    pub fn new(name: String, uuid: [u8; 16]) -> Self {
        Self { name, uuid, id: -1 }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, WireError> {
        Ok(Self { name: reader.string()?, uuid: reader.fixed()?, id: reader.i32()? })
    }

    pub(super) fn write(&self) -> Writer {
        Writer::default().string(&self.name).fixed(&self.uuid).i32(self.id)
    }
}

/// A network as libvirt names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    name: String,
    uuid: [u8; 16],
}

impl Named {
    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, WireError> {
        Ok(Self { name: reader.string()?, uuid: reader.fixed()? })
    }

    pub(super) fn write(&self) -> Writer {
        Writer::default().string(&self.name).fixed(&self.uuid)
    }
}

/// A value of a [`Parameter`].
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// Type 1.
    Int(i32),
    /// Type 2.
    Uint(u32),
    /// Type 3.
    Long(i64),
    /// Type 4.
    Ulong(u64),
    /// Type 5.
    Double(f64),
    /// Type 6.
    Bool(bool),
    /// Type 7.
    Text(String),
}

/// A setting or a figure with its name.
pub type Parameter = (String, Value);

/// More than any procedure takes or gives.
const PARAMETERS_MAX: usize = 1024;

impl Writer {
    pub(super) fn parameters(self, parameters: &[Parameter]) -> Self {
        let out = self.u32(parameters.len() as u32);
        parameters.iter().fold(out, |out, (name, value)| {
            let out = out.string(name);
            match value {
                Value::Int(value) => out.i32(1).i32(*value),
                Value::Uint(value) => out.i32(2).u32(*value),
                Value::Long(value) => out.i32(3).u64(value.cast_unsigned()),
                Value::Ulong(value) => out.i32(4).u64(*value),
                Value::Double(value) => out.i32(5).u64(value.to_bits()),
                Value::Bool(value) => out.i32(6).u32((*value).into()),
                Value::Text(value) => out.i32(7).string(value),
            }
        })
    }
}

pub(super) fn read_parameters(reader: &mut Reader<'_>) -> Result<Vec<Parameter>, WireError> {
    reader.list(PARAMETERS_MAX, |reader| {
        let name = reader.string()?;
        let value = match reader.i32()? {
            1 => Value::Int(reader.i32()?),
            2 => Value::Uint(reader.u32()?),
            3 => Value::Long(reader.u64()?.cast_signed()),
            4 => Value::Ulong(reader.u64()?),
            5 => Value::Double(f64::from_bits(reader.u64()?)),
            6 => Value::Bool(reader.u32()? != 0),
            7 => Value::Text(reader.string()?),
            value => {
                return Err(WireError::Unknown { what: "type of a value", value: value.into() });
            }
        };
        Ok((name, value))
    })
}

/// What a domain does, and since what.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DomainState {
    /// Its guest runs.
    Running,
    /// Its guest stands still.
    Paused(Reason),
    /// The domain has no QEMU.
    Off(Reason),
    /// Anything else: on its way down, or crashed.
    Other(i32),
}

/// Why a domain is in its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The domain is on its way to or from another host.
    Migration,
    /// Its operator has paused it.
    Operator,
    /// The domain was killed, or never came to run.
    NeverRan,
    Other(i32),
}

impl DomainState {
    /// Its guest has stopped itself: it sleeps, has crashed, or has met a fault.
    #[must_use]
    pub fn is_by_guest(self) -> bool {
        // Reason 0 is unknown.
        matches!(self, Self::Paused(Reason::Other(1..)) | Self::Other(_))
    }

    pub(super) fn of(state: i32, reason: i32) -> Self {
        match (state, reason) {
            // Running, or blocked on a resource.
            (1 | 2, _) => Self::Running,
            // 2: migration; 11: being started.
            (3, 2 | 11) => Self::Paused(Reason::Migration),
            // 1: by command; 7: it came so from a snapshot.
            (3, 1 | 7) => Self::Paused(Reason::Operator),
            (3, reason) => Self::Paused(Reason::Other(reason)),
            // 2: destroyed; 6: failed to start.
            (5, 2 | 6) => Self::Off(Reason::NeverRan),
            (5, 4) => Self::Off(Reason::Migration),
            (5, reason) => Self::Off(Reason::Other(reason)),
            (state, _) => Self::Other(state),
        }
    }
}

/// What libvirt tells of a domain unasked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub domain: Domain,
    pub what: Lifecycle,
}

/// What has happened to a domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifecycle {
    /// The domain was defined, or its definition was replaced.
    Defined,
    /// The domain has a QEMU.
    Started,
    /// Its guest stands still.
    Suspended,
    /// Its guest runs again.
    Resumed,
    /// Its QEMU is gone, because its guest has powered itself off.
    PoweredOff,
    /// Its QEMU is ending, because its guest or a signal has asked for that.
    ShutsDown,
    /// Its QEMU is gone, because the domain was destroyed, saved or migrated.
    Ended,
    /// Its QEMU is gone for another reason.
    Stopped,
    /// Anything else, by libvirt's number.
    Other(i32),
}

impl Event {
    /// The procedure that brings lifecycle events.
    pub const LIFECYCLE: i32 = 318;

    /// Reads a lifecycle event.
    pub fn read(payload: &[u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(payload);
        let _callback = reader.i32()?;
        let domain = Domain::read(&mut reader)?;
        let what = match (reader.i32()?, reader.i32()?) {
            (0, _) => Lifecycle::Defined,
            (2, _) => Lifecycle::Started,
            (3, _) => Lifecycle::Suspended,
            (4, _) => Lifecycle::Resumed,
            (5, 0) => Lifecycle::PoweredOff,
            (5, 1 | 3 | 4 | 6) => Lifecycle::Ended,
            (5, _) => Lifecycle::Stopped,
            (6, _) => Lifecycle::ShutsDown,
            (other, _) => Lifecycle::Other(other),
        };
        reader.end()?;
        Ok(Self { domain, what })
    }
}
