//! `cjson`: JSON as in Redis.

use mlua::{Lua, Result, Table, Value};

use super::Meter;
use super::call::{
    BYTES_PER_INSTRUCTION, Call, Library, MAX_DEPTH, Output, VALUE_COST, array_index, as_number, count_while, fail,
    type_name, until_nul,
};
use super::cjson_settings::{self, Settings, Switch};

/// A table whose metatable has this field is an array.
const ARRAY_MARK: &str = "__is_cjson_array";
/// Each byte with the letter that stands for it after a backslash.
const ESCAPES: [(u8, u8); 8] =
    [(b'"', b'"'), (b'\\', b'\\'), (b'/', b'/'), (8, b'b'), (12, b'f'), (b'\n', b'n'), (b'\r', b'r'), (b'\t', b't')];

pub(super) fn library(lua: &Lua, meter: &Meter) -> Result<Table> {
    let library = Library::new(lua, meter)?;
    library.add("encode", encode)?;
    library.add("decode", decode)?;
    cjson_settings::install(&library)?;
    library.table.set("_NAME", "cjson")?;
    library.table.set("_VERSION", "2.1.0")?;
    library.table.set("null", Value::NULL)?;
    Ok(library.table)
}

fn expect_one_argument(call: &Call<'_>) -> Result<()> {
    if call.args.len() == 1 { Ok(()) } else { Err(call.bad_argument(1, "expected 1 argument")) }
}

fn encode(call: &Call<'_>) -> Result<Value> {
    expect_one_argument(call)?;
    let mut encoder = Encoder { call, settings: Settings::of(call.lua), out: Output::new(call) };
    encoder.value(call.arg(1), 1)?;
    call.new_string(encoder.out.bytes())
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    settings: Settings,
    out: Output,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.call.charge(VALUE_COST)?;
        match value {
            Value::Boolean(true) => self.out.push(b"true"),
            Value::Boolean(false) => self.out.push(b"false"),
            Value::Integer(number) => self.number(*number as f64),
            Value::Number(number) => self.number(*number),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(_) if depth > self.settings.encode_depth.min(MAX_DEPTH) => {
                fail(format!("Cannot serialise, excessive nesting ({depth})"))
            }
            Value::Table(table) if is_marked(table)? => self.array(table, table.raw_len(), depth),
            Value::Table(table) => match self.array_length(table)? {
                0 => self.object(table, depth),
                length => self.array(table, length, depth),
            },
            _ if value.is_nil() || value.is_null() => self.out.push(b"null"),
            _ => fail(format!("Cannot serialise {}: type not supported", type_name(value))),
        }
    }

    /// Returns 0 for a table that becomes an object.
    fn array_length(&self, table: &Table) -> Result<usize> {
        let (mut length, mut count) = (0, 0);
        for pair in table.pairs::<Value, bool>() {
            self.call.charge(VALUE_COST)?;
            let Some(index) = array_index(&pair?.0) else { return Ok(0) };
            length = length.max(index);
            count += 1;
        }
        match self.settings {
            Settings { sparse_ratio: 0, .. } => Ok(length),
            Settings { sparse_ratio, sparse_safe, .. } if length <= sparse_safe.max(sparse_ratio * count) => Ok(length),
            Settings { converts_sparse: Switch::On, .. } => Ok(0),
            _ => fail("Cannot serialise table: excessively sparse array"),
        }
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Result<()> {
        self.out.push(b"[")?;
        for index in 1..=length {
            self.out.push(if index == 1 { b"" } else { b"," })?;
            self.value(&table.raw_get(index)?, depth + 1)?;
        }
        self.out.push(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.out.push(b"{")?;
        // `Table::for_each` would use one of Lua's 200 nested C calls for each level.
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.out.push(b",")?;
            }
            self.key(&key)?;
            self.value(&value, depth + 1)?;
        }
        self.out.push(b"}")
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        match (key, as_number(key)) {
            (Value::String(text), _) => self.string(&text.as_bytes())?,
            (_, Some(number)) => self.string(format_number(number, self.settings)?.as_bytes())?,
            _ => return fail(format!("Cannot serialise {}: table key must be a number or string", type_name(key))),
        }
        self.out.push(b":")
    }

    fn number(&mut self, number: f64) -> Result<()> {
        self.out.push(format_number(number, self.settings)?.as_bytes())
    }

    fn string(&mut self, mut rest: &[u8]) -> Result<()> {
        self.out.push(b"\"")?;
        loop {
            let plain = count_while(rest, |byte| !matches!(byte, 0..32 | 127 | b'"' | b'\\' | b'/'));
            self.call.charge(4 + plain / BYTES_PER_INSTRUCTION)?;
            self.out.push(&rest[..plain])?;
            let Some(&byte) = rest.get(plain) else { return self.out.push(b"\"") };
            match ESCAPES.iter().find(|escape| escape.0 == byte) {
                Some(&(_, letter)) => self.out.push(&[b'\\', letter])?,
                None => self.out.push(format!("\\u{byte:04x}").as_bytes())?,
            }
            rest = &rest[plain + 1..];
        }
    }
}

fn is_marked(table: &Table) -> Result<bool> {
    table.metatable().map_or(Ok(false), |metatable| metatable.raw_get(ARRAY_MARK))
}

/// Formats like `%.14g` in C, or with another precision.
fn format_number(number: f64, Settings { precision, encodes_invalid_numbers, .. }: Settings) -> Result<String> {
    match encodes_invalid_numbers {
        _ if number.is_finite() => {}
        Switch::Off => return fail("Cannot serialise number: must not be NaN or Inf"),
        Switch::On => return Ok(number.to_string().to_lowercase()),
        Switch::Null => return Ok("null".into()),
    }
    let places = precision as i32 - 1;
    if number.fract() == 0.0 && number.abs() < 10f64.powi(places + 1) {
        return Ok(number.to_string());
    }
    let scientific = format!("{number:.*e}", places as usize);
    let (digits, exponent) = scientific.split_once('e').expect("a finite number has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    let trim = |digits: &str| digits.trim_end_matches('0').trim_end_matches('.').to_owned();
    Ok(match exponent {
        _ if exponent == places => digits.replace('.', ""),
        _ if (-4..places).contains(&exponent) => trim(&format!("{number:.*}", (places - exponent) as usize)),
        _ => format!("{}e{exponent:+03}", trim(digits)),
    })
}

fn decode(call: &Call<'_>) -> Result<Value> {
    expect_one_argument(call)?;
    let text = call.string(1)?.as_bytes();
    if matches!(*text, [0, _, ..] | [_, 0, ..]) {
        return fail("JSON parser does not support UTF-16 or UTF-32");
    }
    call.charge(text.len() / BYTES_PER_INSTRUCTION)?;
    let settings = Settings::of(call.lua);
    let of_arrays =
        (settings.marks_arrays == Switch::On).then(|| call.lua.create_table_from([(ARRAY_MARK, true)])).transpose()?;
    let mut decoder = Decoder { call, settings, of_arrays, text: until_nul(&text), offset: 0 };
    let value = decoder.value(1)?;
    if decoder.peek().is_some() { decoder.unexpected("the end") } else { Ok(value) }
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    settings: Settings,
    /// The metatable of arrays.
    of_arrays: Option<Table>,
    text: &'a [u8],
    offset: usize,
}

impl<'a> Decoder<'a> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.charge(VALUE_COST)?;
        let Some(bracket @ (b'[' | b'{')) = self.peek() else { return self.scalar("value") };
        self.offset += 1;
        if depth > self.settings.decode_depth.min(MAX_DEPTH) {
            return fail(format!("Found too many nested data structures ({depth}) at character {}", self.offset));
        }
        let is_array = bracket == b'[';
        let (close, expected) = if is_array { (b']', "comma or array end") } else { (b'}', "comma or object end") };
        let table = self.call.lua.create_table()?;
        let mut count = 0;
        while !self.skip(close) {
            if count > 0 && !self.skip(b',') {
                return self.unexpected(expected);
            }
            count += 1;
            let key = if is_array { Value::Integer(count) } else { self.key()? };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        if is_array && self.of_arrays.is_some() {
            table.set_metatable(self.of_arrays.clone())?;
        }
        Ok(Value::Table(table))
    }

    fn key(&mut self) -> Result<Value> {
        let expected = "object key string";
        let key = if self.peek() == Some(b'"') { self.string(expected) } else { self.unexpected(expected) }?;
        if self.skip(b':') { Ok(key) } else { self.unexpected("colon") }
    }

    /// Reads anything but a table. `expected` is for the error message.
    fn scalar(&mut self, expected: &str) -> Result<Value> {
        let found = match self.peek() {
            Some(b'"') => return self.string(expected),
            Some(b't') if self.skip_word(b"true") => return Ok(Value::Boolean(true)),
            Some(b'f') if self.skip_word(b"false") => return Ok(Value::Boolean(false)),
            Some(b'n') if self.skip_word(b"null") => return Ok(Value::NULL),
            Some(b'[') => "T_ARR_BEGIN",
            Some(b']') => "T_ARR_END",
            Some(b'{') => "T_OBJ_BEGIN",
            Some(b'}') => "T_OBJ_END",
            Some(b',') => "T_COMMA",
            Some(b':') => "T_COLON",
            Some(b'.') => "invalid token",
            None => "T_END",
            Some(first) => match self.number()? {
                Some(number) => return Ok(Value::Number(number)),
                None if first == b'-'
                    || first.is_ascii_digit()
                    || first == b'+' && self.settings.decodes_invalid_numbers == Switch::On =>
                {
                    "invalid number"
                }
                None => "invalid token",
            },
        };
        syntax_error(expected, found, self.offset)
    }

    fn number(&mut self) -> Result<Option<f64>> {
        let text = &self.rest()[..number_length(self.rest())];
        if self.settings.decodes_invalid_numbers == Switch::Off && !is_strict_number(text) {
            return Ok(None);
        }
        self.offset += text.len();
        match str::from_utf8(text).ok().and_then(|text| text.parse().ok()) {
            // Only Lua can parse hexadecimal numbers.
            None => self.call.lua.coerce_number(self.call.new_string(text)?),
            number => Ok(number),
        }
    }

    fn string(&mut self, expected: &str) -> Result<Value> {
        self.offset += 1;
        let mut out = Output::new(self.call);
        loop {
            self.call.charge(4)?;
            let (plain, rest) = self.rest().split_at(count_while(self.rest(), |byte| !matches!(byte, b'"' | b'\\')));
            self.offset += plain.len();
            let (character, length) = match rest {
                [b'"', ..] => {
                    self.offset += 1;
                    if out.bytes().is_empty() {
                        return self.call.new_string(plain);
                    }
                    out.push(plain)?;
                    return self.call.new_string(out.bytes());
                }
                [] => Err("unexpected end of string"),
                [_, b'u', ..] => unicode_escape(rest).ok_or("invalid unicode escape code"),
                _ => letter_escape(rest).ok_or("invalid escape code"),
            }
            .or_else(|found| syntax_error(expected, found, self.offset))?;
            out.push(plain)?;
            out.push(character.encode_utf8(&mut [0; 4]).as_bytes())?;
            self.offset += length;
        }
    }

    /// Always fails, with a message that names the next token.
    fn unexpected(&mut self, expected: &str) -> Result<Value> {
        let offset = self.offset;
        let found = match self.scalar(expected)? {
            Value::String(_) => "T_STRING",
            Value::Number(_) => "T_NUMBER",
            Value::Boolean(_) => "T_BOOLEAN",
            _ => "T_NULL",
        };
        syntax_error(expected, found, offset)
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.offset..]
    }

    /// Skips white space and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.offset += count_while(self.rest(), |byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r'));
        self.rest().first().copied()
    }

    fn skip(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.offset += usize::from(found);
        found
    }

    fn skip_word(&mut self, word: &[u8]) -> bool {
        let found = self.rest().starts_with(word);
        self.offset += if found { word.len() } else { 0 };
        found
    }
}

/// Whether the number starts as JSON demands.
fn is_strict_number(text: &[u8]) -> bool {
    match text.strip_prefix(b"-").unwrap_or(text) {
        [b'0', b'0'..=b'9' | b'x' | b'X', ..] => false,
        digits => digits.first().is_some_and(u8::is_ascii_digit),
    }
}

fn syntax_error<T>(expected: &str, found: &str, offset: usize) -> Result<T> {
    fail(format!("Expected {expected} but found {found} at character {}", offset + 1))
}

/// Returns the character and the length of its escape.
fn letter_escape(text: &[u8]) -> Option<(char, usize)> {
    ESCAPES.iter().find(|escape| Some(&escape.1) == text.get(1)).map(|escape| (escape.0.into(), 2))
}

/// Reads an escape such as `\u00e9`, or two of them for a surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let units = text.chunks_exact(6).map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter();
        digits.try_fold(0, |unit, &digit| Some(unit * 16 + char::from(digit).to_digit(16)? as u16))
    });
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}

/// The length of the number that starts `text`, or 0. Redis accepts the numbers of C, such as `+1`, `0x10` and `inf`.
fn number_length(text: &[u8]) -> usize {
    let has = |at: usize, word: &str| {
        text.get(at..at + word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()))
    };
    let after_sign = |at| at + usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let end_of_float = |start: usize, is_digit: fn(&u8) -> bool, exponent_letter| {
        let point = start + count_while(&text[start..], is_digit);
        let end = if has(point, ".") { point + 1 + count_while(&text[point + 1..], is_digit) } else { point };
        text[start..end].iter().find(|byte| is_digit(byte))?;
        let exponent = after_sign(end + 1);
        let digits = if has(end, exponent_letter) { count_while(&text[exponent..], u8::is_ascii_digit) } else { 0 };
        Some(if digits > 0 { exponent + digits } else { end })
    };
    let start = after_sign(0);
    let hexadecimal = if has(start, "0x") { end_of_float(start + 2, u8::is_ascii_hexdigit, "p") } else { None };
    hexadecimal
        .or_else(|| end_of_float(start, u8::is_ascii_digit, "e"))
        .or_else(|| ["infinity", "inf", "nan"].iter().find(|word| has(start, word)).map(|word| start + word.len()))
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{STOPPED, TOO_LARGE, check};

    #[test]
    fn values_are_encoded_as_in_redis() {
        check(&[
            ("cjson.encode({{}, {a = true}, {[0] = cjson.null}})", r#"[{},{"a":true},{"0":null}]"#),
            ("cjson.encode({1/3, 1e14, 1e-5, 1e13 + 0.5})", "[0.33333333333333,1e+14,1e-05,10000000000000]"),
            (r#"cjson.encode('"/\n\0\127\200')"#, r#""\"\/\n\u0000\u007f<c8>""#),
            ("cjson.encode({[3] = 1})", "[null,null,1]"),
            ("cjson.encode({[11] = 1})", "error: Cannot serialise table: excessively sparse array"),
            ("cjson.encode(1/0)", "error: Cannot serialise number: must not be NaN or Inf"),
            ("cjson.encode(type)", "error: Cannot serialise function: type not supported"),
        ]);
    }

    #[test]
    fn text_is_decoded_as_in_redis() {
        check(&[
            (r#"cjson.decode(' {"a": [1, null]} ').a[2] == cjson.null"#, "true"),
            ("unpack(cjson.decode('[0x10, +1, 01, -.5, 1e2, -Infinity]'))", "16 1 1 -0.5 100 -inf"),
            (r#"cjson.decode([["a\n\ud83d\ude00b"]])"#, "a<0a><f0><9f><98><80>b"),
            (
                r#"cjson.decode([["\ud800"]])"#,
                "error: Expected value but found invalid unicode escape code at character 2",
            ),
            ("cjson.decode('[1,]')", "error: Expected value but found T_ARR_END at character 4"),
            ("cjson.decode('1 2')", "error: Expected the end but found T_NUMBER at character 3"),
        ]);
    }

    #[test]
    fn depth_work_and_size_are_limited() {
        check(&[
            (r#"#cjson.encode(cjson.decode(('{"a":'):rep(1000) .. 1 .. ('}'):rep(1000)))"#, "6001"),
            ("#cjson.encode(cjson.decode('[' .. ('{},'):rep(10000) .. '1]'))", "30003"),
            ("cjson.decode(('['):rep(1e5))", "error: Found too many nested data structures (1001) at character 1001"),
            ("t = {} t.t = t return cjson.encode(t)", "error: Cannot serialise, excessive nesting (1001)"),
            ("t = {} for i = 1, 60 do t = {t, t} end return cjson.encode(t)", STOPPED),
            ("t = ('x'):rep(1e6) for i = 1, 60 do t = {t, t} end return cjson.encode(t)", TOO_LARGE),
        ]);
    }
}
