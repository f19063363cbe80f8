//! Colours, headings and tables.
//!
//! Text and background keep the colours of the terminal. All other colours have a medium brightness, so they are
//! readable on white and on black. A word or a sign always repeats the meaning of a colour.

use crate::cli::text::plain;
use ratatui::prelude::*;

pub(super) const MUTED: Color = Color::Indexed(244);
pub(super) const BLUE: Color = Color::Indexed(32);
pub(super) const PURPLE: Color = Color::Indexed(134);
pub(super) const GOOD: Color = Color::Indexed(29);
pub(super) const WARNING: Color = Color::Indexed(166);
pub(super) const BAD: Color = Color::Indexed(161);

pub(super) type Lines = Vec<Line<'static>>;

pub(super) fn node_colour(node: u64) -> Color {
    Color::Indexed([101, 32, 136, 134, 30, 168, 64, 63][(node % 8) as usize])
}

/// All text from the network passes through here.
pub(super) fn text(value: impl ToString) -> Span<'static> {
    Span::raw(plain(&value.to_string()))
}

pub(super) fn muted(value: impl ToString) -> Span<'static> {
    text(value).fg(MUTED)
}

pub(super) fn badge(word: &str, colour: Color) -> Span<'static> {
    text(format!(" {word} ")).fg(Color::Indexed(231)).bg(colour).bold()
}

pub(super) fn heading(title: &str, notes: Vec<Span<'static>>, width: u16) -> Line<'static> {
    let mut line = Line::from(text(format!("{title} ")).bold());
    line.extend(notes.into_iter().flat_map(|note| [note, text(" ")]));
    line.push_span(muted("─".repeat(usize::from(width).saturating_sub(line.width()))));
    line
}

pub(super) fn percent(part: u64, whole: u64) -> Option<u64> {
    (whole > 0).then(|| (part as f64 * 100.0 / whole as f64).round() as u64)
}

pub(super) fn bar(percent: u64, width: usize) -> String {
    let full = (percent.min(100) as usize * width + 50) / 100;
    "■".repeat(full) + &"·".repeat(width - full)
}

pub(super) fn ids(nodes: &[u64]) -> String {
    nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

/// Breaks lines between words. Further lines start below the end of `lead`.
pub(super) fn wrap(lead: Span<'static>, spans: &[Span<'static>], width: u16) -> Lines {
    let indent = lead.width();
    let (mut lines, mut line) = (Vec::new(), Line::from(lead));
    for span in spans {
        for word in span.content.split_whitespace() {
            let word = Span::styled(format!(" {word}"), span.style);
            if line.width() > indent && line.width() + word.width() > usize::from(width) {
                lines.push(std::mem::replace(&mut line, Line::from(" ".repeat(indent))));
            }
            line.push_span(word);
        }
    }
    lines.push(line);
    lines
}

/// A title, and a rank. A narrow table drops the columns with the highest ranks. Those of rank 0 stay.
#[derive(Clone, Copy)]
pub(super) enum Column {
    Left(&'static str, u8),
    Right(&'static str, u8),
}

pub(super) fn table<const N: usize>(
    columns: [Column; N],
    rows: impl Iterator<Item = [Span<'static>; N]>,
    width: u16,
) -> Lines {
    const GAP: usize = 2;
    let titles = columns.map(|(Column::Left(title, _) | Column::Right(title, _))| muted(title));
    let ranks = columns.map(|(Column::Left(_, rank) | Column::Right(_, rank))| rank);
    let rows: Vec<_> = [titles].into_iter().chain(rows).collect();
    if rows.len() == 1 {
        return vec![muted("None.").into()];
    }
    let widths: [usize; N] = std::array::from_fn(|i| rows.iter().map(|row| row[i].width()).max().unwrap_or(0));
    let mut shown: Vec<usize> = (0..N).collect();
    while shown.iter().map(|&i| widths[i] + GAP).sum::<usize>() > usize::from(width) + GAP {
        let Some(least) = shown.iter().copied().filter(|&i| ranks[i] > 0).max_by_key(|&i| ranks[i]) else { break };
        shown.retain(|&i| i != least);
    }
    let line = |row: &[Span<'static>; N]| {
        let cells = shown.iter().flat_map(|&i| {
            let room = widths[i] - row[i].width();
            let before = if matches!(columns[i], Column::Right(..)) { room } else { 0 };
            [Span::raw(" ".repeat(before)), row[i].clone(), Span::raw(" ".repeat(room - before + GAP))]
        });
        cells.collect::<Line<'static>>()
    };
    rows.iter().map(line).collect()
}

/// Removes at most `rows` rows from the top of `area`, and returns them.
pub(super) fn take(area: &mut Rect, rows: usize) -> Rect {
    let top = Rect { height: rows.min(usize::from(area.height)) as u16, ..*area };
    (area.y, area.height) = (top.bottom(), area.height - top.height);
    top
}

pub(super) fn put(lines: &[Line<'_>], area: Rect, buffer: &mut Buffer) {
    lines.iter().zip(area.rows()).for_each(|(line, row)| line.render(row, buffer));
}

pub(super) fn side_by_side<const N: usize>(area: Rect) -> [Rect; N] {
    Layout::horizontal([Constraint::Fill(1); N]).spacing(3).areas(area)
}
