//! Labels of VMs, and selectors in the notation of Kubernetes: `tier=web,zone!=a,gpu,!pinned`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

pub type Labels = BTreeMap<String, String>;

/// In bytes.
const SELECTOR_LIMIT: usize = 1024;
pub const NOT_A_SELECTOR: &str =
    "selector: write LABEL=VALUE, LABEL!=VALUE, LABEL or !LABEL, with commas between them";

struct Term<'a> {
    key: &'a str,
    value: Option<&'a str>,
    is_negated: bool,
}

fn term(text: &str) -> Option<Term<'_>> {
    let (key, value, is_negated) = match text.split_once('=') {
        Some((key, value)) => match key.strip_suffix('!') {
            Some(key) => (key, Some(value), true),
            None => (key, Some(value.strip_prefix('=').unwrap_or(value)), false),
        },
        None => text.trim().strip_prefix('!').map_or((text, None, false), |key| (key, None, true)),
    };
    let key = key.trim();
    let value = value.map(str::trim);
    let is_odd = key.is_empty()
        || key.contains(|c: char| c.is_whitespace() || "!()".contains(c))
        || value.is_some_and(|value| value.contains('='));
    (!is_odd).then_some(Term { key, value, is_negated })
}

pub fn is_selector(text: &str) -> bool {
    text.len() <= SELECTOR_LIMIT && text.split(',').all(|text| term(text).is_some())
}

/// An empty selector selects every VM, a malformed one none.
pub fn selects(selector: &str, labels: &Labels) -> bool {
    let holds = |Term { key, value, is_negated }| {
        labels.get(key).is_some_and(|has| value.is_none_or(|value| value == has)) != is_negated
    };
    selector.is_empty() || selector.split(',').all(|text| term(text).is_some_and(holds))
}

/// A term of a selector that names what no VM has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Doubt {
    /// The term can hardly be meant, so nothing may move by it.
    pub is_mistake: bool,
    text: String,
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The values that each label has.
type Known<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Compares a selector with the labels of all VMs of a site. Labels may contain any character, so
/// only they tell whether a quote is part of a value.
pub fn doubts<'a>(selector: &str, site: impl Iterator<Item = &'a Labels>) -> Vec<Doubt> {
    if selector.is_empty() {
        return Vec::new();
    }
    if !is_selector(selector) {
        return vec![Doubt { is_mistake: true, text: NOT_A_SELECTOR.to_owned() }];
    }
    let mut known = Known::new();
    for (key, value) in site.flatten() {
        known.entry(key).or_default().insert(value);
    }
    selector.split(',').filter_map(|text| doubt(text.trim(), &known)).collect()
}

/// Warnings about a selector that VMs are to move by.
///
/// # Errors
/// What is wrong with it, if it can hardly be meant.
pub fn judge<'a>(
    selector: &str,
    site: impl Iterator<Item = &'a Labels>,
) -> Result<Vec<String>, String> {
    let each = |Doubt { is_mistake, text }| if is_mistake { Err(text) } else { Ok(text) };
    doubts(selector, site).into_iter().map(each).collect()
}

fn doubt(text: &str, known: &Known<'_>) -> Option<Doubt> {
    let Term { key, value, is_negated } = term(text)?;
    let (lack, meant) = match known.get(key) {
        None => (format!("no VM has the label {key}"), meant_by_key(key, known)),
        Some(values) => {
            let value = value.filter(|value| !values.contains(value))?;
            let meant = values.iter().find(|known| is_slip(value, known));
            (format!("no VM has {key}={value}"), meant.map(|value| format!("{key}={value}")))
        }
    };
    let is_plain = |word: &str| word.chars().all(|c| c.is_alphanumeric() || "-_./:@".contains(c));
    let is_odd = !(known.contains_key(key) || is_plain(key)) || !value.is_none_or(is_plain);
    let (is_mistake, rest) = match meant {
        _ if is_odd => {
            (true, "; write labels and values without quotes, braces or patterns".into())
        }
        // As an unset variable of a script leaves it.
        _ if is_negated && value == Some("") => (true, "; the value is missing".into()),
        Some(meant) if is_negated => {
            (true, format!(", but there is {meant}; correct the term, or leave it out"))
        }
        Some(meant) => (true, format!(", but there is {meant}")),
        None if is_negated => (false, ", so this term leaves no VM out".into()),
        None => (false, ", so none is selected".to_owned()),
    };
    Some(Doubt { is_mistake, text: format!("selector {text}: {lack}{rest}") })
}

/// For `teir`, but also for `db` and `tier:db`, which stand where `tier=db` should.
fn meant_by_key(typed: &str, known: &Known<'_>) -> Option<String> {
    if let Some(key) = known.keys().find(|key| is_slip(typed, key)) {
        return Some((*key).to_owned());
    }
    let typed = folded(typed);
    known.iter().find_map(|(key, values)| {
        let rest = typed.strip_prefix(&folded(key)[..]);
        let is_meant =
            |value: Vec<char>| !value.is_empty() && (value == typed || rest == Some(&value[..]));
        values.iter().find(|value| is_meant(folded(value))).map(|value| format!("{key}={value}"))
    })
}

/// Whether a word differs from a known one only in its spelling or length, or by one keystroke. Members of a
/// series, such as `db1` and `db2` or `zone-a` and `zone-b`, are different things.
pub fn is_slip(typed: &str, known: &str) -> bool {
    let ours = folded(typed);
    let theirs = folded(known);
    if ours.is_empty() || theirs.is_empty() {
        return false;
    }
    let is_near = is_one_edit(&ours, &theirs) && series(typed) != series(known);
    ours == theirs || is_near || is_short_for(typed, known) || is_short_for(known, typed)
}

/// As `prod` for `production`, or `role` for `app.io/role`.
fn is_short_for(short: &str, long: &str) -> bool {
    let is_rest = |rest: &str| rest.chars().all(char::is_alphabetic);
    short.len() >= 3 && long.strip_prefix(short).is_some_and(is_rest)
        || long.rsplit_once('/').is_some_and(|(_, name)| name == short)
}

/// Without capitals, punctuation and leading zeros.
fn folded(word: &str) -> Vec<char> {
    let mut kept: Vec<char> = Vec::new();
    for c in word.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase) {
        let is_leading = |before: &[char]| !before.last().is_some_and(char::is_ascii_digit);
        if c.is_ascii_digit() && matches!(&kept[..], [before @ .., '0'] if is_leading(before)) {
            kept.pop();
        }
        kept.push(c);
    }
    kept
}

/// Its parts, with none for each number and each lone letter.
fn series(word: &str) -> Vec<Option<String>> {
    let chars: Vec<char> = word.chars().flat_map(char::to_lowercase).collect();
    let kind = |c: &char| (c.is_alphabetic(), c.is_numeric());
    let parts = chars.chunk_by(|a, b| kind(a) == kind(b)).filter(|it| it[0].is_alphanumeric());
    parts.map(|it| (it.len() > 1 && it[0].is_alphabetic()).then(|| it.iter().collect())).collect()
}

/// One character is added, missing or another one, or two have changed places.
fn is_one_edit(a: &[char], b: &[char]) -> bool {
    let same = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    match (&a[same..], &b[same..]) {
        ([a1, a2, a @ ..], [b1, b2, b @ ..]) if (a1, a2, a) == (b2, b1, b) => true,
        (a, b) => a.get(1..) == Some(b) || b.get(1..) == Some(a) || a.get(1..) == b.get(1..),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_terms_must_hold() {
        let labels = [("tier", "web"), ("gpu", "")].map(|(k, v)| (k.into(), v.into())).into();
        for yes in ["tier=web", "tier==web", " tier = web , gpu", "zone!=a", "!zone", "gpu="] {
            assert!(is_selector(yes) && selects(yes, &labels), "{yes}");
        }
        for no in ["tier=db", "tier!=web", "tier=web,zone", "!gpu", "web"] {
            assert!(is_selector(no) && !selects(no, &labels), "{no}");
        }
        for bad in [" ", "=web", "gpu,", "tier in (web)", "!tier=db", "tier!=db zone=a"] {
            assert!(!is_selector(bad) && !selects(bad, &labels), "{bad}");
        }
    }

    fn judged(selector: &str) -> Result<Vec<String>, String> {
        let vm = |labels: &[(&str, &str)]| -> Labels {
            labels.iter().map(|&(key, value)| (key.into(), value.into())).collect()
        };
        let site = [
            vm(&[("tier", "db"), ("zone", "a"), ("shard", "db1"), ("rack", "r12"), ("pinned", "")]),
            vm(&[("tier", "web"), ("az", "us-east-1a"), ("team", "R&D"), ("cost_center", "7")]),
        ];
        judge(selector, site.iter())
    }

    #[test]
    fn what_some_vm_has_is_taken_however_it_is_written() {
        for good in ["", "tier!=db", "tier==web, !pinned", "team!=R&D", "pinned="] {
            assert_eq!(judged(good), Ok(vec![]), "{good}");
        }
    }

    #[test]
    fn foreign_syntax_is_refused() {
        for bad in [
            "tier!=\"db\"",
            "tier!='cache'",
            "tier!=\u{201c}db\u{201d}",
            "{tier!=\"db\"}",
            "\"tier!=db\"",
            "tier!=(db)",
            "tier!=db|web",
            "tier!=db or web",
            "tier!=db;zone",
            "tier!=d*",
            "tier!=$TIER",
            "tier!=",
            "tier=~db",
            "tier!~db",
            "new!=\"x\"",
            "!'pinned'",
        ] {
            assert!(judged(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_slip_is_refused_with_what_was_meant() {
        for (slip, meant) in [
            ("teir!=db", "tier"),
            ("Tier!=db", "tier"),
            ("tiers!=db", "tier"),
            ("!pined", "pinned"),
            ("cost-center!=7", "cost_center"),
            ("tier!=DB", "tier=db"),
            ("tier!=bd", "tier=db"),
            ("tier=wen", "tier=web"),
            ("zone!=A", "zone=a"),
            ("shard!=db", "shard=db1"),
            ("shard!=db-01", "shard=db1"),
            ("shard!=dbl", "shard=db1"),
            ("tier!=webserver", "tier=web"),
            ("!pin", "pinned"),
            ("app.io/tier!=db", "tier"),
            ("!db", "tier=db"),
            ("db!=tier", "tier=db"),
            ("zone!=b,!tier:db", "tier=db"),
        ] {
            let why = judged(slip).expect_err(slip);
            assert!(why.contains(&format!("but there is {meant}")), "{why}");
        }
    }

    #[test]
    fn what_no_vm_has_today_gets_a_warning() {
        for rare in [
            "!frozen",
            "owner!=ops",
            "tier!=cache",
            "tier=cache",
            "zone!=b",
            "shard!=db2",
            "shard!=db10",
            "rack!=r21",
            "az!=us-east-1b",
        ] {
            assert_eq!(judged(rare).map(|warnings| warnings.len()), Ok(1), "{rare}");
        }
    }
}
