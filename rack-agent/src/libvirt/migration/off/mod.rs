//! The steps by which the coordinator moves a domain that is shut off ([decision 63]).
//!
//! [decision 63]: ../../../../../docs/decisions/0063-domains-that-are-shut-off.md

mod disks;

use anyhow::{Context, Error, Result, bail, ensure};
use rackferry_libvirt::client::{self, Client};
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::wire::{Domain, DomainState, call};
use rackferry_proto::v1::{self, DefinitionStep, FindingCode};
use tracing::{info, warn};
use uuid::Uuid;

use crate::libvirt::redefinition::{keeping_changes, redefine};
use crate::libvirt::{Definitions, Domains, Libvirt, bar, off, preflight};
use crate::migration::moves::AgentContext;
use crate::migration::preflight::disks::bases;
use crate::migration::preflight::{blocks, network_disks, warns};
use crate::vm::identity::vm_name;
use crate::vm::{MigrationId, VmManager};

const HELD: &str = "a migration holds its definition";

/// Does one step. Once polled it is carried out, in the order of arrival.
pub async fn obey(
    domains: &Domains,
    context: &AgentContext,
    order: v1::DefinitionOrder,
) -> v1::CheckReport {
    let check = order.check;
    let step = order.step();
    let changes = !matches!(
        step,
        DefinitionStep::Read
            | DefinitionStep::Check
            | DefinitionStep::Expect
            | DefinitionStep::Poll
    );
    let report =
        Box::pin(do_step(domains, context, order, changes)).await.unwrap_or_else(|error| {
            if changes {
                warn!(
                    step = step.as_str_name(),
                    error = format!("{error:#}"),
                    "a definition stays"
                );
            }
            v1::CheckReport { findings: vec![failed(&error)], ..Default::default() }
        });
    v1::CheckReport { check, ..report }
}

fn failed(error: &Error) -> v1::Finding {
    let text = format!("{error:#}");
    let fix = "look at the daemon of libvirt on this host";
    match (error.downcast_ref::<Obstacle>(), error.downcast_ref::<client::Error>()) {
        (Some(Obstacle { cause, remedy }), _) => blocks(FindingCode::VmState, cause, *remedy),
        (_, Some(error)) if error.code().is_none() => blocks(FindingCode::Silent, text, fix),
        _ => blocks(FindingCode::VmState, text, "mend that, and evacuate again"),
    }
}

async fn do_step(
    domains: &Domains,
    context: &AgentContext,
    order: v1::DefinitionOrder,
    changes: bool,
) -> Result<v1::CheckReport> {
    let vms = &context.vms;
    let libvirt = domains.libvirt()?;
    let definitions = libvirt.definitions(vms.supervisor());
    // A step that was given up must not overtake the one that undoes it.
    let _turn = if changes { Some(libvirt.turn().await) } else { None };
    let copy = (order.copy != 0).then_some(MigrationId(order.copy));
    if let Some(copy) = copy.filter(|_| changes) {
        match order.step() {
            DefinitionStep::Remove => libvirt.files.close(copy).await,
            _ => libvirt.files.end(copy),
        }
    }
    let client = libvirt.connect().await?;
    let uuid = Uuid::parse_str(&order.uuid)?.into_bytes();
    let known = absent_or(client.call(call::lookup_by_uuid(uuid)).await)?;
    let host = Host { context, vms, libvirt, client: &client, definitions, copy, uuid };
    let mut report = v1::CheckReport::default();
    match (order.step(), known) {
        (DefinitionStep::Unspecified, _) => bail!("this agent does not know the step: update it"),
        (DefinitionStep::Check | DefinitionStep::Expect | DefinitionStep::Define, known) => {
            report = host.take(order, known.is_some()).await?;
        }
        (DefinitionStep::Remove, known) if order.xml_digest.is_empty() => {
            report.no_domain = known.is_none();
            host.clear(known, &order).await?;
        }
        (_, None) => report.no_domain = true,
        (DefinitionStep::Read, Some(domain)) => {
            report = host.read(&domain, order.with_disks).await?
        }
        (DefinitionStep::Send, Some(domain)) => host.send(&domain, order).await?,
        (DefinitionStep::Poll, Some(domain)) => report = host.poll(&domain, order).await?,
        (step @ (DefinitionStep::Find | DefinitionStep::Autostart), Some(domain)) => {
            report.no_domain = !client.call(call::is_persistent(&domain)).await?;
            if !report.no_domain && step == DefinitionStep::Autostart {
                ensure!(!host.definitions.is_held(&vm_name(&domain)), HELD);
                host.lift_bar(&domain).await?;
                off::set_autostart(&client, &domain, order.autostart).await?;
                host.keep_disks().await?;
            } else if !report.no_domain {
                report.disks_lost = host.has_lost_disks(&domain).await;
            }
        }
        (DefinitionStep::Remove, Some(domain)) => {
            let remove = Box::pin(host.remove(&domain, &order));
            keeping_changes(host.definitions.state_dir(), &vm_name(&domain), &domain, remove)
                .await?;
        }
    }
    Ok(report)
}

fn absent_or(found: Result<Domain, client::Error>) -> Result<Option<Domain>, client::Error> {
    match found {
        Err(error) if error.is_no_domain() => Ok(None),
        found => found.map(Some),
    }
}

struct Host<'a> {
    context: &'a AgentContext,
    vms: &'a VmManager,
    libvirt: &'a Libvirt,
    client: &'a Client,
    definitions: Definitions<'a>,
    /// If local disks go along.
    copy: Option<MigrationId>,
    uuid: [u8; 16],
}

impl Host<'_> {
    async fn is_off(&self, domain: &Domain) -> Result<()> {
        let (cause, remedy) = match self.client.call(call::state(domain)).await? {
            DomainState::Off(_) if self.definitions.is_held(&vm_name(domain)) => {
                (HELD, "if rackferry doctor and rackferry vm list show no other copy: virsh start")
            }
            DomainState::Off(_) => return Ok(()),
            _ => ("it has been started", "evacuate again: it moves like any domain that runs"),
        };
        bail!(Obstacle { cause: cause.to_owned(), remedy })
    }

    async fn read(&self, domain: &Domain, with_disks: bool) -> Result<v1::CheckReport> {
        self.is_off(domain).await?;
        let mut definition = off::read(self.client, self.vms.storage(), domain).await?;
        let mut findings;
        (findings, definition.disks) = preflight::off::leaves(
            self.vms,
            self.libvirt,
            self.client,
            domain,
            &definition.xml,
            with_disks,
        )
        .await?;
        definition.network_disks = preflight::network_disks::of_definition(
            self.libvirt,
            self.vms.storage(),
            &definition,
            None,
        )
        .await?;
        findings.extend(network_disks::warnings(&definition.network_disks));
        let versions = definition.disks.iter().filter(|disk| disks::is_copied(disk));
        let versions = versions.map(|disk| disk.version.clone());
        definition.xml_digest = disks::with_versions(&definition.xml_digest, versions);
        Ok(v1::CheckReport { findings, definition: Some(definition), ..Default::default() })
    }

    /// Checks a domain that arrives, expects its files, or defines it.
    async fn take(&self, order: v1::DefinitionOrder, is_known: bool) -> Result<v1::CheckReport> {
        let step = order.step();
        let mut definition = order.definition.context("the order has no definition")?;
        let domain = rackferry_libvirt::identity::domain(&definition.xml)?;
        ensure!(domain.uuid == self.uuid, "the definition is of another domain, {}", domain.name);
        // An order to define it may be a repeated one.
        self.has_room_for(&domain, is_known, step != DefinitionStep::Check).await?;
        let listed = definition.disks.clone();
        // Their return shows that this agent compares them.
        let network_disks = definition.network_disks.clone();
        let mut report = v1::CheckReport { network_disks, ..Default::default() };
        match step {
            DefinitionStep::Check => {
                report.findings = self.check_files(&domain, &mut definition.disks).await?;
                let lacked =
                    listed.iter().filter(|it| it.sendable && !definition.disks.contains(it));
                report.disks = lacked.cloned().collect();
            }
            _ => report.copying = self.lacks_files(&domain, &mut definition.disks).await?,
        }
        let preflight = &self.context.preflight;
        let coming = Vec::from_iter(bases::coming(&listed));
        report.findings.extend(
            preflight::off::arrives(
                preflight,
                self.libvirt,
                &definition,
                coming,
                preflight.strictness(),
            )
            .await?,
        );
        if listed.iter().any(disks::is_copied) && step != DefinitionStep::Define {
            // Such a move has the time to read large bases.
            for unread in report.findings.iter_mut().filter(|one| one.delay() == v1::Delay::Digest)
            {
                *unread = warns(FindingCode::File, &unread.cause, "allow for the time");
                report.copying = true;
            }
        }
        let is_free = report.findings.iter().all(|one| one.severity() == v1::Severity::Warns);
        if is_free && step == DefinitionStep::Expect {
            self.expect(&domain, &order.source_host, definition.xml, listed)?;
        } else if is_free && step == DefinitionStep::Define {
            ensure!(!report.copying, "its disks have not arrived");
            self.define(&domain, definition).await?;
        }
        Ok(report)
    }

    async fn has_room_for(&self, domain: &Domain, is_known: bool, may_be: bool) -> Result<()> {
        let namesake = absent_or(self.client.call(call::lookup(&domain.name)).await)?;
        let (cause, remedy) = if is_known && may_be {
            return self.is_off(domain).await;
        } else if is_known {
            ("it is defined here, too", "compare both definitions, and undefine one")
        } else if namesake.is_some() || self.vms.standing(&vm_name(domain)).is_some() {
            (
                "another VM of its name is here",
                "rename it (virsh domrename), or choose another target",
            )
        } else {
            return Ok(());
        };
        bail!(Obstacle { cause: cause.to_owned(), remedy })
    }

    /// The definition is barred, because its source still has the domain.
    async fn define(&self, domain: &Domain, mut definition: v1::Definition) -> Result<()> {
        let name = vm_name(domain);
        self.definitions.keep_copy(&name, &definition.xml).await?;
        // A hold is left if its operator has ended the domain in mid-move, and undefined it since.
        self.definitions.release(&name).await?;
        definition.xml = bar::set_arriving(&definition.xml);
        off::define(self.client, self.vms.supervisor(), domain, definition).await?;
        info!(vm = name, "a domain that is shut off is defined");
        self.report().await
    }

    /// A host is told a domain's autostart only when the domain belongs to it.
    async fn lift_bar(&self, domain: &Domain) -> Result<()> {
        let xml = self.client.call(call::definition(domain)).await?;
        if bar::is_arriving(&xml) {
            let (state_dir, name) = (self.definitions.state_dir(), vm_name(domain));
            let lifted =
                redefine(self.client, state_dir, &name, domain, |xml| bar::set(xml, false)).await;
            lifted.context("cannot lift its bar")?;
        }
        Ok(())
    }

    async fn remove(&self, domain: &Domain, order: &v1::DefinitionOrder) -> Result<()> {
        self.is_off(domain).await?;
        let is_source = !order.xml_digest.is_empty();
        let _locks = if is_source { self.lock_files(domain).await? } else { Vec::new() };
        let now = off::read(self.client, self.vms.storage(), domain).await?;
        let own = if is_source { self.own_disks(domain).await? } else { Vec::new() };
        let versions = own.iter().map(|(_, version)| version.to_string());
        let differs = |was: &String, is: &String| !was.is_empty() && was != is;
        if differs(&order.xml_digest, &disks::with_versions(&now.xml_digest, versions))
            || differs(&order.firmware_digest, &now.firmware_digest)
        {
            let cause = "it was changed or used here while its definition moved".to_owned();
            bail!(Obstacle { cause, remedy: "evacuate again" });
        }
        let name = vm_name(domain);
        self.definitions.undefine(&name, self.client, domain, true).await?;
        // libvirt has no call that undefines a domain only while it is shut off.
        if self.client.state(domain).await?.is_some() {
            self.client.call(call::define(&now.xml)).await?;
            self.is_off(domain).await?;
            bail!("it was started while its definition was removed");
        }
        info!(vm = name, "a domain that is shut off is undefined");
        self.vms.supervisor().forget_saved_disks(&name).await;
        if let Some(copy) = self.copy {
            self.libvirt.leave_files(self.vms, domain, copy, &own).await;
        }
        self.report().await
    }

    async fn report(&self) -> Result<()> {
        self.vms.see_domains_off(&self.client.call(call::list_inactive()).await?);
        Ok(())
    }
}
