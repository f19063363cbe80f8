//! `redis.register_function`, with positional or named arguments.

use super::convert::text_of;
use super::errors::fail;
use super::run::{BYTES_PER_INSTRUCTION, Run};
use super::{Flags, Function, header};
use mlua::{Lua, Result, Table, Value};

const MAX_FUNCTIONS: usize = 4096;

/// Errors repeat the name that the library has `called`.
pub(super) fn register_function(lua: &Lua, run: &Run, called: &str, args: &[Value]) -> Result<Value> {
    let mut registered = run.registered.borrow_mut();
    let Some(registered) = registered.as_mut() else {
        return fail(&format!("{called} can only be called on FUNCTION LOAD command"));
    };
    let (function, callback) = match args {
        [Value::Table(table)] => named_arguments(lua, run, called, table)?,
        [_] => fail(&format!(
            "calling {called} with a single argument is only applicable to Lua table \
             (representing named arguments)."
        ))?,
        [name, callback] => match text_of(lua, name.clone()) {
            None => fail(&format!("first argument to {called} must be a string"))?,
            _ if !callback.is_function() => fail(&format!("second argument to {called} must be a function"))?,
            Some(name) => (Function { name, description: None, flags: Flags::default() }, callback.clone()),
        },
        _ => fail(&format!("wrong number of arguments to {called}"))?,
    };
    // The allocator's limit does not see these copies.
    run.charge((size(&function) / BYTES_PER_INSTRUCTION) as u64)?;
    if !header::is_valid_name(&function.name) {
        return fail(header::INVALID_NAME);
    }
    if registered.iter().any(|(other, _)| other.name.eq_ignore_ascii_case(&function.name)) {
        return fail("Function already exists in the library");
    }
    if registered.len() == MAX_FUNCTIONS {
        return fail(&format!("the library has more than {MAX_FUNCTIONS} functions; split it"));
    }
    registered.push((function, lua.create_registry_value(callback)?));
    Ok(Value::Nil)
}

/// The bytes that a function takes outside of the interpreter.
pub(super) fn size(function: &Function) -> usize {
    size_of::<Function>() + function.name.len() + function.description.as_ref().map_or(0, Vec::len)
}

fn named_arguments(lua: &Lua, run: &Run, called: &str, table: &Table) -> Result<(Function, Value)> {
    let (mut name, mut description, mut callback, mut flags) = (None, None, None, Flags::default());
    let text = |key: &str, value| match text_of(lua, value) {
        Some(text) => run.charge((text.len() / BYTES_PER_INSTRUCTION) as u64).map(|()| Some(text)),
        None => fail(&format!("{key} argument given to {called} must be a string")),
    };
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        run.charge(1)?;
        let Some(key) = text_of(lua, key) else {
            return fail(&format!("named argument key given to {called} is not a string"));
        };
        match &key.to_ascii_lowercase()[..] {
            b"function_name" => name = text("function_name", value)?,
            b"description" => description = text("description", value)?,
            b"callback" if value.is_function() => callback = Some(value),
            b"callback" => fail(&format!("callback argument given to {called} must be a function"))?,
            b"flags" => flags = parse_flags(lua, run, called, value)?,
            _ => fail(&format!("unknown argument given to {called}"))?,
        }
    }
    match (name, callback) {
        (None, _) => fail(&format!("{called} must get a function name argument")),
        (_, None) => fail(&format!("{called} must get a callback argument")),
        (Some(name), Some(callback)) => Ok((Function { name, description, flags }, callback)),
    }
}

fn parse_flags(lua: &Lua, run: &Run, called: &str, names: Value) -> Result<Flags> {
    let Value::Table(names) = names else {
        return fail(&format!("flags argument to {called} must be a table representing function flags"));
    };
    let mut flags = Flags::default();
    for name in names.sequence_values() {
        run.charge(1)?;
        if text_of(lua, name?).and_then(|name| flags.set(&name.to_ascii_lowercase())).is_none() {
            return fail("unknown flag given");
        }
    }
    Ok(flags)
}
