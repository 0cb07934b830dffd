//! Consistency checks between lines; all mistakes are reported at once.

mod effects;
mod hosts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rackferry_model::control::GROUP_VMS_MAX;
use rackferry_model::dedup_domain::{LABEL as DEDUP_DOMAIN, NONE};
use rackferry_model::name::{WRITTEN_NAME_LIMIT, is_written_name};
use rackferry_model::protection::{BUDGET_PERCENT, ProtectionMode};
use rackferry_text::{
    list::{count, expand},
    unit::{self, NotA},
};
use serde_saphyr::{Location, Spanned};

use crate::{
    Inventory, JOB, Labels, Link, Policy, SUSPEND_GROUP, VmLabels,
    file::{self, File, Text},
    mistake::Mistake,
};

/// The version of the file that is understood.
const VERSION: u32 = 1;
/// The largest cost of a link, so that a route's stays a number.
const COST_LIMIT: u32 = 1_000_000;
/// The most hosts, and the most labelled VMs, of a site.
const COUNT_LIMIT: usize = 100_000;
/// Values of `dedup_domain` that read as an instruction, in lower case and without punctuation.
const DEDUP_KEYWORDS: &str = "none off no n false 0 null nil na nothing nobody never empty unset \
    disable disabled deny exclude excluded skip optout nodedup dedupoff noshare nosharing unshared \
    private isolate isolated separate dedicated exclusive alone solo self own unique vm pervm \
    site default project perproject tenant pertenant auto inherit on yes true enable enabled";

/// The file's meaning, or everything that is wrong with it.
pub(crate) fn check(file: File) -> Result<Inventory, Vec<Mistake>> {
    let default_labels = file.defaults.labels.as_ref().map(|it| it.value.clone());
    let default_labels = Arc::new(default_labels.unwrap_or_default());
    let mut check =
        Check { default_labels, warnings: effects::warnings(&file), ..Check::default() };
    if file.version.value != VERSION {
        let what = format!("version {} is not supported", file.version.value);
        check.found(&file.version, what, format!("write version: {VERSION}"));
    }
    let mut inventory = Inventory::default();
    for spine in &file.spines {
        check.node(&spine.name);
        inventory.spines.push(spine.name.value.clone());
    }
    for rack in &file.racks {
        check.node(&rack.name);
    }
    inventory.racks = check.racks(&file);
    inventory.links = check.links(&file);
    check.unlinked(&file, &inventory.links);
    inventory.policies = file.policies.iter().map(|policy| check.policy(policy)).collect();
    let mut sizes = BTreeMap::new();
    for vm in &file.vms {
        let names = check.names(&vm.name, Kind::Vm);
        if let Some(group) = vm.labels.get(SUSPEND_GROUP).filter(|group| !group.is_empty()) {
            let size = sizes.entry(group).or_insert(0);
            if (*size..*size + names.len()).contains(&GROUP_VMS_MAX) {
                let what = format!("the {SUSPEND_GROUP} {group} has more than {GROUP_VMS_MAX} VMs");
                check.found(&vm.name, what, "split it into groups that do not talk to each other");
            }
            *size += names.len();
        }
        check.named_by_labels(&vm.name, &vm.labels);
        check.dedup_domain(&vm.name, &vm.labels);
        let labels = Arc::new(vm.labels.clone());
        inventory
            .vms
            .extend(names.into_iter().map(|name| VmLabels { name, labels: labels.clone() }));
    }
    inventory.warnings = check.warnings;
    if check.mistakes.is_empty() { Ok(inventory) } else { Err(check.mistakes) }
}

/// What shares a name space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Racks, hosts and spines: commands take the one as well as the other.
    Place,
    Link,
    Policy,
    Vm,
    Address,
}

#[derive(Default)]
struct Check {
    mistakes: Vec<Mistake>,
    warnings: Vec<Mistake>,
    taken: BTreeMap<(Kind, String), Location>,
    /// Names that ranges stand for, valid or not.
    counted: BTreeMap<Kind, usize>,
    /// Racks and spines: the ends of links.
    nodes: BTreeSet<String>,
    default_labels: Arc<Labels>,
}

impl Check {
    fn found<T>(&mut self, at: &Spanned<T>, what: impl Into<String>, advice: impl Into<String>) {
        self.mistakes.push(Mistake::of(at, what, advice));
    }

    /// Names of jobs and groups become arguments of the site's programs.
    fn named_by_labels(&mut self, place: &Text, labels: &Labels) {
        for label in [JOB, SUSPEND_GROUP] {
            let Some(name) = labels.get(label).filter(|name| !is_written_name(name)) else {
                continue;
            };
            let effect =
                if name.is_empty() { "has no effect" } else { "may be misread by programs" };
            let advice = "use a-z A-Z 0-9 - _ . : and begin with a letter or a digit";
            self.warnings.push(Mistake::of(place, format!("{label}: {name:?} {effect}"), advice));
        }
    }

    /// A slip here would let a VM share content unnoticed.
    fn dedup_domain(&mut self, place: &Text, labels: &Labels) {
        if let Some(name) = labels.get(DEDUP_DOMAIN).filter(|name| !is_written_name(name)) {
            let advice = "use 1 to 63 of a-z A-Z 0-9 - _ . : and begin with a letter or a digit; \
                          none shares nothing";
            self.found(place, format!("{DEDUP_DOMAIN}: {name:?} is not a name"), advice);
        }
        let bare = |text: &str| text.to_ascii_lowercase().replace(['-', '_', '.', ':'], "");
        if let Some(name) = labels.get(DEDUP_DOMAIN)
            && name != NONE
            && DEDUP_KEYWORDS.split(' ').any(|word| bare(name) == word)
        {
            let what = format!("{DEDUP_DOMAIN}: all VMs labelled {name:?} would share content");
            let advice = "write none to share nothing, remove the label for the usual dedup \
                          domain, or choose another name";
            self.found(place, what, advice);
        }
    }

    /// Takes the name of a rack or a spine.
    fn node(&mut self, name: &Text) {
        if self.name(name, Kind::Place) {
            self.nodes.insert(name.value.clone());
        }
    }

    /// Takes a name; false, and a mistake, if it is none or taken already.
    fn name(&mut self, name: &Text, kind: Kind) -> bool {
        self.take(name, name.value.clone(), kind)
    }

    fn take(&mut self, place: &Text, name: String, kind: Kind) -> bool {
        if !is_written_name(&name) {
            let what = format!("{name:?} is not a valid name");
            let advice = format!(
                "use 1 to {WRITTEN_NAME_LIMIT} characters of a-z A-Z 0-9 - _ . : and begin with a letter or a digit"
            );
            self.found(place, what, advice);
            return false;
        }
        self.unique(place, name, kind)
    }

    fn unique(&mut self, place: &Text, name: String, kind: Kind) -> bool {
        if let Some(first) = self.taken.get(&(kind, name.clone())) {
            let what = format!("{name} is already in line {}", first.line());
            self.found(place, what, "use each name once");
            return false;
        }
        self.taken.insert((kind, name), place.referenced);
        true
    }

    /// Takes every name of a range.
    fn names(&mut self, range: &Text, kind: Kind) -> Vec<String> {
        let mut names = self.range(range, kind);
        names.retain(|name| self.take(range, name.clone(), kind));
        names
    }

    /// The names of a range, as they are; none once the file has too many of their kind.
    fn range(&mut self, range: &Text, kind: Kind) -> Vec<String> {
        let (limit, what) = match kind {
            Kind::Vm => (COUNT_LIMIT, "labelled VMs"),
            Kind::Address => (2 * COUNT_LIMIT, "addresses"),
            Kind::Place | Kind::Link | Kind::Policy => (COUNT_LIMIT, "hosts"),
        };
        let counted = self.counted.entry(kind).or_default();
        let before = *counted;
        *counted += count(&range.value).unwrap_or(0);
        if *counted > limit {
            if before <= limit {
                let what = format!("more than {limit} {what}");
                self.found(range, what, "split the site into smaller ones");
            }
            return Vec::new();
        }
        expand(&range.value).unwrap_or_else(|what| {
            self.found(range, what, "write ranges like r12-h[02-20]");
            Vec::new()
        })
    }

    /// Reads a number; the error says what it should look like.
    fn read<T>(&mut self, text: &Text, read: impl Fn(&str) -> Result<T, NotA>) -> Option<T> {
        read(&text.value)
            .map_err(|error| {
                let what = format!("{:?} is {error}", text.value);
                self.found(text, what, "write it like that");
            })
            .ok()
    }

    fn read_some<T>(
        &mut self,
        text: Option<&Text>,
        read: impl Fn(&str) -> Result<T, NotA>,
    ) -> Option<T> {
        text.and_then(|text| self.read(text, read))
    }

    /// A number within bounds.
    fn within(&mut self, number: &Spanned<u32>, least: u32, most: u32, what: &str) -> u32 {
        if !(least..=most).contains(&number.value) {
            let found = format!("{what} {} is out of range", number.value);
            self.found(number, found, format!("use {least} to {most}"));
        }
        number.value
    }

    fn links(&mut self, file: &File) -> Vec<Link> {
        let mut links = Vec::new();
        for rack in &file.racks {
            for uplink in &rack.uplinks {
                let file::Uplink { to, rate, name, cost, compress } = uplink.clone();
                let link = file::Link { a: rack.name.clone(), b: to, rate, name, cost, compress };
                links.extend(self.link(&link));
            }
        }
        links.extend(file.links.iter().filter_map(|link| self.link(link)));
        links
    }

    /// A rack without a link beside others that have some: moves from and to it know no limit.
    fn unlinked(&mut self, file: &File, links: &[Link]) {
        let linked: BTreeSet<&String> = links.iter().flat_map(|link| [&link.a, &link.b]).collect();
        let forgotten = |name: &&Text| !linked.is_empty() && !linked.contains(&name.value);
        for rack in file.racks.iter().map(|rack| &rack.name).filter(forgotten) {
            let what = format!(
                "rack {} has no link: forecasts and limits do not count its traffic",
                rack.value
            );
            self.warnings.push(Mistake::of(rack, what, "add its uplinks, or a link to it"));
        }
    }

    fn link(&mut self, link: &file::Link) -> Option<Link> {
        let file::Link { a, b, rate, name, cost, compress } = link;
        for end in [a, b] {
            if !self.nodes.contains(&end.value) {
                let what = format!("there is no rack or spine {}", end.value);
                self.found(end, what, "add it to racks or spines, or correct the name");
            }
        }
        if a.value == b.value {
            let what = format!("a link from {} to itself", a.value);
            self.found(b, what, "name two ends");
        }
        let own = Spanned { value: format!("{}-{}", a.value, b.value), ..b.clone() };
        let named = self.name(name.as_ref().unwrap_or(&own), Kind::Link);
        let rate = self.read(rate, unit::link_rate)?;
        let cost = cost.as_ref().map_or(1, |cost| self.within(cost, 1, COST_LIMIT, "cost"));
        let a = a.value.clone();
        let b = b.value.clone();
        let name = name.as_ref().unwrap_or(&own).value.clone();
        let is = |text: &Text, word| text.value.eq_ignore_ascii_case(word);
        if let Some(other) =
            compress.as_ref().filter(|text| !is(text, "always") && !is(text, "zstd"))
        {
            let what = format!("a link cannot have compress: {}", other.value);
            self.found(other, what, "write always, or zstd");
        }
        let compress_always = compress.as_ref().is_some_and(|text| is(text, "always"));
        named.then_some(Link { name, a, b, rate, cost, compress_always })
    }

    fn policy(&mut self, policy: &file::Policy) -> Policy {
        self.name(&policy.name, Kind::Policy);
        if policy.matches.is_empty() {
            let what = format!("policy {} matches nothing", policy.name.value);
            self.found(&policy.name, what, "add match: {label: value}");
        }
        let disruption = policy.disruption.as_ref().and_then(|text| {
            let read = text.value.parse().ok();
            if read.is_none() {
                let what = format!("{:?} is not a value of disruption", text.value);
                self.found(text, what, "use none, brief or allow");
            }
            read
        });
        let priority = policy.priority.as_ref();
        let protect = policy.protect.as_ref().map(|text| self.protect(text));
        Policy {
            name: policy.name.value.clone(),
            matches: policy.matches.clone(),
            max_downtime_ms: self.read_some(policy.max_downtime.as_ref(), unit::duration_ms),
            priority: priority.map(|number| self.within(number, 0, 100, "priority") as u8),
            disruption,
            post_copy: policy.post_copy,
            protect,
            budget_percent: policy
                .budget
                .as_ref()
                .and_then(|it| self.budget(it, protect.flatten())),
        }
    }

    fn protect(&mut self, text: &Text) -> Option<ProtectionMode> {
        let mode = text.value.parse().ok();
        if mode.is_none() && text.value != "none" {
            let what = format!("{:?} is not a value of protect", text.value);
            self.found(text, what, "use standby, full or none");
        }
        mode
    }

    fn budget(&mut self, text: &Text, mode: Option<ProtectionMode>) -> Option<u32> {
        let Ok(percent) = unit::percent(&text.value).map(u32::from) else {
            self.found(
                text,
                format!("{:?} is not a budget", text.value),
                "use 1% to 50%, with the % sign",
            );
            return None;
        };
        if !BUDGET_PERCENT.contains(&percent) {
            self.found(text, format!("budget {percent}% is out of range"), "use 1% to 50%");
        } else if mode.is_none() {
            let what = format!("budget {percent}% is in a policy that does not protect");
            self.found(text, what, "add protect: standby, or protect: full");
        }
        Some(percent)
    }
}
