//! `cmsgpack`: MessagePack as in Redis, which has no binary type and no extension types.

use mlua::{Lua, MultiValue, Result, Table, Value};

use super::Meter;
use super::call::{
    BYTES_PER_INSTRUCTION, Call, Library, MAX_DEPTH, Output, VALUE_COST, array_index, check_result_count, fail,
    sign_extend,
};

/// Redis packs deeper tables as nil.
const MAX_PACK_DEPTH: usize = 16;

pub(super) fn library(lua: &Lua, meter: &Meter) -> Result<Table> {
    let library = Library::new(lua, meter)?;
    library.add("pack", pack)?;
    library.add("unpack", |call| unpack(call, 0, 0))?;
    library.add("unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)? as i32))?;
    library.add("unpack_limit", |call| unpack(call, call.integer(2)? as i32, call.integer_or(3, 0)? as i32))?;
    Ok(library.table)
}

fn pack(call: &Call<'_>) -> Result<Value> {
    if call.args.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut encoder = Encoder { call, out: Output::new(call) };
    call.args.iter().try_for_each(|value| encoder.value(value, 1))?;
    call.new_string(encoder.out.bytes())
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    out: Output,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.call.charge(VALUE_COST)?;
        match *value {
            Value::Boolean(flag) => self.out.push(&[0xc2 + u8::from(flag)]),
            Value::Integer(number) => self.integer(number),
            // mlua reports negative zero as a float.
            Value::Number(0.0) => self.integer(0),
            Value::Number(number) if f64::from(number as f32) == number => {
                self.tagged(0xca, (number as f32).to_bits().into(), 4)
            }
            Value::Number(number) => self.tagged(0xcb, number.to_bits(), 8),
            Value::String(ref text) => self.string(&text.as_bytes()),
            Value::Table(ref table) if depth <= MAX_PACK_DEPTH => self.table(table, depth),
            _ => self.out.push(&[0xc0]),
        }
    }

    fn integer(&mut self, number: i64) -> Result<()> {
        let (tag, size) = match number {
            ..-0x8000_0000 => (0xd3, 8),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            -0x8000..-0x80 => (0xd1, 2),
            -0x80..-0x20 => (0xd0, 1),
            -0x20..0x80 => (number as u8, 0),
            0x80..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
        };
        self.tagged(tag, number as u64, size)
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.call.charge(text.len() / BYTES_PER_INSTRUCTION)?;
        let (tag, size) = match text.len() {
            0..0x20 => (0xa0 + text.len() as u8, 0),
            0x20..0x100 => (0xd9, 1),
            0x100..0x1_0000 => (0xda, 2),
            _ => (0xdb, 4),
        };
        self.tagged(tag, text.len() as u64, size)?;
        self.out.push(text)
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let (mut count, mut highest_index) = (0, 0);
        table.for_each(|key: Value, _: bool| {
            count += 1;
            highest_index = highest_index.max(array_index(&key).unwrap_or(usize::MAX));
            self.call.charge(VALUE_COST)
        })?;
        let is_array = highest_index == count;
        let (short_tag, long_tag) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
        let (tag, size) = match count {
            0..0x10 => (short_tag + count as u8, 0),
            0x10..0x1_0000 => (long_tag, 2),
            _ => (long_tag + 1, 4),
        };
        self.tagged(tag, count as u64, size)?;
        if is_array {
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth + 1));
        }
        table.for_each(|key: Value, value: Value| {
            self.value(&key, depth + 1)?;
            self.value(&value, depth + 1)
        })
    }

    /// Writes the tag and the lowest `size` bytes of `bits`.
    fn tagged(&mut self, tag: u8, bits: u64, size: usize) -> Result<()> {
        self.out.push(&[tag])?;
        self.out.push(&bits.to_be_bytes()[8 - size..])
    }
}

/// Returns the next offset (-1 at the end) and up to `limit` values.
/// If both numbers are 0, it returns all values and no offset.
fn unpack(call: &Call<'_>, limit: i32, offset: i32) -> Result<MultiValue> {
    let input = call.string(1)?.as_bytes();
    let length = input.len();
    if offset < 0 || limit < 0 {
        // Redis also prints the length in place of the limit.
        return fail(format!("Invalid request to unpack with offset of {offset} and limit of {length}."));
    }
    let Some(rest) = input.get(offset as usize..) else {
        return fail(format!("Start offset {offset} greater than input length {length}."));
    };
    let all = limit == 0 && offset == 0;
    let mut decoder = Decoder { call, rest };
    let mut values = MultiValue::new();
    while !decoder.rest.is_empty() && (all || values.len() < limit as usize) {
        values.push_back(decoder.value(1)?);
        check_result_count(values.len())?;
    }
    if !all {
        let next = if decoder.rest.is_empty() { -1 } else { (length - decoder.rest.len()) as i64 };
        values.push_front(Value::Integer(next));
    }
    Ok(values)
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.charge(VALUE_COST)?;
        let tag = self.take(1)?[0];
        let size = match tag {
            0xcc | 0xd0 | 0xd9 => 1,
            0xcd | 0xd1 | 0xda | 0xdc | 0xde => 2,
            0xca | 0xce | 0xd2 | 0xdb | 0xdd | 0xdf => 4,
            0xcb | 0xcf | 0xd3 => 8,
            _ => 0,
        };
        let field = self.take(size)?.iter().fold(0, |bits, &byte| bits << 8 | u64::from(byte));
        match tag {
            0x00..=0x7f | 0xe0..=0xff => Ok(Value::Integer((tag as i8).into())),
            0x80..=0x9f => self.table(tag >= 0x90, (tag & 0x0f).into(), depth),
            0xa0..=0xbf => self.call.new_string(self.take((tag & 0x1f).into())?),
            0xc0 => Ok(Value::Nil),
            0xc2 | 0xc3 => Ok(Value::Boolean(tag == 0xc3)),
            0xca => Ok(Value::Number(f32::from_bits(field as u32).into())),
            0xcb => Ok(Value::Number(f64::from_bits(field))),
            // Numbers from 2^63 up become negative, as in Redis.
            0xcc..=0xcf => Ok(Value::Integer(field as i64)),
            0xd0..=0xd3 => Ok(Value::Integer(sign_extend(field, size))),
            0xd9..=0xdb => self.call.new_string(self.take(field as usize)?),
            0xdc..=0xdf => self.table(tag <= 0xdd, field as i64, depth),
            _ => fail("Bad data format in input."),
        }
    }

    /// `count` comes from the input and can be wrong, so it must not set the size of an allocation.
    fn table(&mut self, is_array: bool, count: i64, depth: usize) -> Result<Value> {
        if depth > MAX_DEPTH {
            return fail("Too many nested data structures in input.");
        }
        let table = self.call.lua.create_table()?;
        for index in 1..=count {
            let key = if is_array { Value::Integer(index) } else { self.value(depth + 1)? };
            let value = self.value(depth + 1)?;
            // mlua would add a stack trace to these two errors.
            match key {
                Value::Nil => return fail("table index is nil"),
                Value::Number(number) if number.is_nan() => return fail("table index is NaN"),
                _ => table.raw_set(key, value)?,
            }
        }
        Ok(Value::Table(table))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..length).map_or_else(|| fail("Missing bytes in input."), Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{STOPPED, TOO_LARGE, check};

    #[test]
    fn values_are_packed_in_their_shortest_form() {
        check(&[
            ("cmsgpack.pack(1, -32, -33, 128, 256)", "<01><e0><d0><df><cc><80><cd><01><00>"),
            ("cmsgpack.pack(1.5, nil, true, type, 'a')", "<ca>?<c0><00><00><c0><c3><c0><a1>a"),
            ("cmsgpack.pack({}, {1}, {[2] = 1})", "<90><91><01><81><02><01>"),
        ]);
    }

    #[test]
    fn unpack_returns_the_packed_values() {
        check(&[
            ("cmsgpack.unpack(cmsgpack.pack(0.1, -70000, 2^32, nil, 'a'))", "0.1 -70000 4294967296 nil a"),
            ("#cmsgpack.unpack(cmsgpack.pack({a = {('x'):rep(70000)}})).a[1]", "70000"),
            (r"cmsgpack.unpack_one('\7\8\9', 1)", "2 8"),
            (r"cmsgpack.unpack_limit('\7\8\9', 5, 1)", "-1 8 9"),
        ]);
    }

    #[test]
    fn invalid_input_is_an_error() {
        check(&[
            (r"cmsgpack.unpack('\221\255\255\255\255')", "error: Missing bytes in input."),
            (r"cmsgpack.unpack('\219\255\255\255\255')", "error: Missing bytes in input."),
            (r"cmsgpack.unpack('\196\1a')", "error: Bad data format in input."),
            (r"cmsgpack.unpack('\129\192\1')", "error: table index is nil"),
            ("cmsgpack.unpack_one('a', 2)", "error: Start offset 2 greater than input length 1."),
        ]);
    }

    #[test]
    fn depth_work_and_size_are_limited() {
        check(&[
            ("t = {} t[1] = t return #cmsgpack.pack(t)", "17"),
            ("t = {} for i = 1, 9 do t[i] = t end return cmsgpack.pack(t)", STOPPED),
            ("t = {('x'):rep(2e6)} t[2] = t return cmsgpack.pack(t)", TOO_LARGE),
            (r"cmsgpack.unpack(('\129\160'):rep(1e5))", "error: Too many nested data structures in input."),
            (r"cmsgpack.unpack(('\1'):rep(1e5))", "error: too many results to unpack"),
            (r"(pcall(cmsgpack.unpack, ('\144'):rep(1e5))), cmsgpack.unpack('\161a')", "false a"),
        ]);
    }
}
