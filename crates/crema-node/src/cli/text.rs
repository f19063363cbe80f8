//! Text and tables for the terminal.

pub(crate) use crate::net::text_file::plain;
use comfy_table::{CellAlignment, Table, presets};
use std::io::Write;

/// Ignores a closed pipe.
pub(crate) fn say(line: impl std::fmt::Display) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

pub(crate) fn table(header: &[&str], right: &[usize]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    table.set_header(header);
    for &column in right {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// Without the padding at the edges.
pub(crate) fn table_text(table: &Table) -> String {
    let edge = |line: String| line.trim_end().strip_prefix(' ').unwrap_or(line.trim_end()).to_owned();
    table.lines().map(edge).collect::<Vec<_>>().join("\n")
}

pub(crate) fn or_dash(value: Option<impl std::fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |v| v.to_string())
}
