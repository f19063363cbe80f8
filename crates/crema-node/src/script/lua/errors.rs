//! Turns the errors of mlua into the values that scripts catch and the texts that clients get.

use super::Abort;
use super::convert::{tagged, text_of, until_nul};
use super::run::Run;
use mlua::{Error, Lua, Result, Value};

/// mlua builds a traceback for each error, which takes about as long as this many instructions.
const ERROR_INSTRUCTIONS: u64 = 200;
const MAX_INSPECTED_FRAMES: usize = 12;

/// An error that starts with its code and has no position. Scripts see it as `{err = text}`.
#[derive(Debug)]
struct ErrorReply(Vec<u8>);

impl std::fmt::Display for ErrorReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl std::error::Error for ErrorReply {}

pub(super) fn error_reply(text: &[u8]) -> Error {
    Error::external(ErrorReply(text.to_vec()))
}

/// Fails with an error reply that has the code `ERR`.
pub(super) fn fail<T>(text: &str) -> Result<T> {
    Err(error_reply(format!("ERR {text}").as_bytes()))
}

/// The message handler of all protected calls. It runs before the stack unwinds, so it can find the script's line.
pub(super) fn locate(lua: &Lua, run: &Run, error: Value) -> Result<Value> {
    // An error in a message handler would call the handler again.
    if run.charge(0).is_err() || is_out_of_memory(&error) {
        return Ok(error);
    }
    let (mut prefix, mut position) = (String::new(), None);
    let mut native_frames = 0;
    // Levels 0 and 1 are this function and mlua's wrapper.
    for level in 2..MAX_INSPECTED_FRAMES {
        lua.inspect_stack(level, |frame| {
            let source = frame.source();
            native_frames += usize::from(source.what == "C");
            // The names of built-in chunks start with `=`.
            let name = source.source.filter(|name| !name.starts_with('='));
            let (Some(name), Some(line)) = (name, frame.current_line()) else { return };
            position = Some(format!("{name}:{line}"));
            // As in Lua, a function that `pcall` calls directly reports no line.
            if native_frames <= 1 {
                prefix = format!("{}:{line}: ", source.short_src.unwrap_or_default());
            }
        });
        if position.is_some() {
            break;
        }
    }
    run.error_position.set(position);
    Ok(plain(lua, error, &prefix).unwrap_or_else(|e| Value::Error(Box::new(e))))
}

/// Returns the value that a failed protected call gives to the script. Fails if the script must end.
pub(super) fn catch(lua: &Lua, run: &Run, error: Value) -> Result<Value> {
    if is_out_of_memory(&error) {
        return Err(run.abort(Abort::Memory));
    }
    run.charge(ERROR_INSTRUCTIONS)?;
    plain(lua, error, "")
}

/// The error reply for a value that no script has caught.
pub(super) fn reply_text(lua: &Lua, error: Value) -> Vec<u8> {
    let text = match error {
        Value::Table(table) => {
            let text = table.raw_get("err").ok().and_then(|text| text_of(lua, text));
            text.unwrap_or_else(|| "ERR unknown error".into())
        }
        Value::Boolean(value) => format!("ERR {value}").into(),
        other => {
            let type_name = other.type_name();
            [b"ERR ".to_vec(), text_of(lua, other).unwrap_or_else(|| type_name.into())].concat()
        }
    };
    until_nul(&text).to_vec()
}

/// The text of an error without the additions of mlua.
pub(super) fn message(error: &Error) -> String {
    match root_cause(error) {
        Error::RuntimeError(text) | Error::MemoryError(text) | Error::SyntaxError { message: text, .. } => {
            text.split("\nstack traceback:").next().unwrap_or_default().to_owned()
        }
        other => other.to_string(),
    }
}

/// Replaces an error object of mlua by a Lua value, and a line of built-in Lua code by `prefix`.
fn plain(lua: &Lua, error: Value, prefix: &str) -> Result<Value> {
    let text = match &error {
        Value::Error(error) => match root_cause(error).downcast_ref() {
            Some(ErrorReply(text)) => return tagged(lua, "err", lua.create_string(text)?),
            None => message(error).into_bytes(),
        },
        Value::String(text) => match strip_builtin_line(&text.as_bytes()) {
            Some(rest) => rest.to_vec(),
            None => return Ok(error),
        },
        _ => return Ok(error),
    };
    lua.create_string([prefix.as_bytes(), &text].concat()).map(Value::String)
}

/// The Lua code of `sandbox` and `libs` has the chunk name `=library`.
fn strip_builtin_line(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(b"library:")?;
    rest[rest.iter().position(|byte| !byte.is_ascii_digit())?..].strip_prefix(b": ")
}

fn root_cause(mut error: &Error) -> &Error {
    while let Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    error
}

fn is_out_of_memory(error: &Value) -> bool {
    match error {
        Value::Error(error) => matches!(root_cause(error), Error::MemoryError(_)),
        Value::String(text) => text == "not enough memory",
        _ => false,
    }
}
