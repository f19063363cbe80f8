//! Metered versions of `string.find`, `match`, `gmatch`, `gsub` and `rep`.

use std::ops::Range;

use mlua::{IntoLuaMulti, Lua, MultiValue, Result, Value};

use super::Meter;
use super::call::{BYTES_PER_INSTRUCTION, Call, Library, Output, ResultLimit, VALUE_COST, fail, type_name, until_nul};
use super::pattern::Matcher;

/// An iterator in Rust would hold mlua handles until the next garbage collection, so `gmatch` is in Lua.
/// Lua also runs the callbacks of `gsub`, so their errors reach the script unchanged.
const SOURCE: &str = r#"
local globals, native = ...
local string, type, concat, sub = globals.string, globals.type, globals.table.concat, globals.string.sub
local next_match = native.next_match

string.find, string.match, string.rep = native.find, native.match, native.rep

function string.gmatch(...)
    local subject, pattern = native.gmatch(...)
    -- gmatch has no anchor.
    if sub(pattern, 1, 1) == "^" then pattern = "%" .. pattern end
    local offset = 0
    local function advance(start, stop, ...)
        if not start then return end
        offset = stop > start and stop or stop + 1
        return ...
    end
    return function() return advance(next_match(subject, pattern, offset)) end
end
string.gfind = string.gmatch

local function apply(replace, start, stop, ...)
    if not start then return end
    if type(replace) == "table" then return start, stop, replace[...] end
    return start, stop, replace(...)
end

function string.gsub(...)
    local subject, pattern, replace = ...
    if type(replace) ~= "function" and type(replace) ~= "table" then return native.gsub(...) end
    local limit = native.gsub(...)
    local parts, count, offset, copied = {}, 0, 0, 0
    while count < limit do
        local start, stop, text = apply(replace, next_match(subject, pattern, offset))
        if not start then break end
        if text then
            if type(text) ~= "string" and type(text) ~= "number" then native.reject_replacement(text) end
            local length = #parts
            parts[length + 1], parts[length + 2], copied = sub(subject, copied + 1, start), text, stop
        end
        count, offset = count + 1, stop > start and stop or stop + 1
    end
    parts[#parts + 1] = sub(subject, copied + 1)
    return concat(parts), count
end
"#;

pub(super) fn install(lua: &Lua, meter: &Meter) -> Result<()> {
    let native = Library::new(lua, meter)?;
    native.add("find", find)?;
    native.add("match", first_match)?;
    native.add("rep", repeat)?;
    native.add("gmatch", |call| Ok((call.string(1)?, call.string(2)?)))?;
    native.add("gsub", substitute)?;
    native.add("next_match", next_match)?;
    native.add("reject_replacement", |call| {
        fail::<()>(format!("invalid replacement value (a {})", type_name(call.arg(1))))
    })?;
    native.run(SOURCE)
}

fn find(call: &Call<'_>) -> Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let from = start_offset(call, subject.len())?;
    call.charge(pattern.len())?;
    if call.flag(4) || !until_nul(&pattern).iter().any(|byte| b"$%(*+-.?[^".contains(byte)) {
        return find_plain(call, &subject, &pattern, from);
    }
    let mut matcher = Matcher::new(call, &subject, &pattern)?;
    let Some(found) = matcher.search(from)? else { return Value::Nil.into_lua_multi(call.lua) };
    (found.start + 1, found.end, captures(&matcher, &found, 0)?).into_lua_multi(call.lua)
}

fn find_plain(call: &Call<'_>, subject: &[u8], needle: &[u8], from: usize) -> Result<MultiValue> {
    for start in from..(subject.len() + 1).saturating_sub(needle.len()) {
        let equal = subject[start..].iter().zip(needle).take_while(|(a, b)| a == b).count();
        call.charge(1 + equal / BYTES_PER_INSTRUCTION)?;
        if equal == needle.len() {
            return (start + 1, start + equal).into_lua_multi(call.lua);
        }
    }
    Value::Nil.into_lua_multi(call.lua)
}

fn first_match(call: &Call<'_>) -> Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let mut matcher = Matcher::new(call, &subject, &pattern)?;
    match matcher.search(start_offset(call, subject.len())?)? {
        Some(found) => captures(&matcher, &found, 1),
        None => Value::Nil.into_lua_multi(call.lua),
    }
}

/// Returns the start, the end and the captures of the next match, or nothing. Its offsets count from 0.
fn next_match(call: &Call<'_>) -> Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let mut matcher = Matcher::new(call, &subject, &pattern)?;
    let Some(found) = matcher.search(call.integer(3)? as usize)? else { return Ok(MultiValue::new()) };
    (found.start, found.end, captures(&matcher, &found, 1)?).into_lua_multi(call.lua)
}

fn start_offset(call: &Call<'_>, length: usize) -> Result<usize> {
    let position = call.integer_or(3, 1)?;
    let offset = if position < 0 { position + length as i64 } else { position - 1 };
    Ok(offset.clamp(0, length as i64) as usize)
}

fn captures(matcher: &Matcher<'_>, found: &Range<usize>, min_count: usize) -> Result<MultiValue> {
    (0..matcher.capture_count().max(min_count)).map(|index| matcher.capture(index, found)).collect()
}

/// `gsub` with a template. For a function or a table it only checks the arguments and returns the limit of matches.
fn substitute(call: &Call<'_>) -> Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let limit = call.integer_or(4, i32::MAX.into())? as i32;
    let limit = if pattern.starts_with(b"^") { limit.min(1) } else { limit };
    let template = match call.arg(3) {
        Value::Function(_) | Value::Table(_) => return limit.into_lua_multi(call.lua),
        Value::String(_) | Value::Integer(_) | Value::Number(_) => call.string(3)?.as_bytes(),
        _ => return Err(call.bad_argument(3, "string/function/table expected")),
    };
    let mut matcher = Matcher::new(call, &subject, &pattern)?;
    let mut out = Output::new(call);
    let (mut count, mut offset, mut copied) = (0, 0, 0);
    while count < limit
        && let Some(found) = matcher.search(offset)?
    {
        call.charge(1 + template.len())?;
        out.push(&subject[copied..found.start])?;
        let mut bytes = template.iter().copied();
        while let Some(byte) = bytes.next() {
            // Lua 5.1 turns a `%` at the end into a zero byte.
            match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
                Some(b'0') => out.push(&subject[found.clone()])?,
                Some(digit @ b'1'..=b'9') => {
                    call.charge(VALUE_COST)?;
                    match matcher.capture(usize::from(digit - b'1'), &found)? {
                        Value::String(text) => out.push(&text.as_bytes())?,
                        position => out.push(position.to_string()?.as_bytes())?,
                    }
                }
                escaped => out.push(&[escaped.unwrap_or(byte)])?,
            }
        }
        (count, offset, copied) = (count + 1, found.end.max(found.start + 1), found.end);
    }
    out.push(&subject[copied..])?;
    (call.new_string(out.bytes())?, count).into_lua_multi(call.lua)
}

fn repeat(call: &Call<'_>) -> Result<Value> {
    let text = call.string(1)?.as_bytes();
    let count = call.integer(2)?.max(0) as usize;
    ResultLimit::of(call).check(text.len().saturating_mul(count))?;
    call.new_string(&text.repeat(count))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{STOPPED, TOO_LARGE, check};

    #[test]
    fn searches_return_the_results_of_lua() {
        check(&[
            ("('a.b'):find('.', 1, true)", "2 2"),
            ("('abab'):find('(a)', -2)", "3 3 a"),
            ("('ab'):find('', 10)", "3 2"),
            ("f = ('a,b'):gmatch('%a*') return f(), f(), f(), f(), (f())", "a  b  nil"),
            ("('a^b'):gfind('^(.)')()", "b"),
            ("t = {} for i = 1, 10000 do t[i] = ('a'):gmatch('.') end return t[1]()", "a"),
        ]);
    }

    #[test]
    fn gsub_accepts_templates_tables_and_functions() {
        check(&[
            ("('ab'):gsub('(.)()', '%2%1%0%%')", "2aa%3bb% 2"),
            ("('ab'):gsub('', '-')", "-a-b- 3"),
            ("('aaa'):gsub('^a', 'b')", "baa 1"),
            ("('abc'):gsub('.', {a = 1, b = false})", "1bc 3"),
            ("('abc'):gsub('.', string.upper, 2)", "ABc 2"),
            ("('a'):gsub('.', {a = {}})", "error: invalid replacement value (a table)"),
            ("select(2, pcall(string.gsub, 'a', '.', function() error({7}) end))[1]", "7"),
        ]);
    }

    #[test]
    fn depth_work_and_size_are_limited() {
        check(&[
            ("(''):rep(2^53), ('a'):rep(-1), ('ab'):rep(2)", "  abab"),
            ("('a'):rep(2^30)", TOO_LARGE),
            ("('a'):rep(1e5):gsub('.+', ('%0'):rep(1000))", TOO_LARGE),
            ("('a'):rep(1e6):find(('a'):rep(5e5) .. 'b', 1, true)", STOPPED),
            ("('a'):rep(1e5):gsub('', ('%0'):rep(1e5))", STOPPED),
            ("function f(s) return (s:gsub('.', f)) end return (pcall(f, 'a'))", "false"),
        ]);
    }
}
