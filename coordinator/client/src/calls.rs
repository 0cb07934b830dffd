//! The calls that return views.

use rackferry_model::{label, name::ANY_HOST, view};
use rackferry_proto::{Reason, convert::all, refuse, v1};

use crate::{Client, Connection, Error, rpc};

/// All rows of a list that comes in pages.
macro_rules! pages {
    ($client:expr, $service:ident.$method:ident, $request:expr, $rows:ident) => {{
        let mut request = $request;
        let mut rows = Vec::new();
        loop {
            let page = rpc!($client, $service.$method, request.clone()).await?;
            rows.extend(page.$rows);
            if page.next_page_token.is_empty() {
                break Ok(all(rows));
            }
            request.page_token = page.next_page_token;
        }
    }};
}

fn one<T, V: From<T>>(message: Option<T>, field: &'static str) -> Result<V, Error> {
    message.map(V::from).ok_or(Error::Answer(field))
}

/// The site. An empty name in a filter stands for all.
impl Client {
    pub async fn hosts(&self, rack: &str) -> Result<Vec<view::Host>, Error> {
        let request = v1::ListHostsRequest { rack: rack.into(), ..Default::default() };
        pages!(self, inventory.list_hosts, request, hosts)
    }

    pub async fn vms(&self, rack: &str, host: &str) -> Result<Vec<view::Vm>, Error> {
        let request =
            v1::ListVmsRequest { rack: rack.into(), host: host.into(), ..Default::default() };
        pages!(self, inventory.list_vms, request, vms)
    }

    pub async fn host(&self, name: &str) -> Result<view::Host, Error> {
        let found = self.hosts("").await?.into_iter().find(|host| host.name == name);
        let unknown = || {
            refuse(Reason::UnknownHost, format!("there is no host {name}; see rackferry host list"))
        };
        Ok(found.ok_or_else(unknown)?)
    }

    pub async fn vm(&self, vm: &str) -> Result<view::VmDetail, Error> {
        let request = v1::GetVmRequest { vm: vm.into() };
        Ok(rpc!(self, inventory.get_vm, request).await?.into())
    }

    pub async fn rack(&self, rack: &str) -> Result<view::RackDetail, Error> {
        let request = v1::GetRackRequest { rack: rack.into() };
        Ok(rpc!(self, inventory.get_rack, request).await?.into())
    }

    pub async fn inventory(&self) -> Result<view::Inventory, Error> {
        let request = v1::GetInventoryRequest {};
        Ok(rpc!(self, inventory.get_inventory, request).await?.into())
    }

    pub async fn links(&self) -> Result<Vec<view::Link>, Error> {
        let request = v1::ListLinksRequest {};
        Ok(all(rpc!(self, inventory.list_links, request).await?.links))
    }

    pub async fn set_limits(&self, limits: Vec<v1::LinkLimit>) -> Result<Vec<view::Link>, Error> {
        let request = v1::SetLinkLimitsRequest { limits };
        Ok(all(rpc!(self, inventory.set_link_limits, request).await?.links))
    }

    pub async fn cordon(
        &self,
        places: Vec<String>,
        reason: String,
    ) -> Result<Vec<view::Host>, Error> {
        self.cordon_as(v1::CordonHostsRequest { places, reason, ..Default::default() }).await
    }

    /// Like [`Self::cordon`], with all options of the request.
    pub async fn cordon_as(
        &self,
        request: v1::CordonHostsRequest,
    ) -> Result<Vec<view::Host>, Error> {
        let level = (!request.reason.is_empty()).into();
        let send =
            |to: Connection, request| async move { to.inventory().cordon_hosts(request).await };
        Ok(all(self.call_needing(level, "cordons with a reason", request, send).await?.hosts))
    }

    /// Also returns the hosts that stay cordoned for a reason of their own.
    pub async fn uncordon(&self, places: Vec<String>) -> Result<Vec<view::Host>, Error> {
        let request = v1::UncordonHostsRequest { places };
        Ok(all(rpc!(self, inventory.uncordon_hosts, request).await?.hosts))
    }

    pub async fn problems(&self) -> Result<Vec<view::Problem>, Error> {
        Ok(self.problems_and_advice().await?.0)
    }

    /// Also returns sentences that say how migrations could send less.
    pub async fn problems_and_advice(&self) -> Result<(Vec<view::Problem>, Vec<String>), Error> {
        let request = v1::ListProblemsRequest {};
        let answer = rpc!(self, inventory.list_problems, request).await?;
        Ok((all(answer.problems), answer.advice))
    }

    /// Removes leftovers, and returns them.
    pub async fn repair(&self) -> Result<Vec<view::Problem>, Error> {
        let request = v1::RepairProblemsRequest {};
        Ok(all(rpc!(self, inventory.repair_problems, request).await?.repaired))
    }

    /// A token with which `host` joins the site. 0 seconds: the default lifetime.
    pub async fn create_token(
        &self,
        host: &str,
        ttl_seconds: u32,
    ) -> Result<v1::CreateTokenResponse, Error> {
        if host == ANY_HOST {
            self.require(1, "a token for all new hosts")?;
        }
        let request = v1::CreateTokenRequest { host: host.into(), ttl_seconds };
        rpc!(self, enrolment.create_token, request).await
    }
}

/// Evacuations.
impl Client {
    /// With `validate_only` nothing starts.
    pub async fn evacuate(
        &self,
        request: v1::CreateEvacuationRequest,
    ) -> Result<view::Plan, Error> {
        // An earlier leader takes any selector that is well formed.
        let mut warnings = Vec::new();
        if !request.selector.is_empty() && self.connection().api_level == 1 {
            let vms = self.vms("", "").await?;
            warnings = label::judge(&request.selector, vms.iter().map(|vm| &vm.labels))
                .map_err(|why| refuse(Reason::InvalidArgument, why))?;
        }
        let is_new =
            request.targets.is_empty() || !request.selector.is_empty() || request.max_failures > 0;
        let feature = "selectors, limits of failures and evacuations without targets";
        let send = |to: Connection, request| async move {
            to.evacuations().create_evacuation(request).await
        };
        let answer = Box::pin(self.call_needing(is_new.into(), feature, request, send)).await?;
        Ok(view::Plan {
            evacuation: one(answer.evacuation, "evacuation")?,
            blocked: all(answer.blocked),
            warned: all(answer.warned),
            uncordoned_hosts: answer.uncordoned_hosts,
            warnings: [warnings, answer.warnings].concat(),
        })
    }

    pub async fn restore(
        &self,
        request: v1::RestoreEvacuationRequest,
    ) -> Result<view::Plan, Error> {
        let is_new = !request.homes.is_empty()
            || request.clone().take_evacuation_options() != Default::default();
        let level = if is_new { 3 } else { 0 };
        let feature = "restores of hosts, or with the options of an evacuation";
        let send = |to: Connection, request| async move {
            to.evacuations().restore_evacuation(request).await
        };
        let answer = Box::pin(self.call_needing(level, feature, request, send)).await?;
        Ok(view::Plan {
            evacuation: view::Evacuation {
                staying: all(answer.staying),
                ..one(answer.evacuation, "evacuation")?
            },
            blocked: all(answer.blocked),
            warned: all(answer.warned),
            uncordoned_hosts: answer.uncordoned_hosts,
            warnings: answer.warnings,
        })
    }

    /// The oldest first.
    pub async fn evacuations(&self) -> Result<Vec<view::Evacuation>, Error> {
        let request = v1::ListEvacuationsRequest::default();
        pages!(self, evacuations.list_evacuations, request, evacuations)
    }

    pub async fn evacuation(&self, id: &str) -> Result<view::Evacuation, Error> {
        let request = v1::GetEvacuationRequest { id: id.into(), ask_sources: false };
        one(rpc!(self, evacuations.get_evacuation, request).await?.evacuation, "evacuation")
    }

    /// An evacuation, after the agents of its sources were asked what is there now. The sources can
    /// be switched off only if it is done, and `staying` and `silent_hosts` are empty.
    pub async fn ask_sources(&self, id: &str) -> Result<view::Evacuation, Error> {
        let request = v1::GetEvacuationRequest { id: id.into(), ask_sources: true };
        let answer = rpc!(self, evacuations.get_evacuation, request).await?;
        let evacuation: view::Evacuation = one(answer.evacuation, "evacuation")?;
        Ok(view::Evacuation { staying: all(answer.since_end), ..evacuation })
    }

    pub async fn pause(&self, id: &str) -> Result<view::Evacuation, Error> {
        let request = v1::PauseEvacuationRequest { id: id.into() };
        one(rpc!(self, evacuations.pause_evacuation, request).await?.evacuation, "evacuation")
    }

    pub async fn resume(&self, id: &str) -> Result<view::Evacuation, Error> {
        let request = v1::ResumeEvacuationRequest { id: id.into() };
        one(rpc!(self, evacuations.resume_evacuation, request).await?.evacuation, "evacuation")
    }

    pub async fn cancel_evacuation(&self, id: &str) -> Result<view::Evacuation, Error> {
        let request = v1::CancelEvacuationRequest { id: id.into() };
        one(rpc!(self, evacuations.cancel_evacuation, request).await?.evacuation, "evacuation")
    }
}

/// A single migration that has begun.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StartedMigration {
    pub migration: view::Migration,
    /// The target, if this has lifted the cordon of an earlier evacuation.
    pub uncordoned_hosts: Vec<String>,
    /// The VM, if its check has found something to warn of.
    pub warned: Vec<view::VmCheck>,
}

/// Single migrations, and batches of moves.
impl Client {
    /// Also returns the target, if this has lifted the cordon of an earlier evacuation.
    pub async fn migrate(
        &self,
        request: v1::CreateMigrationRequest,
    ) -> Result<(view::Migration, Vec<String>), Error> {
        let started = self.start_migration(request).await?;
        Ok((started.migration, started.uncordoned_hosts))
    }

    /// Like [`Client::migrate`], with the whole answer.
    pub async fn start_migration(
        &self,
        request: v1::CreateMigrationRequest,
    ) -> Result<StartedMigration, Error> {
        let answer = rpc!(self, migrations.create_migration, request).await?;
        Ok(StartedMigration {
            migration: one(answer.migration, "migration")?,
            uncordoned_hosts: answer.uncordoned_hosts,
            warned: all(answer.warned),
        })
    }

    pub async fn migrations(&self, active_only: bool) -> Result<Vec<view::Migration>, Error> {
        let request = v1::ListMigrationsRequest { active_only, ..Default::default() };
        pages!(self, migrations.list_migrations, request, migrations)
    }

    pub async fn migration(&self, id: &str) -> Result<view::Migration, Error> {
        let request = v1::GetMigrationRequest { id: id.into() };
        one(rpc!(self, migrations.get_migration, request).await?.migration, "migration")
    }

    pub async fn cancel_migration(&self, id: &str) -> Result<view::Migration, Error> {
        let request = v1::CancelMigrationRequest { id: id.into() };
        one(rpc!(self, migrations.cancel_migration, request).await?.migration, "migration")
    }

    pub async fn force_switchover(&self, id: &str) -> Result<view::Migration, Error> {
        let request = v1::ForceSwitchoverRequest { id: id.into() };
        one(rpc!(self, migrations.force_switchover, request).await?.migration, "migration")
    }

    pub async fn submit_moves(
        &self,
        request: v1::SubmitMovesRequest,
    ) -> Result<view::Batch, Error> {
        one(rpc!(self, balance.submit_moves, request).await?.batch, "batch")
    }

    pub async fn batches(
        &self,
        active_only: bool,
        origin: &str,
    ) -> Result<Vec<view::Batch>, Error> {
        let request =
            v1::ListMoveBatchesRequest { active_only, origin: origin.into(), ..Default::default() };
        pages!(self, balance.list_move_batches, request, batches)
    }

    pub async fn batch(&self, id: &str) -> Result<view::Batch, Error> {
        let request = v1::GetMoveBatchRequest { id: id.into() };
        one(rpc!(self, balance.get_move_batch, request).await?.batch, "batch")
    }

    /// Cancels the moves of these VMs; of all, if none is named.
    pub async fn cancel_batch(&self, id: &str, vms: Vec<String>) -> Result<view::Batch, Error> {
        let request = v1::CancelMoveBatchRequest { id: id.into(), vms };
        one(rpc!(self, balance.cancel_move_batch, request).await?.batch, "batch")
    }
}
