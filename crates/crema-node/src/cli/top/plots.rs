//! Plots of throughput, latency, hit ratio and memory.

use super::look::{BLUE, PURPLE, WARNING, heading, muted, percent, put, side_by_side, take, text};
use super::state::State;
use crate::observe::overview::Point;
use crate::units::{bytes, count, micros};
use ratatui::prelude::*;
use ratatui::widgets::canvas::{self, Canvas};

/// No line joins points that are further apart.
const MAX_GAP_MS: u64 = 3_500;
const AXIS_WIDTH: u16 = 9;
/// From this width on, four plots fit into one row.
pub(super) const WIDE: u16 = 140;

struct Series {
    name: &'static str,
    colour: Color,
    value: fn(&Point) -> Option<u64>,
}

struct Plot {
    title: &'static str,
    /// No line is ever above the one before it, so the order tells them apart without colours.
    series: &'static [Series],
    unit: fn(u64) -> String,
    /// The end of the axis, for the highest value.
    top: fn(u64) -> u64,
}

const PLOTS: [Plot; 4] = [
    Plot {
        title: "Commands/s",
        series: &[
            Series { name: "", colour: BLUE, value: |p| Some(p.commands_per_s) },
            Series { name: "errors ", colour: WARNING, value: |p| Some(p.errors_per_s).filter(|&n| n > 0) },
        ],
        unit: count,
        top: round_up,
    },
    Plot {
        title: "Latency",
        series: &[
            Series { name: "p99 ", colour: PURPLE, value: |p| p.p99_us },
            Series { name: "p50 ", colour: BLUE, value: |p| p.p50_us },
        ],
        unit: micros,
        top: round_up,
    },
    Plot {
        title: "Hit ratio",
        series: &[Series {
            name: "",
            colour: BLUE,
            value: |p| percent(p.hits_per_s, p.hits_per_s.saturating_add(p.misses_per_s)),
        }],
        unit: |value| format!("{value}%"),
        top: |_| 100,
    },
    Plot {
        title: "Memory for data",
        series: &[Series { name: "", colour: BLUE, value: |p| Some(p.data_bytes) }],
        unit: bytes,
        top: |most| most.max(1024).checked_next_power_of_two().unwrap_or(most),
    },
];

/// Rounds up to one digit with zeros.
fn round_up(value: u64) -> u64 {
    let value = value.max(10);
    value.checked_next_multiple_of(10_u64.pow(value.ilog10())).unwrap_or(value)
}

pub(super) fn draw_row(state: &State, area: Rect, buffer: &mut Buffer) {
    PLOTS.iter().zip(side_by_side::<4>(area)).for_each(|(plot, area)| plot.draw(state, area, buffer));
}

pub(super) fn draw_grid(state: &State, mut area: Rect, buffer: &mut Buffer) {
    let half = usize::from(area.height.div_ceil(2));
    let areas = [take(&mut area, half), area].into_iter().flat_map(side_by_side::<2>);
    PLOTS.iter().zip(areas).for_each(|(plot, area)| plot.draw(state, area, buffer));
}

impl Plot {
    fn draw(&self, state: &State, mut area: Rect, buffer: &mut Buffer) {
        let now = &state.overview.total;
        let values = self.series.iter().filter_map(|series| {
            Some(text(format!("{}{}", series.name, (self.unit)((series.value)(now)?))).fg(series.colour).bold())
        });
        heading(self.title, values.collect(), area.width).render(take(&mut area, 1), buffer);
        if area.height < 2 || area.width <= AXIS_WIDTH {
            return;
        }
        let period_ms = state.plot_minutes() * 60_000;
        let age = |point: &Point| now.at_ms.saturating_sub(point.at_ms);
        let points = || state.history.iter().filter(|point| age(point) <= period_ms);
        let top = (self.top)(self.series.iter().flat_map(|s| points().filter_map(s.value)).max().unwrap_or(0));

        let rows = usize::from(area.height) - usize::from(area.height > 3);
        let mut axis = vec![Line::from(muted("│")).right_aligned(); rows];
        axis[0] = Line::from(muted(format!("{}┤", (self.unit)(top)))).right_aligned();
        axis[rows - 1] = Line::from(muted("0┤")).right_aligned();
        put(&axis, Rect { width: AXIS_WIDTH, ..area }, buffer);
        (area.x, area.width) = (area.x + AXIS_WIDTH, area.width - AXIS_WIDTH);

        let canvas = Canvas::default().x_bounds([-(period_ms as f64), 0.0]).y_bounds([0.0, top as f64]);
        let canvas = canvas.paint(|context| {
            for series in self.series {
                let mut last: Option<(u64, u64)> = None;
                for to in points().filter_map(|point| Some((age(point), (series.value)(point)?))) {
                    let from = last.replace(to).filter(|from| from.0.abs_diff(to.0) <= MAX_GAP_MS).unwrap_or(to);
                    let [x1, y1, x2, y2] = [from.0, from.1, to.0, to.1].map(|n| n as f64);
                    context.draw(&canvas::Line::new(-x1, y1, -x2, y2, series.colour));
                }
            }
        });
        canvas.render(take(&mut area, rows), buffer);
        Line::from(muted(format!("{} min ago", state.plot_minutes()))).render(area, buffer);
        Line::from(muted("now")).right_aligned().render(area, buffer);
    }
}
