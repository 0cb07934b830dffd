//! Structure of the inventory file.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};
use serde_saphyr::{MessageFormatter, Spanned, UserMessageFormatter, budget, options};

use crate::{SIZE_LIMIT, mistake::Mistake};

pub(crate) type Text = Spanned<String>;

/// Everything in a file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct File {
    pub(crate) version: Spanned<u32>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) defaults: Defaults,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) racks: Vec<Rack>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) spines: Vec<Spine>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) links: Vec<Link>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) policies: Vec<Policy>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) vms: Vec<Vm>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Defaults {
    pub(crate) nic: Option<Text>,
    pub(crate) mem_headroom: Option<Text>,
    pub(crate) labels: Option<Spanned<BTreeMap<String, String>>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rack {
    pub(crate) name: Text,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) uplinks: Vec<Uplink>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) hosts: Vec<Host>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) storage: Vec<Text>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Uplink {
    pub(crate) to: Text,
    pub(crate) rate: Text,
    pub(crate) name: Option<Text>,
    pub(crate) cost: Option<Spanned<u32>>,
    pub(crate) compress: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Host {
    pub(crate) name: Text,
    pub(crate) template: Option<Text>,
    pub(crate) addr: Option<Text>,
    pub(crate) mig_addr: Option<Text>,
    pub(crate) mem: Option<Text>,
    pub(crate) cpus: Option<Spanned<u32>>,
    pub(crate) hugepages_2m: Option<u32>,
    pub(crate) hugepages_1g: Option<u32>,
    pub(crate) nic: Option<Text>,
    pub(crate) mem_headroom: Option<Text>,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spine {
    pub(crate) name: Text,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Link {
    pub(crate) a: Text,
    pub(crate) b: Text,
    pub(crate) rate: Text,
    pub(crate) name: Option<Text>,
    pub(crate) cost: Option<Spanned<u32>>,
    pub(crate) compress: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Policy {
    pub(crate) name: Text,
    #[serde(default, rename = "match", deserialize_with = "or_empty")]
    pub(crate) matches: BTreeMap<String, String>,
    pub(crate) max_downtime: Option<Text>,
    pub(crate) priority: Option<Spanned<u32>>,
    pub(crate) post_copy: Option<bool>,
    pub(crate) disruption: Option<Text>,
    #[serde(default, deserialize_with = "even_if_empty")]
    pub(crate) protect: Option<Text>,
    pub(crate) budget: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Vm {
    pub(crate) name: Text,
    #[serde(default, deserialize_with = "or_empty")]
    pub(crate) labels: BTreeMap<String, String>,
}

/// A key whose items are all commented out has no value, and is an empty list.
fn or_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// A key without a value would count as absent.
fn even_if_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Text>, D::Error> {
    let read = Spanned::<Option<String>>::deserialize(from)?;
    Ok(Some(Spanned::new(read.value.unwrap_or_default(), read.referenced, read.defined)))
}

/// Reads YAML.
pub(crate) fn parse(text: &str) -> Result<File, Mistake> {
    // The file's size bounds what is in it: no limit of the reader's own is met before.
    let budget = budget! { max_nodes: SIZE_LIMIT, max_events: 2 * SIZE_LIMIT };
    // Templates put numbers in quotes.
    let options =
        options! { budget: budget, coerce_quoted_scalars: true, reject_tagged_field_names: false };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let error = error.without_snippet();
        let what = UserMessageFormatter.format_message(error).into_owned();
        let (line, column) = error.location().map_or((1, 1), |at| (at.line(), at.column()));
        let place = text.lines().nth(line as usize - 1).unwrap_or_default();
        let advice = advice(&what, place, column as usize)
            .unwrap_or_else(|| "see docs/inventory.md for the allowed keys".to_owned());
        Mistake::new(line, column, in_our_words(&what), advice)
    })
}

/// What to write in place of what a line has at a column, for mistakes that are often made.
fn advice(what: &str, line: &str, column: usize) -> Option<String> {
    let words = || line.split([' ', ',', '{', '}', '\t']).filter(|word| !word.is_empty());
    // Brackets within a word end it, where there are braces around it.
    let is_range = |word: &&str| word.find('[').is_some_and(|at| at > 0) && !word.contains('"');
    if let Some(range) = words().find(is_range) {
        let range = line.get(line.find(range)?..)?;
        let end = range.find(']').map_or(range.len(), |end| end + 1);
        return Some(format!("put names with [ ] in quotes: \"{}\"", &range[..end]));
    }
    let here = line.chars().skip(column.saturating_sub(1)).collect::<String>();
    let here = here.split([',', ']', '}', '#']).next().unwrap_or_default().trim();
    let is_word = !["", "~", "null"].contains(&here) && !here.contains([':', '{', '[']);
    if what.contains("expected mapping start") && is_word {
        return Some(format!("write {{name: {here}}}"));
    }
    if what.contains("expected sequence start") && !here.is_empty() {
        return Some("write a list: each item on its own line, after \"- \"".to_owned());
    }
    what.contains("simple key expected ':'").then(|| "write a colon after the key".to_owned())
}

/// The reader's words for what it found, without those of its trade.
fn in_our_words(what: &str) -> String {
    [
        ("unknown field", "unknown key"),
        ("missing field", "missing key"),
        ("duplicate field", "this key is there twice:"),
        ("invalid u32", "not a whole number"),
        ("invalid boolean", "not true or false"),
        ("invalid bool", "not true or false"),
        ("expected sequence start", "expected a list"),
        ("expected mapping start", "expected keys and values"),
        ("while parsing a flow mapping, did not find expected ',' or '}'", "this { is not closed"),
    ]
    .into_iter()
    .fold(what.to_owned(), |what, (theirs, ours)| what.replace(theirs, ours))
}
