//! Procedures: each function makes a call that knows how its answer is read.

mod secrets;
pub mod snapshot;
pub mod storage;

use std::fmt;

use super::error::WireError;
use super::packet::Program;
use super::types::{Domain, DomainState, Named, Parameter, read_parameters};
use super::xdr::{Reader, Writer};
use crate::functions::{NOTE, NOTE_PREFIX};
use crate::needs::Cpu;

pub use secrets::{Secret, ceph_secret, iscsi_secret, secret, secret_value, volume_secret};

/// What one phase of a migration hands to the next one, which may be at the other host. libvirt's
/// own affair.
pub type Cookie = Vec<u8>;

/// More domains than a host has.
const DOMAINS_MAX: usize = 16 << 10;

/// A change is for the running domain, not for its definition.
const LIVE: u32 = 1;

/// A call with its arguments.
#[must_use]
pub struct Call<A> {
    /// The procedure's name, for messages.
    pub name: &'static str,
    /// Whom it is for.
    pub program: Program,
    pub procedure: i32,
    pub arguments: Vec<u8>,
    read: fn(&mut Reader<'_>) -> Result<A, WireError>,
}

impl<A> fmt::Debug for Call<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<A> Call<A> {
    /// Reads the answer.
    pub fn answer(&self, payload: &[u8]) -> Result<A, WireError> {
        let mut reader = Reader::new(payload);
        let answer = (self.read)(&mut reader)?;
        reader.end()?;
        Ok(answer)
    }
}

fn call<A>(
    name: &'static str,
    procedure: i32,
    arguments: Writer,
    read: fn(&mut Reader<'_>) -> Result<A, WireError>,
) -> Call<A> {
    Call { name, program: Program::Remote, procedure, arguments: arguments.finish(), read }
}

fn none() -> Writer {
    Writer::default()
}

fn nothing(_: &mut Reader<'_>) -> Result<(), WireError> {
    Ok(())
}

fn yes(reader: &mut Reader<'_>) -> Result<bool, WireError> {
    Ok(reader.i32()? != 0)
}

fn cookie(reader: &mut Reader<'_>) -> Result<Cookie, WireError> {
    reader.bytes().map(<[u8]>::to_vec)
}

/// The ways to say who one is; must come first. 0: none is asked for.
pub fn auth_list() -> Call<Vec<i32>> {
    call("AuthList", 66, none(), |r| r.list(20, Reader::i32))
}

/// Opens a driver, such as `qemu:///system`.
pub fn open(uri: &str) -> Call<()> {
    call("ConnectOpen", 1, none().some_string(Some(uri)).u32(0), nothing)
}

/// Announces the end of the connection.
pub fn close() -> Call<()> {
    call("ConnectClose", 2, none(), nothing)
}

/// Whether the daemon takes part in keepalive. From then on it asks, too.
pub fn supports_keep_alive() -> Call<bool> {
    call("ConnectSupportsFeature", 60, none().i32(10), yes)
}

/// The version of the QEMU that domains get: a million for the first number, a thousand for the
/// second.
pub fn qemu_version() -> Call<u64> {
    call("ConnectGetVersion", 4, none(), |r| r.u64())
}

/// The domains that have a QEMU.
pub fn list_active() -> Call<Vec<Domain>> {
    list(1)
}

/// The domains that are defined and have none.
pub fn list_inactive() -> Call<Vec<Domain>> {
    list(2)
}

fn list(which: u32) -> Call<Vec<Domain>> {
    // 1: a list is wanted, not its length alone.
    call("ConnectListAllDomains", 273, none().i32(1).u32(which), |r| {
        let domains = r.list(DOMAINS_MAX, Domain::read)?;
        let _number = r.u32()?;
        Ok(domains)
    })
}

/// The domain of this name.
pub fn lookup(name: &str) -> Call<Domain> {
    call("DomainLookupByName", 23, none().string(name), Domain::read)
}

/// What a domain does.
pub fn state(domain: &Domain) -> Call<DomainState> {
    let read = |r: &mut Reader<'_>| Ok(DomainState::of(r.i32()?, r.i32()?));
    call("DomainGetState", 212, domain.write().u32(0), read)
}

/// Whether libvirt waits for a domain's new QEMU to answer.
pub fn is_starting(domain: &Domain) -> Call<bool> {
    // 3: paused; 11: being started.
    call("DomainGetState", 212, domain.write().u32(0), |r| Ok((r.i32()?, r.i32()?) == (3, 11)))
}

/// A domain's XML as another host can take it.
pub fn migratable_xml(domain: &Domain) -> Call<String> {
    call("DomainGetXMLDesc", 14, domain.write().u32(8), |r| r.string())
}

/// A domain's XML with what it has on this host.
pub fn live_xml(domain: &Domain) -> Call<String> {
    call("DomainGetXMLDesc", 14, domain.write().u32(0), |r| r.string())
}

/// A domain's definition, passwords included, as another host can take it.
pub fn definition(domain: &Domain) -> Call<String> {
    const SECURE_INACTIVE_MIGRATABLE: u32 = 1 | 2 | 8;
    call("DomainGetXMLDesc", 14, domain.write().u32(SECURE_INACTIVE_MIGRATABLE), |r| r.string())
}

/// Defines a domain, or replaces its definition.
pub fn define(xml: &str) -> Call<Domain> {
    call("DomainDefineXMLFlags", 350, none().string(xml).u32(0), Domain::read)
}

/// Starts a domain that is shut off.
pub fn start(domain: &Domain) -> Call<()> {
    call("DomainCreate", 9, domain.write(), nothing)
}

/// Gives a running domain a device; its definition stays as it is.
pub fn attach(domain: &Domain, device: &str) -> Call<()> {
    call("DomainAttachDeviceFlags", 160, domain.write().string(device).u32(LIVE), nothing)
}

/// Asks the guest of a running domain to release a device. The answer comes after at most 5 s,
/// whether or not it has.
pub fn detach(domain: &Domain, device: &str) -> Call<()> {
    call("DomainDetachDeviceFlags", 161, domain.write().string(device).u32(LIVE), nothing)
}

/// Passes on a line of `Qmp::through`, and gives QEMU's answer. It marks the domain as tainted.
pub fn monitor(domain: &Domain, command: &str) -> Call<String> {
    let arguments = domain.write().string(command).u32(0);
    let call = call("DomainMonitorCommand", 1, arguments, |r| r.string());
    Call { program: Program::Qemu, ..call }
}

/// [`monitor`] with a descriptor for QEMU. libvirt has it since 8.2.
pub fn monitor_with_file(domain: &Domain, command: &str) -> Call<String> {
    Call { name: "DomainMonitorCommandWithFiles", procedure: 7, ..monitor(domain, command) }
}

/// Replaces or removes the [note](crate::functions::note) of a running domain.
pub fn set_note(domain: &Domain, note: Option<&str>) -> Call<()> {
    const ELEMENT: i32 = 2;
    let arguments = domain.write().i32(ELEMENT).some_string(note);
    let arguments = arguments.some_string(Some(NOTE_PREFIX)).some_string(Some(NOTE)).u32(LIVE);
    call("DomainSetMetadata", 264, arguments, nothing)
}

/// Whether a domain is defined, and not only running.
pub fn is_persistent(domain: &Domain) -> Call<bool> {
    call("DomainIsPersistent", 151, domain.write(), yes)
}

/// Whether a domain starts with its host.
pub fn autostart(domain: &Domain) -> Call<bool> {
    call("DomainGetAutostart", 15, domain.write(), yes)
}

/// Has a domain start with its host, or not.
pub fn set_autostart(domain: &Domain, on: bool) -> Call<()> {
    call("DomainSetAutostart", 29, domain.write().i32(on.into()), nothing)
}

/// Pauses a domain. libvirt allows that during a migration.
pub fn suspend(domain: &Domain) -> Call<()> {
    call("DomainSuspend", 34, domain.write(), nothing)
}

/// Lets a paused domain run.
pub fn resume(domain: &Domain) -> Call<()> {
    call("DomainResume", 28, domain.write(), nothing)
}

/// Kills a domain's QEMU.
pub fn destroy(domain: &Domain) -> Call<()> {
    call("DomainDestroy", 12, domain.write(), nothing)
}

/// Removes a domain's definition. Its UEFI variables stay, for they may be another host's too. Its
/// TPM's state and checkpoints go, as after libvirt's own migration.
pub fn undefine(domain: &Domain) -> Call<()> {
    undefine_with(domain, 0)
}

fn undefine_with(domain: &Domain, more: u32) -> Call<()> {
    const KEEP_NVRAM: u32 = 8;
    const CHECKPOINTS_METADATA: u32 = 16;
    let flags = KEEP_NVRAM | CHECKPOINTS_METADATA | more;
    call("DomainUndefineFlags", 231, domain.write().u32(flags), nothing)
}

/// Figures of a domain's memory, for the sake of the wait: libvirt answers when nobody else changes
/// the domain.
pub fn memory_statistics(domain: &Domain) -> Call<()> {
    let read = |r: &mut Reader<'_>| r.list(1024, |r| Ok((r.i32()?, r.u64()?))).map(drop);
    call("DomainMemoryStats", 159, domain.write().u32(16).u32(0), read)
}

/// Figures of the job under way. The first number is 0 if there is none.
pub fn job_statistics(domain: &Domain) -> Call<(i32, Vec<Parameter>)> {
    let read = |r: &mut Reader<'_>| Ok((r.i32()?, read_parameters(r)?));
    call("DomainGetJobStats", 298, domain.write().u32(0), read)
}

/// How long a domain may be stopped by its migration.
pub fn set_max_downtime(domain: &Domain, millis: u64) -> Call<()> {
    call("DomainMigrateSetMaxDowntime", 166, domain.write().u64(millis).u32(0), nothing)
}

/// What [`set_max_downtime`] has set, or QEMU's default.
pub fn max_downtime(domain: &Domain) -> Call<u64> {
    call("DomainMigrateGetMaxDowntime", 387, domain.write().u32(0), |r| r.u64())
}

/// Takes a migration back.
pub fn abort_job(domain: &Domain) -> Call<()> {
    call("DomainAbortJob", 164, domain.write(), nothing)
}

/// Whether the host's QEMU can make a CPU: 0 if it cannot. `explains`: that is an error then, which
/// names what is missing.
pub fn compare_cpu(cpu: &Cpu, explains: bool) -> Call<i32> {
    let what = [&cpu.emulator, &cpu.arch, &cpu.machine, &cpu.kind];
    let arguments = what.into_iter().fold(none(), |arguments, text| {
        arguments.some_string(Some(text.as_str()).filter(|text| !text.is_empty()))
    });
    let arguments = arguments.string(&cpu.xml).u32(explains.into());
    call("ConnectCompareHypervisorCPU", 393, arguments, |r| r.i32())
}

/// The network of this name.
pub fn network(name: &str) -> Call<Named> {
    call("NetworkLookupByName", 46, none().string(name), Named::read)
}

/// The networks that are active.
pub fn active_networks() -> Call<Vec<Named>> {
    call("ConnectListAllNetworks", 283, none().i32(1).u32(2), |r| {
        let networks = r.list(DOMAINS_MAX, Named::read)?;
        let _number = r.u32()?;
        Ok(networks)
    })
}

pub fn network_xml(network: &Named) -> Call<String> {
    call("NetworkGetXMLDesc", 43, network.write().u32(0), |r| r.string())
}

/// Whether a network is active.
pub fn is_network_active(network: &Named) -> Call<bool> {
    call("NetworkIsActive", 152, network.write(), yes)
}

/// The network filter of this name.
pub fn filter(name: &str) -> Call<Named> {
    call("NWFilterLookupByName", 175, none().string(name), Named::read)
}

/// The domain of this UUID.
pub fn lookup_by_uuid(uuid: [u8; 16]) -> Call<Domain> {
    call("DomainLookupByUUID", 24, none().fixed(&uuid), Domain::read)
}

/// Whether a domain that is shut off goes on from saved memory at its next start.
pub fn has_saved_memory(domain: &Domain) -> Call<bool> {
    call("DomainHasManagedSaveImage", 183, domain.write().u32(0), yes)
}

/// How many snapshots of a domain libvirt knows.
pub fn snapshots(domain: &Domain) -> Call<u32> {
    call("DomainSnapshotNum", 187, domain.write().u32(0), |r| r.u32())
}

/// The names of a domain's checkpoints: its next backup begins with the last of them.
pub fn checkpoints(domain: &Domain) -> Call<Vec<String>> {
    // 1: a list is wanted, not its length alone.
    call("DomainListAllCheckpoints", 413, domain.write().i32(1).u32(0), |r| {
        let names = r.list(DOMAINS_MAX, |r| {
            let name = r.string()?;
            Domain::read(r).map(|_| name)
        })?;
        let _number = r.u32()?;
        Ok(names)
    })
}

/// Asks for lifecycle events of all domains; the callback's number.
pub fn subscribe() -> Call<i32> {
    call("ConnectDomainEventCallbackRegisterAny", 316, none().i32(0).u32(0), |r| r.i32())
}

/// First phase, at the source: locks the domain, and gives its XML.
pub fn begin(domain: &Domain, parameters: &[Parameter], flags: u32) -> Call<(Cookie, String)> {
    let read = |r: &mut Reader<'_>| Ok((cookie(r)?, r.string()?));
    call("DomainMigrateBegin3Params", 302, domain.write().parameters(parameters).u32(flags), read)
}

/// Second phase, at the target: starts a QEMU that waits for the stream.
pub fn prepare(
    parameters: &[Parameter],
    from: &[u8],
    flags: u32,
) -> Call<(Cookie, Option<String>)> {
    let read = |r: &mut Reader<'_>| Ok((cookie(r)?, r.option(Reader::string)?));
    let arguments = none().parameters(parameters).bytes(from).u32(flags);
    call("DomainMigratePrepare3Params", 303, arguments, read)
}

/// Third phase, at the source: sends the stream. Answered when the domain is stopped for good.
pub fn perform(domain: &Domain, parameters: &[Parameter], from: &[u8], flags: u32) -> Call<Cookie> {
    let arguments = domain.write().some_string(None).parameters(parameters);
    call("DomainMigratePerform3Params", 305, arguments.bytes(from).u32(flags), cookie)
}

/// Fourth phase, at the target: lets the domain run, or kills it.
pub fn finish(
    name: &Parameter,
    from: &[u8],
    flags: u32,
    cancelled: bool,
) -> Call<(Domain, Cookie)> {
    let read = |r: &mut Reader<'_>| Ok((Domain::read(r)?, cookie(r)?));
    let arguments = none().parameters(std::slice::from_ref(name)).bytes(from);
    let arguments = arguments.u32(flags).i32(cancelled.into());
    call("DomainMigrateFinish3Params", 306, arguments, read)
}

/// Last phase, at the source: ends the domain there, or lets it run again.
pub fn confirm(domain: &Domain, from: &[u8], flags: u32, cancelled: bool) -> Call<()> {
    let arguments = domain.write().parameters(&[]).bytes(from).u32(flags).i32(cancelled.into());
    call("DomainMigrateConfirm3Params", 307, arguments, nothing)
}
