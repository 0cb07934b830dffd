//! Cache of a batch's view of hosts: each host is examined once, because a batch that names racks
//! has a million pairs of VMs and hosts.

use std::{collections::BTreeMap, rc::Rc};

use rackferry_model::{EvacuationId, HostName, RackName};

use crate::{
    hosts::{capacity, claims, cordoned, reserve::Reserve},
    refusal::Refusal,
    state::State,
};

/// Every host of the site, by name; below they go by their numbers.
pub(super) struct Ends<'a> {
    pub(super) reserve: Reserve,
    hosts: Vec<End<'a>>,
    racks: Vec<&'a RackName>,
}

/// A host.
pub(super) struct End<'a> {
    pub(super) name: &'a HostName,
    /// The number of its rack.
    pub(super) rack: usize,
    /// Why it takes no VM at all.
    pub(super) closed: Option<Closed>,
    /// Memory that it can still take; what other batches have queued for it is off.
    pub(super) free: u64,
    /// Memory that this batch brings.
    pub(super) coming: u64,
    /// Moves of this batch that end there.
    pub(super) arriving: Vec<usize>,
}

/// Why a host takes no VM.
#[derive(Clone, Copy, Debug)]
pub(super) enum Closed {
    Emptied(EvacuationId),
    Cordoned,
    Away,
}

/// The hosts that places stand for.
pub(super) type Places = Rc<Result<Vec<usize>, Refusal>>;

impl End<'_> {
    /// Memory that is left.
    pub(super) fn room(&self) -> u64 {
        self.free.saturating_sub(self.coming)
    }
}

impl<'a> Ends<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        let emptied = cordoned::emptied(state);
        let reserve = Reserve::of(state);
        let mut numbers: BTreeMap<&RackName, usize> = BTreeMap::new();
        let hosts = state.store.hosts().iter().map(|(name, record)| {
            let next = numbers.len();
            End {
                name,
                rack: *numbers.entry(&record.rack).or_insert(next),
                closed: match emptied.get(name) {
                    Some(&evacuation) => Some(Closed::Emptied(evacuation)),
                    None if cordoned::is_cordoned(state, name) => Some(Closed::Cordoned),
                    None => state.connection_of(name).is_none().then_some(Closed::Away),
                },
                free: capacity::unpromised_bytes(state, name, reserve),
                coming: 0,
                arriving: Vec::new(),
            }
        });
        let hosts = hosts.collect();
        let mut racks: Vec<(usize, &RackName)> =
            numbers.into_iter().map(|(rack, number)| (number, rack)).collect();
        racks.sort_unstable();
        Self { reserve, hosts, racks: racks.into_iter().map(|(_, rack)| rack).collect() }
    }

    /// The hosts that each of these lists of places stands for; equal lists are looked up once.
    pub(super) fn resolve<'b>(
        &self,
        state: &State,
        lists: impl Iterator<Item = &'b Vec<String>>,
    ) -> Vec<Places> {
        let mut known: BTreeMap<&[String], Places> = BTreeMap::new();
        let resolve = |places: &[String]| {
            let hosts = claims::resolve_targets(state, places)?;
            Ok(hosts.iter().filter_map(|host| self.number(host)).collect())
        };
        lists
            .map(|places| known.entry(places).or_insert_with(|| Rc::new(resolve(places))).clone())
            .collect()
    }

    pub(super) fn number(&self, host: &HostName) -> Option<usize> {
        self.hosts.binary_search_by(|end| end.name.cmp(host)).ok()
    }

    pub(super) fn get(&self, host: usize) -> &End<'a> {
        &self.hosts[host]
    }

    pub(super) fn get_mut(&mut self, host: usize) -> &mut End<'a> {
        &mut self.hosts[host]
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Racks by their numbers.
    pub(super) fn racks(&self) -> &[&'a RackName] {
        &self.racks
    }
}
