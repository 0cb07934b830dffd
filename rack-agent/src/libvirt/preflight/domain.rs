//! What libvirt and a domain's XML have against its move.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::domain::{Description, Obstacle, Tie};
use rackferry_libvirt::functions::interfaces;
use rackferry_libvirt::moves::{Disks, may_leave};
use rackferry_libvirt::needs::{Cpu, Needs};
use rackferry_libvirt::wire::{Domain, call};
use rackferry_proto::v1::{self, FindingCode};
use rackferry_text::unit::show_size;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::host::storage::Storage;
use crate::libvirt::{Libvirt, TPMS, qemu_conf, variables_in_the_way};
use crate::metrics::Fallback;
use crate::migration::preflight::{blocks, files, host, listed, network, warns};
use crate::vm::VmManager;

/// A name that a host knows by itself is found within this.
const FOUND_WITHIN: Duration = Duration::from_millis(500);
/// libvirt does one thing at a time with a domain, and something else may take long.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// The kernel's folder of CPUs.
const CPUS: &str = "/sys/devices/system/cpu";
const OTHER_TARGET: &str = "choose another target";
const NO_FORCED_TLS: &str = "set migrate_tls_force = 0 in qemu.conf and restart libvirt: QEMU's stream goes to a local socket, and \
                             the agents encrypt it";

/// libvirt looks up its host's own name in each phase of a migration, also while the domain is
/// stopped.
pub async fn slow_host_name() -> Option<v1::Finding> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    let name = name.trim();
    // A failed lookup does no harm: only the wait does.
    if timeout(FOUND_WITHIN, lookup_host((name, 0))).await.is_ok() {
        return None;
    }
    let cause = format!(
        "it takes long to look up this host's own name {name}: libvirt does that while the VM is paused"
    );
    let fix = format!("add {name} to /etc/hosts on this host");
    Some(warns(FindingCode::Network, cause, fix))
}

/// A domain that is to leave, whether or not an agent manages it.
pub(crate) struct Departure<'a> {
    pub libvirt: &'a Libvirt,
    pub storage: &'a Storage,
    pub domain: &'a Domain,
    /// The domain has virtual functions that are detached for a move.
    pub has_functions: bool,
}

/// Whether libvirt lets a domain leave.
pub enum Consent {
    /// To be asked, with the names of the disks that go along.
    Ask(Vec<String>),
    Known(Result<(), Error>),
}

pub fn blocked_by(tie: Tie) -> v1::Finding {
    let Obstacle { cause, remedy } = tie.against_move();
    blocks(FindingCode::QemuBlocks, cause, remedy)
}

impl Departure<'_> {
    /// What keeps the domain from leaving, and its XML for the checks of targets.
    /// `judge` makes the finding for each obstacle in the domain's XML.
    pub async fn check(
        self,
        consent: Consent,
        judge: fn(Tie) -> v1::Finding,
    ) -> (Vec<v1::Finding>, String) {
        let Self { libvirt, storage, domain, has_functions } = self;
        let asked = async {
            let client = libvirt.connect().await?;
            let xml = client.call(call::migratable_xml(domain)).await?;
            let checkpoints = checkpoints_stay(&client, domain)
                .await
                .inspect_err(|why| Fallback::BitmapsUnknown.report(&domain.name, why))
                .unwrap_or_default();
            let refused = match consent {
                Consent::Ask(names) => {
                    may_leave(&client, domain, &Disks { names, ..Disks::default() }).await.err()
                }
                Consent::Known(answer) => answer.err(),
            };
            Ok::<_, Error>((refused, checkpoints, xml))
        };
        let (refused, checkpoints, xml) = match timeout(ANSWERED_WITHIN, asked).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return (vec![refused(&error)], String::new()),
            Err(_) => {
                let cause = "libvirt is busy with it";
                let fix = format!(
                    "wait until that is over: virsh domjobinfo {}; if it has no job, add this host's name to its /etc/hosts",
                    domain.name
                );
                return (vec![blocks(FindingCode::QemuBlocks, cause, fix)], String::new());
            }
        };
        // Its functions are detached before libvirt is asked again.
        let is_about_functions = |error: &Error| {
            let words = ["hostdev", "host devices", "VFIO", "vfio"];
            has_functions && words.iter().any(|word| error.to_string().contains(word))
        };
        let refused = refused.filter(|error| !is_about_functions(error));
        let mut findings: Vec<_> = refused.iter().map(self::refused).collect();
        for function in interfaces(&xml).iter().filter(|interface| !interface.is_attached) {
            let cause =
                format!("it runs without its virtual function of the network {}", function.network);
            findings.push(warns(
                FindingCode::Device,
                cause,
                "see the agent's log; a move gives it another one",
            ));
        }
        findings.extend(checkpoints);
        match Description::read(&xml) {
            Ok(domain) => {
                if !domain.kvm && xml.contains("model='virtio-mem'") {
                    let cause = "without KVM, QEMU may crash in a migration while its guest uses virtio-mem";
                    let fix =
                        "unplug that memory first: virsh update-memory-device --requested-size 0";
                    findings.push(warns(FindingCode::QemuBlocks, cause, fix));
                }
                let has_tpm = domain.has_tpm;
                findings.extend(libvirt.obstacles(domain, &xml).into_iter().map(judge));
                findings.extend(shared_tpm(storage, has_tpm).await);
            }
            Err(error) => findings.push(unread(&error)),
        }
        // Later versions of libvirt say so only when the stream is to begin.
        findings.extend(forced_tls().filter(|_| refused.is_none()));
        (findings, xml)
    }
}

/// Says so if a domain has checkpoints.
pub(super) async fn checkpoints_stay(
    client: &Client,
    domain: &Domain,
) -> Result<Option<v1::Finding>, Error> {
    // libvirt gives each bitmap the name of its checkpoint.
    let names = client.call(call::checkpoints(domain)).await?;
    let cause = "its checkpoints stay behind: libvirt does not carry them over";
    let fix = format!(
        "make a full backup after the move, with a new checkpoint name: shared images keep the bitmaps {}. To remove \
         those, delete the checkpoints before the move: virsh checkpoint-delete",
        listed(&names)
    );
    Ok((!names.is_empty()).then(|| warns(FindingCode::QemuBlocks, cause, fix)))
}

/// Each host's libvirt deletes the state of a TPM that has left, or that has not arrived: the other
/// one's, too, if they share it.
pub async fn shared_tpm(storage: &Storage, has_tpm: bool) -> Option<v1::Finding> {
    let place = storage.place(Path::new(TPMS)).await.ok().filter(|_| has_tpm)?;
    let cause = format!("the state of its TPM is on shared storage, in {TPMS}");
    let fix = "give each host a folder of its own there: libvirt sends the state with the VM";
    place.is_shared().then(|| blocks(FindingCode::File, cause, fix))
}

/// libvirt's own TLS would hide the pages from the agents.
fn forced_tls() -> Option<v1::Finding> {
    let path = qemu_conf::PATH;
    let cause =
        format!("libvirt allows migrations only with its own TLS: migrate_tls_force in {path}");
    let is_forced = qemu_conf::has("migrate_tls_force", "1");
    is_forced.then(|| blocks(FindingCode::QemuBlocks, cause, NO_FORCED_TLS))
}

fn unread(error: &dyn std::error::Error) -> v1::Finding {
    let cause = format!("libvirt's description of it is not understood: {error}");
    blocks(FindingCode::Spec, cause, "update the agent")
}

/// libvirt's own reason, with what helps.
pub fn refused(error: &Error) -> v1::Finding {
    let text = error.to_string();
    let has = |word: &str| text.contains(word);
    let fix = if matches!(error, Error::Busy { .. }) {
        "wait until that is over (virsh domjobinfo), or end it: virsh domjobabort"
    } else if has("block job") {
        "wait until that is over, or end it: virsh blockjob"
    } else if has("napshot") {
        "delete its snapshots, or with --metadata only what libvirt knows of them: virsh snapshot-delete"
    } else if has("heckpoint") {
        "delete its checkpoints: virsh checkpoint-delete"
    } else if has("nsafe migration") {
        let fix = "move its disks to storage that all hosts share, with cache='none', or have them copied: libvirt.local_disks \
             in agent.toml";
        return blocks(FindingCode::File, text, fix);
    } else if has("VIR_MIGRATE_TLS") {
        NO_FORCED_TLS
    } else if error.code().is_none() {
        let fix = "look at the daemon of libvirt on this host";
        return blocks(FindingCode::Silent, text, fix);
    } else {
        "remove that from the VM, or shut it down and start it on the other host"
    };
    blocks(FindingCode::QemuBlocks, text, fix)
}

/// What this host lacks for a domain. What is in use now does not matter for one that `is_off`.
pub async fn arrives(
    vms: &VmManager,
    libvirt: &Libvirt,
    xml: &str,
    is_off: bool,
) -> Vec<v1::Finding> {
    let mut needs = match Needs::read(xml) {
        Ok(needs) => needs,
        Err(error) => return vec![unread(&error)],
    };
    if is_off {
        needs.listens = needs.listens.iter().map(|(ip, _)| (*ip, 0)).collect();
    }
    let mut findings = own(&needs);
    if !is_off {
        findings.extend(huge_pages(&needs, xml).into_iter().chain(forced_tls()));
    }
    if Description::read(xml).is_ok_and(|domain| !libvirt.manages(&domain.name, xml)) {
        let cause = "it could not leave this host again: [libvirt] in its agent.toml names neither it nor one of its labels";
        findings.push(warns(
            FindingCode::Spec,
            cause,
            "give all hosts the same libvirt.domains and libvirt.labels",
        ));
    }
    for path in needs.files.iter().chain(&needs.folders).chain(&needs.memory_files) {
        if let Err(error) = vms.storage().identity(path).await {
            findings.push(files::out_of_reach(path, &error));
        }
    }
    let asked = async {
        let client = libvirt.connect().await?;
        let taken = variables_in_the_way(libvirt, vms.storage(), &client, xml).await?;
        let taken = taken.map(|one| blocks(FindingCode::File, one.cause, one.remedy));
        let taken = taken.into_iter().chain(namesake(&client, xml).await?);
        Ok([known(&client, &needs).await?, taken.collect()].concat())
    };
    match timeout(ANSWERED_WITHIN, asked).await {
        Ok(Ok(unknown)) => findings.extend(unknown),
        Ok(Err(error)) => findings.push(refused(&error)),
        Err(_) => {
            let fix = "look at the daemon of libvirt on this host";
            findings.push(blocks(FindingCode::Silent, "libvirt does not answer", fix));
        }
    }
    findings
}

/// libvirt takes no domain that has the name or the UUID of another one, even if that is shut off.
async fn namesake(client: &Client, xml: &str) -> Result<Option<v1::Finding>, Error> {
    let Ok(domain) = rackferry_libvirt::identity::domain(xml) else { return Ok(None) };
    let mut all = client.call(call::list_inactive()).await?;
    all.extend(client.call(call::list_active()).await?);
    let other = all.iter().find(|one| (one.name == domain.name) != (one.uuid == domain.uuid));
    Ok(other.map(|other| {
        let (same, fix) = match other.name == domain.name {
            true => ("name", "rename that one (virsh domrename), or choose another target"),
            false => ("UUID", "compare both definitions, or choose another target"),
        };
        let cause = format!("the domain {} on this host has the same {same}", other.name);
        blocks(FindingCode::VmState, cause, fix)
    }))
}

/// What the host itself has not.
fn own(needs: &Needs) -> Vec<v1::Finding> {
    let links = needs.links.iter().filter_map(|name| Some((name, network::device(name).err()?)));
    let links = links.map(|(name, error)| {
        let cause = format!("network device {name}: {error}");
        blocks(FindingCode::Network, cause, "create it as on the VM's host")
    });
    let listens = needs.listens.iter().filter_map(|at| Some((at, TcpListener::bind(*at).err()?)));
    let listens = listens.map(|((ip, port), error)| {
        let cause = format!("a console or port of the VM is served at {ip}, port {port}: {error}");
        let fix = "serve it at 0.0.0.0, 127.0.0.1 or a network of libvirt, with autoport='yes'";
        blocks(FindingCode::Network, cause, fix)
    });
    let cpus = needs.cpus.iter().filter(|cpu| !Path::new(CPUS).join(format!("cpu{cpu}")).exists());
    let cpu = cpus.max().map(|cpu| {
        let cause = format!("the VM is pinned to CPU {cpu}, which this host does not have");
        blocks(FindingCode::CpuFeatures, cause, OTHER_TARGET)
    });
    let nodes = needs.nodes.iter().filter(|node| !host::has_node(**node as u16));
    let node = nodes.max().map(|node| {
        let cause = format!("the VM needs NUMA node {node}, which this host does not have");
        blocks(FindingCode::Memory, cause, OTHER_TARGET)
    });
    links.chain(listens).chain(cpu).chain(node).collect()
}

fn huge_pages(needs: &Needs, xml: &str) -> Vec<v1::Finding> {
    let memory = Description::read(xml).map_or(0, |domain| domain.memory_bytes);
    let lack = |(size, need): (u64, u64)| {
        let free: u64 = host::free_huge_pages(size).iter().map(|(_, pages)| pages * size).sum();
        let cause = format!(
            "needs {} MiB in huge pages of {}, {} MiB are free",
            need >> 20,
            show_size(size),
            free >> 20
        );
        let fix = "reserve more pages of that size on this host (vm.nr_hugepages, virsh allocpages), or take another target";
        (free < need).then(|| blocks(FindingCode::HugePages, cause, fix))
    };
    needs.huge_pages(memory, host::usual_huge_page()).into_iter().filter_map(lack).collect()
}

/// What libvirt does not know here.
async fn known(client: &Client, needs: &Needs) -> Result<Vec<v1::Finding>, Error> {
    let mut findings = Vec::new();
    for name in &needs.networks {
        let is_active = async {
            let network = client.call(call::network(name)).await?;
            client.call(call::is_network_active(&network)).await
        };
        let (cause, fix) = match answered(is_active.await)? {
            Ok(true) => continue,
            Ok(false) => (
                format!("network {name} of libvirt is not active here"),
                format!("virsh net-start {name}"),
            ),
            Err(_) => (
                format!("libvirt here has no network {name}"),
                "define it as on the VM's host".to_owned(),
            ),
        };
        findings.push(blocks(FindingCode::Network, cause, fix));
    }
    if let Some(cpu) = &needs.cpu {
        findings.extend(lacks_cpu(client, cpu).await?);
    }
    for name in &needs.filters {
        if let Err(error) = answered(client.call(call::filter(name)).await)? {
            let fix = "define it as on the VM's host: virsh nwfilter-define";
            findings.push(blocks(
                FindingCode::Network,
                format!("its network filter: {error}"),
                fix,
            ));
        }
    }
    Ok(findings)
}

/// Says so if this host's QEMU cannot make a CPU.
async fn lacks_cpu(client: &Client, cpu: &Cpu) -> Result<Option<v1::Finding>, Error> {
    match client.call(call::compare_cpu(cpu, false)).await {
        Ok(0) => {
            let why = client.call(call::compare_cpu(cpu, true)).await.err();
            let why = why.map_or_else(|| "it has others".to_owned(), |error| error.to_string());
            let cause = format!("this host cannot provide the VM's CPU: {why}");
            Ok(Some(blocks(FindingCode::CpuFeatures, cause, OTHER_TARGET)))
        }
        Ok(_) => Ok(None),
        Err(error) if error.code().is_some() => {
            let cause = format!("the VM's CPU was not compared with this host's: {error}");
            let fix = "compare them: virsh hypervisor-cpu-compare";
            Ok(Some(warns(FindingCode::CpuFeatures, cause, fix)))
        }
        Err(error) => Err(error),
    }
}

/// Separates libvirt's refusal, which makes a finding, from a failure to ask.
fn answered<T>(result: Result<T, Error>) -> Result<Result<T, Error>, Error> {
    match result {
        Err(error) if error.code().is_none() => Err(error),
        answer => Ok(answer),
    }
}
