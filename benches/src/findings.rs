//! The results of a benchmark as data, for the terminal and for the page of benchmarks.

use crate::stats;
use crema_tests::process::{Failure, Result};

#[derive(Default)]
pub(crate) struct Findings {
    pub tables: Vec<Table>,
    /// The main figures in one line.
    pub summary: Option<String>,
    /// Checks that failed. The figures are still valid.
    pub failures: Vec<String>,
}

/// Each row has a name, and then its figures.
pub(crate) struct Table {
    head: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Findings {
    pub(crate) fn of(tables: impl IntoIterator<Item = Table>) -> Findings {
        Findings { tables: tables.into_iter().collect(), ..Findings::default() }
    }

    pub(crate) fn summary(line: String) -> Findings {
        Findings { summary: Some(line), ..Findings::default() }
    }

    /// Fails if a check has failed.
    pub(crate) fn print(&self) -> Result<()> {
        for Table { head, rows } in &self.tables {
            println!("{}", stats::table(&Vec::from_iter(head.iter().map(String::as_str)), rows));
        }
        if let Some(summary) = &self.summary {
            println!("{summary}");
        }
        if self.failures.is_empty() { Ok(()) } else { Err(Failure::new(self.failures.join("\n"))) }
    }
}

impl Table {
    pub(crate) fn new(title: &str, columns: impl IntoIterator<Item = impl Into<String>>) -> Table {
        Table {
            head: [title.to_owned()].into_iter().chain(columns.into_iter().map(Into::into)).collect(),
            rows: Vec::new(),
        }
    }

    pub(crate) fn push(&mut self, name: impl Into<String>, figures: impl IntoIterator<Item = String>) {
        self.rows.push([name.into()].into_iter().chain(figures).collect());
    }

    /// Without padding, so that a new figure changes only its own line.
    pub(crate) fn markdown(&self) -> String {
        let rows = String::from_iter(self.rows.iter().map(|row| format!("\n| {} |", row.join(" | "))));
        format!("| {} |\n|---|{}{rows}", self.head.join(" | "), "--:|".repeat(self.head.len() - 1))
    }
}

/// Marks a figure where Crema loses or fails.
pub(crate) fn bold_if(is_bad: bool, figure: String) -> String {
    if is_bad { format!("**{figure}**") } else { figure }
}
