//! Opens the network disks of a domain as its QEMU would on this host, but only for reading
//! (decision 184).
//!
//! **Invariant:** a disk is refused only for something that QEMU would meet too. If the attempt
//! lacked something that QEMU has, such as a private secret, its failure is only a warning.

use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Result;
use futures::future::{join_all, select_ok};
use rackferry_libvirt::disks::Remote;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::needs::Needs;
use rackferry_libvirt::wire::call::{self, Secret};
use rackferry_libvirt::wire::{Call, Fault};
use rackferry_proto::v1::{self, Delay, FindingCode};
use rackferry_tls::grpc::dial;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::host::storage::network::{Login, OpenError, Reader, rbd};
use crate::libvirt::{Libvirt, login, user};
use crate::migration::preflight::{Strictness, blocks, warns};

/// A storage that has not opened an image within this counts as out of reach.
const OPENED_WITHIN: Duration = Duration::from_secs(10);
/// libvirt, QEMU's program and a server's port answer within this.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// So many programs start at a time. More would use up their time limits waiting for a CPU.
static TURNS: Semaphore = Semaphore::const_new(4);
/// A program that lasts longer waits for its storage, and gives its turn to the next.
const TURN: Duration = Duration::from_secs(1);
/// The protocols whose drivers are modules of QEMU, which a host may lack.
const MODULES: [&str; 9] =
    ["rbd", "iscsi", "gluster", "nfs", "ssh", "http", "https", "ftp", "ftps"];

/// Why an image was not opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// QEMU would fail.
    #[error("{0}")]
    Refused(String),
    /// QEMU would wait.
    #[error("{0}")]
    Silent(String),
    /// This host cannot tell.
    #[error("{0}")]
    Unknown(String),
}

fn unknown(error: impl Into<anyhow::Error>) -> Failure {
    Failure::Unknown(format!("{:#}", error.into()))
}

/// The network disks in a domain's XML as a check opens them here.
pub fn images(xml: &str) -> Result<Vec<Remote>> {
    let mut all = login::images(xml)?;
    // A read of an image with journaling takes the guest's lock, so not even a header is read.
    for image in all.iter_mut().filter(|it| it.protocol == "rbd") {
        image.format.clear();
    }
    Ok(all)
}

/// The network disks that the domain's QEMU could not open here, or of which that is unknown, and the
/// secrets that it would lack for what is encrypted. Cancel safe.
pub async fn unopened(libvirt: &Libvirt, xml: &str, strictness: Strictness) -> Vec<v1::Finding> {
    // Other checks report an XML that is not understood.
    let images = images(xml).unwrap_or_default();
    let one = async |image: &Remote| {
        let failure = Box::pin(try_out(libvirt, xml, image)).await.err()?;
        Some(strictness.judge(image, finding(image, &failure)))
    };
    let mut findings = Vec::from_iter(join_all(images.iter().map(one)).await.into_iter().flatten());
    let Needs { secrets, passphrases, .. } = Needs::read(xml).unwrap_or_default();
    let mut lookups = Vec::from_iter(secrets.into_iter().map(call::secret));
    lookups.extend(passphrases.iter().map(|usage| call::volume_secret(usage)));
    for lookup in lookups {
        findings.extend(lacking_secret(libvirt, lookup).await);
    }
    findings
}

/// libvirt does not say whether a private secret has a value. Other checks report a libvirt that does
/// not answer.
async fn lacking_secret(libvirt: &Libvirt, lookup: Call<Secret>) -> Option<v1::Finding> {
    let value = async {
        let client = libvirt.connect().await?;
        client.call(call::secret_value(&client.call(lookup).await?)).await
    };
    let error = timeout(ANSWERED_WITHIN, value).await.ok()?.err()?;
    let cause = format!("the secret of a disk or TPM: {error}");
    let fix = "define it as on the VM's host: virsh secret-define, secret-set-value";
    (error.code() == Some(Fault::NO_SECRET)).then(|| blocks(FindingCode::File, cause, fix))
}

async fn try_out(libvirt: &Libvirt, xml: &str, image: &Remote) -> Result<(), Failure> {
    let driver = has_driver(xml, &image.protocol).await;
    if matches!(driver, Err(Failure::Refused(_))) {
        return driver;
    }
    match open(libvirt, xml, image).await {
        Ok(reader) => reader.close().await,
        Err(Failure::Unknown(why)) => return reaches(image).await.and(Err(Failure::Unknown(why))),
        Err(failure) => return Err(failure),
    }
    if image.protocol == "rbd" {
        reaches_data(libvirt, xml, image).await?;
    }
    driver
}

/// QEMU would run without that access, and its guest would get I/O errors.
async fn reaches_data(libvirt: &Libvirt, xml: &str, image: &Remote) -> Result<(), Failure> {
    let (login, _) = log_in(libvirt, xml, image).await?;
    let denied = in_turn(async { timeout(OPENED_WITHIN, rbd::denied_data(image, &login)).await });
    match denied.await.map_err(anyhow::Error::from).flatten() {
        Ok(denied) => denied.map_or(Ok(()), |why| Err(Failure::Refused(why))),
        Err(why) => Err(Failure::Unknown(format!("the access to its data was not tried: {why:#}"))),
    }
}

fn finding(image: &Remote, failure: &Failure) -> v1::Finding {
    let cause = format!("its network disk {image} cannot be opened here: {failure}");
    match failure {
        Failure::Refused(_) => {
            let fix = "give this host the secret, the settings, the QEMU packages and the access \
                       to the storage that the VM's host has, or choose another target";
            blocks(FindingCode::File, cause, fix)
        }
        Failure::Silent(_) => {
            let fix =
                "check this host's way to the storage, and that the server admits a second client";
            v1::Finding { delay: Delay::Storage.into(), ..blocks(FindingCode::File, cause, fix) }
        }
        Failure::Unknown(why) => {
            let cause = format!("whether its network disk {image} opens here is unknown: {why}");
            warns(FindingCode::File, cause, "make sure that QEMU can open it on this host")
        }
    }
}

/// Opens one image of the domain that `xml` describes. Cancel safe.
pub async fn open(libvirt: &Libvirt, xml: &str, image: &Remote) -> Result<Reader, Failure> {
    let (login, withheld) = log_in(libvirt, xml, image).await?;
    let opened = in_turn(Reader::open(image, &login, OPENED_WITHIN)).await;
    opened.map_err(|error| judge(&error, withheld))
}

/// Also says why libvirt has not given the image's secret away.
async fn log_in(
    libvirt: &Libvirt,
    xml: &str,
    image: &Remote,
) -> Result<(Login, Option<String>), Failure> {
    let login = timeout(ANSWERED_WITHIN, libvirt.login(image)).await;
    let (mut login, withheld) = login.map_err(unknown)?.map_err(unknown)?;
    if let Some(missing) = withheld.as_ref().filter(|it| it.code() == Some(Fault::NO_SECRET)) {
        return Err(Failure::Refused(missing.to_string()));
    }
    login.user = user::user_of(xml).map_err(unknown)?;
    Ok((login, withheld.map(|refusal| refusal.to_string())))
}

/// `withheld`: why libvirt has not given the image's secret away.
fn judge(error: &OpenError, withheld: Option<String>) -> Failure {
    let why = error.to_string();
    match (error, withheld) {
        (OpenError::Silent(_), _) => Failure::Silent(why),
        // The reader's program may lack a driver that the domain's has.
        (OpenError::NotTried(_), _) => Failure::Unknown(why),
        _ if lacks_driver(&why) => Failure::Unknown(format!("qemu-nbd says: {why}")),
        // QEMU reads Ceph's settings before it uses a key.
        (_, Some(withheld)) if !why.contains("error reading conf file") => {
            Failure::Unknown(format!("{withheld}; without that secret: {why}"))
        }
        _ => Failure::Refused(why),
    }
}

fn lacks_driver(said: &str) -> bool {
    ["Unknown driver", "is not whitelisted"].iter().any(|words| said.contains(words))
}

/// Has the domain's own program load a driver. It gets no server, so it fails in any case, and its
/// words tell why.
async fn has_driver(xml: &str, protocol: &str) -> Result<(), Failure> {
    if !MODULES.contains(&protocol) {
        return Ok(());
    }
    let program = Description::read(xml).map_err(unknown)?.emulator;
    let user = user::user_of(xml).map_err(unknown)?;
    let mut qemu = Command::new(&program);
    qemu.args(["-machine", "none", "-nodefaults", "-no-user-config", "-display", "none", "-drive"]);
    qemu.arg(format!("if=none,readonly=on,driver={protocol}"));
    qemu.uid(user.uid).gid(user.gid).current_dir("/").stdin(Stdio::null()).kill_on_drop(true);
    let ended = in_turn(async { timeout(ANSWERED_WITHIN, qemu.output()).await }).await;
    let program = program.display();
    let ended = ended.map_err(std::io::Error::from).flatten();
    let ended = ended.map_err(|error| Failure::Unknown(format!("{program}: {error}")))?;
    match lacks_driver(&String::from_utf8_lossy(&ended.stderr)) {
        true => Err(Failure::Refused(format!(
            "{program} has no driver for {protocol} (Debian: qemu-block-extra)"
        ))),
        false => Ok(()),
    }
}

/// Fails if none of the image's servers takes a connection, which needs no secret.
async fn reaches(image: &Remote) -> Result<(), Failure> {
    let servers =
        image.addresses("").map(|(name, port)| Some((name.to_owned(), port.parse::<u16>().ok()?)));
    // A server without a port cannot be tried.
    let servers: Option<Vec<(String, u16)>> = servers.collect();
    let Some(servers) = servers.filter(|all| !all.is_empty()) else { return Ok(()) };
    let any = select_ok(servers.into_iter().map(|server| Box::pin(dial(server))));
    let named = image.servers.join(", ");
    match timeout(ANSWERED_WITHIN, any).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(Failure::Refused(format!("{named}: {error}"))),
        Err(_) => Err(Failure::Silent(format!("no answer from {named} in {ANSWERED_WITHIN:?}"))),
    }
}

/// Runs a program when it is its turn.
async fn in_turn<T>(program: impl Future<Output = T>) -> T {
    let turn = TURNS.acquire().await;
    let mut program = pin!(program);
    if let Ok(ended) = timeout(TURN, &mut program).await {
        return ended;
    }
    drop(turn);
    program.await
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rackferry_proto::v1::Severity::{Blocks, Warns};

    use super::*;

    #[test]
    fn only_what_qemu_would_meet_too_blocks() {
        let refused = |words: &str| OpenError::Refused(words.to_owned());
        for (error, is_withheld, expected) in [
            (refused("error connecting: Permission denied"), false, Blocks),
            (refused("error connecting: Permission denied"), true, Warns),
            (refused("error reading conf file /c: No such file or directory"), true, Blocks),
            (refused("Unknown driver 'rbd'"), false, Warns),
            (OpenError::NotTried("it is reached by TLS".to_owned()), false, Warns),
            (OpenError::Silent(OPENED_WITHIN), true, Blocks),
        ] {
            let failure = judge(&error, is_withheld.then(|| "secret is private".to_owned()));
            assert_eq!(finding(&Remote::default(), &failure).severity(), expected, "{failure}");
        }
    }

    #[test]
    fn a_unit_is_asked_under_the_name_that_qemu_would_use() {
        let uuid = "00000000-0000-4000-8000-000000000007";
        let xml = format!(
            "<domain><name>a</name><uuid>{uuid}</uuid><devices><disk>
             <source protocol='iscsi' name='iqn/1'/><target dev='vda'/></disk></devices></domain>"
        );
        assert_eq!(images(&xml).unwrap()[0].initiator, format!("iqn.2008-11.org.linux-kvm:{uuid}"));
    }

    #[test]
    fn only_an_image_whose_chain_is_left_open_may_hide_a_base() {
        for (format, chain, expected) in
            [("qcow2", "", true), ("qcow2", "<backingStore/>", false), ("raw", "", false)]
        {
            let xml = format!(
                "<domain><devices><disk><driver type='{format}'/><source protocol='rbd' name='a/b'/>
                 {chain}<target dev='vda'/></disk></devices></domain>"
            );
            assert_eq!(images(&xml).unwrap()[0].may_hide_base, expected, "{format} {chain}");
        }
    }

    #[tokio::test]
    async fn one_server_that_answers_is_enough() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap().to_string();
        let at = |servers: &[&str]| Remote {
            servers: servers.iter().map(|it| (*it).to_owned()).collect(),
            ..Remote::default()
        };
        // Nothing can listen at the port 0.
        assert_eq!(reaches(&at(&["127.0.0.1:0", &open])).await, Ok(()));
        assert_eq!(reaches(&at(&["127.0.0.1:0", "127.0.0.1"])).await, Ok(()));
        assert!(matches!(reaches(&at(&["127.0.0.1:0"])).await, Err(Failure::Refused(_))));
    }
}
