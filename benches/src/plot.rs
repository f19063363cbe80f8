//! Tables of bars, and curves over time, as SVG files, readable on light and dark pages.
//!
//! ```text
//! Commands per second: longer bars are better
//!                  SET              GET
//! Crema            ██████ 29.7 k    █████████ 63.0 k
//! Redis            █████ 27.1 k     ████████ 56.1 k
//! ```

use crema_tests::process::{Context, Result};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use std::path::Path;

const WIDTH: i32 = 900;
const MARGIN: i32 = 20;
/// The longest bar of a column ends this far before the next column, so that its value fits behind it.
const VALUE: i32 = 62;
const ROW: i32 = 24;
const HEAD: i32 = 70;
const LINE: i32 = 18;
const CURVE: i32 = 90;
/// A bar that is this many times longer than the longest highlighted one is cut, so that one slow system does not hide
/// the differences between the others.
const CUT: f64 = 4.0;

/// The color on light pages, and on dark pages.
type Pair = (RGBColor, RGBColor);
const PAGE: Pair = (RGBColor(255, 255, 255), RGBColor(13, 17, 23));
const TEXT: Pair = (RGBColor(31, 35, 40), RGBColor(230, 237, 243));
const QUIET: Pair = (RGBColor(89, 99, 110), RGBColor(145, 152, 161));
/// Orange and grey also differ in brightness, so that color-blind people can tell them apart.
const OURS: Pair = (RGBColor(200, 80, 0), RGBColor(255, 145, 60));
const OTHERS: Pair = (RGBColor(175, 184, 193), RGBColor(84, 93, 104));

/// One row for each system, and one column for each measurement.
pub(crate) struct Panel {
    /// Says whether long or short bars are better.
    pub title: String,
    /// Names of the rows, and whether to highlight them.
    pub rows: Vec<(String, bool)>,
    pub columns: Vec<Column>,
}

pub(crate) struct Column {
    pub title: String,
    /// One for each row.
    pub values: Vec<f64>,
}

impl Column {
    pub(crate) fn new(title: &str, values: impl IntoIterator<Item = f64>) -> Column {
        Column { title: title.to_owned(), values: values.into_iter().collect() }
    }
}

/// Draws the panels below each other, and the caption below them.
pub(crate) fn save(path: &Path, panels: &[Panel], caption: &str) -> Result<()> {
    save_with(path, panels, caption, scale)
}

/// The same, for panels whose columns are compared with each other.
pub(crate) fn save_on_one_scale(path: &Path, panels: &[Panel], caption: &str) -> Result<()> {
    save_with(path, panels, caption, |panel, _| panel.columns.iter().map(|own| scale(panel, own)).fold(0.0, f64::max))
}

/// The value of a column's longest bar.
type Scale = fn(&Panel, &Column) -> f64;

fn save_with(path: &Path, panels: &[Panel], caption: &str, scale: Scale) -> Result<()> {
    let cut = |panel: &Panel| panel.columns.iter().any(|own| own.values.iter().any(|v| *v > scale(panel, own)));
    let caption = match panels.iter().any(cut) {
        true => format!("{caption}\nA gap marks a bar that is shorter than its value."),
        false => caption.to_owned(),
    };
    let svg = draw(panels, &caption, scale).context(format!("drawing {}", path.display()))?;
    std::fs::write(path, svg).context(format!("writing {}", path.display()))
}

type Drawn = std::result::Result<String, DrawingAreaErrorKind<std::io::Error>>;

fn draw(panels: &[Panel], caption: &str, scale: Scale) -> Drawn {
    let rows: i32 = panels.iter().map(|panel| HEAD + ROW * panel.rows.len() as i32).sum();
    let height = rows + MARGIN * 2 + LINE * caption.lines().count() as i32;
    let longest = panels.iter().flat_map(|panel| &panel.rows).map(|(name, _)| name.chars().count()).max();
    let labels = MARGIN + 16 + 15 * longest.unwrap_or(0) as i32 / 2;
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (WIDTH as u32, height as u32)).into_drawing_area();
        let text = |text: &str, at, size, color, bold, side| area.draw(&label(text, at, size, color, bold, side));
        area.fill(&PAGE.0)?;
        let mut y = 0;
        for panel in panels {
            text(&panel.title, (MARGIN, y + 26), 15.0, TEXT, true, HPos::Left)?;
            let width = (WIDTH - labels - MARGIN) / panel.columns.len().max(1) as i32;
            for (i, column) in (0..).zip(&panel.columns) {
                let x = labels + i * width;
                text(&column.title, (x, y + 54), 12.0, QUIET, false, HPos::Left)?;
                let most = scale(panel, column);
                for (row, (value, (_, ours))) in (0..).zip(column.values.iter().zip(&panel.rows)) {
                    let (value, ours) = (*value, *ours);
                    let middle = y + HEAD + row * ROW + ROW / 2;
                    let end = x + ((f64::from(width - VALUE) * (value / most).min(1.0)) as i32).max(1);
                    let color = if ours { OURS } else { OTHERS };
                    area.draw(&Rectangle::new([(x, middle - 8), (end, middle + 8)], color.0.filled()))?;
                    if value > most {
                        let gap = [(end - 16, middle - 8), (end - 12, middle + 8)];
                        area.draw(&Rectangle::new(gap, PAGE.0.filled()))?;
                    }
                    text(&short(value), (end + 5, middle), 12.0, TEXT, ours, HPos::Left)?;
                }
            }
            for (row, (name, ours)) in (0..).zip(&panel.rows) {
                let at = (labels - 10, y + HEAD + row * ROW + ROW / 2);
                text(name, at, 12.5, TEXT, *ours, HPos::Right)?;
            }
            y += HEAD + ROW * panel.rows.len() as i32;
        }
        y += MARGIN;
        for line in caption.lines() {
            text(line, (MARGIN, y + LINE / 2), 11.0, QUIET, false, HPos::Left)?;
            y += LINE;
        }
        area.present()?;
    }
    Ok(svg.replacen('>', &format!(">\n{}", dark_style()), 1))
}

fn label(text: &str, at: (i32, i32), size: f64, color: Pair, bold: bool, side: HPos) -> Text<'_, (i32, i32), &str> {
    let weight = if bold { FontStyle::Bold } else { FontStyle::Normal };
    // plotters divides sizes by this number.
    let font = ("sans-serif", size * 1.24, weight).into_font();
    Text::new(text, at, font.color(&color.0).pos(Pos::new(side, VPos::Center)))
}

/// Values at equal intervals.
pub(crate) struct Curve {
    pub title: String,
    pub values: Vec<f64>,
}

/// Draws the curves below each other. Each mark has a name and the index of a value.
pub(crate) fn save_curves(path: &Path, curves: &[Curve], marks: &[(&str, usize)], caption: &str) -> Result<()> {
    let svg = draw_curves(curves, marks, caption).context(format!("drawing {}", path.display()))?;
    std::fs::write(path, svg).context(format!("writing {}", path.display()))
}

fn draw_curves(curves: &[Curve], marks: &[(&str, usize)], caption: &str) -> Drawn {
    let (mut svg, height) = (String::new(), (HEAD + CURVE) * curves.len() as i32 + MARGIN + LINE);
    {
        let area = SVGBackend::with_string(&mut svg, (WIDTH as u32, height as u32)).into_drawing_area();
        let note = |text: &str, at, side| area.draw(&label(text, at, 11.0, QUIET, false, side));
        area.fill(&PAGE.0)?;
        for (row, Curve { title, values }) in (1..).zip(curves) {
            let (left, bottom) = (MARGIN + VALUE, row * (HEAD + CURVE) - MARGIN);
            let (top, most) = (bottom - CURVE, values.iter().copied().fold(f64::MIN_POSITIVE, f64::max));
            let x = |i: usize| left + (WIDTH - MARGIN - left) * i as i32 / values.len().max(1) as i32;
            area.draw(&label(title, (MARGIN, top - 32), 15.0, TEXT, true, HPos::Left))?;
            note(&short(most), (left - 8, top), HPos::Right)?;
            note("0", (left - 8, bottom), HPos::Right)?;
            for (name, i) in marks {
                note(name, (x(*i), top - 10), HPos::Center)?;
                area.draw(&Rectangle::new([(x(*i), top), (x(*i) + 1, bottom + 5)], OTHERS.0.filled()))?;
            }
            let y = |value: f64| bottom - (f64::from(CURVE) * value / most) as i32;
            let edge = values.iter().enumerate().flat_map(|(i, value)| [(x(i), y(*value)), (x(i + 1), y(*value))]);
            let outline = Vec::from_iter(edge.chain([(x(values.len()), bottom), (left, bottom)]));
            area.draw(&Polygon::new(outline, OURS.0.filled()))?;
        }
        note(caption, (MARGIN, height - MARGIN), HPos::Left)?;
        area.present()?;
    }
    Ok(svg.replacen('>', &format!(">\n{}", dark_style()), 1))
}

/// The value of the longest bar.
fn scale(panel: &Panel, column: &Column) -> f64 {
    let bars = || column.values.iter().zip(&panel.rows);
    let longest = bars().map(|(value, _)| *value).fold(f64::MIN_POSITIVE, f64::max);
    let ours = bars().filter(|(_, (_, ours))| *ours).map(|(value, _)| *value).fold(0.0, f64::max);
    if ours > 0.0 { longest.min(ours * CUT) } else { longest }
}

/// Replaces the colors if the reader prefers dark pages.
fn dark_style() -> String {
    let hex = |color: RGBColor| format!("#{:02X}{:02X}{:02X}", color.0, color.1, color.2);
    let rule = |(light, dark): Pair| format!("[fill=\"{}\"] {{ fill: {} }}", hex(light), hex(dark));
    let rules = [PAGE, TEXT, QUIET, OURS, OTHERS].map(rule).join(" ");
    format!("<style>@media (prefers-color-scheme: dark) {{ {rules} }}</style>\n")
}

/// Three digits: `1.23 M`, `530 k`, `29.7 k`, `4.21`.
pub(crate) fn short(value: f64) -> String {
    let (value, unit) = match value {
        v if v >= 999_500.0 => (v / 1e6, " M"),
        v if v >= 999.5 => (v / 1e3, " k"),
        v => (v, ""),
    };
    let decimals = match value {
        v if v >= 99.95 => 0,
        v if v >= 9.995 => 1,
        _ => 2,
    };
    format!("{value:.decimals$}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_digits() {
        let cases = [(0.3, "0.30"), (9.996, "10.0"), (47.68, "47.7"), (99.96, "100"), (999.6, "1.00 k")];
        cases.into_iter().for_each(|(value, text)| assert_eq!(short(value), text));
        let cases = [(29_723.0, "29.7 k"), (530_400.0, "530 k"), (999_600.0, "1.00 M"), (1_221_000.0, "1.22 M")];
        cases.into_iter().for_each(|(value, text)| assert_eq!(short(value), text));
    }

    #[test]
    fn a_slow_system_does_not_hide_the_differences_between_the_others() {
        let scale = |ours, values: [f64; 2]| {
            let rows = vec![("a".to_owned(), ours), ("b".to_owned(), false)];
            scale(&Panel { title: String::new(), rows, columns: Vec::new() }, &Column::new("", values))
        };
        assert_eq!(scale(true, [2.0, 100.0]), 8.0);
        assert_eq!(scale(true, [2.0, 3.0]), 3.0);
        assert_eq!(scale(false, [2.0, 100.0]), 100.0);
    }

    #[test]
    fn every_color_has_a_dark_one() {
        let column = Column::new("SET", [2.0, 1.0]);
        let rows = vec![("Crema".into(), true), ("other".into(), false)];
        let svg = draw(&[Panel { title: "t".into(), rows, columns: vec![column] }], "caption", scale).unwrap();
        let (style, drawing) = svg.split_once("</style>").unwrap();
        let colors = drawing.match_indices("fill=\"#").map(|(at, _)| &drawing[at..at + "fill=\"#000000\"".len()]);
        colors.for_each(|color| assert!(style.contains(&format!("[{color}]")), "{color}"));
    }
}
