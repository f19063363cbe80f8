//! The table `redis`, and the random numbers of `math`.

use super::convert::{Reader, tagged, text_of, trim_line_ends, until_nul};
use super::errors::{self, fail};
use super::library;
use super::run::{BYTES_PER_INSTRUCTION, Run};
use crate::script::{hex, sha1};
use bytes::BytesMut;
use crema_core::command::Args;
use crema_core::resp::encode::{self, Proto};
use crema_core::shortest;
use mlua::{Error, Function, IntoLua, Lua, MultiValue, Nil, Result, Table, Value};
use std::rc::Rc;

/// A command may also be as large as the memory of Lua.
const COMMAND_BYTES: usize = 16 << 20;
const MAX_KEPT_BUFFER_BYTES: usize = 64 << 10;
const COMMAND_INSTRUCTIONS: usize = 50;
const MAX_LOG_LINES: u32 = 8;
const MAX_LOG_LINE_BYTES: usize = 1024;
const NO_COMMAND: &str = "Please specify at least one argument for this redis lib call";
const WRONG_ARGUMENTS: &str = "ERR wrong number or type of arguments";

type Builtin = fn(&Lua, &Run, &[Value]) -> Result<Value>;

/// Sets the globals `redis` and `os`, and replaces the functions of `math` that use the generator of the C library.
pub(super) fn install(lua: &Lua, run: &Rc<Run>) -> Result<()> {
    let redis = common_table(lua, run)?;
    redis.set("call", command_function(lua, run, true)?)?;
    redis.set("pcall", command_function(lua, run, false)?)?;
    let builtins: [(&str, Builtin); 9] = [
        ("sha1hex", sha1hex),
        ("error_reply", error_reply),
        ("status_reply", status_reply),
        ("setresp", setresp),
        ("set_repl", set_repl),
        ("acl_check_cmd", acl_check_cmd),
        ("replicate_commands", |_, _, _| Ok(Value::Boolean(true))),
        ("breakpoint", |_, _, _| Ok(Value::Boolean(false))),
        ("debug", |_, _, _| Ok(Nil)),
    ];
    for (name, builtin) in builtins {
        redis.set(name, function(lua, run, builtin)?)?;
    }
    for (name, value) in [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)] {
        redis.set(name, value)?;
    }
    let math: Table = lua.globals().get("math")?;
    math.set("random", function(lua, run, random)?)?;
    math.set("randomseed", function(lua, run, randomseed)?)?;
    lua.globals().set("os", lua.create_table_from([("clock", function(lua, run, clock)?)])?)?;
    lua.globals().set("redis", redis)
}

/// The tables `redis` and `server` as the top level of a library sees them.
pub(super) fn loading_tables(lua: &Lua, run: &Rc<Run>) -> Result<Table> {
    let tables = lua.create_table()?;
    for name in ["redis", "server"] {
        let (table, run, called) = (common_table(lua, run)?, run.clone(), format!("{name}.register_function"));
        let register = move |lua: &Lua, mut args: MultiValue| {
            library::register_function(lua, &run, &called, args.make_contiguous())
        };
        table.set("register_function", lua.create_function(register)?)?;
        tables.set(name, table)?;
    }
    Ok(tables)
}

fn common_table(lua: &Lua, run: &Rc<Run>) -> Result<Table> {
    let redis = lua.create_table_from([("LOG_DEBUG", 0), ("LOG_VERBOSE", 1), ("LOG_NOTICE", 2), ("LOG_WARNING", 3)])?;
    redis.set("log", function(lua, run, log)?)?;
    redis.set("REDIS_VERSION", "8.8.0")?;
    redis.set("REDIS_VERSION_NUM", 0x08_08_00)?;
    Ok(redis)
}

fn function(lua: &Lua, run: &Rc<Run>, builtin: Builtin) -> Result<Function> {
    let run = run.clone();
    lua.create_function(move |lua, mut args: MultiValue| builtin(lua, &run, args.make_contiguous()))
}

/// `redis.call` raises an error reply, and `redis.pcall` returns it.
fn command_function(lua: &Lua, run: &Rc<Run>, raises: bool) -> Result<Function> {
    let run = run.clone();
    let mut command = Command::default();
    lua.create_function_mut(move |lua, args: MultiValue| {
        let result = command.execute(lua, &run, args, raises);
        if command.bytes.len() + command.reply.len() > MAX_KEPT_BUFFER_BYTES {
            command = Command::default();
        }
        result
    })
}

fn acl_check_cmd(_: &Lua, run: &Run, args: &[Value]) -> Result<Value> {
    let mut command = Command::default();
    let allows =
        command.copy_arguments(run, args.iter().cloned().collect()).and_then(|()| match &*run.server.borrow() {
            Some(server) => server.allows(Args::new(&command.bytes, &command.ranges)),
            None => Ok(true),
        });
    run.charge((COMMAND_INSTRUCTIONS + command.bytes.len() / BYTES_PER_INSTRUCTION) as u64)?;
    allows.map_or_else(fail, |allows| Ok(Value::Boolean(allows)))
}

/// The buffers of one command. The next command uses them again.
#[derive(Default)]
struct Command {
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
    reply: BytesMut,
}

impl Command {
    fn execute(&mut self, lua: &Lua, run: &Run, args: MultiValue, raises: bool) -> Result<Value> {
        self.reply.clear();
        match (self.copy_arguments(run, args), &*run.server.borrow()) {
            (Ok(()), Some(server)) => {
                server.call(Args::new(&self.bytes, &self.ranges), run.proto.get(), &mut self.reply)
            }
            (Ok(()), None) => encode::err(&mut self.reply, b"internal error: no script is running"),
            (Err(text), _) => encode::err(&mut self.reply, text.as_bytes()),
        }
        run.charge((COMMAND_INSTRUCTIONS + self.ranges.len() + self.bytes.len() / BYTES_PER_INSTRUCTION) as u64)?;
        if raises && let Some(text) = self.reply.strip_prefix(b"-") {
            return Err(errors::error_reply(trim_line_ends(text)));
        }
        run.limit_memory(lua, false)?;
        let value = Reader { lua, run, rest: &self.reply }.value();
        run.limit_memory(lua, true)?;
        value
    }

    fn copy_arguments(&mut self, run: &Run, args: MultiValue) -> std::result::Result<(), &'static str> {
        let max_bytes = run.memory.limit().max(COMMAND_BYTES);
        self.bytes.clear();
        self.ranges.clear();
        for arg in &args {
            let start = self.bytes.len();
            match arg {
                Value::String(text) => self.bytes.extend_from_slice(&text.as_bytes()),
                Value::Integer(n) => self.bytes.extend_from_slice(&shortest::text(*n as f64)),
                // As an argument, 0 has no sign.
                Value::Number(n) => self.bytes.extend_from_slice(&shortest::text(n + 0.0)),
                _ => return Err("Lua redis lib command arguments must be strings or integers"),
            }
            if self.bytes.len() > max_bytes {
                return Err(
                    "the arguments of the command are larger than 16 MiB and than the memory of Lua; split the command",
                );
            }
            self.ranges.push((start as u32, self.bytes.len() as u32));
        }
        if args.is_empty() { Err(NO_COMMAND) } else { Ok(()) }
    }
}

/// Seconds since an arbitrary moment. Replicas cannot differ by it, because only the leader runs a script.
fn clock(_: &Lua, _: &Run, _: &[Value]) -> Result<Value> {
    Ok(Value::Number(crate::clock::mono().0 as f64 / 1e9))
}

fn sha1hex(lua: &Lua, run: &Run, args: &[Value]) -> Result<Value> {
    let [value] = args else { return fail("wrong number of arguments") };
    let text = text_of(lua, value.clone()).unwrap_or_default();
    run.charge(text.len() as u64)?;
    hex(&sha1(&text)).into_lua(lua)
}

fn error_reply(lua: &Lua, _: &Run, args: &[Value]) -> Result<Value> {
    let [Value::String(text)] = args else { return tagged(lua, "err", WRONG_ARGUMENTS) };
    let text = text.as_bytes();
    let text = until_nul(text.strip_prefix(b"-").unwrap_or(&text));
    // The first of several words is the error code.
    let code = if text.contains(&b' ') { "" } else { "ERR " };
    tagged(lua, "err", lua.create_string([code.as_bytes(), trim_line_ends(text)].concat())?)
}

fn status_reply(lua: &Lua, _: &Run, args: &[Value]) -> Result<Value> {
    let [Value::String(text)] = args else { return tagged(lua, "err", WRONG_ARGUMENTS) };
    tagged(lua, "ok", text)
}

fn setresp(lua: &Lua, run: &Run, args: &[Value]) -> Result<Value> {
    let [version] = args else { return fail("redis.setresp() requires one argument.") };
    run.proto.set(match integer(lua, version) {
        Some(2) => Proto::Resp2,
        Some(3) => Proto::Resp3,
        _ => return fail("RESP version must be 2 or 3."),
    });
    Ok(Nil)
}

fn set_repl(lua: &Lua, _: &Run, args: &[Value]) -> Result<Value> {
    // The wrong count is in the text of Redis too.
    let [targets] = args else { return fail("redis.set_repl() requires two arguments.") };
    match integer(lua, targets) {
        // All writes are replicated anyway.
        Some(0..=3) => Ok(Nil),
        _ => fail("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."),
    }
}

fn log(lua: &Lua, run: &Run, args: &[Value]) -> Result<Value> {
    let [level, _, ..] = args else { return fail("redis.log() requires two arguments or more.") };
    let level = match integer(lua, level) {
        Some(level @ 0..=3) => level,
        Some(_) => return fail("Invalid debug level."),
        None => return fail("First argument must be a number (log level)."),
    };
    if run.logged_lines.get() == MAX_LOG_LINES {
        return Ok(Nil);
    }
    run.logged_lines.set(run.logged_lines.get() + 1);
    // The top level of a library does not run in each attempt.
    if run.registered.borrow().is_none() && run.server.borrow().as_ref().is_some_and(|server| !server.logs_next()) {
        return Ok(Nil);
    }
    let words = args[1..].iter().filter_map(|word| text_of(lua, word.clone()));
    let line: Vec<u8> =
        words.flat_map(|word| [b' '].into_iter().chain(word)).skip(1).take(MAX_LOG_LINE_BYTES).collect();
    // The debug format escapes line ends, so a script cannot forge a log line.
    let text = String::from_utf8_lossy(&line);
    match level {
        3 => tracing::warn!(?text, "message from a script"),
        2 => tracing::info!(?text, "message from a script"),
        _ => tracing::debug!(?text, "message from a script"),
    }
    Ok(Nil)
}

/// Uses the POSIX generator `lrand48`, so a script that sets a seed gets the same numbers as in Redis.
fn random(lua: &Lua, run: &Run, args: &[Value]) -> Result<Value> {
    run.random.set(run.random.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(11) % (1 << 48));
    let fraction = f64::from((run.random.get() >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);
    let bound = |i| integer_argument(lua, "random", args, i).map(|n| n as f64);
    let (low, high) = match args.len() {
        0 => return Ok(Value::Number(fraction)),
        1 => (1.0, bound(0)?),
        2 => (bound(0)?, bound(1)?),
        _ => return Err(Error::runtime("wrong number of arguments")),
    };
    if low > high {
        return Err(Error::runtime(format!("bad argument #{} to 'random' (interval is empty)", args.len())));
    }
    Ok(Value::Number(low + (fraction * (high - low + 1.0)).floor()))
}

fn randomseed(lua: &Lua, run: &Run, args: &[Value]) -> Result<Value> {
    run.random.set((u64::from(integer_argument(lua, "randomseed", args, 0)? as u32) << 16) | 0x330E);
    Ok(Nil)
}

fn integer_argument(lua: &Lua, function: &str, args: &[Value], i: usize) -> Result<i64> {
    args.get(i).and_then(|value| integer(lua, value)).ok_or_else(|| {
        let found = args.get(i).map_or("no value", Value::type_name);
        Error::runtime(format!("bad argument #{} to '{function}' (number expected, got {found})", i + 1))
    })
}

fn integer(lua: &Lua, value: &Value) -> Option<i64> {
    Some(lua.coerce_number(value.clone()).ok()?? as i64)
}
