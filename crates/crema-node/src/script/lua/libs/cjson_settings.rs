//! The settings of `cjson`. Each function changes those for which it gets a value, and returns them.

use mlua::{Lua, MultiValue, Result, Value};

use super::call::{Call, Library, MAX_DEPTH};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Switch {
    Off,
    On,
    /// Invalid numbers become `null`.
    Null,
}

#[derive(Clone, Copy)]
pub(super) struct Settings {
    /// Whether an array with too many gaps becomes an object. Otherwise it is an error.
    pub converts_sparse: Switch,
    /// Most length of an array for each of its elements; 0 for any.
    pub sparse_ratio: usize,
    /// An array up to this length can have any gaps.
    pub sparse_safe: usize,
    pub encode_depth: usize,
    pub decode_depth: usize,
    /// Significant digits.
    pub precision: usize,
    pub encodes_invalid_numbers: Switch,
    pub decodes_invalid_numbers: Switch,
    /// Whether decoded arrays get a metatable, so that empty ones stay arrays.
    pub marks_arrays: Switch,
    /// It has no meaning here.
    keeps_buffer: Switch,
}

const MAX_PRECISION: usize = 14;
const MAX_NUMBER: usize = i32::MAX as usize;

impl Settings {
    /// Those of Redis.
    const DEFAULT: Settings = Settings {
        converts_sparse: Switch::Off,
        sparse_ratio: 2,
        sparse_safe: 10,
        encode_depth: MAX_DEPTH,
        decode_depth: MAX_DEPTH,
        precision: MAX_PRECISION,
        encodes_invalid_numbers: Switch::Off,
        decodes_invalid_numbers: Switch::On,
        marks_arrays: Switch::Off,
        keeps_buffer: Switch::On,
    };

    pub(super) fn of(lua: &Lua) -> Settings {
        lua.app_data_ref::<Settings>().map_or(Settings::DEFAULT, |settings| *settings)
    }
}

pub(super) fn install(library: &Library<'_>) -> Result<()> {
    library.add("encode_sparse_array", |call| {
        change(call, |s| {
            let converts = switch(call, &mut s.converts_sparse, false)?;
            Ok([
                converts,
                number(call, 2, &mut s.sparse_ratio, 0, MAX_NUMBER)?,
                number(call, 3, &mut s.sparse_safe, 0, MAX_NUMBER)?,
            ])
        })
    })?;
    library.add("encode_max_depth", |c| change(c, |s| Ok([number(c, 1, &mut s.encode_depth, 1, MAX_NUMBER)?])))?;
    library.add("decode_max_depth", |c| change(c, |s| Ok([number(c, 1, &mut s.decode_depth, 1, MAX_NUMBER)?])))?;
    library
        .add("encode_number_precision", |c| change(c, |s| Ok([number(c, 1, &mut s.precision, 1, MAX_PRECISION)?])))?;
    library.add("encode_keep_buffer", |c| change(c, |s| Ok([switch(c, &mut s.keeps_buffer, false)?])))?;
    library.add("encode_invalid_numbers", |c| change(c, |s| Ok([switch(c, &mut s.encodes_invalid_numbers, true)?])))?;
    library
        .add("decode_invalid_numbers", |c| change(c, |s| Ok([switch(c, &mut s.decodes_invalid_numbers, false)?])))?;
    library.add("decode_array_with_array_mt", |c| change(c, |s| Ok([switch(c, &mut s.marks_arrays, false)?])))
}

fn change<const N: usize>(
    call: &Call<'_>,
    set: impl FnOnce(&mut Settings) -> Result<[Value; N]>,
) -> Result<MultiValue> {
    if call.args.len() > N {
        return Err(call.bad_argument(N + 1, "found too many arguments"));
    }
    let mut settings = Settings::of(call.lua);
    let values = set(&mut settings)?;
    call.lua.set_app_data(settings);
    Ok(values.into_iter().collect())
}

fn number(call: &Call<'_>, position: usize, setting: &mut usize, least: usize, most: usize) -> Result<Value> {
    let wanted = usize::try_from(call.integer_or(position, *setting as i64)?).ok();
    let error = || call.bad_argument(1, format_args!("expected integer between {least} and {most}"));
    *setting = wanted.filter(|wanted| (least..=most).contains(wanted)).ok_or_else(error)?;
    Ok(Value::Number(*setting as f64))
}

/// For the first argument.
fn switch(call: &Call<'_>, setting: &mut Switch, has_null: bool) -> Result<Value> {
    *setting = match call.arg(1) {
        Value::Nil => *setting,
        Value::Boolean(true) => Switch::On,
        Value::Boolean(false) => Switch::Off,
        _ => match &call.string(1)?.as_bytes()[..] {
            b"on" => Switch::On,
            b"off" => Switch::Off,
            b"null" if has_null => Switch::Null,
            other => return Err(call.bad_argument(1, format_args!("invalid option '{}'", other.escape_ascii()))),
        },
    };
    if *setting == Switch::Null { call.new_string(b"null") } else { Ok(Value::Boolean(*setting == Switch::On)) }
}
