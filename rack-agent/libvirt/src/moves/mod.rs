//! Both ends of a migration, each with the libvirt of its own host. What one phase hands to the
//! next one at the other host is libvirt's own affair, and carried as it is.

mod arrival;
mod departure;

use std::fmt::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tracing::warn;

use crate::client::{Client, Error};
use crate::wire::call::{self, Cookie};
use crate::wire::{Domain, DomainState, Parameter, Value};

pub use crate::disks::Disks;
pub use arrival::Arrival;
pub use departure::{Departure, SentProbe};

/// Flags of a migration, by libvirt's names.
const LIVE: u32 = 1;
const PERSIST_DEST: u32 = 8;
const UNDEFINE_SOURCE: u32 = 16;
const PAUSED: u32 = 32;
/// The domain stays locked between the phases.
const CHANGE_PROTECTION: u32 = 256;
const UNSAFE: u32 = 512;
const OFFLINE: u32 = 1 << 10;
const AUTO_CONVERGE: u32 = 1 << 13;
const PARALLEL: u32 = 1 << 17;

/// Pause between two checks of a domain that is about to change.
const AGAIN: Duration = Duration::from_millis(100);
/// No state of libvirt's: the QEMU in question is gone, and the next look tells what has come of
/// it.
const ENDING: DomainState = DomainState::Other(-1);

/// What the source sends the target before the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The domain as it runs.
    pub xml: String,
    /// For [`Arrival::prepare`].
    pub cookie: Cookie,
    /// The domain has a definition, which libvirt moves with the last cookie.
    pub persistent: bool,
    /// Its operator has paused it, and it stays so.
    pub paused: bool,
}

/// Asks libvirt whether a domain could leave with these disks. Nothing is done, and nothing stays
/// locked.
pub async fn may_leave(client: &Client, domain: &Domain, disks: &Disks) -> Result<Offer, Error> {
    // Begin without change protection gets in the way of such a job: libvirt stays in it for 30 s,
    // and meanwhile nobody can end the job.
    let (kind, figures) = client.call(call::job_statistics(domain)).await?;
    if kind != 0 {
        return Err(Error::Busy { name: domain.name.clone(), job: job(&figures) });
    }
    let persistent = client.call(call::is_persistent(domain)).await?;
    let named: Vec<_> = disks.named().collect();
    let flags = flags(persistent) & !CHANGE_PROTECTION | disks.flag();
    let (cookie, xml) = client.call(call::begin(domain, &named, flags)).await?;
    Ok(Offer { xml, cookie, persistent, paused: false })
}

/// What a job does, by libvirt's `virDomainJobOperation`.
fn job(figures: &[Parameter]) -> &'static str {
    match figures.iter().find(|(name, _)| name == "operation").map(|(_, value)| value) {
        Some(Value::Int(2)) => "a save",
        Some(Value::Int(4 | 5)) => "a migration",
        Some(Value::Int(6 | 7 | 10)) => "a snapshot",
        Some(Value::Int(8)) => "a dump",
        Some(Value::Int(9)) => "a backup",
        _ => "a job",
    }
}

fn flags(persistent: bool) -> u32 {
    LIVE | CHANGE_PROTECTION | if persistent { PERSIST_DEST | UNDEFINE_SOURCE } else { 0 }
}

pub(crate) fn text(name: &str, value: String) -> Parameter {
    (name.to_owned(), Value::Text(value))
}

pub(crate) fn uri(socket: &Path) -> String {
    let mut uri = "unix://".to_owned();
    for &byte in socket.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/-_.:".contains(&byte) {
            uri.push(byte.into());
        } else {
            let _ = write!(uri, "%{byte:02X}");
        }
    }
    uri
}

/// What the QEMU does that a domain had when it was looked up. None if libvirt does not know the
/// domain, or if that has another QEMU by now: somebody has started it, or migrates it here, and it
/// is not ours to end. Asks until libvirt answers, also a daemon that is started anew.
///
/// `must_last`: a state that counts only once libvirt has ended what is under way. The others count
/// after its time-out too, so that a QEMU that hangs can be destroyed.
async fn look(
    client: &mut Client,
    domain: &Domain,
    must_last: Option<DomainState>,
) -> Option<DomainState> {
    let mut is_logged = false;
    loop {
        match look_once(client, domain, must_last).await {
            Ok(standing) => return standing,
            Err(error) if error.is_no_domain() => return None,
            Err(error) if !std::mem::replace(&mut is_logged, true) => {
                warn!(domain = domain.name, %error, "libvirt does not report its state, and is asked again");
            }
            Err(_) => {}
        }
        recover(client).await;
    }
}

async fn look_once(
    client: &Client,
    domain: &Domain,
    must_last: Option<DomainState>,
) -> Result<Option<DomainState>, Error> {
    // A daemon that was started anew may still let the domain run, or kill it.
    let waited = client.wait_for_commands(domain).await;
    let standing = client.call(call::state(domain)).await?;
    if must_last == Some(standing) {
        waited?;
    }
    // In this order: a QEMU that is still there has had that state.
    let now = client.call(call::lookup_by_uuid(domain.uuid)).await?;
    Ok(match standing {
        DomainState::Off(_) => Some(standing),
        _ if domain.id < 0 || now.id == domain.id => Some(standing),
        // The domain has just ended, or another QEMU is being started and has no number yet.
        _ if now.id < 0 => Some(ENDING),
        _ => None,
    })
}

async fn recover(client: &mut Client) {
    sleep(AGAIN).await;
    if client.is_closed()
        && let Ok(again) = client.again().await
    {
        *client = again;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn any_path_makes_a_uri() {
        assert_eq!(super::uri("/run/m.web-1".as_ref()), "unix:///run/m.web-1");
        assert_eq!(super::uri("/a b?ü%".as_ref()), "unix:///a%20b%3F%C3%BC%25");
    }
}
