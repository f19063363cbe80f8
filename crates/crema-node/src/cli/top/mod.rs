//! `crema top`: the live page in a terminal.
//!
//! ```text
//!   thread that asks the node --\
//!                                +--> Input --> State --> pages: lists, plots, map
//!   thread that reads keys -----/
//! ```
//!
//! The loop that draws never waits for the node, so keys work while the node hangs.

mod lists;
mod look;
mod map;
mod pages;
mod plots;
mod state;
#[cfg(test)]
pub(super) mod tests;

use crate::cli::ask::fetch;
use crate::cli::start::{Signals, block_on};
use crate::cli::text::{plain, say};
use crate::cli::{AskArgs, CliError};
use crate::http::client::AdminEndpoint;
use crate::observe::overview::{Overview, Point};
use ratatui::DefaultTerminal;
use ratatui::buffer::Buffer;
use ratatui::crossterm::event::{self, Event};
use ratatui::layout::Rect;
use ratatui::text::Span;
use serde::de::DeserializeOwned;
use state::State;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

pub(super) const HELP: &str = "\
Keys:
  1 to 6, Tab   Choose a page.
  Arrows        Scroll, or choose a shard.
  m             Show leader, load, size or lag in the map of shards.
  t             Show 1, 10 or 60 minutes in the plots.
  q, Ctrl-C     Quit.";

const INTERVAL: Duration = Duration::from_secs(1);
const MAX_INPUTS: usize = 16;
/// The size of the frame for a file or a pipe.
const PRINTED: Rect = Rect { x: 0, y: 0, width: 140, height: 200 };

enum Input {
    Terminal(io::Result<Event>),
    Overview(Result<Box<Overview>, CliError>),
    History(Vec<Point>),
}

pub(super) fn top(args: &AskArgs) -> Result<(), CliError> {
    let endpoint = args.at.endpoint()?;
    if args.json {
        say(plain(fetch(&endpoint, "/v1/overview")?.trim_end()));
        return Ok(());
    }
    if !io::stdout().is_terminal() || std::env::var_os("TERM").is_some_and(|name| name == "dumb") {
        let mut state = State { printed: true, ..State::default() };
        state.set_history(get(&endpoint, "/v1/history")?);
        state.set_overview(get(&endpoint, "/v1/overview")?);
        say(print(&mut state));
        return Ok(());
    }
    block_on(async {
        let signals = Signals::listen()?;
        // Ratatui also restores the terminal after a panic.
        let result = match ratatui::try_init() {
            Ok(terminal) => watch(terminal, endpoint, signals).await,
            Err(error) => Err(terminal_error(error)),
        };
        let _ = ratatui::try_restore();
        result
    })
}

pub(super) fn get<T: DeserializeOwned>(endpoint: &AdminEndpoint, path: &str) -> Result<T, CliError> {
    let text = fetch(endpoint, path).map_err(|error| match error {
        CliError::Failed(reason) => CliError::Failed(plain(&reason)),
        other => other,
    })?;
    serde_json::from_str(&text).map_err(|e| {
        CliError::Failed(plain(&format!("cannot read the answer to {path}, check the node's address and version: {e}")))
    })
}

fn terminal_error(error: io::Error) -> CliError {
    CliError::Failed(format!("cannot use the terminal: {error}. `crema top | cat` prints one frame"))
}

async fn watch(mut terminal: DefaultTerminal, endpoint: AdminEndpoint, mut signals: Signals) -> Result<(), CliError> {
    let (keys, mut inputs) = mpsc::channel(MAX_INPUTS);
    let answers = keys.clone();
    std::thread::spawn(move || poll(&endpoint, &answers));
    std::thread::spawn(move || while keys.blocking_send(Input::Terminal(event::read())).is_ok() {});
    let (mut state, mut answered) = (State::default(), Instant::now());
    loop {
        state.silence = answered.elapsed();
        terminal.draw(|frame| pages::draw(&mut state, frame.buffer_mut())).map_err(terminal_error)?;
        let input = tokio::select! {
            Some(input) = inputs.recv() => input,
            () = tokio::time::sleep(INTERVAL) => continue,
            _ = signals.next() => return Ok(()),
        };
        match input {
            Input::Terminal(event) => {
                if event.map_err(terminal_error)?.as_key_press_event().is_some_and(|key| state.press(key).is_break()) {
                    return Ok(());
                }
            }
            Input::Overview(Ok(overview)) => {
                state.set_overview(*overview);
                answered = Instant::now();
            }
            // The address or the password is probably wrong.
            Input::Overview(Err(error)) if !state.has_answer => return Err(error),
            Input::Overview(Err(error)) => state.error = Some(error.to_string()),
            Input::History(points) => state.set_history(points),
        }
    }
}

fn poll(endpoint: &AdminEndpoint, answers: &mpsc::Sender<Input>) {
    let mut has_history = false;
    while !answers.is_closed() {
        let start = Instant::now();
        let overview = get(endpoint, "/v1/overview");
        let needs_history = overview.is_ok() && !has_history;
        let _ = answers.blocking_send(Input::Overview(overview));
        if needs_history && let Ok(points) = get(endpoint, "/v1/history") {
            has_history = answers.blocking_send(Input::History(points)).is_ok();
        }
        std::thread::sleep(INTERVAL.saturating_sub(start.elapsed()));
    }
}

/// One frame without colours.
fn print(state: &mut State) -> String {
    let mut buffer = Buffer::empty(PRINTED);
    pages::draw(state, &mut buffer);
    text_of(&buffer).trim_end().to_owned()
}

fn text_of(buffer: &Buffer) -> String {
    let lines = buffer.content.chunks(usize::from(buffer.area.width.max(1))).map(|cells| {
        let (mut line, mut x) = (String::new(), 0);
        while let Some(cell) = cells.get(x) {
            line.push_str(cell.symbol());
            // A wide character covers the next cell.
            x += Span::raw(cell.symbol()).width().max(1);
        }
        line.trim_end().to_owned()
    });
    lines.collect::<Vec<_>>().join("\n")
}
