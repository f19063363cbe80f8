//! One call of a library function: its arguments, its cost and the limits of its result.

use std::cell::Cell;
use std::fmt::Display;

use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::Meter;

/// The deepest nesting of tables. Each level holds up to three of mlua's 8000 handles.
pub(super) const MAX_DEPTH: usize = 1000;
/// The size of the stack of a C function in Lua 5.1.
const MAX_RESULTS: usize = 8000;
/// The cost in instructions of moving one value between Lua and Rust.
pub(super) const VALUE_COST: usize = 16;
/// Copying or comparing this many bytes costs one instruction.
pub(super) const BYTES_PER_INSTRUCTION: usize = 16;
const LEAST_RESULT_LIMIT: usize = 16 << 20;
const METER_INTERVAL: usize = 2048;

/// Builds a table of metered functions.
pub(super) struct Library<'a> {
    lua: &'a Lua,
    meter: &'a Meter,
    pub(super) table: Table,
}

impl<'a> Library<'a> {
    pub(super) fn new(lua: &'a Lua, meter: &'a Meter) -> Result<Self> {
        Ok(Self { lua, meter, table: lua.create_table()? })
    }

    pub(super) fn add<R: IntoLuaMulti + 'static>(
        &self,
        name: &'static str,
        body: fn(&Call<'_>) -> Result<R>,
    ) -> Result<()> {
        let meter = self.meter.clone();
        let function = self.lua.create_function(move |lua, args: MultiValue| {
            let call = Call { lua, name, meter: &meter, pending_cost: Cell::new(VALUE_COST + args.len()), args };
            let result = body(&call);
            meter(call.pending_cost.get() as u64)?;
            result
        })?;
        self.table.set(name, function)
    }

    /// Runs Lua code with two arguments: the globals and this library.
    /// The code gets an empty environment, so `getfenv` on its functions cannot reveal the globals.
    pub(super) fn run(self, source: &str) -> Result<()> {
        let chunk = self.lua.load(source).set_name("=library").set_environment(self.lua.create_table()?);
        chunk.call((self.lua.globals(), self.table))
    }
}

/// Positions of arguments start at 1. Arguments are converted as in Lua's standard functions.
pub(super) struct Call<'a> {
    pub(super) lua: &'a Lua,
    pub(super) args: MultiValue,
    name: &'static str,
    meter: &'a Meter,
    pending_cost: Cell<usize>,
}

impl Call<'_> {
    pub(super) fn charge(&self, instructions: usize) -> Result<()> {
        self.pending_cost.set(self.pending_cost.get() + instructions);
        if self.pending_cost.get() < METER_INTERVAL { Ok(()) } else { (self.meter)(self.pending_cost.take() as u64) }
    }

    pub(super) fn arg(&self, position: usize) -> &Value {
        self.args.get(position - 1).unwrap_or(&Value::Nil)
    }

    pub(super) fn flag(&self, position: usize) -> bool {
        !matches!(self.arg(position), Value::Nil | Value::Boolean(false))
    }

    pub(super) fn string(&self, position: usize) -> Result<LuaString> {
        self.lua.coerce_string(self.arg(position).clone())?.ok_or_else(|| self.wrong_type(position, "string"))
    }

    pub(super) fn table(&self, position: usize) -> Result<&Table> {
        self.arg(position).as_table().ok_or_else(|| self.wrong_type(position, "table"))
    }

    pub(super) fn number(&self, position: usize) -> Result<f64> {
        let number = match self.arg(position) {
            value @ Value::String(text) => {
                self.charge(text.as_bytes().len())?;
                self.lua.coerce_number(value.clone())?
            }
            value => as_number(value),
        };
        number.ok_or_else(|| self.wrong_type(position, "number"))
    }

    /// A number out of range gives the lowest integer, as in Redis on x86-64.
    pub(super) fn integer(&self, position: usize) -> Result<i64> {
        self.number(position).map(|number| if number < i64::MAX as f64 { number as i64 } else { i64::MIN })
    }

    pub(super) fn integer_or(&self, position: usize, default: i64) -> Result<i64> {
        if self.arg(position).is_nil() { Ok(default) } else { self.integer(position) }
    }

    pub(super) fn bad_argument(&self, position: usize, reason: impl Display) -> Error {
        Error::runtime(format!("bad argument #{position} to '{}' ({reason})", self.name))
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Error {
        let found = self.args.get(position - 1).map_or("no value", type_name);
        self.bad_argument(position, format_args!("{expected} expected, got {found}"))
    }

    pub(super) fn new_string(&self, bytes: &[u8]) -> Result<Value> {
        self.charge(bytes.len() / BYTES_PER_INSTRUCTION)?;
        self.lua.create_string(bytes).map(Value::String)
    }
}

/// A string result under construction. Lua's memory limit does not cover it, so it has a limit of its own.
pub(super) struct Output(Vec<u8>, ResultLimit);

impl Output {
    pub(super) fn new(call: &Call<'_>) -> Output {
        Output(Vec::new(), ResultLimit::of(call))
    }

    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.1.check(self.0.len() + bytes.len())?;
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Most bytes of a string result.
#[derive(Clone, Copy)]
pub(super) struct ResultLimit(pub(super) usize);

impl ResultLimit {
    pub(super) fn of(call: &Call<'_>) -> ResultLimit {
        ResultLimit(call.lua.app_data_ref::<ResultLimit>().map_or(0, |limit| limit.0).max(LEAST_RESULT_LIMIT))
    }

    pub(super) fn check(self, bytes: usize) -> Result<()> {
        if bytes > self.0 {
            return fail(format_args!("the resulting string is larger than {} MiB", self.0 >> 20));
        }
        Ok(())
    }
}

pub(super) fn check_result_count(count: usize) -> Result<()> {
    if count > MAX_RESULTS { fail("too many results to unpack") } else { Ok(()) }
}

pub(super) fn fail<T>(message: impl Display) -> Result<T> {
    Err(Error::runtime(message))
}

/// Lua 5.1 has only floats, but mlua reports whole numbers as integers.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// The name that Lua's `type` returns.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) | Value::Error(_) => "userdata",
        _ => value.type_name(),
    }
}

/// Returns the key if it can be an index of an array.
pub(super) fn array_index(key: &Value) -> Option<usize> {
    key.as_i32().filter(|&index| index > 0).map(|index| index as usize)
}

/// Redis reads patterns and formats as C strings.
pub(super) fn until_nul(bytes: &[u8]) -> &[u8] {
    &bytes[..count_while(bytes, |&byte| byte != 0)]
}

pub(super) fn count_while(bytes: &[u8], accept: impl Fn(&u8) -> bool) -> usize {
    bytes.iter().take_while(|byte| accept(byte)).count()
}

/// Reads the lowest `size` bytes as a signed integer.
pub(super) fn sign_extend(bits: u64, size: usize) -> i64 {
    let unused = 64 - 8 * size.clamp(1, 8);
    ((bits << unused) as i64) >> unused
}
