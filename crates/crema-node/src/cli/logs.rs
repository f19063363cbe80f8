//! The log: lines on standard error.
//!
//! ```text
//!   tracing event -> line -> bounded queue -> writer thread -> stderr
//!                              | full: the line is dropped and counted
//! ```
//!
//! Logging never blocks the node. Otherwise, a stopped terminal or an unread pipe would stop the driver.

use crate::http::log_level::{LOG_LEVEL, LogLevel};
use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use serde::{Deserialize, Serialize};
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tracing::{Level, Subscriber};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

mod filter;

pub(super) use filter::parse;

const QUEUE_LINES: usize = 4096;
/// How long the exit waits for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// The format of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One object in each line.
    Json,
}

impl LogFormat {
    pub(super) fn name(self) -> &'static str {
        match self {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        }
    }

    /// Formats a line that does not pass the filter and the queue.
    pub(super) fn line(self, level: Level, message: &str) -> String {
        if self == LogFormat::Text {
            return message.to_owned();
        }
        let (mut now, message) = (String::new(), serde_json::Value::from(message));
        let _ = SystemTime.format_time(&mut fmt::format::Writer::new(&mut now));
        format!(r#"{{"timestamp":"{now}","level":"{level}","message":{message},"target":"crema"}}"#)
    }
}

/// The format of this process. It is text until the log starts.
pub(super) fn format() -> LogFormat {
    FORMAT.get().copied().unwrap_or_default()
}

/// Writes the queued lines when it is dropped.
#[derive(Debug)]
pub struct Logs {
    queue: Queue,
    pub(super) level: Arc<Filter>,
}

#[derive(Debug)]
pub(super) struct Filter {
    text: Mutex<String>,
    handle: reload::Handle<EnvFilter, Registry>,
}

impl LogLevel for Filter {
    fn get(&self) -> String {
        self.text.lock().expect("no panic while held").clone()
    }

    fn set(&self, level: &str, announce: &dyn Fn(&str)) -> Result<(), String> {
        let filter = parse(level)?;
        let mut text = self.text.lock().expect("no panic while held");
        // The line about the change appears if the old or the new level shows it.
        let shown_before = tracing::enabled!(Level::INFO);
        if shown_before {
            announce(&text);
        }
        // An error means that the log has ended.
        let _ = self.handle.reload(filter);
        if !shown_before {
            announce(&text);
        }
        level.clone_into(&mut text);
        Ok(())
    }
}

/// An empty setting means `info`.
pub(super) fn or_default(filter: &str) -> &str {
    if filter.is_empty() { "info" } else { filter }
}

/// Starts the log of this process.
pub(crate) fn start(filter: &str, format: LogFormat) -> Result<Logs, String> {
    let _ = FORMAT.set(format);
    let (logs, subscriber) = build(or_default(filter), format, io::stderr())?;
    // Tests start several logs in one process. Only the first one is used.
    let _ = tracing::subscriber::set_global_default(subscriber);
    let _ = LOG_LEVEL.set(logs.level.clone());
    if format == LogFormat::Json {
        std::panic::set_hook(Box::new(move |panic| {
            let message = format!("{panic}\n{}", std::backtrace::Backtrace::capture());
            let _ = writeln!(io::stderr(), "{}", format.line(Level::ERROR, &message));
        }));
    }
    Ok(logs)
}

fn build(
    filter: &str,
    format: LogFormat,
    sink: impl Write + Send + 'static,
) -> Result<(Logs, Box<dyn Subscriber + Send + Sync>), String> {
    let (reloadable, handle) = reload::Layer::new(parse(filter)?);
    let queue = Queue::start(sink, format);
    // tracing reports a failed write to the same stream, and panics if that fails.
    let lines = fmt::layer().with_writer(queue.clone()).log_internal_errors(false);
    let lines = match format {
        LogFormat::Text => lines.with_ansi(io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_span_list(false).boxed(),
    };
    let level = Arc::new(Filter { text: Mutex::new(filter.to_owned()), handle });
    Ok((Logs { queue, level }, Box::new(Registry::default().with(reloadable).with(lines))))
}

impl Drop for Logs {
    fn drop(&mut self) {
        let until = Instant::now() + FLUSH_TIMEOUT;
        let (written, all_written) = bounded(1);
        if self.queue.lines.send_deadline(Line::Flush(written), until).is_ok() {
            let _ = all_written.recv_deadline(until);
        }
    }
}

enum Line {
    Text(Vec<u8>),
    Flush(Sender<()>),
}

#[derive(Clone, Debug)]
struct Queue {
    lines: Sender<Line>,
    dropped: Arc<AtomicU64>,
}

impl Queue {
    fn start(sink: impl Write + Send + 'static, format: LogFormat) -> Queue {
        let (lines, waiting) = bounded(QUEUE_LINES);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = dropped.clone();
        let writer = std::thread::Builder::new().name("log".to_owned());
        // Without the thread there is no log, but the node still runs.
        let _ = writer.spawn(move || write_lines(waiting, &counter, sink, format));
        Queue { lines, dropped }
    }
}

fn write_lines(waiting: Receiver<Line>, dropped: &AtomicU64, mut sink: impl Write, format: LogFormat) {
    for line in waiting {
        let lost = dropped.swap(0, Ordering::Relaxed);
        if lost > 0 {
            let note = format!("({lost} log lines were dropped, because they were not read fast enough)");
            let _ = sink.write_all((format.line(Level::WARN, &note) + "\n").as_bytes());
        }
        match line {
            Line::Text(text) => drop(sink.write_all(&text)),
            Line::Flush(written) => {
                let _ = sink.flush();
                let _ = written.try_send(());
            }
        }
    }
}

/// A log line. Dropping it queues it.
#[derive(Debug)]
struct Writer<'a> {
    queue: &'a Queue,
    text: Vec<u8>,
}

impl<'a> MakeWriter<'a> for Queue {
    type Writer = Writer<'a>;
    fn make_writer(&'a self) -> Writer<'a> {
        Writer { queue: self, text: Vec::new() }
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.text.extend_from_slice(text);
        Ok(text.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        let line = Line::Text(std::mem::take(&mut self.text));
        if let Err(TrySendError::Full(_)) = self.queue.lines.try_send(line) {
            self.queue.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Blocks until `open` gets a message, and sends its input to `written`.
    struct BlockedWriter {
        open: Receiver<()>,
        written: Sender<Vec<u8>>,
        is_open: bool,
    }

    impl Write for BlockedWriter {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            if !self.is_open {
                let _ = self.open.recv();
                self.is_open = true;
            }
            let _ = self.written.send(text.to_vec());
            Ok(text.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_blocked_writer_does_not_block_logging_and_dropped_lines_are_reported() {
        let (open, opened) = bounded(1);
        let (written, lines) = crossbeam::channel::unbounded();
        let logs = build("info", LogFormat::Json, BlockedWriter { open: opened, written, is_open: false }).unwrap().0;
        let queue = logs.queue.clone();
        let write = |i| {
            let begin = Instant::now();
            queue.make_writer().write_all(format!("{i}\n").as_bytes()).unwrap();
            begin.elapsed()
        };
        let times: Vec<_> = (0..QUEUE_LINES + 1000).map(write).collect();
        // A wait for room would delay each line that finds the queue full. A stall delays only one.
        let slow = times.iter().filter(|time| **time >= Duration::from_millis(1)).count();
        assert!(slow < 500, "{slow} lines have waited");
        open.send(()).unwrap();
        drop(logs);
        drop(queue);
        let text: String = lines.iter().map(|line| String::from_utf8(line).unwrap()).collect();
        let (reports, kept): (Vec<&str>, Vec<&str>) =
            text.lines().partition(|line| line.contains("log lines were dropped"));
        assert!(kept.starts_with(&["0", "1", "2"]), "queued lines are written in order");
        assert!(!reports.is_empty(), "dropped lines are reported");
        assert_eq!(serde_json::from_str::<serde_json::Value>(reports[0]).unwrap()["level"], "WARN");
    }

    #[test]
    fn the_level_changes_at_run_time_and_each_event_is_one_json_object() {
        let (written, lines) = crossbeam::channel::unbounded();
        let sink = BlockedWriter { open: bounded(1).1, written, is_open: true };
        let (logs, subscriber) = build("info", LogFormat::Json, sink).unwrap();
        tracing::subscriber::with_default(subscriber, || {
            for level in ["warn", "debug", "debgu"] {
                let _ = logs.level.set(level, &|old| tracing::info!("{old} to {level}"));
                tracing::debug!("after\n{level}");
            }
        });
        assert_eq!(logs.level.get(), "debug");
        drop(logs);
        let message = |line: Vec<u8>| serde_json::from_slice::<serde_json::Value>(&line).unwrap()["message"].take();
        let messages: Vec<_> = lines.iter().map(message).collect();
        assert_eq!(messages, ["info to warn", "warn to debug", "after\ndebug", "after\ndebgu"]);
    }
}
