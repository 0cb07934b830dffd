//! Labels of VMs, and selectors in the notation of Kubernetes: `tier=web,zone!=a,gpu,!pinned`.

use std::collections::BTreeMap;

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
    let (key, value) = (key.trim(), value.map(str::trim));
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
}
