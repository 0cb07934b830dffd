//! Balancing plans: computed beside the driver from a snapshot, and judged like any batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_fleet::{
    BatchRequest, Bounds, Fleet, HostName, LoadedHost, LoadedSite, LoadedVm, Revision, SiteRequest,
    Step, VmName, Wish, placement::Rules,
};
use rackferry_proto::{
    Reason, refuse,
    v1::{
        BatchMove, HostLoad, LoadSpread, MoveBatch, MoveVerdict, MoveWish, PlanRebalanceRequest,
        PlanRebalanceResponse, RebalanceObjective,
    },
};
use tonic::Status;

use super::Batches;
use crate::{
    convert::{self, Goal},
    service::{answer, planned_anew, rules_read},
};

/// How often it is planned anew without VMs that were rejected.
const PLANS: usize = 4;
/// How often a plan is made anew because the manager's rules for more of its VMs were read.
const READINGS: usize = 8;
/// VMs times hosts to which one turn of the driver applies a manager's rules.
const PAIRS: usize = 50_000;

type KnownRules = Arc<BTreeMap<VmName, Rules>>;

/// What a plan does to the site.
struct Planned {
    before: LoadedSite,
    after: LoadedSite,
    steps: Vec<Step>,
}

impl Batches {
    pub(super) async fn rebalance(
        &self,
        message: PlanRebalanceRequest,
    ) -> Result<PlanRebalanceResponse, Status> {
        let (mut request, goal) = convert::rebalance_request(message)?;
        let hold = request.hold.clone();
        answer(self.handle.ask(move |fleet, _| fleet.know_vms(&hold)).await?)?;
        if !request.loads.is_empty() {
            for (host, cpus) in self.listed_cpus().await? {
                request.cpus.entry(host).or_insert(cpus);
            }
        }
        let revision = self.handle.published().await?.revision();
        let mut rejected = BTreeMap::new();
        // A part of a plan whose other moves were rejected.
        let mut part: Option<Planned> = None;
        let mut rules = KnownRules::default();
        for _ in 0..PLANS {
            let planned = self.plan_by_rules(&request, &goal, &mut rules).await?;
            if planned.steps.is_empty() {
                break;
            }
            let (batch, refused) = self.weigh_steps(&planned, &goal).await?;
            if refused.is_empty() {
                return Ok(shown(planned, batch, revision, &request));
            }
            request.hold.extend(refused.keys().map(|vm| vm.as_str().into()));
            let rest = planned.without(&refused);
            // A host that keeps some VMs was not worth emptying.
            let is_better = rest.evens_out() && goal.objective != RebalanceObjective::Consolidate;
            if is_better && part.as_ref().is_none_or(|part| part.steps.len() < rest.steps.len()) {
                part = Some(rest);
            }
            rejected.extend(refused);
        }
        if let Some(part) = part {
            let (batch, refused) = self.weigh_steps(&part, &goal).await?;
            if refused.is_empty() {
                return Ok(shown(part, batch, revision, &request));
            }
            rejected.extend(refused);
        }
        Err(refuse(Reason::NoBenefit, no_benefit(&rejected)))
    }

    /// The processors that the inventory gives hosts. Only its text has them.
    async fn listed_cpus(&self) -> Result<Vec<(HostName, f64)>, Status> {
        let text = self.handle.ask(|fleet, _| fleet.inventory().map(|known| known.text.clone()));
        let Some(text) = text.await? else { return Ok(Vec::new()) };
        let read = move || rackferry_inventory::read("inventory", &text);
        let racks = match self.forecaster.turn().await.run(read).await? {
            Ok(inventory) => inventory.racks,
            // An earlier version may have imported what this one refuses.
            Err(mistakes) => {
                tracing::warn!(%mistakes, "the inventory's cpus are not used for balancing");
                Vec::new()
            }
        };
        let hosts = racks.into_iter().flat_map(|rack| rack.hosts);
        Ok(hosts.filter_map(|host| Some((HostName::new(host.name), host.cpus?.into()))).collect())
    }

    /// The verdicts on the moves of a plan, and why VMs would stay.
    async fn weigh_steps(
        &self,
        planned: &Planned,
        goal: &Goal,
    ) -> Result<(MoveBatch, BTreeMap<String, String>), Status> {
        let request = BatchRequest { wishes: wishes(&planned.steps), ..goal.batch.clone() };
        let batch = planned_anew(|| self.weigh(&request)).await?.batch;
        let refused = batch.moves.iter().filter(|one| one.verdict() == MoveVerdict::Rejected);
        let why = |one: &BatchMove| one.rejection.clone().unwrap_or_default().detail;
        let refused = refused.map(|one| (one.vm.clone(), why(one))).collect();
        Ok((batch, refused))
    }

    /// The rules of a whole cloud take too long to read, so those are read that a plan turns out
    /// to need.
    async fn plan_by_rules(
        &self,
        request: &SiteRequest,
        goal: &Goal,
        rules: &mut KnownRules,
    ) -> Result<Planned, Status> {
        let mut planned = self.plan(request, goal, rules.clone()).await?;
        if !self.handle.ask(|fleet, _| fleet.manager_has_rules()).await? {
            return Ok(planned);
        }
        for _ in 0..READINGS {
            let LoadedSite { hosts, vms, .. } = &planned.before;
            let is_unread = |vm: &&LoadedVm| !rules.contains_key(&vm.name);
            let moves = |vm: &&LoadedVm| planned.steps.iter().any(|step| step.vm == vm.name);
            let sources: BTreeSet<_> =
                vms.iter().filter(is_unread).filter(moves).map(|vm| vm.host).collect();
            let unread = vms.iter().filter(|vm| sources.contains(&vm.host));
            let unread: Vec<VmName> = unread.map(|vm| vm.name.clone()).collect();
            if unread.is_empty() {
                break;
            }
            let hosts: Vec<HostName> = hosts.iter().map(|host| host.name.clone()).collect();
            let found = self.read_rules(unread, hosts).await?;
            Arc::make_mut(rules).extend(found);
            planned = self.plan(request, goal, rules.clone()).await?;
        }
        Ok(planned)
    }

    async fn read_rules(
        &self,
        vms: Vec<VmName>,
        hosts: Vec<HostName>,
    ) -> Result<Vec<(VmName, Rules)>, Status> {
        let wanted = vms.clone();
        rules_read(&self.handle, |_| Some(wanted)).await?;
        let mut found = Vec::new();
        for some in vms.chunks((PAIRS / hosts.len().max(1)).max(1)) {
            let (some, hosts) = (some.to_vec(), hosts.clone());
            let apply = move |fleet: &Fleet, _| -> Vec<(VmName, Rules)> {
                some.iter().map(|vm| (vm.clone(), fleet.rules_among(vm, &hosts))).collect()
            };
            found.extend(self.handle.ask(apply).await?);
        }
        Ok(found)
    }

    /// Plans by a look at the site, beside the driver.
    async fn plan(
        &self,
        request: &SiteRequest,
        goal: &Goal,
        rules: KnownRules,
    ) -> Result<Planned, Status> {
        let turn = self.forecaster.turn().await;
        let wanted = request.clone();
        let origin = goal.batch.origin.clone();
        let look =
            move |fleet: &Fleet, _| Ok((fleet.loaded_site(&wanted)?, fleet.moves_left(&origin)));
        let ((mut before, others), left) = answer(self.handle.ask(look).await?)?;
        before.rules = rules;
        if left == 0 {
            let text = format!("{} has reached its limit of unfinished moves", goal.batch.origin);
            return Err(refuse(Reason::NoBenefit, text));
        }
        let objective = goal.objective;
        let empty = goal.empty_hosts;
        let bounds = Bounds { moves: goal.bounds.moves.min(left), ..goal.bounds };
        let plan = move || {
            let mut after = before.clone();
            let steps = match objective {
                RebalanceObjective::Consolidate => after.empty(empty, &others, &bounds),
                _ => after.even_out(&bounds),
            };
            Planned { before, after, steps }
        };
        turn.run(plan).await
    }
}

impl Planned {
    /// What is left of it if some VMs stay.
    fn without(self, refused: &BTreeMap<String, String>) -> Self {
        let Self { before, mut steps, .. } = self;
        steps.retain(|step| !refused.contains_key(step.vm.as_str()));
        Self { after: before.after(&steps), before, steps }
    }

    /// Loads are more even behind it, all in all.
    fn evens_out(&self) -> bool {
        let uneven = |site: &LoadedSite| site.spread().iter().map(|one| one * one).sum::<f64>();
        uneven(&self.after) < uneven(&self.before)
    }
}

/// A plan as it is answered.
fn shown(
    planned: Planned,
    batch: MoveBatch,
    revision: Revision,
    request: &SiteRequest,
) -> PlanRebalanceResponse {
    let Planned { before, after, steps } = planned;

    let is_known = |host: &LoadedHost| request.cpus.contains_key(&host.name);
    let all_known = !request.loads.is_empty() && before.hosts.iter().all(is_known);
    let spread = |site: &LoadedSite| {
        let [memory, cpus] = site.spread();
        Some(LoadSpread { memory, cpus: Some(cpus) })
    };
    let load = |(was, is): (&LoadedHost, &LoadedHost)| HostLoad {
        host: is.name.to_string(),
        memory_before: was.load(0),
        memory_after: is.load(0),
        cpus_before: Some(was.load(1)),
        cpus_after: Some(is.load(1)),
    };
    let pairs = before.hosts.iter().zip(&after.hosts);
    PlanRebalanceResponse {
        moves: wishes(&steps).iter().map(wish).collect(),
        batch: Some(batch),
        basis_revision: revision.to_string(),
        hosts: pairs.filter(|(was, is)| was.used != is.used).map(load).collect(),
        before: spread(&before),
        after: spread(&after),
        cpus_assumed: !all_known,
    }
}

fn wishes(steps: &[Step]) -> Vec<Wish> {
    let wish = |step: &Step| Wish {
        vm: step.vm.clone(),
        targets: vec![step.target.to_string()],
        after: Vec::new(),
    };
    steps.iter().map(wish).collect()
}

fn wish(wish: &Wish) -> MoveWish {
    MoveWish { vm: wish.vm.to_string(), targets: wish.targets.clone(), after: Vec::new() }
}

fn no_benefit(rejected: &BTreeMap<String, String>) -> String {
    let why: Vec<String> =
        rejected.iter().take(20).map(|(vm, why)| format!("{vm} ({why})")).collect();
    if why.is_empty() {
        "no move is worthwhile".to_owned()
    } else {
        format!("no further move is worthwhile; rejected: {}", why.join("; "))
    }
}
