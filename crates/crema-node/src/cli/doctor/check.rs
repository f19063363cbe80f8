//! The result of one check, and the report.

use crate::cli::text::plain;
use crate::units::{counted, micros};
use ratatui::crossterm::style::Stylize;
use serde::Serialize;
use std::fmt::Display;

/// Each write waits for a sync, so clients notice syncs that take this long.
const SLOW_SYNC_US: u64 = 20_000;
/// The width of the result and the name of a check.
const INDENT: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Ok,
    /// The node works, but it is at risk or slow.
    Warning,
    /// The node cannot start or work, or the cluster needs a repair.
    Failed,
    Skipped,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Check {
    pub name: &'static str,
    pub result: Verdict,
    pub what: String,
    /// How to repair it.
    pub action: Option<String>,
}

impl Check {
    pub(super) fn ok(name: &'static str, what: impl Display) -> Check {
        let what = plain(&what.to_string().replace('\n', " "));
        let end = if what.ends_with(['.', '?']) { "" } else { "." };
        Check { name, result: Verdict::Ok, what: what + end, action: None }
    }

    pub(super) fn skipped(name: &'static str, why: impl Display) -> Check {
        Check { result: Verdict::Skipped, ..Check::ok(name, why) }
    }

    pub(super) fn warning(name: &'static str, what: impl Display, action: &str) -> Check {
        Check { result: Verdict::Warning, action: Some(plain(action)), ..Check::ok(name, what) }
    }

    pub(super) fn failed(name: &'static str, what: impl Display, action: &str) -> Check {
        Check::warning(name, what, action).failed_if(true)
    }

    pub(super) fn failed_if(self, failed: bool) -> Check {
        if failed { Check { result: Verdict::Failed, ..self } } else { self }
    }
}

pub(super) fn sync_time(name: &'static str, place: &str, sync_us: u64) -> Check {
    let what = format!("A sync takes {} {place}.", micros(sync_us));
    if sync_us < SLOW_SYNC_US {
        return Check::ok(name, what);
    }
    Check::warning(name, what, "Writes wait for it. Put data_dir on an SSD that no other program keeps busy.")
}

/// For a terminal with this many `columns`, the report has colours, and long lines break between words.
pub(super) fn show(checks: &[Check], columns: Option<usize>) -> String {
    let mut report = String::new();
    for Check { name, result, what, action } in checks {
        let word = match result {
            Verdict::Ok => "ok     ".dark_green(),
            Verdict::Warning => "warning".dark_yellow().bold(),
            Verdict::Failed => "failed ".dark_red().bold(),
            Verdict::Skipped => "skipped".stylize(),
        };
        let word: &dyn Display = if columns.is_some() { &word } else { word.content() };
        report += &format!("{word}  {name:<10} ");
        let mut used = INDENT;
        for word in [what].into_iter().chain(action).flat_map(|text| text.split(' ')) {
            if used > INDENT && columns.is_some_and(|columns| used + word.len() >= columns) {
                report += &format!("\n{:INDENT$}", "");
                used = INDENT;
            }
            report += &format!(" {word}");
            used += word.len() + 1;
        }
        report.push('\n');
    }
    let [ok, warnings, failed, skipped] = [Verdict::Ok, Verdict::Warning, Verdict::Failed, Verdict::Skipped]
        .map(|verdict| checks.iter().filter(|check| check.result == verdict).count());
    format!("{report}\n{ok} ok, {}, {failed} failed, {skipped} skipped", counted(warnings, "warning"))
}
