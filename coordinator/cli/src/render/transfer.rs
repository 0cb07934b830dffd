//! The bytes that migrations have sent, beside those that stock QEMU would send.

use rackferry_model::{Counters, Saving};

use crate::units::{bytes, saved_percent};

fn line(name: &str, value: &str, note: &str) -> String {
    format!("  {name:<12}{value:>11}  {note}").trim_end().to_owned()
}

/// What stock QEMU would send, what Rackferry has sent for that, and what both cover.
fn comparable(saving: &Saving) -> (u64, u64, &'static str) {
    let &Saving { stock_bytes, memory_wire_bytes, disk_stock_bytes, disk_wire_bytes, .. } = saving;
    match (disk_stock_bytes, disk_wire_bytes) {
        (0, 0) => (stock_bytes, memory_wire_bytes, "this memory"),
        // Earlier agents do not count what stock QEMU sends of disks.
        (0, _) => (stock_bytes, memory_wire_bytes, "the memory alone"),
        _ => (
            stock_bytes.saturating_add(disk_stock_bytes),
            memory_wire_bytes.saturating_add(disk_wire_bytes),
            "this memory and these disks",
        ),
    }
}

fn saved(stock: u64, sent: u64) -> Option<String> {
    let percent = saved_percent(stock, sent)?;
    // Before the first pages, greetings alone would look like a loss.
    (percent >= 0.0 || stock >= 1 << 20).then(|| format!("{percent:.1} %").replace("-0.0", "0.0"))
}

/// What a result says: what was sent, what stock QEMU would send, and the saving.
pub fn summary(counters: &Counters) -> String {
    let sent = |note: &str| line("sent", &bytes(counters.wire), note);
    let Some(saving) = counters.known_saving() else {
        return sent(if counters.wire > 0 {
            "an earlier version has counted no saving"
        } else {
            ""
        });
    };
    let disks = match saving.disk_wire_bytes {
        0 => String::new(),
        disks => format!("of which {} for disks", bytes(disks)),
    };
    let (stock, ours, what) = comparable(&saving);
    let lines = [
        sent(&disks),
        line("stock QEMU", &bytes(stock), &format!("would send for {what}, without compression")),
        line("saved", saved(stock, ours).as_deref().unwrap_or("-"), ""),
    ];
    lines.join("\n")
}

/// The line that `status` has about the saving, if one is known.
pub fn so_far(counters: &Counters) -> String {
    let shown = counters.known_saving().and_then(|saving| {
        let (stock, ours, what) = comparable(&saving);
        let (percent, stock) = (saved(stock, ours)?, bytes(stock));
        Some(format!("\n  saved   {percent}: stock QEMU would send {stock} for {what}"))
    });
    shown.unwrap_or_default()
}

/// Where the saving comes from, for those who ask.
pub fn details(counters: &Counters) -> String {
    let size = |name, value, note: &str| line(name, &bytes(value), note);
    let mut lines = vec![
        size("pages", counters.logical, "came from QEMU, and of these were"),
        size("  zero", counters.zero, ""),
        size("  duplicate", counters.duplicate, "sent as references"),
        size("  new", counters.raw, "before compression"),
    ];
    if let Some(saving) = counters.known_saving() {
        let percent = saved(saving.stock_bytes, saving.memory_wire_bytes);
        let note = percent.map(|percent| format!("sent; {percent} saved: {}", causes(&saving)));
        lines.push(size("memory", saving.memory_wire_bytes, note.as_deref().unwrap_or("sent")));
        if saving.disk_wire_bytes > 0 {
            let note = match saving.disk_stock_bytes {
                0 => "sent".to_owned(),
                stock => format!("sent; stock QEMU would send {}", bytes(stock)),
            };
            lines.push(size("disks", saving.disk_wire_bytes, &note));
        }
        if saving.storage_bytes > 0 {
            lines.push(size(
                "storage",
                saving.storage_bytes,
                "found in images by the target's rack",
            ));
        }
    }
    lines.join("\n") + &excess(counters)
}

fn causes(saving: &Saving) -> String {
    let Saving { stock_bytes, memory_wire_bytes, deduplication_bytes, compression_bytes, .. } =
        *saving;
    let equal = bytes(deduplication_bytes);
    let compressed = bytes(compression_bytes);
    let text = format!("{equal} by deduplication, {compressed} by compression");
    let parts = [memory_wire_bytes, deduplication_bytes, compression_bytes];
    match parts.into_iter().fold(stock_bytes, u64::saturating_sub) {
        rest if rest > stock_bytes / 100 => format!("{text}, {} of page headers", bytes(rest)),
        _ => text,
    }
}

/// Why more was sent than each new content once. Older agents report too little for that.
fn excess(counters: &Counters) -> String {
    let Counters { raw, wire, supplied, repeated, forgone, .. } = *counters;
    let share = supplied as f64 / (raw as f64 + supplied as f64).max(1.0);
    let causes = [
        (repeated, "pages that guests wrote during their migration"),
        (forgone, "not compressed, to save time; see --prefer bytes"),
        (
            supplied.min((wire as f64 * share) as u64),
            "duplicates that targets did not get in their rack",
        ),
    ];
    let bound = causes.iter().fold(wire, |left, (part, _)| left.saturating_sub(*part));
    if bound == 0 || (repeated, forgone) == (0, 0) {
        return String::new();
    }
    let times = wire as f64 / bound as f64;
    let head = format!(
        "\n  {:<12}{:>11}  could suffice with these options; {times:.2} times that was sent",
        "least",
        bytes(bound)
    );
    let shown = causes.iter().filter(|(part, _)| *part > bound / 200);
    shown.fold(head, |text, (part, why)| format!("{text}\n    +{:>20}  {why}", bytes(*part)))
}
