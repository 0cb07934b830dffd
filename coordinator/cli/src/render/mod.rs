//! Output of the coordinator's answers; pure functions.

pub mod assess;
pub mod balance;
pub mod check;
pub mod cluster;
pub mod doctor;
pub mod evacuation;
pub mod event;
pub mod expelled;
pub mod follow;
pub mod forecast;
pub mod inventory;
pub mod json;
pub mod left;
pub mod migration;
pub mod plan;
pub mod preparation;
pub mod protection;
pub mod rack;
pub mod readiness;
pub mod recovery;
pub mod report;
pub mod site;
pub mod spec;
pub mod trace;
pub mod transfer;
pub mod vm;

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

/// A table without lines, as wide as its content; the named columns hold numbers.
fn table(header: &[&str], numbers: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|name| name.to_uppercase()));
    for row in rows {
        table.add_row(row);
    }
    let last = header.len() - 1;
    for (index, column) in table.column_iter_mut().enumerate() {
        let right = if index == last { 0 } else { 2 };
        column.set_padding((0, right));
        if numbers.contains(&header[index]) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

/// A line for each name that has a value.
fn fields(all: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let known = all.into_iter().filter(|(_, value)| !value.is_empty());
    known.map(|(name, value)| format!("\n  {name:<11} {value}")).collect()
}

/// Zero is nothing to show.
fn dash<T: Default + PartialEq>(value: T, text: String) -> String {
    if value == T::default() { "-".to_owned() } else { text }
}

#[cfg(test)]
mod tests;
