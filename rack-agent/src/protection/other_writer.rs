//! A backup's last look at its block devices before it seals them (decision 152). Planning their
//! rollback takes long, and somebody may start the VM elsewhere meanwhile. [`LastLook`] has the rule.

use std::io;

use anyhow::{Context, Result, bail};
use rackferry_agent_core::protection::rollback::{Compared, LastLook, Seals, Unheard};
use rackferry_migrator::replication::Rollback;
use tokio::task::spawn_blocking;

use super::session::Session;
use crate::vm::{ReplicaNote, SharedDevice};

/// Notes the digests of the first plans, which those of later attempts and agents must match.
pub async fn note(session: &Session, digests: Vec<String>) -> Result<()> {
    let add = |note: &mut ReplicaNote| {
        for (device, digest) in note.devices.iter_mut().zip(&digests) {
            device.planned.get_or_insert_with(|| digest.clone());
        }
    };
    session.change_note(add).await
}

/// Fails with the error of [`LastLook::verdict`] if the plans must not be carried out, and with
/// [`Unheard`] if not yet. `has_begun`: an earlier attempt may have written to the devices.
pub async fn ensure_none(
    session: &Session,
    devices: Vec<SharedDevice>,
    mut plans: Vec<Rollback>,
    has_begun: bool,
) -> Result<Vec<Rollback>> {
    let look = move || io::Result::Ok((look(&devices, &mut plans, has_begun)?, plans));
    let (found, plans) = spawn_blocking(look).await?.context("cannot read its block devices")?;
    let wanted = session.wanted();
    found.verdict(wanted.runs_elsewhere)?;
    if found.must_wait(wanted.awaits_host) {
        bail!(Unheard);
    }
    Ok(plans)
}

/// Blocks.
fn look(devices: &[SharedDevice], plans: &mut [Rollback], has_begun: bool) -> io::Result<LastLook> {
    let mut found = LastLook { seals: Seals::None, devices: Vec::new() };
    if has_begun {
        let seals = plans.iter_mut().filter_map(|plan| plan.has_seal().transpose());
        found.seals = Seals::of(&seals.collect::<io::Result<Vec<_>>>()?);
    }
    // The rollback of a sealed device goes on whatever the devices have, so they are not read.
    if found.seals != Seals::None {
        return Ok(found);
    }
    for (device, plan) in devices.iter().zip(plans) {
        found.devices.push(Compared {
            differs_from_copy: plan.bytes() > 0,
            has_new_plan: device.planned.as_ref().is_some_and(|first| *first != plan.digest()),
            has_changed_since_plan: plan.is_outdated()?,
        });
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rackferry_agent_core::protection::rollback::Used;
    use rackferry_migrator::replication::Device;

    use super::*;

    #[test]
    fn devices_without_a_seal_must_be_as_the_first_plan_has_found_them_or_rolled_back() {
        const FIRST: [u8; 4] = [1, 2, 3, 9];
        // What the device has at a later plan and at the look, and whether the rollback has begun.
        for (at_plan, at_look, has_begun, expected) in [
            (FIRST, FIRST, false, Ok(())),
            (FIRST, FIRST, true, Ok(())),
            (FIRST, [1, 2, 3, 7], false, Err(Used::Written)),
            ([1, 2, 3, 7], [1, 2, 3, 7], false, Err(Used::Written)),
            ([1, 2, 3, 7], [1, 2, 3, 7], true, Err(Used::Written)),
            ([1, 2, 3, 4], [1, 2, 3, 4], true, Ok(())),
            ([1, 2, 3, 4], [1, 2, 3, 7], true, Err(Used::Written)),
            ([2, 1, 4, 3], [2, 1, 4, 3], true, Ok(())),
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
            let found = look(&[device], &mut plans, has_begun).unwrap().verdict(false);
            assert_eq!(found, expected, "{at_plan:?}, {at_look:?}, {has_begun}");
        }
    }
}
