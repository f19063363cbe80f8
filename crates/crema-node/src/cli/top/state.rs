//! The answers of the node, and the choices of the user.

use crate::observe::overview::{Overview, Point};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::time::Duration;

pub(super) const MAX_POINTS: usize = 3_600;
/// Rows that Page Up and Page Down move.
const PAGE_ROWS: isize = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Page {
    #[default]
    Overview,
    Nodes,
    Plots,
    Shards,
    Commands,
    Events,
}

pub(super) const PAGES: [Page; 6] =
    [Page::Overview, Page::Nodes, Page::Plots, Page::Shards, Page::Commands, Page::Events];

/// What the map shows of each shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Measure {
    #[default]
    Leader,
    Load,
    Size,
    Lag,
}

pub(super) const MEASURES: [Measure; 4] = [Measure::Leader, Measure::Load, Measure::Size, Measure::Lag];
const PLOT_MINUTES: [u64; 3] = [1, 10, 60];

#[derive(Debug, Default)]
pub(super) struct State {
    pub overview: Overview,
    /// The oldest first.
    pub history: VecDeque<Point>,
    pub has_answer: bool,
    /// The time since the last answer.
    pub silence: Duration,
    /// Why the last request has failed.
    pub error: Option<String>,
    /// The frame goes to a file or a pipe, where keys have no effect.
    pub printed: bool,
    pub page: Page,
    pub measure: Measure,
    /// An index of [`PLOT_MINUTES`].
    pub period: usize,
    /// The first line of a list, or the chosen shard. Each frame limits it to the content of the page.
    pub position: usize,
    /// Shards in one row of the map in the last frame.
    pub map_columns: usize,
}

impl State {
    pub(super) fn set_overview(&mut self, overview: Overview) {
        self.add_point(overview.total);
        (self.overview, self.has_answer, self.error) = (overview, true, None);
    }

    pub(super) fn set_history(&mut self, points: Vec<Point>) {
        points.into_iter().for_each(|point| self.add_point(point));
    }

    fn add_point(&mut self, point: Point) {
        // A point can arrive twice, and the node's clock can go back.
        self.history.truncate(self.history.partition_point(|known| known.at_ms < point.at_ms));
        if self.history.len() == MAX_POINTS {
            self.history.pop_front();
        }
        self.history.push_back(point);
    }

    pub(super) fn plot_minutes(&self) -> u64 {
        PLOT_MINUTES[self.period]
    }

    /// Breaks if the user quits.
    pub(super) fn press(&mut self, key: KeyEvent) -> ControlFlow<()> {
        let on_map = self.page == Page::Shards;
        let row = if on_map { self.map_columns as isize } else { 1 };
        match key.code {
            KeyCode::Char('q' | 'Q') => return ControlFlow::Break(()),
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return ControlFlow::Break(()),
            KeyCode::Char(digit @ '1'..='6') => self.open(digit as usize - '1' as usize),
            KeyCode::Esc => self.open(0),
            KeyCode::Tab => self.open(self.page as usize + 1),
            KeyCode::BackTab => self.open(self.page as usize + PAGES.len() - 1),
            KeyCode::Char('m') => self.measure = MEASURES[(self.measure as usize + 1) % MEASURES.len()],
            KeyCode::Char('t') => self.period = (self.period + 1) % PLOT_MINUTES.len(),
            KeyCode::Left | KeyCode::Char('h') if on_map => self.step(-1),
            KeyCode::Right | KeyCode::Char('l') if on_map => self.step(1),
            KeyCode::Up | KeyCode::Char('k') => self.step(-row),
            KeyCode::Down | KeyCode::Char('j') => self.step(row),
            KeyCode::PageUp => self.step(-PAGE_ROWS * row),
            KeyCode::PageDown => self.step(PAGE_ROWS * row),
            KeyCode::Home => self.position = 0,
            KeyCode::End => self.position = usize::MAX,
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn open(&mut self, index: usize) {
        (self.page, self.position) = (PAGES[index % PAGES.len()], 0);
    }

    fn step(&mut self, by: isize) {
        self.position = self.position.saturating_add_signed(by);
    }
}
