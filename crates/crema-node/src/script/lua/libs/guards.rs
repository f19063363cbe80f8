//! Guards for standard functions that can overflow an integer, or loop in C without reaching the instruction hook.
//!
//! The memory limit does not bound these loops: a table with 30 entries can have a length of 2^29.

use mlua::{Lua, Result};

use super::Meter;
use super::call::{Call, Library, check_result_count};

const SOURCE: &str = r##"
local globals, check = ...
local table, type, select, load, unpack = globals.table, globals.type, globals.select, globals.load, globals.unpack
local getmetatable, rawget, rawset = globals.getmetatable, globals.rawget, globals.rawset
local insert, remove, sort, foreach, foreachi = table.insert, table.remove, table.sort, table.foreach, table.foreachi

function globals.unpack(list, first, last)
    -- A range that starts at 1 cannot overflow.
    if first == nil and last == nil then return unpack(list) end
    return unpack(list, check.unpack(list, first, last))
end

-- Overwrites each element from `first` to `last` with its neighbour, without metamethods.
local function shift(list, first, last, step)
    if getmetatable(list) == nil then
        for index = first, last, step do list[index] = list[index + step] end
    else
        for index = first, last, step do rawset(list, index, rawget(list, index + step)) end
    end
end

function table.insert(...)
    if select("#", ...) ~= 3 then return insert(...) end
    local list, position, value = ...
    position = check.insert(list, position)
    shift(list, #list + 1, position + 1, -1)
    rawset(list, position, value)
end

function table.remove(list, position)
    if position == nil then return remove(list) end
    position = check.remove(list, position)
    local length, value = #list, rawget(list, position)
    if position < 1 or position > length then return end
    shift(list, position, length, 1)
    return value
end

-- The hook runs only in Lua functions, and a callback can be a C function.
local function hooked(callback)
    if type(callback) ~= "function" then return callback end
    return function(...) return callback(...) end
end

local function less(a, b) return a < b end

function table.sort(list, compare) return sort(list, compare == nil and less or hooked(compare)) end
function table.foreach(list, visit) return foreach(list, hooked(visit)) end
function table.foreachi(list, visit) return foreachi(list, hooked(visit)) end
if load then
    function globals.load(read, name) return load(hooked(read), name) end
end
"##;

pub(super) fn install(lua: &Lua, meter: &Meter) -> Result<()> {
    let check = Library::new(lua, meter)?;
    check.add("unpack", unpack_range)?;
    check.add("insert", position)?;
    check.add("remove", position)?;
    check.run(SOURCE)
}

/// Lua computes the length of the range in 32 bits, which can overflow (CVE-2025-46817).
fn unpack_range(call: &Call<'_>) -> Result<(i32, i32)> {
    let length = call.table(1)?.raw_len();
    let (first, last) = (call.integer_or(2, 1)? as i32, call.integer_or(3, length as i64)? as i32);
    check_result_count((i64::from(last) - i64::from(first) + 1).max(0) as usize)?;
    Ok((first, last))
}

fn position(call: &Call<'_>) -> Result<i32> {
    call.table(1)?;
    Ok(call.integer(2)? as i32)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{STOPPED, check};

    #[test]
    fn guarded_functions_keep_their_results() {
        check(&[
            ("unpack({1, 2, 3}, 2, 4)", "2 3 nil"),
            ("t = {1} table.insert(t, 2) table.insert(t, 1, 3) return unpack(t)", "3 1 2"),
            ("t = setmetatable({1}, {__newindex = error}) table.insert(t, 1, 2) return unpack(t)", "2 1"),
            ("t = {1, 2, 3} return table.remove(t, 1), table.remove(t), #t, table.remove(t, 5)", "1 3 1"),
            ("t = {2, 3, 1} table.sort(t) return unpack(t)", "1 2 3"),
            ("t = {2, 3, 1} table.sort(t, function(a, b) return a > b end) return unpack(t)", "3 2 1"),
            ("table.foreach({5}, math.max), table.foreachi({5}, math.min)", "5 1"),
        ]);
    }

    #[test]
    fn the_range_of_unpack_cannot_overflow() {
        check(&[
            ("unpack({}, 0, 2^31 - 1)", "error: too many results to unpack"),
            ("unpack({}, -2^31, 2^31 - 1)", "error: too many results to unpack"),
            ("unpack({1}, '2147483648')", "error: too many results to unpack"),
            ("unpack({}, 2^31 - 2, 2^31 - 1)", "nil nil"),
            ("unpack({}, -2^31, -2^31)", "nil"),
        ]);
    }

    #[test]
    fn long_loops_reach_the_hook() {
        macro_rules! with_huge_length {
            ($code:literal) => {
                concat!(
                    "s = '' for i = 0, 29 do s = s .. '[2^' .. i .. '] = 1,' end ",
                    "t = loadstring('return {' .. s .. '}')() ",
                    $code
                )
            };
        }
        check(&[
            ("table.insert({}, -2^31, 1)", STOPPED),
            (with_huge_length!("table.insert(t, 1, 1)"), STOPPED),
            (with_huge_length!("table.remove(t, 1)"), STOPPED),
            (with_huge_length!("table.sort(t, rawequal)"), STOPPED),
            (with_huge_length!("table.foreachi(t, getmetatable)"), STOPPED),
            ("t = {} for i = 1, 2e5 do t[i] = i end table.sort(t)", STOPPED),
            ("t = {} for i = 1, 40 do f = table.foreach t = {[t] = f, [{[t] = f}] = f} end f(t, f)", STOPPED),
            ("error(select(2, load(gcinfo)))", STOPPED),
        ]);
    }
}
