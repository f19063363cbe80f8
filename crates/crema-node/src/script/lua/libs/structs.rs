//! `struct`: binary records. Sizes and the default byte order are those of Redis on x86-64, on every machine.

use mlua::{Lua, MultiValue, Result, Table, Value};

use super::Meter;
use super::call::{BYTES_PER_INSTRUCTION, Call, Library, Output, check_result_count, fail, sign_extend, until_nul};

const MAX_INTEGER_BYTES: usize = 32;

pub(super) fn library(lua: &Lua, meter: &Meter) -> Result<Table> {
    let library = Library::new(lua, meter)?;
    library.add("pack", pack)?;
    library.add("unpack", unpack)?;
    library.add("size", size)?;
    Ok(library.table)
}

fn pack(call: &Call<'_>) -> Result<Value> {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut out = Output::new(call);
    let mut position = 1;
    while let Some((kind, size)) = format.next_field()? {
        out.push(&[0; MAX_INTEGER_BYTES][..format.padding(kind, size, out.bytes().len())])?;
        position += usize::from(kind != Kind::Padding);
        match kind {
            Kind::Padding => out.push(&[0])?,
            Kind::Signed | Kind::Unsigned => format.write(&mut out, integer_bits(call.number(position)?), size)?,
            Kind::Float => format.write(&mut out, (call.number(position)? as f32).to_bits().into(), size)?,
            Kind::Double => format.write(&mut out, call.number(position)?.to_bits(), size)?,
            Kind::FixedString | Kind::CountedString | Kind::TerminatedString => {
                let text = call.string(position)?.as_bytes();
                let length = if kind == Kind::FixedString { size } else { text.len() };
                call.charge(length.min(text.len()) / BYTES_PER_INSTRUCTION)?;
                // Redis names the next argument in this error.
                out.push(text.get(..length).ok_or_else(|| call.bad_argument(position + 1, "string too short"))?)?;
                if kind == Kind::TerminatedString {
                    out.push(&[0])?;
                }
            }
        }
    }
    call.new_string(out.bytes())
}

fn integer_bits(number: f64) -> u64 {
    match number {
        ..0.0 => number as i64 as u64,
        _ if number.is_nan() => 1 << 63,
        _ => u64::try_from(number as u128).unwrap_or(0),
    }
}

fn unpack(call: &Call<'_>) -> Result<MultiValue> {
    let (text, data) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let mut format = Format::new(call, &text);
    let start = call.integer_or(3, 1)? as usize;
    let mut offset = start.checked_sub(1).ok_or_else(|| call.bad_argument(3, "offset must be 1 or greater"))?;
    let too_short = || call.bad_argument(2, "data string too short");
    let mut values = MultiValue::new();
    while let Some((kind, size)) = format.next_field()? {
        offset = offset.saturating_add(format.padding(kind, size, offset));
        let rest = data.get(offset..).ok_or_else(too_short)?;
        let size = match kind {
            Kind::CountedString => match call.lua.coerce_number(values.pop_back().unwrap_or_default())? {
                Some(count) => integer_bits(count) as usize,
                None => return fail("format 'c0' needs a previous size"),
            },
            Kind::TerminatedString if !rest.contains(&0) => return fail("unfinished string in data"),
            Kind::TerminatedString => until_nul(rest).len() + 1,
            _ => size,
        };
        let field = rest.get(..size).ok_or_else(too_short)?;
        offset += size;
        values.push_back(match kind {
            Kind::Padding => continue,
            Kind::Signed => Value::Integer(sign_extend(format.read(field), size)),
            Kind::Unsigned => Value::Number(format.read(field) as f64),
            Kind::Float => Value::Number(f32::from_bits(format.read(field) as u32).into()),
            Kind::Double => Value::Number(f64::from_bits(format.read(field))),
            Kind::FixedString | Kind::CountedString => call.new_string(field)?,
            Kind::TerminatedString => call.new_string(&field[..size - 1])?,
        });
        check_result_count(values.len())?;
    }
    values.push_back(Value::Integer((offset + 1) as i64));
    Ok(values)
}

fn size(call: &Call<'_>) -> Result<usize> {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut total = 0;
    while let Some((kind, size)) = format.next_field()? {
        total += match kind {
            Kind::TerminatedString => return Err(call.bad_argument(1, "option 's' has no fixed size")),
            Kind::CountedString => return Err(call.bad_argument(1, "option 'c0' has no fixed size")),
            _ => format.padding(kind, size, total) + size,
        };
    }
    Ok(total)
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Padding,
    Signed,
    Unsigned,
    Float,
    Double,
    FixedString,
    /// The previous field holds the length.
    CountedString,
    TerminatedString,
}

struct Format<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
    big_endian: bool,
    max_alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a Call<'a>, text: &'a [u8]) -> Self {
        Self { call, rest: text, big_endian: false, max_alignment: 1 }
    }

    /// Returns the kind and the size of the next field, and applies the settings before it.
    fn next_field(&mut self) -> Result<Option<(Kind, usize)>> {
        while let Some(&option @ 1..) = self.rest.split_off_first() {
            self.call.charge(4)?;
            match option {
                b' ' => {}
                b'<' | b'>' => self.big_endian = option == b'>',
                b'!' => match self.number_or(8)? {
                    alignment if alignment.is_power_of_two() => self.max_alignment = alignment,
                    alignment => return fail(format!("alignment {alignment} is not a power of 2")),
                },
                _ => return self.field(option).map(Some),
            }
        }
        Ok(None)
    }

    fn field(&mut self, option: u8) -> Result<(Kind, usize)> {
        let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
        Ok(match option {
            b'b' | b'B' => (integer, 1),
            b'h' | b'H' => (integer, 2),
            b'l' | b'L' | b'T' => (integer, 8),
            b'i' | b'I' => match self.number_or(4)? {
                size @ ..=MAX_INTEGER_BYTES => (integer, size),
                size => return fail(format!("integral size {size} is larger than limit of {MAX_INTEGER_BYTES}")),
            },
            b'f' => (Kind::Float, 4),
            b'd' => (Kind::Double, 8),
            b'x' => (Kind::Padding, 1),
            b's' => (Kind::TerminatedString, 0),
            b'c' => match self.number_or(1)? {
                0 => (Kind::CountedString, 0),
                size => (Kind::FixedString, size),
            },
            _ => return Err(self.call.bad_argument(1, format!("invalid format option '{}'", char::from(option)))),
        })
    }

    fn number_or(&mut self, default: usize) -> Result<usize> {
        let mut number = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            self.call.charge(1)?;
            self.rest = rest;
            number = Some(number.unwrap_or(0) * 10 + usize::from(digit - b'0'));
            if number > Some(i32::MAX as usize) {
                return fail("integral size overflow");
            }
        }
        Ok(number.unwrap_or(default))
    }

    /// The number of bytes to skip before a field. Masks give the result of Redis also for odd sizes, such as 3.
    fn padding(&self, kind: Kind, size: usize, offset: usize) -> usize {
        let mask = if kind == Kind::FixedString { 0 } else { size.clamp(1, self.max_alignment) - 1 };
        ((!offset & mask) + 1) & mask
    }

    fn write(&self, out: &mut Output, bits: u64, size: usize) -> Result<()> {
        let mut field = [0; MAX_INTEGER_BYTES];
        field[..8].copy_from_slice(&bits.to_le_bytes());
        if self.big_endian {
            field[..size].reverse();
        }
        out.push(&field[..size])
    }

    fn read(&self, field: &[u8]) -> u64 {
        let append = |bits: u64, &byte: &u8| bits << 8 | u64::from(byte);
        if self.big_endian { field.iter().fold(0, append) } else { field.iter().rfold(0, append) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{TOO_LARGE, check};

    #[test]
    fn records_have_the_layout_of_redis() {
        check(&[
            ("struct.pack('H>Hi3', 1, 2, -2)", "<01><00><00><02><ff><ff><fe>"),
            ("struct.pack('!2 b h x s c2 c0', 1, 2, 'a', 'bcd', 'ef')", "<01><00><02><00><00>a<00>bcef"),
            ("struct.unpack('>fdhs', struct.pack('>fdhs', 1.5, 0.1, -2, 'a'))", "1.5 0.1 -2 a 17"),
            (r"struct.unpack('Bc0', '-\2abc', 2)", "ab 5"),
            ("struct.size('bd'), struct.size('!bd'), struct.size('!bi3')", "9 16 6"),
        ]);
    }

    #[test]
    fn invalid_sizes_and_offsets_are_errors() {
        check(&[
            ("struct.size('c99999999999')", "error: integral size overflow"),
            ("struct.size('!0')", "error: alignment 0 is not a power of 2"),
            ("struct.pack('i33', 1)", "error: integral size 33 is larger than limit of 32"),
            ("struct.unpack('!d', 'a', -1)", "error: bad argument #2 to 'unpack' (data string too short)"),
            (r"struct.unpack('bc0', '\255')", "error: bad argument #2 to 'unpack' (data string too short)"),
            ("struct.unpack('s', 'a')", "error: unfinished string in data"),
            ("struct.unpack(('i0'):rep(1e5), '')", "error: too many results to unpack"),
            ("s = ('x'):rep(9e6) return struct.pack('ss', s, s)", TOO_LARGE),
        ]);
    }
}
