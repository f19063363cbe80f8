//! Converts between RESP and Lua values. Never calls a metamethod, so no Lua code runs here.

use super::Abort;
use super::run::Run;
use bytes::{BufMut, BytesMut};
use crema_core::resp::encode::{self, Proto};
use crema_core::resp::read::{self, Item};
use crema_core::shortest;
use mlua::{Error, IntoLua, Lua, LuaString, Nil, Result, Table, Value};

/// Bounds the recursion, also for a table that contains itself.
const MAX_DEPTH: usize = 200;
const TABLE_INSTRUCTIONS: u64 = 20;

/// Reads the reply of a command. Checks the memory limit itself.
pub(super) struct Reader<'a> {
    pub lua: &'a Lua,
    pub run: &'a Run,
    pub rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(super) fn value(&mut self) -> Result<Value> {
        let lua = self.lua;
        match read::take(&mut self.rest).ok_or_else(malformed)? {
            Item::Missing => Ok(Value::Boolean(false)),
            Item::Null => Ok(Nil),
            Item::Bool(value) => Ok(Value::Boolean(value)),
            Item::Int(n) => Ok(Value::Number(n as f64)),
            Item::Bulk(bytes) => self.string(bytes),
            Item::Simple(text) => tagged(lua, "ok", self.string(text)?),
            Item::Error(text) => tagged(lua, "err", self.string(text)?),
            Item::BigNumber(text) => tagged(lua, "big_number", self.string(text)?),
            Item::Double(text) => tagged(lua, "double", parse::<f64>(text)?),
            Item::Verbatim(format, text) => {
                let fields = [("format", self.string(format)?), ("string", self.string(text)?)];
                tagged(lua, "verbatim_string", lua.create_table_from(fields)?)
            }
            Item::Array(len) => {
                self.run.charge_value(lua, len.saturating_mul(16))?;
                let table = lua.create_table_with_capacity(len, 0)?;
                for i in 1..=len {
                    table.raw_seti(i, self.value()?)?;
                }
                Ok(Value::Table(table))
            }
            head @ (Item::Map(len) | Item::Set(len)) => {
                let (table, is_map) = (lua.create_table()?, head == Item::Map(len));
                for _ in 0..len {
                    table.raw_set(self.value()?, if is_map { self.value()? } else { Value::Boolean(true) })?;
                }
                tagged(lua, if is_map { "map" } else { "set" }, table)
            }
        }
    }

    fn string(&self, bytes: &[u8]) -> Result<Value> {
        self.run.charge_value(self.lua, bytes.len())?;
        self.lua.create_string(bytes).map(Value::String)
    }
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Result<T> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn malformed() -> Error {
    Error::runtime("internal error: the reply of a command is not valid RESP")
}

/// The fields that give a table a RESP type other than array. The first match counts.
pub(super) struct Fields(Vec<(&'static str, LuaString)>);

impl Fields {
    pub(super) fn new(lua: &Lua) -> Result<Fields> {
        let names = ["err", "ok", "double", "big_number", "verbatim_string", "map", "set"];
        names.into_iter().map(|name| Ok((name, lua.create_string(name)?))).collect::<Result<_>>().map(Fields)
    }
}

/// Writes the result of a script.
pub(super) struct Writer<'a> {
    pub run: &'a Run,
    pub fields: &'a Fields,
    pub proto: Proto,
    pub out: &'a mut BytesMut,
    pub max_len: usize,
}

impl Writer<'_> {
    pub(super) fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::String(text) => encode::bulk(self.out, &text.as_bytes()),
            Value::Integer(n) => encode::int(self.out, truncate(*n as f64)),
            Value::Number(n) => encode::int(self.out, truncate(*n)),
            Value::Boolean(value) => match (self.run.proto.get(), self.proto) {
                (Proto::Resp3, Proto::Resp3) => self.line(b'#', if *value { b"t" } else { b"f" }),
                (Proto::Resp2, _) if !value => encode::nil(self.out, self.proto),
                _ => encode::int(self.out, i64::from(*value)),
            },
            Value::Table(_) if depth == MAX_DEPTH => encode::err(self.out, b"reached lua stack limit"),
            Value::Table(table) => self.table(table, depth + 1)?,
            _ => encode::nil(self.out, self.proto),
        }
        self.check_size()
    }

    pub(super) fn check_size(&self) -> Result<()> {
        if self.out.len() > self.max_len { Err(self.run.abort(Abort::ReplyTooLarge)) } else { Ok(()) }
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.run.charge(TABLE_INSTRUCTIONS)?;
        for (name, key) in &self.fields.0 {
            match (*name, table.raw_get(key)?) {
                (_, Value::Nil) => continue,
                ("err", Value::String(text)) => encode::error(self.out, trim_line_ends(until_nul(&text.as_bytes()))),
                ("ok", Value::String(text)) => self.line(b'+', until_nul(&text.as_bytes())),
                ("double", Value::Integer(n)) => self.double(n as f64),
                ("double", Value::Number(n)) => self.double(n),
                ("big_number", Value::String(text)) => self.number(b'(', &text.as_bytes()),
                ("verbatim_string", Value::Table(inner)) => {
                    match (inner.raw_get("format")?, inner.raw_get("string")?) {
                        (Value::String(format), Value::String(text)) => {
                            self.verbatim(&format.as_bytes(), &text.as_bytes())
                        }
                        _ => continue,
                    }
                }
                ("map" | "set", Value::Table(inner)) => self.pairs(&inner, *name == "map", depth)?,
                _ => continue,
            }
            return Ok(());
        }
        let len = table.sequence_values::<bool>().take_while(Result::is_ok).count();
        self.run.charge(len as u64)?;
        encode::array(self.out, len);
        (1..=len).try_for_each(|i| self.value(&table.raw_get(i)?, depth))
    }

    fn pairs(&mut self, table: &Table, is_map: bool, depth: usize) -> Result<()> {
        let len = table.pairs::<bool, bool>().take_while(Result::is_ok).count();
        self.run.charge(len as u64)?;
        let head = if is_map { encode::map } else { encode::set };
        head(self.out, self.proto, len);
        let mut pairs = table.pairs();
        for _ in 0..len {
            // A weak table can lose entries after we have counted them.
            let (key, value) = pairs.next().unwrap_or(Ok((Nil, Nil)))?;
            self.value(&key, depth)?;
            if is_map {
                self.value(&value, depth)?;
            }
        }
        Ok(())
    }

    fn double(&mut self, n: f64) {
        self.number(b',', &shortest::text(n));
    }

    fn number(&mut self, kind: u8, text: &[u8]) {
        if self.proto == Proto::Resp2 {
            encode::bulk_head(self.out, text.len());
        }
        encode::line(self.out, [kind].get(..usize::from(self.proto == Proto::Resp3)).unwrap_or_default(), text);
    }

    fn verbatim(&mut self, format: &[u8], text: &[u8]) {
        if self.proto == Proto::Resp2 {
            return encode::bulk(self.out, text);
        }
        self.line(b'=', (text.len() + 4).to_string().as_bytes());
        self.out.extend(format.iter().take_while(|byte| **byte != 0).chain(b"   ").take(3));
        [b":", text, b"\r\n"].iter().for_each(|part| self.out.put_slice(part));
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        encode::line(self.out, &[kind], text);
    }
}

/// A number out of range becomes the smallest integer, as in Redis on x86.
fn truncate(n: f64) -> i64 {
    if n < i64::MAX as f64 { n as i64 } else { i64::MIN }
}

/// The table `{[tag] = value}`.
pub(super) fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(tag, value)?;
    Ok(Value::Table(table))
}

/// The text of a string or number.
pub(super) fn text_of(lua: &Lua, value: Value) -> Option<Vec<u8>> {
    Some(lua.coerce_string(value).ok()??.as_bytes().to_vec())
}

/// Redis treats errors and status replies as C strings.
pub(super) fn until_nul(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}

pub(super) fn trim_line_ends(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    text
}
