//! Each party is killed at each step. The suspension must end, and the applications that live must
//! talk again without loss.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::guests::{Guests, RANKS, name, wait};
use super::{Options, ended, evacuate, with_group};
use crate::lab::site::Site;
use crate::trials::faults::view::Evacuation;

/// Who is killed: all but the first belong to rank 0.
pub const PARTIES: [&str; 5] = ["coordinator", "source", "target", "daemon", "application"];
/// When: in a step of rank 0, or when it has lost its card.
pub const MOMENTS: [&str; 6] = ["prepare", "suspend", "close", "move", "reopen", "resume"];

/// One evacuation for each party and moment. Coordinator and agents stay away for `down`.
///
/// # Errors
/// An evacuation or suspension does not end, or a message is lost or doubled.
pub fn run(
    options: Options,
    parties: &[String],
    moments: &[String],
    down: Duration,
    say: &mut dyn FnMut(String),
) -> Result<()> {
    with_group(options, |site, guests| {
        for party in parties {
            for moment in moments {
                let what = format!("{party} killed at {moment}");
                let end = round(site, guests, party, moment, down).context(what.clone())?;
                say(format!("{what}: {end}"));
            }
        }
        Ok(())
    })
}

fn round(
    site: &mut Site<'_>,
    guests: Guests<'_>,
    party: &str,
    moment: &str,
    down: Duration,
) -> Result<String> {
    let command = match party {
        "daemon" => "kill -9 $(cat /run/daemon)",
        "application" => "kill -9 $(cat /run/exchange)",
        // The step lasts until the blow has fallen.
        _ => "sleep 2",
    };
    guests.tell(site, 0, &format!("echo '{command}' >/run/trap-{moment}"))?;
    let (sprung, worked) =
        (guests.lines(0, "trap: ").len(), guests.lines(1, "exchange: works").len());
    let repeated = guests.talk(&RANKS)?.repeated;
    let id = evacuate(site, guests)?;
    wait("the step begins", || (guests.lines(0, "trap: ").len() > sprung).then_some(()))?;
    let struck = Instant::now();
    strike(site, &id, party, down)?;
    let end = ended(site, &id)?;
    let counts = guests.talk(&RANKS[usize::from(party == "application")..])?;
    let seconds = struck.elapsed().as_secs();
    let suspensions = guests.lines(1, "exchange: works").len() - worked;
    if party == "application" {
        guests.start(site, "")?;
    }
    let moved = end.moves.iter().filter(|one| one.is_done()).count();
    Ok(format!(
        "{moved} of {} moved, {suspensions} suspensions, all talk {seconds} s later; {} lost, {} doubled, {} sent again",
        end.moves.len(),
        counts.lost,
        counts.doubled,
        counts.repeated.saturating_sub(repeated),
    ))
}

/// Kills a party of the hosts, and starts it again. Those in the guest are killed by its hook.
fn strike(site: &mut Site<'_>, id: &str, party: &str, down: Duration) -> Result<()> {
    if party == "coordinator" {
        site.kill_coordinators();
        sleep(down);
        site.start_coordinators()?;
    } else if matches!(party, "source" | "target") {
        let moves = Evacuation::ask(site, id)?.moves;
        let own =
            moves.into_iter().find(|one| one.vm == name(0)).context("rank 0 does not move")?;
        let host = if party == "source" { own.source } else { own.target };
        site.kill_agent(&host)?;
        sleep(down);
        site.start_agent(&host)?;
    }
    site.wait_connected(site.lab().hosts().len())
}
