//! A small world for every fourth seed: VMs of three tenants use, write, copy and hand on images,
//! and each host runs the production rule for who may use their blocks.
//!
//! The world knows which VMs could read an image since it was last written. No other VM's dedup
//! domain may ever use its blocks. Every host looks at its images after each event, so this world
//! has no image that is given up and written by another tenant between two looks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use rackferry_agent_core::Moment;
use rackferry_agent_core::sharing::{Audience, DomainId, Guest, Look, Owner, Tenants, User};
use rackferry_model::{DedupDomain, DedupDomains};

use crate::dice::Dice;
use crate::invariants::Violation;
use crate::trace::Trace;
use crate::world::START;

const VMS: [&str; 4] = ["web", "db", "mail", "build"];
const TENANTS: [&str; 3] = ["a", "b", "c"];
const HOSTS: usize = 2;
/// The world begins with so many images on shared storage.
const SHARED_IMAGES: usize = 3;
const STEPS: u32 = 60;

struct Vm {
    host: usize,
    tenant: &'static str,
    /// Every domain that it has been in: what it knows, it may have told them.
    domains: Vec<DomainId>,
    /// The image that it has open, and whether it may write to that.
    open: Option<(usize, bool)>,
}

#[derive(Clone)]
struct Image {
    /// The only host that has it; none if it is on shared storage.
    host: Option<usize>,
    is_declared: bool,
    modified: Moment,
    /// The VMs that could read it since it was last written.
    readers: BTreeSet<usize>,
}

#[derive(Default)]
struct Host {
    tenants: Tenants,
    owners: BTreeMap<usize, Owner>,
    /// The domains that its table gives to VMs, by the coordinator's account.
    listed: BTreeMap<usize, DomainId>,
    /// The images that a VM of this host could write to at some time.
    written: BTreeSet<usize>,
}

struct World {
    dice: Dice,
    now: Moment,
    is_separated: bool,
    vms: Vec<Vm>,
    images: Vec<Image>,
    hosts: [Host; HOSTS],
}

pub fn play(seed: u64, trace: &mut Trace) -> Result<(), Violation> {
    if seed % 4 != 3 {
        return Ok(());
    }
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        // Some pauses outlast what the rule waits for a table.
        world.now = world.now.after(Duration::from_secs(world.dice.between(1, 40)));
        let vm = world.dice.index(VMS.len());
        let what = world.happen(vm);
        trace.say(world.now.0, || {
            let Vm { host, tenant, open, .. } = &world.vms[vm];
            format!("sharing: {} of {tenant} on host {host} with {open:?}: {what}", VMS[vm])
        });
        (0..HOSTS).try_for_each(|host| world.look(host))?;
    }
    Ok(())
}

impl World {
    fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let now = Moment(START);
        let vm = |at: usize| {
            let tenant = TENANTS[at % TENANTS.len()];
            Vm { host: at % HOSTS, tenant, domains: vec![DomainId::named(tenant)], open: None }
        };
        let image = |at| Image {
            host: None,
            is_declared: at == 0,
            modified: now,
            readers: BTreeSet::new(),
        };
        let is_separated = dice.chance(600);
        let mut world = Self {
            dice,
            now,
            is_separated,
            vms: (0..VMS.len()).map(vm).collect(),
            images: (0..SHARED_IMAGES).map(image).collect(),
            hosts: Default::default(),
        };
        (0..HOSTS).for_each(|host| world.send_table(host));
        world
    }

    /// Lets something happen to a VM or its host, and says what.
    fn happen(&mut self, vm: usize) -> &'static str {
        let host = self.vms[vm].host;
        match self.dice.below(24) {
            0..5 => {
                self.open_image(vm);
                "it has opened an image"
            }
            5..9 => {
                self.vms[vm].open = None;
                "it has closed its image"
            }
            9..14 => {
                self.write(vm);
                "it has written, if it may"
            }
            14..17 => {
                self.migrate(vm);
                "it has migrated"
            }
            17..21 => {
                self.send_table(host);
                "its host has a new table"
            }
            21 => {
                let tenant = TENANTS[self.dice.index(TENANTS.len())];
                self.vms[vm].tenant = tenant;
                self.vms[vm].domains.push(DomainId::named(tenant));
                "it has another label"
            }
            22 => {
                self.is_separated = true;
                "the site separates its VMs"
            }
            _ => {
                let host = &mut self.hosts[host];
                host.owners.values_mut().for_each(|it| *it = it.record.clone().into());
                host.tenants.table = None;
                host.listed.clear();
                "its agent has restarted"
            }
        }
    }

    fn open_image(&mut self, vm: usize) {
        let at = self.dice.index(self.images.len());
        let image = &mut self.images[at];
        if image.host.is_none_or(|host| host == self.vms[vm].host) {
            image.readers.insert(vm);
            self.vms[vm].open = Some((at, self.dice.chance(600)));
        }
    }

    fn write(&mut self, vm: usize) {
        let Some((image, true)) = self.vms[vm].open else { return };
        self.images[image].readers = self.users(image).collect();
        self.images[image].modified = self.now;
    }

    /// A local image is copied along, and so is a shared one at times. The tables follow later.
    fn migrate(&mut self, vm: usize) {
        let name = VMS[vm];
        let source = self.vms[vm].host;
        let target = (source + 1) % HOSTS;
        let has_dedup = self.dice.chance(800);
        for host in &mut self.hosts {
            match has_dedup {
                true => host.tenants.off.remove(name),
                false => host.tenants.off.insert(name.to_owned()),
            };
        }
        self.vms[vm].host = target;
        let Some((original, writes)) = self.vms[vm].open else { return };
        if self.images[original].host.is_none() && self.dice.chance(700) {
            return;
        }
        let copy = self.images.len();
        let image = self.images[original].clone();
        self.images.push(Image { host: Some(target), modified: self.now, ..image });
        self.vms[vm].open = Some((copy, writes));
        let domain = self.hosts[source].tenants.of(&Guest::own(name));
        let owner = Owner::of_copy(name.to_owned(), domain, writes, self.now);
        self.hosts[target].owners.insert(copy, owner);
    }

    /// The coordinator tells a host the domains of the VMs that are there now.
    fn send_table(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let mut table = DedupDomains { is_one: !self.is_separated, ..DedupDomains::default() };
        host.listed.clear();
        for (number, vm) in self.vms.iter().enumerate() {
            if !self.is_separated {
                host.listed.insert(number, DomainId::SITE);
            } else if vm.host == at {
                table.vms.insert(VMS[number].into(), DedupDomain::named(vm.tenant));
                host.listed.insert(number, DomainId::named(vm.tenant));
            }
        }
        host.tenants.table = Some(table.into());
    }

    fn users(&self, image: usize) -> impl Iterator<Item = usize> {
        (0..VMS.len()).filter(move |vm| self.vms[*vm].open.is_some_and(|(open, _)| open == image))
    }

    /// A host applies the rule to each image that it sees.
    fn look(&mut self, host: usize) -> Result<(), Violation> {
        let clock = |moment: Moment| SystemTime::UNIX_EPOCH + Duration::from_nanos(moment.0);
        for at in 0..self.images.len() {
            let image = &self.images[at];
            if image.host.is_some_and(|only| only != host) {
                continue;
            }
            let vms: Vec<_> = self.users(at).filter(|vm| self.vms[*vm].host == host).collect();
            let user = |vm: &usize| User {
                guest: Guest::own(VMS[*vm]),
                writes: self.vms[*vm].open == Some((at, true)),
            };
            let users: Vec<_> = vms.iter().map(user).collect();
            let Host { tenants, owners, written, .. } = &mut self.hosts[host];
            if users.iter().any(|user| user.writes) {
                written.insert(at);
            }
            let look = Look {
                users: &users,
                is_declared: image.is_declared,
                modified: Some(clock(image.modified)),
                clock: clock(self.now),
                now: self.now,
            };
            let audience = owners.entry(at).or_default().audience(tenants, look);
            if let Some(invariant) = self.broken(&self.hosts[host], at, &vms, audience) {
                let what = format!("host {host} offers image {at} to {audience:?}");
                return Err(Violation { invariant, what });
            }
        }
        Ok(())
    }

    /// The invariant that this audience breaks, if these VMs of the host use the image.
    fn broken(
        &self,
        host: &Host,
        image: usize,
        users: &[usize],
        audience: Audience,
    ) -> Option<&'static str> {
        let Image { is_declared, readers, .. } = &self.images[image];
        let is_allowed = match audience {
            Audience::Public => *is_declared && !host.written.contains(&image),
            Audience::Domain(DomainId::SITE) => host.tenants.is_one(),
            Audience::Domain(it) => readers.iter().any(|vm| self.vms[*vm].domains.contains(&it)),
            Audience::Nobody => true,
        };
        if !is_allowed {
            return Some("blocks are offered only to those who could read them");
        }
        let expected = match users {
            _ if audience == Audience::Public => return None,
            [vm] if host.tenants.off.contains(VMS[*vm]) => Audience::Nobody,
            [vm] => Audience::Domain(*host.listed.get(vm)?),
            _ => return None,
        };
        (audience != expected).then_some("an image follows its only user")
    }
}
