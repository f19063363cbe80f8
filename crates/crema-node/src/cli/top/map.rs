//! The map of all shards. With room, each shard shows its id and a value. Otherwise it is one character.

use super::look::Column::{Left, Right};
use super::look::{BAD, BLUE, Lines, MUTED, heading, ids, muted, node_colour, table, text};
use super::state::{MEASURES, Measure, State};
use crate::observe::overview::{Overview, ShardRow};
use crate::units::{bytes, count};
use ratatui::prelude::*;
use std::cmp::Reverse;

const TILE_WIDTH: usize = 18;
/// For the id of the first shard in a row.
const LABEL_WIDTH: usize = 6;
const LEVELS: [char; 8] = ['·', '▁', '▂', '▃', '▄', '▅', '▆', '▇'];

impl Measure {
    fn name(self) -> &'static str {
        ["leader", "load", "size", "lag"][self as usize]
    }

    /// A map of leaders ranks shards by their load.
    fn of(self, shard: &ShardRow) -> u64 {
        match self {
            Measure::Leader | Measure::Load => shard.load.requests_per_s,
            Measure::Size => shard.load.bytes,
            Measure::Lag => shard.load.lag_entries,
        }
    }

    fn show(self, value: u64) -> String {
        match self {
            Measure::Leader | Measure::Load => format!("{}/s", count(value)),
            Measure::Size => bytes(value),
            Measure::Lag => count(value),
        }
    }
}

pub(super) struct Map<'a> {
    overview: &'a Overview,
    measure: Measure,
    /// The shard with the highest value.
    highest: Option<&'a ShardRow>,
    width: u16,
    cell_width: usize,
    pub columns: usize,
    rows: usize,
}

impl<'a> Map<'a> {
    /// Chooses the largest cells with which all shards fit. `height` includes the heading and the legend.
    pub(super) fn new(state: &'a State, width: u16, height: usize) -> Map<'a> {
        let (overview, measure, rows) = (&state.overview, state.measure, height.saturating_sub(2).max(1));
        let columns = |cell_width: usize| {
            let label = if cell_width == TILE_WIDTH { 0 } else { LABEL_WIDTH };
            let most = (usize::from(width).saturating_sub(label) / cell_width).max(1);
            // The number of shards is usually a power of two, so this fills the last row.
            1_usize << most.ilog2()
        };
        let cell_width = [TILE_WIDTH, 2].into_iter().find(|&w| columns(w) * rows >= overview.shards.len()).unwrap_or(1);
        let highest = overview.shards.iter().max_by_key(|shard| measure.of(shard)).filter(|s| measure.of(s) > 0);
        Map { overview, measure, highest, width, cell_width, columns: columns(cell_width), rows }
    }

    /// If not all rows fit, returns those around the chosen shard.
    pub(super) fn lines(&self, chosen: Option<usize>) -> Lines {
        let shards = &self.overview.shards;
        let rows = shards.chunks(self.columns);
        let hidden = rows.len().saturating_sub(self.rows);
        let first = (chosen.unwrap_or(0) / self.columns).saturating_sub(self.rows / 2).min(hidden);
        let choice = |m: Measure| {
            if m == self.measure { text(format!("[{}]", m.name())).fg(BLUE).bold() } else { muted(m.name()) }
        };
        let mut notes = MEASURES.map(choice).to_vec();
        if hidden > 0 {
            let end = ((first + self.rows) * self.columns).min(shards.len());
            notes.push(text(format!(
                " only {} to {} of {}",
                shards[first * self.columns].shard,
                shards[end - 1].shard,
                shards.len()
            )));
        }
        let mut lines = vec![heading("Shards", notes, self.width)];
        for (y, row) in rows.enumerate().skip(first).take(self.rows) {
            let label = (self.cell_width != TILE_WIDTH).then(|| muted(format!("{:>5} ", row[0].shard)));
            let cells = row.iter().enumerate().flat_map(|(x, shard)| {
                let [start, rest] = self.cell(shard);
                [if chosen == Some(y * self.columns + x) { start.fg(Color::Reset).reversed() } else { start }, rest]
            });
            lines.push(label.into_iter().chain(cells).collect());
        }
        lines.push(muted(self.legend()).into());
        lines
    }

    fn cell(&self, shard: &ShardRow) -> [Span<'static>; 2] {
        let value = self.measure.of(shard);
        let most = self.highest.map_or(1, |shard| self.measure.of(shard));
        let level = LEVELS[(u128::from(value) * 7).div_ceil(most.into()) as usize];
        let (sign, words, style) = match (shard.leader, self.measure) {
            (None, _) => ('!', "! no leader".to_owned(), Style::new().fg(BAD).bold()),
            (Some(node), Measure::Leader) => {
                (self.sign(node), format!("{level} node {node}"), node_colour(node).into())
            }
            _ => (level, format!("{level} {}", self.measure.show(value)), if value > 0 { BLUE } else { MUTED }.into()),
        };
        let mark = if shard.missing.is_empty() { ' ' } else { '*' };
        match self.cell_width {
            TILE_WIDTH => {
                [muted(format!("{:>5} ", shard.shard)), text(format!("{:<12}", format!("{words}{mark}"))).style(style)]
            }
            2 => [text(sign).style(style), text(mark)],
            _ => [text(sign).style(if shard.missing.is_empty() { style } else { style.underlined() }), text("")],
        }
    }

    /// Nodes with an id above 9 get letters.
    fn letters(&self) -> impl Iterator<Item = (u64, char)> {
        self.overview.nodes.iter().map(|node| node.node_id).filter(|&id| id > 9).zip(('a'..='z').chain('A'..='Z'))
    }

    fn sign(&self, node: u64) -> char {
        match node {
            0..=9 => char::from(b'0' + node as u8),
            _ => self.letters().find(|(id, _)| *id == node).map_or('#', |(_, letter)| letter),
        }
    }

    fn legend(&self) -> String {
        let shards = &self.overview.shards;
        if shards.is_empty() {
            return "The node has not joined its cluster yet.".to_owned();
        }
        let mut parts = Vec::new();
        if shards.iter().any(|shard| shard.leader.is_none()) {
            parts.push("! no leader".to_owned());
        }
        if shards.iter().any(|shard| !shard.missing.is_empty()) {
            parts.push(format!("{} lacks a replica", if self.cell_width == 1 { "underlined:" } else { "*" }));
        }
        if self.measure == Measure::Leader && self.cell_width != TILE_WIDTH {
            parts.push("1-9: the node that leads".to_owned());
            parts.extend(self.letters().map(|(id, letter)| format!("{letter}: {id}")));
        } else {
            let what = ["requests", "requests", "data", "entries behind"][self.measure as usize];
            parts.push(match self.highest {
                Some(most) => {
                    format!("▁▃▅▇ {what}, up to {} in shard {}", self.measure.show(self.measure.of(most)), most.shard)
                }
                None => format!("· no {what}"),
            });
        }
        " ".repeat(LABEL_WIDTH) + &parts.join("   ")
    }

    /// A table with the chosen shard. At most `more` others follow: first those with a problem, then the highest.
    pub(super) fn details(&self, chosen: usize, more: usize) -> Lines {
        let mut ranked: Vec<_> = self.overview.shards.iter().collect();
        ranked.sort_by_key(|s| Reverse((s.leader.is_none(), s.missing.len(), self.measure.of(s))));
        let ranked =
            ranked.into_iter().take(more).enumerate().map(|(i, shard)| (muted(format!("top {}", i + 1)), shard));
        let chosen = self.overview.shards.get(chosen).map(|shard| (text("chosen").reversed(), shard));
        let columns = [
            Left("", 0),
            Right("shard", 0),
            Right("leader", 0),
            Left("replicas", 1),
            Left("missing", 1),
            Right("requests/s", 0),
            Right("keys", 2),
            Right("size", 0),
            Right("lag", 0),
        ];
        let rows = chosen.into_iter().chain(ranked).map(|(label, shard)| {
            [
                label,
                text(shard.shard),
                shard.leader.map_or(text("none").fg(BAD), |node| text(node).fg(node_colour(node))).bold(),
                text(ids(&shard.replicas)),
                if shard.missing.is_empty() { muted("-") } else { text(ids(&shard.missing)).fg(BAD) },
                text(count(shard.load.requests_per_s)),
                text(count(shard.load.keys)),
                text(bytes(shard.load.bytes)),
                text(count(shard.load.lag_entries)),
            ]
        });
        table(columns, rows, self.width)
    }
}
