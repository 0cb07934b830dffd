//! Tables of evacuations of real guests.

use comfy_table::{Table, presets};

use super::{Figures, Method};
use crate::bench::evacuate::{Spread, bytes};
use crate::bench::ratios::{self, Measure};

const MEASURES: [Measure<Figures>; 3] = [
    ("time, s", |one| Some(one.seconds)),
    ("core link, MB", |one| Some(one.core_bytes as f64 / 1e6)),
    ("median downtime, ms", |one| Some(Spread::of(one.downtimes_ms.iter().copied()).median)),
];

/// The methods of one case side by side.
pub fn comparison(all: &[Figures]) -> String {
    let mut table = Table::new();
    let name = |one: &Figures| one.method.to_string();
    table
        .load_style(presets::ASCII_MARKDOWN)
        .set_header([String::new()].into_iter().chain(all.iter().map(name)));
    let mut row = |name: &str, cell: &dyn Fn(&Figures) -> String| {
        table.add_row([name.to_owned()].into_iter().chain(all.iter().map(cell)));
    };
    row("core link", &|one| bytes(one.core_bytes));
    row("over the bound", &|one| {
        ratio(one.bound_bytes.map(|bound| one.core_bytes as f64 / bound as f64))
    });
    row("from images", &|one| one.storage_bytes.map(bytes).unwrap_or_default());
    row("time", &|one| format!("{:.1} s", one.seconds));
    row("downtime, median / longest", &|one| spread(&one.downtimes_ms));
    row("a client's longest wait, median / longest", &|one| spread(&one.answers.longest_waits_ms));
    row("waits during the copy, median / 99th percentile", &|one| {
        let Spread { median, p99, .. } = Spread::of(one.copy_waits_ms.iter().copied());
        format!("{median:.1} / {p99:.1} ms of {}", one.copy_waits_ms.len())
    });
    row("clients' errors / answers", &|one| {
        format!("{} / {}", one.answers.errors.len(), one.answers.checked)
    });
    row("CPU time of agents + QEMUs", &|one| {
        format!("{:.1} + {:.1} s", one.cpu.agents_s, one.cpu.qemu_s)
    });
    if all.iter().any(|one| one.ceph_bytes.is_some()) {
        row("read from Ceph", &|one| one.ceph_bytes.map(bytes).unwrap_or_default());
        row("CPU time of readers + OSD", &|one| {
            format!("{:.1} + {:.1} s", one.cpu.readers_s, one.cpu.osd_s)
        });
    }
    row("assess: bytes over those sent", &|one| ratio(one.assessed_over_sent()));
    row("plan: bytes over those sent", &|one| ratio(one.planned_over_sent()));
    row("plan: time", &planned_time);
    let methods = ratios::by_method(all, |one| one.method);
    format!("{table}\n{}", ratios::describe(&methods, Method::is_stock, &MEASURES))
}

/// The guests in one dedup domain, and in so many.
pub fn tenants([one, many]: &[Figures; 2], count: u8) -> String {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "dedup domains",
        "core link",
        "over one",
        "from images",
        "time",
        "planned / sent bytes",
    ]);
    table.add_rows([(1, one), (count, many)].map(|(count, it)| {
        [
            count.to_string(),
            bytes(it.core_bytes),
            ratio(Some(it.core_bytes as f64 / one.core_bytes as f64)),
            it.storage_bytes.map(bytes).unwrap_or_default(),
            format!("{:.1} s", it.seconds),
            ratio(it.planned_over_sent()),
        ]
    }));
    table.to_string()
}

/// Evacuations beside their plans, and how often the intervals held.
pub fn forecasts(all: &[Figures]) -> String {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["guests", "load", "link", "planned / sent bytes", "planned time", "time"]);
    table.add_rows(all.iter().map(|one| {
        [
            one.guests.join(" "),
            format!("{:?}", one.load),
            one.core.clone(),
            ratio(one.planned_over_sent()),
            planned_time(one),
            format!("{:.1} s", one.seconds),
        ]
    }));
    let times = || all.iter().filter_map(|one| Some((one.planned_seconds()?, one.seconds)));
    let held = times().filter(|([low, _, high], took)| (low..=high).contains(&took)).count();
    let width = Spread::of(times().map(|([low, _, high], _)| high / low));
    format!(
        "{table}\n{held} of {} times are inside their intervals; upper over lower end: median {:.1}, at most {:.1}",
        all.len(),
        width.median,
        width.max
    )
}

fn spread(milliseconds: &[f64]) -> String {
    let Spread { median, max, .. } = Spread::of(milliseconds.iter().copied());
    format!("{median:.0} / {max:.0} ms")
}

fn ratio(ratio: Option<f64>) -> String {
    ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default()
}

fn planned_time(one: &Figures) -> String {
    let text = |[low, expected, high]: [f64; 3]| format!("{expected:.1} s ({low:.1} to {high:.1})");
    one.planned_seconds().map(text).unwrap_or_default()
}
