//! The report of `assess` as text.

use std::collections::BTreeMap;

use rackferry_model::counted;
use rackferry_text::unit::show_rate;

use super::{
    forecast::{time, with_interval},
    table,
};
use crate::{
    assessment::{CoreBytes, Report, Vm},
    units::bytes,
};

const COLUMNS: [&str; 8] =
    ["vm", "host", "memory", "stock", "with zstd", "rackferry", "prefer bytes", "result"];

pub fn report(report: &Report) -> String {
    let mut text = match report.vms.is_empty() {
        true => "No VMs.".to_owned(),
        false => table(&COLUMNS, &COLUMNS[2..7], report.vms.iter().map(row)),
    };
    // VMs of a host that have the same finding are named together; blockers come last.
    let mut findings: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for vm in &report.vms {
        for it in &vm.findings {
            findings.entry((it.blocks, &vm.host, &it.cause, &it.fix)).or_default().push(&vm.vm);
        }
    }
    for ((blocks, host, cause, fix), vms) in findings {
        let word = if blocks { "" } else { "warning: " };
        let cause = format!("{} on {host}: {word}{cause}", vms.join(", "));
        text += &format!("\n\n{}\n  fix: {}", plain(&cause), plain(fix));
    }
    text.extend(report.warnings.iter().map(|warning| format!("\n\nwarning: {}", plain(warning))));
    text.extend(report.core_bytes.map(|sent| totals(report, sent)));
    text
}

fn row(vm: &Vm) -> Vec<String> {
    let size = |size: Option<u64>| size.map_or_else(|| "-".to_owned(), bytes);
    let result = match vm.can_move {
        Some(true) => "can move",
        Some(false) => "cannot move",
        None if vm.shut_off => "shut off",
        None => "not checked",
    };
    vec![
        plain(&vm.vm),
        plain(&vm.host),
        size(vm.memory_bytes),
        size(vm.core_bytes.map(|sent| sent.stock)),
        size(vm.core_bytes.map(|sent| sent.stock_zstd)),
        size(vm.core_bytes.map(|sent| sent.rackferry)),
        size(vm.core_bytes.map(|sent| sent.prefer_bytes)),
        result.to_owned(),
    ]
}

fn totals(report: &Report, sent: CoreBytes) -> String {
    let mut text = format!(
        "\n\nAn evacuation of {} of {} over {} would send",
        report.vms.iter().filter(|vm| vm.core_bytes.is_some()).count(),
        counted(report.vms.len(), "VM"),
        show_rate(report.link_bytes_per_second)
    );
    let mut line = |name: &str, value: String| text += &format!("\n  {name:<22} {value}");
    line("stock QEMU", bytes(sent.stock));
    line("with multifd and zstd", bytes(sent.stock_zstd));
    let compared = |ours: u64| {
        let [stock, zstd] = [sent.stock, sent.stock_zstd].map(|it| ours as f64 / it.max(1) as f64);
        format!("{}: {stock:.2} of stock QEMU, {zstd:.2} of multifd", bytes(ours))
    };
    line("Rackferry", compared(sent.rackferry));
    line("with --prefer bytes", compared(sent.prefer_bytes));
    if report.disk_bytes > 0 {
        let [stock, ours] = [report.disk_bytes, report.disk_wire_bytes].map(bytes);
        line("local disks", format!("{stock} of QEMU's bytes, {ours} of Rackferry's"));
    }
    line("stock QEMU's time", with_interval(report.stock_seconds, time));
    line("with multifd and zstd", with_interval(report.stock_zstd_seconds, time));
    let limit = report.bottleneck.unwrap_or_default();
    line(
        "Rackferry's time",
        format!("{}, limited by the {limit}", with_interval(report.seconds, time)),
    );
    line("with --prefer bytes", with_interval(report.prefer_bytes_seconds, time));
    if limit == "hosts" {
        text += "\nThe link is not the limit here, so stock QEMU may well be faster.";
    }
    if let Some(prepared) = report.prepared {
        let (sent, takes) =
            (compared(prepared.core_bytes), with_interval(Some(prepared.seconds), time));
        text += &format!("\n\nAn hour after `rackferry prepare` it would send {sent}, in {takes}");
    }
    if let Some(near) = report.storage_beside_core {
        text +=
            "\n\nIf the target rack reaches your shared storage without this link, it would send";
        for (name, sent, seconds) in [
            ("Rackferry", near.core_bytes, near.seconds),
            ("with --prefer bytes", near.prefer_bytes_core_bytes, near.prefer_bytes_seconds),
        ] {
            let takes = with_interval(Some(seconds), time);
            text += &format!("\n  {name:<22} {}, in {takes}", compared(sent));
        }
    }
    text
}

/// Files come from other machines, and must not steer the terminal.
fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}
