//! Drivers for the managers of a site's VMs. They translate calls, and decide nothing.

pub mod nova;
mod program;

use std::collections::BTreeSet;

use rackferry_model::HostName;
use rackferry_model::manager::{
    ListScope, Listing, ManagedVm, ManagerAnswer, ManagerCall, ManagerError, VmStatus,
};
use rackferry_model::name::is_received_name;
use rackferry_model::rules::RuleBook;

pub use program::Program;

/// The most bytes of one answer.
const ANSWER_BYTES: u64 = 64 << 20;
/// Texts of a manager become part of records.
const TEXT_CHARS: usize = 600;
/// A VM's latest migrations are part of a record, too.
const MIGRATIONS: usize = 20;
const MEMORY_BYTES: u64 = 1 << 46;

pub type Result<T> = std::result::Result<T, ManagerError>;

/// All calls block, and have a time limit.
pub trait Manager: Send + Sync {
    fn list(&self, scope: &ListScope) -> Result<Listing>;
    fn disable(&self, host: &HostName, disabled: bool) -> Result<()>;
    /// Returns once the manager has taken the request.
    fn start(&self, uuid: &str, source: &HostName, target: &HostName) -> Result<()>;
    fn status(&self, uuid: &str) -> Result<VmStatus>;
    fn cancel(&self, uuid: &str, migration: &str) -> Result<()>;

    /// Where the VMs of these hosts may go.
    fn rules(&self, _hosts: &[HostName]) -> Result<RuleBook> {
        Ok(RuleBook::default())
    }

    /// Like `start`, but the manager chooses the target. None, and no request, if it could choose
    /// one that is not among `hosts`.
    fn start_among(
        &self,
        _uuid: &str,
        _source: &HostName,
        _hosts: &[HostName],
    ) -> Option<Result<()>> {
        None
    }
}

/// Makes a call, and checks its answer.
pub fn call(manager: &dyn Manager, call: &ManagerCall) -> Result<ManagerAnswer> {
    let done = |()| ManagerAnswer::Done;
    let answer = match call {
        ManagerCall::List(scope) => manager.list(scope).and_then(checked_listing),
        ManagerCall::Disable { host, disabled } => manager.disable(host, *disabled).map(done),
        ManagerCall::Start { uuid, source, target, or_any_of } => {
            match or_any_of.first().and_then(|_| manager.start_among(uuid, source, or_any_of)) {
                Some(answer) => answer.map(|()| ManagerAnswer::Chooses),
                None => manager.start(uuid, source, target).map(done),
            }
        }
        ManagerCall::Rules { hosts } => manager.rules(hosts).map(ManagerAnswer::Rules),
        ManagerCall::Status { uuid } => {
            manager.status(uuid).and_then(|status| checked_status(uuid, status))
        }
        ManagerCall::Cancel { uuid, migration } => manager.cancel(uuid, migration).map(done),
    };
    answer.map_err(|error| match error {
        ManagerError::Refused(why) => ManagerError::Refused(line(&why)),
        ManagerError::Unmovable(why) => ManagerError::Unmovable(line(&why)),
        ManagerError::Unavailable(why) => ManagerError::Unavailable(line(&why)),
        ManagerError::Apart(why) => ManagerError::Apart(line(&why)),
        ManagerError::Unknown(why) => ManagerError::Unknown(line(&why)),
    })
}

fn line(text: &str) -> String {
    text.trim().chars().map(|c| if c.is_control() { ' ' } else { c }).take(TEXT_CHARS).collect()
}

fn require(holds: bool, what: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(ManagerError::Unknown(format!("its answer has {}", what()))) }
}

fn check_name(name: &str) -> Result<()> {
    require(is_received_name(name), || format!("the invalid name or id {name:?}"))
}

fn check_vm(vm: &mut ManagedVm) -> Result<()> {
    [vm.name.as_str(), &vm.uuid, vm.host.as_str()].into_iter().try_for_each(check_name)?;
    vm.uuid.make_ascii_lowercase();
    vm.project.take_if(|project| project.is_empty());
    vm.project.as_deref().map_or(Ok(()), check_name)?;
    vm.advice = line(&vm.advice);
    require(vm.memory_bytes <= MEMORY_BYTES, || {
        format!("an impossible memory_bytes for {}", vm.name)
    })
}

fn checked_listing(mut listing: Listing) -> Result<ManagerAnswer> {
    listing.hosts.iter().try_for_each(|host| check_name(host.name.as_str()))?;
    listing
        .hosts
        .iter()
        .flat_map(|host| host.arriving.iter().chain(&host.leaving))
        .try_for_each(|vm| check_name(vm.as_str()))?;
    listing.vms.iter_mut().try_for_each(check_vm)?;
    let mut names = BTreeSet::new();
    let mut uuids = BTreeSet::new();
    for vm in &listing.vms {
        require(names.insert(&vm.name) && uuids.insert(&vm.uuid), || {
            format!("the name or UUID of {} twice", vm.name)
        })?;
    }
    Ok(ManagerAnswer::Listing(listing))
}

fn checked_status(uuid: &str, mut status: VmStatus) -> Result<ManagerAnswer> {
    if let Some(vm) = &mut status.vm {
        check_vm(vm)?;
        require(vm.uuid == uuid, || format!("VM {} instead of {uuid}", vm.uuid))?;
    }
    status.migrations.drain(..status.migrations.len().saturating_sub(MIGRATIONS));
    for migration in &mut status.migrations {
        check_name(&migration.id)?;
        migration.reason = line(&migration.reason);
    }
    Ok(ManagerAnswer::Status(status))
}
