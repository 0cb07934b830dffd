//! Structure of the scenario file.

use std::collections::BTreeMap;

use ::toml::Spanned;
use rackferry_inventory::Mistake;
use rackferry_text::{setting, toml};
use serde::Deserialize;

pub(super) type Text = Spanned<String>;
pub(super) type Number = Spanned<u64>;

/// Everything in a file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub(super) version: Option<Number>,
    pub(super) name: Option<String>,
    pub(super) empty: Spanned<Vec<Text>>,
    #[serde(default)]
    pub(super) into: Vec<Text>,
    pub(super) deadline: Option<Text>,
    pub(super) prepared: Option<Text>,
    pub(super) seeds: Option<Number>,
    pub(super) ecmp: Option<Text>,
    pub(super) fidelity: Option<Text>,
    pub(super) variety: Option<Text>,
    pub(super) inventory: Option<Text>,
    pub(super) site: Option<Spanned<Site>>,
    #[serde(default)]
    pub(super) moves: Moves,
    #[serde(default)]
    pub(super) hosts: Hosts,
    #[serde(default)]
    pub(super) vms: Vec<Vms>,
    #[serde(default)]
    pub(super) tenants: Tenants,
    #[serde(default)]
    pub(super) failures: Vec<Failure>,
    #[serde(default)]
    pub(super) strategies: Vec<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Site {
    pub(super) racks: Number,
    pub(super) hosts: Number,
    pub(super) nic: Text,
    pub(super) memory: Text,
    pub(super) spines: Option<Number>,
    pub(super) oversubscription: Spanned<Ratio>,
}

/// `4`, or `"4:1"`.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Ratio(#[serde(deserialize_with = "setting::ratio")] pub(super) (u32, u32));

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Moves {
    pub(super) placement: Option<Text>,
    pub(super) link_limit: Option<Text>,
    #[serde(default)]
    pub(super) link_limits: BTreeMap<String, Text>,
    pub(super) max_downtime: Option<Text>,
    pub(super) disruption: Option<Text>,
    pub(super) moves_total: Option<Number>,
    pub(super) outgoing_per_host: Option<Number>,
    pub(super) incoming_per_host: Option<Number>,
    pub(super) switchovers_total: Option<Number>,
    pub(super) switchovers_per_host: Option<Number>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Hosts {
    pub(super) cores: Option<u16>,
    pub(super) per_move: Option<Text>,
    pub(super) per_host: Option<Text>,
    pub(super) prepare: Option<Text>,
    pub(super) stop: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Vms {
    pub(super) name: Text,
    pub(super) per_host: Option<Number>,
    pub(super) memory: Option<Text>,
    pub(super) trace: Option<Text>,
    pub(super) content: Option<Text>,
    pub(super) shared: Option<Text>,
    pub(super) images: Option<Number>,
    pub(super) zstd: Option<Text>,
    pub(super) working_set: Option<Text>,
    pub(super) writes: Option<Text>,
    pub(super) fresh: Option<Text>,
    pub(super) disk: Option<Text>,
    pub(super) disk_shared: Option<Text>,
    pub(super) page_cache: Option<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Tenants {
    pub(super) load: Option<Text>,
    pub(super) connections: Option<Number>,
    pub(super) priority: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Failure {
    pub(super) link: Text,
    pub(super) at: Text,
    #[serde(rename = "for")]
    pub(super) lasts: Option<Text>,
}

/// Reads TOML.
pub(super) fn parse(text: &str) -> Result<File, Mistake> {
    ::toml::from_str(text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start);
        let (line, column) = place(text, at);
        let here = text.lines().nth(line as usize - 1).unwrap_or_default();
        let (what, advice) =
            toml::explain(error.message(), here, &[("vms", "name"), ("failures", "link")]);
        let advice =
            advice.unwrap_or_else(|| "see docs/simulator.md for the allowed keys".to_owned());
        Mistake::new(line, column, what, advice)
    })
}

/// Line and column of a byte, both from 1; columns count characters.
pub(super) fn place(text: &str, byte: usize) -> (u64, u64) {
    let before = text.get(..byte).unwrap_or(text);
    let line = before.matches('\n').count() as u64 + 1;
    let column = before.rsplit('\n').next().unwrap_or("").chars().count() as u64 + 1;
    (line, column)
}
