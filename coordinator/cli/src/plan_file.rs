//! Plan files, written by `plan` and started by `apply`; a digest detects changes.

use std::{collections::BTreeSet, mem, path::Path};

use rackferry_model::{AskedOptions, EvacuationOptions, view};
use rackferry_proto::v1;
use rackferry_text::file::{read, save};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use thiserror::Error;

use crate::exit::Failure;

/// The version of the format that is written.
const VERSION: u32 = 3;
/// The oldest version that is read.
const OLDEST: u32 = 2;
/// The largest file: 300 bytes for each of 20,000 moves, and room.
const SIZE_LIMIT: u64 = 8 << 20;
/// What every plan file begins with, white space left out.
const BEGINNING: &str = "{\"plan\":{\"version\":";

/// Why a file is no plan.
#[derive(Debug, Error)]
pub enum PlanError {
    /// The file is not a plan.
    #[error("{0}")]
    Format(#[from] serde_json::Error),
    /// The plan is of another version.
    #[error(
        "its format is version {0}, this program reads versions {OLDEST} to {VERSION}; make a new plan"
    )]
    Version(u32),
    /// The plan moves nothing: the coordinator would take that for a wish to plan.
    #[error("it moves no VMs")]
    Empty,
    #[error(
        "it was changed after it was written (digest {found} instead of {told}); make a new plan"
    )]
    Digest {
        /// The digest of the plan as it is now.
        found: String,
        /// What stands in it.
        told: String,
    },
}

/// A plan and the digest of its text.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File<P> {
    plan: P,
    digest: String,
}

/// What is to be started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    version: u32,
    request_id: String,
    sources: Vec<String>,
    targets: Vec<String>,
    options: AskedOptions,
    #[serde(flatten)]
    evacuation_options: EvacuationOptions<Vec<view::Limit>>,
    moves: Vec<view::PlannedMove>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<view::Staying>,
}

impl Plan {
    /// What was asked for, with the moves of the answer.
    pub fn new(
        mut request: v1::CreateEvacuationRequest,
        options: AskedOptions,
        answer: &view::Evacuation,
    ) -> Self {
        let mut asked = request.take_evacuation_options();
        let limits = mem::take(&mut asked.link_limits).into_iter().map(Into::into).collect();
        // What became of these stands in the answer.
        let asked = EvacuationOptions { exclude: BTreeSet::new(), skip_blocked: false, ..asked };
        Self {
            version: VERSION,
            request_id: request.request_id,
            sources: request.sources,
            targets: request.targets,
            options,
            evacuation_options: asked.with_limits(limits),
            moves: answer.vms.iter().map(Into::into).collect(),
            left_out: answer.left_out.clone(),
        }
    }

    /// As the coordinator takes it.
    pub fn request(mut self) -> v1::CreateEvacuationRequest {
        let limits = mem::take(&mut self.evacuation_options.link_limits);
        let limits = limits.into_iter().map(Into::into).collect();
        v1::CreateEvacuationRequest {
            sources: self.sources,
            targets: self.targets,
            options: Some(self.options.into()),
            request_id: self.request_id,
            moves: self.moves.into_iter().map(Into::into).collect(),
            left_out: self.left_out.into_iter().map(Into::into).collect(),
            ..v1::CreateEvacuationRequest::default()
        }
        .with_evacuation_options(self.evacuation_options.with_limits(limits))
    }

    /// Writes it in place of an earlier plan; with `force` in place of anything.
    pub fn write(&self, path: &Path, force: bool) -> Result<(), Failure> {
        save(path, &file(self), BEGINNING, force)
            .map_err(|source| Failure::Write { path: path.to_owned(), source })
    }

    /// Reads one that was not changed.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let text = read(path, SIZE_LIMIT)
            .map_err(|source| Failure::File { path: path.to_owned(), source })?;
        Self::parse(text.as_bytes()).map_err(|why| Failure::NoPlan { path: path.to_owned(), why })
    }

    fn parse(text: &[u8]) -> Result<Self, PlanError> {
        let File { plan, digest: told } = serde_json::from_slice::<File<&RawValue>>(text)?;
        // One of another version has other fields.
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_str(plan.get())?;
        if !(OLDEST..=VERSION).contains(&version) {
            return Err(PlanError::Version(version));
        }
        let found = digest(plan.get());
        let plan = serde_json::from_str::<Self>(plan.get());
        // Tools for JSON reorder keys.
        let rewritten = || Some(digest(&serde_json::to_string(plan.as_ref().ok()?).ok()?));
        if found != told && rewritten().as_ref() != Some(&told) {
            return Err(PlanError::Digest { found, told });
        }
        let plan = plan?;
        if plan.moves.is_empty() { Err(PlanError::Empty) } else { Ok(plan) }
    }
}

/// The text of a plan file.
fn file(plan: &impl Serialize) -> String {
    let text = serde_json::to_string(plan).expect("plain structs can be written");
    let file = File { plan, digest: digest(&text) };
    serde_json::to_string_pretty(&file).expect("plain structs can be written") + "\n"
}

/// The digest of a plan as it stands in its file. White space between its values does not count.
fn digest(plan: &str) -> String {
    let mut in_text = false;
    let mut escaped = false;
    let counts = |letter: &char| {
        let was_in_text = in_text;
        let was_escaped = escaped;
        in_text = was_in_text != (*letter == '"' && !was_escaped);
        escaped = was_in_text && *letter == '\\' && !was_escaped;
        was_in_text || !letter.is_ascii_whitespace()
    };
    let text: String = plan.chars().filter(counts).collect();
    format!("blake3:{}", blake3::hash(text.as_bytes()).to_hex())
}

#[cfg(test)]
mod tests {
    use rackferry_model::{Compress, Dedup, Disruption};
    use rackferry_proto::v1::link_limit;

    use super::*;

    fn options() -> AskedOptions {
        AskedOptions {
            dedup: Dedup::Host,
            compress: Compress::Off,
            max_downtime_ms: Some(250),
            verify: true,
            disruption: Some(Disruption::Allow),
            post_copy: None,
        }
    }

    fn request() -> v1::CreateEvacuationRequest {
        let limit = |limit| v1::LinkLimit { link: "core0".to_owned(), limit };
        v1::CreateEvacuationRequest {
            sources: vec!["r1".to_owned()],
            targets: vec!["r2".to_owned(), "r3-h1".to_owned()],
            options: Some(options().into()),
            request_id: "7f3a".to_owned(),
            deadline_ms: 1_800_000,
            link_limits: vec![
                limit(Some(link_limit::Limit::Percent(40))),
                limit(Some(link_limit::Limit::BytesPerSecond(25_000_000))),
            ],
            ..v1::CreateEvacuationRequest::default()
        }
    }

    fn answer() -> v1::Evacuation {
        let one = v1::Migration {
            vm: "web \"1\"".to_owned(),
            source_host: "r1-h1".to_owned(),
            target_host: "r2-h1".to_owned(),
            memory_bytes: 1 << 40,
            ..v1::Migration::default()
        };
        let stays = v1::StayingVm {
            vm: "db-1".to_owned(),
            host: "r1-h2".to_owned(),
            reason: "excluded".to_owned(),
        };
        v1::Evacuation { migrations: vec![one], left_out: vec![stays], ..v1::Evacuation::default() }
    }

    fn plan() -> Plan {
        Plan::new(request(), options(), &answer().into())
    }

    fn written() -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("plan.json");
        plan().write(&path, false).unwrap();
        assert_eq!(Plan::read(&path).unwrap(), plan());
        std::fs::read_to_string(path).unwrap()
    }

    #[test]
    fn a_plan_comes_back_as_the_request_it_was() {
        let back = plan().request();
        assert_eq!(back.moves.len(), 1);
        assert_eq!(back.moves[0].memory_bytes, 1 << 40);
        assert_eq!(back.left_out[0].vm, "db-1");
        let moves = vec![];
        let left_out = vec![];
        assert_eq!(v1::CreateEvacuationRequest { moves, left_out, ..back }, request());
    }

    #[test]
    fn options_stay_in_the_plan() {
        let request = v1::CreateEvacuationRequest {
            no_cordon: true,
            skip_blocked: true,
            exclude: vec!["db-1".to_owned()],
            ..request()
        };
        let back = Plan::new(request, options(), &answer().into()).request();
        assert!(back.no_cordon);
        assert!(!back.skip_blocked && back.exclude.is_empty(), "the moves are chosen");
    }

    /// As version 2 wrote it.
    #[test]
    fn older_plans_are_read() {
        let text = r#"{"plan":{"version":2,"request_id":"7f3a","sources":["r1"],"targets":["r2","r3-h1"],
            "options":{"dedup":"Host","compress":"Off","max_downtime_ms":250,"verify":true,"disruption":"Allow"},
            "link_limits":[{"link":"core0","bytes_per_second":null,"percent":40},
                {"link":"core0","bytes_per_second":25000000,"percent":null}],"deadline_ms":1800000,
            "moves":[{"vm":"web \"1\"","source_host":"r1-h1","target_host":"r2-h1","memory_bytes":1099511627776}],
            "left_out":[{"vm":"db-1","host":"r1-h2","reason":"excluded"}]},
            "digest":"blake3:5b605c7fd38c8fe18fc96acd3ab1789c7c9fc45c03fad01c1ca67f6002d396fe"}"#;
        assert_eq!(Plan::parse(text.as_bytes()).unwrap().request(), plan().request());
    }

    #[test]
    fn the_file_is_for_people_too() {
        insta::assert_snapshot!("plan_file", written());
    }

    #[test]
    fn no_byte_can_be_changed_unseen() {
        let text = written();
        let mut seen = 0;
        for at in 0..text.len() {
            let mut damaged = text.clone().into_bytes();
            damaged[at] ^= 1;
            // White space means nothing.
            let Ok(plan) = Plan::parse(&damaged) else { continue };
            assert_eq!(plan, self::plan(), "byte {at}");
            seen += 1;
        }
        assert!(seen < text.len() / 2, "{seen}");
        for end in 0..text.trim_end().len() {
            assert!(Plan::parse(&text.as_bytes()[..end]).is_err(), "cut at {end}");
        }
    }

    #[test]
    fn an_edited_plan_says_so() {
        let edited = written().replace("r2-h1", "r2-h2");
        let why = Plan::parse(edited.as_bytes()).unwrap_err();
        assert!(matches!(why, PlanError::Digest { .. }), "{why}");
        for other in [1, 4] {
            let other_version = format!("\"version\": {other}");
            let text = written().replacen("\"version\": 3", &other_version, 1);
            assert!(
                matches!(Plan::parse(text.as_bytes()), Err(PlanError::Version(v)) if v == other)
            );
        }
        let mut later = serde_json::to_value(plan()).unwrap();
        later["more"] = 1.into();
        let why = Plan::parse(file(&later).as_bytes()).unwrap_err();
        assert!(matches!(why, PlanError::Format(_)), "an option that is not known counts: {why}");
        let nothing = file(&Plan::new(request(), options(), &v1::Evacuation::default().into()));
        assert!(matches!(Plan::parse(nothing.as_bytes()), Err(PlanError::Empty)));
    }

    #[test]
    fn the_order_of_keys_is_no_change() {
        let mut sorted: serde_json::Value = serde_json::from_str(&written()).unwrap();
        sorted.sort_all_objects();
        assert_eq!(Plan::parse(sorted.to_string().as_bytes()).unwrap(), plan());
        sorted["plan"]["moves"][0]["target_host"] = "other".into();
        assert!(Plan::parse(sorted.to_string().as_bytes()).is_err());
    }
}
