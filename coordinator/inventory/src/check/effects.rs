//! Warnings of policies and labels that have no effect. Each is valid, but is usually a slip that
//! leaves a VM without a safeguard.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::dedup_domain::LABEL as DEDUP_DOMAIN;
use rackferry_model::label::is_slip;
use rackferry_text::list::count;

use crate::file::{self, File, Text};
use crate::{ANTI_AFFINITY, JOB, Labels, Mistake, SUSPEND_GROUP};

/// The labels that act on a VM by themselves.
const MEANINGFUL: [&str; 4] = [DEDUP_DOMAIN, ANTI_AFFINITY, SUSPEND_GROUP, JOB];
/// Each word of a label is compared with at most so many that policies match, so that the time
/// grows only with the size of the file.
const COMPARED_WORDS: usize = 32;

/// The keys that a policy can set. For each that this one sets: whether its value guards a VM.
/// Another value may be meant for VMs that are yet to be listed, and costs nothing if it is unused.
fn settings(policy: &file::Policy) -> [(&'static str, Option<bool>); 5] {
    [
        ("protect", policy.protect.as_ref().map(|it| it.value != "none")),
        ("post_copy", policy.post_copy.map(|is_allowed| !is_allowed)),
        ("disruption", policy.disruption.as_ref().map(|it| it.value != "allow")),
        ("max_downtime", policy.max_downtime.as_ref().map(|_| true)),
        ("priority", policy.priority.as_ref().map(|_| true)),
    ]
}

const POLICY_KEYS: [&str; 6] =
    ["protect", "post_copy", "disruption", "max_downtime", "priority", "budget"];

pub(super) fn warnings(file: &File) -> Vec<Mistake> {
    let mut all = policies(file);
    let mut matched = Matched::new();
    for (key, value) in file.policies.iter().flat_map(|policy| &policy.matches) {
        matched.entry(key).or_default().insert(value);
    }
    let mut seen = BTreeSet::new();
    for vm in &file.vms {
        for (key, value) in vm.labels.iter().filter(|label| seen.insert(*label)) {
            let found = label(key, value, &matched);
            all.extend(found.map(|(what, advice)| Mistake::of(&vm.name, what, advice)));
        }
    }
    all.extend(lone_members(file));
    let defaults = file.defaults.labels.iter().map(|it| (it.referenced, &it.value));
    let hosts = file.racks.iter().flat_map(|rack| &rack.hosts);
    for (at, labels) in defaults.chain(hosts.map(|host| (host.name.referenced, &host.labels))) {
        for key in labels.keys().filter(|key| acts_on_vms(key, &matched)) {
            let what = format!("the label {key} has no effect here, because it labels hosts");
            all.push(Mistake::new(at.line(), at.column(), what, "give it to the VMs, in vms"));
        }
    }
    all
}

/// The values of each label that some policy matches.
type Matched<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

fn acts_on_vms(key: &str, matched: &Matched<'_>) -> bool {
    matched.contains_key(key) || meant(key, MEANINGFUL).is_some() || POLICY_KEYS.contains(&key)
}

fn meant<'a>(typed: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    known.into_iter().take(COMPARED_WORDS).find(|known| is_slip(typed, known))
}

/// Says what is odd about a label of a VM, and what to do.
fn label(key: &str, value: &str, matched: &Matched<'_>) -> Option<(String, String)> {
    let without_effect = format!("the label {key} has no effect");
    if MEANINGFUL.contains(&key) {
        return None;
    }
    let is_dedup = key.to_ascii_lowercase().replace(['-', '_', '.', ':'], "").contains("dedup");
    if let Some(known) = is_dedup.then_some(DEDUP_DOMAIN).or(meant(key, MEANINGFUL))
        && (is_dedup || !matched.contains_key(key))
    {
        return Some((without_effect, format!("if you meant {known}, write that")));
    }
    if let Some(values) = matched.get(key) {
        let known = meant(value, values.iter().copied()).filter(|_| !values.contains(value))?;
        let what = format!("no policy matches {key}: {value}, but one matches {key}: {known}");
        return Some((what, "if you meant that, write it".to_owned()));
    }
    if let Some(known) = meant(key, POLICY_KEYS) {
        let advice = format!("{known} is a key of policies: set it in one that matches this VM");
        return Some((without_effect, advice));
    }
    let known = meant(key, matched.keys().copied())?;
    let what = format!("no policy matches the label {key}, but one matches {known}");
    Some((what, "if you meant that, write it".to_owned()))
}

/// Policies that match no VM, and safeguards that earlier policies decide for all their VMs.
fn policies(file: &File) -> Vec<Mistake> {
    let mut lines_with: BTreeMap<(&String, &String), Vec<usize>> = BTreeMap::new();
    for (line, vm) in file.vms.iter().enumerate() {
        vm.labels.iter().for_each(|label| lines_with.entry(label).or_default().push(line));
    }
    // For each line of `vms`, the policy that decides each key.
    let mut deciders: Vec<[Option<&Text>; 5]> = vec![Default::default(); file.vms.len()];
    let mut all = Vec::new();
    for policy in file.policies.iter().filter(|policy| !policy.matches.is_empty()) {
        let name = &policy.name.value;
        let mut warn = |what, advice: String| all.push(Mistake::of(&policy.name, what, advice));
        let of = |label| lines_with.get(&label).map_or(&[][..], Vec::as_slice);
        let fewest = policy.matches.iter().map(of).min_by_key(|lines| lines.len());
        let mut lines = fewest.unwrap_or_default().to_vec();
        lines.retain(|line| has_all(&file.vms[*line].labels, &policy.matches));
        let Some(&first) = lines.first() else {
            let advice = "correct its match, or give VMs those labels in vms";
            warn(format!("policy {name} matches no VM"), advice.to_owned());
            continue;
        };
        let keys = settings(policy);
        if keys.iter().all(|(_, guards)| guards.is_none()) {
            warn(format!("policy {name} sets nothing"), "add a key, or remove it".to_owned());
        }
        for (at, (key, guards)) in keys.into_iter().enumerate() {
            let Some(guards) = guards else { continue };
            if let Some(earlier) = deciders[first][at].filter(|_| guards)
                && lines.iter().all(|line| deciders[*line][at].is_some())
            {
                let what = format!(
                    "{key} of policy {name} has no effect, because earlier policies set it for all its VMs"
                );
                warn(what, format!("move it before policy {}", earlier.value));
            }
            lines.iter().for_each(|line| _ = deciders[*line][at].get_or_insert(&policy.name));
        }
    }
    all
}

fn has_all(labels: &Labels, wanted: &Labels) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// An anti-affinity group of one VM keeps nothing apart.
fn lone_members(file: &File) -> Vec<Mistake> {
    let mut groups: BTreeMap<&String, (usize, &Text)> = BTreeMap::new();
    for vm in &file.vms {
        if let Some(group) = vm.labels.get(ANTI_AFFINITY) {
            groups.entry(group).or_insert((0, &vm.name)).0 += count(&vm.name.value).unwrap_or(0);
        }
    }
    let lone = groups.into_iter().filter(|(_, (size, _))| *size == 1);
    lone.map(|(group, (_, vm))| {
        let what = format!("{ANTI_AFFINITY}: {group} has no effect, because no other VM has it");
        Mistake::of(vm, what, "give the VMs that must run apart the same value")
    })
    .collect()
}
