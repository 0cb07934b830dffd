//! Members of anti-affinity groups that fit one by one, but not all together.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{HostName, VmName};

use super::{Quota, rules::NO_TARGET};

/// A VM with a quota, and the hosts that would take it alone.
#[derive(Clone, Debug)]
pub struct Member {
    pub vm: VmName,
    pub quota: Quota,
    pub hosts: Vec<HostName>,
}

/// The members of one group on each host.
type Seats<'a> = BTreeMap<&'a HostName, Vec<&'a Member>>;

/// The fewest members that must stay, each with the reason; the last by name if there is a choice.
/// Those without any host stay for other reasons, and are not named.
pub fn surplus(mut members: Vec<Member>) -> BTreeMap<VmName, String> {
    members.sort_by(|a, b| a.vm.cmp(&b.vm));
    let mut groups: BTreeMap<&str, Seats<'_>> = BTreeMap::new();
    let mut staying = BTreeMap::new();
    for member in members.iter().filter(|it| !it.hosts.is_empty()) {
        let Quota { group, per_host, .. } = &member.quota;
        if !seat(member, groups.entry(&**group).or_default(), &mut BTreeSet::new()) {
            let why = format!(
                "{NO_TARGET}: its {group} allows {per_host} per host, and other members fill the targets"
            );
            staying.insert(member.vm.clone(), why);
        }
    }
    staying
}

/// Bipartite matching: finds an augmenting path.
fn seat<'a>(member: &'a Member, seats: &mut Seats<'a>, tried: &mut BTreeSet<&'a HostName>) -> bool {
    for host in &member.hosts {
        let there = seats.entry(host).or_default();
        if there.len() < member.quota.left(host) as usize {
            there.push(member);
            return true;
        }
    }
    for host in &member.hosts {
        if tried.insert(host) {
            let there = seats.entry(host).or_default().clone();
            if let Some(at) = there.into_iter().position(|other| seat(other, seats, tried)) {
                seats.entry(host).or_default()[at] = member;
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_makes_way_for_one_without_a_choice() {
        let member = |vm: &str, hosts: &[&str]| Member {
            vm: vm.into(),
            quota: Quota { group: "g".into(), per_host: 1, taken: BTreeMap::new() },
            hosts: hosts.iter().map(|host| HostName::from(*host)).collect(),
        };
        let all = vec![member("c", &["x", "y"]), member("a", &["x", "y"]), member("b", &["x"])];
        assert_eq!(Vec::from_iter(surplus(all).into_keys()), [VmName::from("c")]);
    }
}
