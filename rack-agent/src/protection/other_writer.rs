//! A backup's last look at its block devices before it seals them (decision 152). Planning their
//! rollback takes long, and somebody may start the VM elsewhere meanwhile.

use std::io;

use anyhow::{Context, Result, ensure};
use rackferry_agent_core::protection::rollback::Seals;
use rackferry_migrator::replication::Rollback;
use tokio::task::spawn_blocking;

use super::session::Session;
use crate::vm::{ReplicaNote, SharedDevice};

/// Somebody else has used the devices, so they must stay as they are.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Used {
    #[error("another host runs the VM")]
    RunsElsewhere,
    #[error("its block devices have changed during the failover, perhaps by another QEMU")]
    Written,
}

/// Notes the digests of the first plans, which those of later attempts and agents must match.
pub async fn note(session: &Session, digests: Vec<String>) -> Result<()> {
    let add = |note: &mut ReplicaNote| {
        for (device, digest) in note.devices.iter_mut().zip(&digests) {
            device.planned.get_or_insert_with(|| digest.clone());
        }
    };
    session.change_note(add).await
}

/// Fails with [`Used`] if the plans must not be carried out. `has_begun`: an earlier attempt may
/// have written to the devices.
pub async fn ensure_none(
    session: &Session,
    devices: Vec<SharedDevice>,
    mut plans: Vec<Rollback>,
    has_begun: bool,
) -> Result<Vec<Rollback>> {
    let look = move || io::Result::Ok((look(&devices, &mut plans, has_begun)?, plans));
    let (found, plans) = spawn_blocking(look).await?.context("cannot read its block devices")?;
    ensure!(found != Found::Written, Used::Written);
    ensure!(found == Found::Torn || !session.wanted().runs_elsewhere, Used::RunsElsewhere);
    Ok(plans)
}

#[derive(Debug, PartialEq, Eq)]
enum Found {
    /// The devices may be rolled back in part, and only the rest of that makes them whole.
    Torn,
    /// They are as the first plans found them, or equal to their copies.
    AsLeft,
    Written,
}

/// Blocks.
fn look(devices: &[SharedDevice], plans: &mut [Rollback], has_begun: bool) -> io::Result<Found> {
    if has_begun {
        let seals = plans.iter_mut().filter_map(|plan| plan.has_seal().transpose());
        if Seals::of(&seals.collect::<io::Result<Vec<_>>>()?) != Seals::None {
            return Ok(Found::Torn);
        }
    }
    for (device, plan) in devices.iter().zip(plans) {
        let is_new = device.planned.as_ref().is_some_and(|first| *first != plan.digest());
        if is_new && plan.bytes() > 0 || plan.is_outdated()? {
            return Ok(Found::Written);
        }
    }
    Ok(Found::AsLeft)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rackferry_migrator::replication::Device;

    use super::*;

    #[test]
    fn devices_without_a_seal_must_be_as_the_first_plan_has_found_them_or_rolled_back() {
        const FIRST: [u8; 4] = [1, 2, 3, 9];
        // What the device has at a later plan and at the look, and whether the rollback has begun.
        for (at_plan, at_look, has_begun, expected) in [
            (FIRST, FIRST, false, Found::AsLeft),
            (FIRST, FIRST, true, Found::AsLeft),
            (FIRST, [1, 2, 3, 7], false, Found::Written),
            ([1, 2, 3, 7], [1, 2, 3, 7], false, Found::Written),
            ([1, 2, 3, 7], [1, 2, 3, 7], true, Found::Written),
            ([1, 2, 3, 4], [1, 2, 3, 4], true, Found::AsLeft),
            ([1, 2, 3, 4], [1, 2, 3, 7], true, Found::Written),
            ([2, 1, 4, 3], [2, 1, 4, 3], true, Found::Torn),
        ] {
            let [copy, disk] = [(); 2].map(|()| tempfile::tempfile().unwrap());
            copy.write_all_at(&[1, 2, 3, 4], 0).unwrap();
            let plan = |bytes: [u8; 4]| {
                disk.write_all_at(&bytes, 0).unwrap();
                let device = Device::Raw(disk.try_clone().unwrap());
                Rollback::plan(copy.try_clone().unwrap(), device).unwrap()
            };
            let mut device = SharedDevice::new("lun".as_ref(), "lun", false, false);
            device.planned = Some(plan(FIRST).digest());
            let mut plans = [plan(at_plan)];
            disk.write_all_at(&at_look, 0).unwrap();
            let found = look(&[device], &mut plans, has_begun).unwrap();
            assert_eq!(found, expected, "{at_plan:?}, {at_look:?}, {has_begun}");
        }
    }
}
