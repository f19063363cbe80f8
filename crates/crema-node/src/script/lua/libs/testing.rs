//! Runs tables of test cases. Each case is a list of Lua expressions, or a chunk with `return`.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Error, HookTriggers, Lua, MultiValue, Value, VmState};

use super::Meter;
use super::call::fail;

pub(super) const STOPPED: &str = "error: stopped";
pub(super) const TOO_LARGE: &str = "error: the resulting string is larger than 16 MiB";
const MAX_INSTRUCTIONS: u64 = 3_000_000;
const WORKER_STACK_BYTES: usize = 16 << 20;

/// Expects the results separated by spaces, or `error: ` and the first line of the message.
pub(super) fn check(cases: &'static [(&str, &str)]) {
    let worker = std::thread::Builder::new().stack_size(WORKER_STACK_BYTES).spawn(move || {
        for (source, expected) in cases {
            assert_eq!(run(source), *expected, "{source}");
        }
    });
    worker.unwrap().join().unwrap();
}

fn run(source: &str) -> String {
    let lua = Lua::new();
    let used = Cell::new(0);
    let meter: Meter = Rc::new(move |instructions| {
        used.set(used.get() + instructions);
        if used.get() > MAX_INSTRUCTIONS { fail("stopped") } else { Ok(()) }
    });
    super::install(&lua, meter.clone()).unwrap();
    let triggers = HookTriggers::new().every_nth_instruction(1000);
    lua.set_hook(triggers, move |_, _| meter(1000).map(|()| VmState::Continue)).unwrap();
    match lua.load(source).eval::<MultiValue>() {
        Ok(values) => values.iter().map(show).collect::<Vec<_>>().join(" "),
        Err(error) => format!("error: {}", message(&error)),
    }
}

fn show(value: &Value) -> String {
    let Value::String(text) = value else { return value.to_string().unwrap() };
    let show_byte = |&byte| if matches!(byte, b' '..=b'~') { char::from(byte).into() } else { format!("<{byte:02x}>") };
    text.as_bytes().iter().map(show_byte).collect()
}

fn message(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => message(cause),
        Error::RuntimeError(text) => text.lines().next().unwrap().into(),
        _ => error.to_string(),
    }
}
