//! Command `trace record`.

use std::path::Path;

use rackferry_client::{Error, rpc};
use rackferry_model::trace::{self, Trace, TracedContent, VERSION};
use rackferry_proto::v1::{
    GetTraceRequest, GetTraceResponse, MoveLimits, SharedContents, TracedVm,
};
use rackferry_text::file::save;
use serde::Serialize;

use super::Context;
use crate::{
    exit::{Code, Failure},
    render,
};

/// What every trace file begins with, white space left out.
const BEGINNING: &str = "{\"version\":1,\"vms\":";

/// Writes the trace in place of an earlier one; with `force` in place of anything.
pub async fn record(
    context: &Context,
    places: Vec<String>,
    out: &Path,
    force: bool,
) -> Result<Code, Failure> {
    let (trace, _) = get(context, places, Vec::new()).await?;
    save(out, &written(&trace), BEGINNING, force)
        .map_err(|source| Failure::Write { path: out.to_owned(), source })?;
    context.print(|| render::trace::saved(&trace, out), || render::json::trace(&trace, out));
    Ok(Code::Done)
}

/// What the VMs of some places have in memory, what of it the targets have, and how many may move
/// at a time.
pub async fn get(
    context: &Context,
    places: Vec<String>,
    targets: Vec<String>,
) -> Result<(Trace, MoveLimits), Failure> {
    let request = GetTraceRequest { places, targets, with_disks: true };
    let GetTraceResponse { vms, shared, limits } =
        rpc!(context.client, traces.get_trace, request).await?;
    let shared = shared.into_iter().map(|one: SharedContents| trace::SharedContents {
        bytes: one.bytes,
        compressed_bytes: (one.compressed_bytes > 0).then_some(one.compressed_bytes),
        vms: one.vms,
        disks: one.disks,
        racks: one.racks,
    });
    let trace = Trace {
        version: VERSION,
        vms: vms.into_iter().map(vm).collect(),
        shared: shared.collect(),
    };
    Ok((trace, limits.ok_or(Error::Answer("limits"))?))
}

fn vm(one: TracedVm) -> trace::TracedVm {
    let written = one.dirty_windows.iter().map(|window| (window.milliseconds, window.pages));
    let content = TracedContent {
        zero_bytes: one.zero_bytes,
        distinct_bytes: one.distinct_bytes,
        compressed_bytes: one.compressed_bytes,
        written: written.collect(),
    };
    trace::TracedVm {
        name: one.vm,
        host: one.host,
        target: None,
        memory_bytes: one.memory_bytes,
        content: one.known.then_some(content),
        disks: one.disks.map(|it| trace::TracedDisks {
            bytes: it.bytes,
            read_bytes: it.read_bytes,
            zero_bytes: it.zero_bytes,
            distinct_bytes: it.distinct_bytes,
            compressed_bytes: it.compressed_bytes,
        }),
    }
}

/// The trace as a text that people can compare: a VM and a shared content on a line each.
fn written(trace: &Trace) -> String {
    fn lines<T: Serialize>(all: &[T]) -> String {
        let line = |one| serde_json::to_string(one).unwrap_or_default();
        all.iter().map(line).collect::<Vec<_>>().join(",\n")
    }
    let Trace { version, vms, shared } = trace;
    let vms = lines(vms);
    let shared = lines(shared);
    format!("{{\"version\": {version}, \"vms\": [\n{vms}\n], \"shared\": [\n{shared}\n]}}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_is_written_as_json_that_names_its_version_first() {
        let vm = trace::TracedVm { name: "a".to_owned(), ..Default::default() };
        let trace = Trace { version: VERSION, vms: vec![vm.clone(), vm], shared: Vec::new() };
        let text = written(&trace);
        assert_eq!(serde_json::from_str::<Trace>(&text).unwrap(), trace);
        let dense: String = text.split_whitespace().collect();
        assert!(dense.starts_with(BEGINNING), "{text}");
    }
}
