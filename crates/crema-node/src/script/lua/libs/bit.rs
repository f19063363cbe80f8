//! `bit`: the operations of LuaBitOp on signed 32-bit integers.

use mlua::{Lua, Result, Table};

use super::Meter;
use super::call::{Call, Library};

pub(super) fn library(lua: &Lua, meter: &Meter) -> Result<Table> {
    let library = Library::new(lua, meter)?;
    library.add("tobit", |call| bits(call, 1))?;
    library.add("bnot", |call| Ok(!bits(call, 1)?))?;
    library.add("bswap", |call| Ok(bits(call, 1)?.swap_bytes()))?;
    library.add("band", |call| fold(call, |a, b| a & b))?;
    library.add("bor", |call| fold(call, |a, b| a | b))?;
    library.add("bxor", |call| fold(call, |a, b| a ^ b))?;
    library.add("lshift", |call| shift(call, i32::wrapping_shl))?;
    library.add("rshift", |call| shift(call, |value, count| (value as u32).wrapping_shr(count) as i32))?;
    library.add("arshift", |call| shift(call, i32::wrapping_shr))?;
    library.add("rol", |call| shift(call, i32::rotate_left))?;
    library.add("ror", |call| shift(call, i32::rotate_right))?;
    library.add("tohex", to_hex)?;
    Ok(library.table)
}

fn bits(call: &Call<'_>, position: usize) -> Result<i32> {
    // The addition rounds the number to an integer and leaves it in the low bits of the float.
    // A cast would differ from Redis for fractions and for numbers beyond 2^51.
    Ok((call.number(position)? + (3u64 << 51) as f64).to_bits() as i32)
}

fn fold(call: &Call<'_>, operation: fn(i32, i32) -> i32) -> Result<i32> {
    (2..=call.args.len())
        .rev()
        .try_fold(bits(call, 1)?, |result, position| Ok(operation(result, bits(call, position)?)))
}

fn shift(call: &Call<'_>, operation: fn(i32, u32) -> i32) -> Result<i32> {
    Ok(operation(bits(call, 1)?, bits(call, 2)? as u32))
}

fn to_hex(call: &Call<'_>) -> Result<String> {
    let value = bits(call, 1)?;
    let width = if call.args.len() < 2 { 8 } else { bits(call, 2)? };
    let mut digits = if width < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(digits.split_off(8 - width.unsigned_abs().min(8) as usize))
}

#[cfg(test)]
mod tests {
    use super::super::testing::check;

    #[test]
    fn operations_work_on_signed_32_bit_integers() {
        check(&[
            ("bit.tobit(2^32 + 5), bit.tobit(2^31), bit.tobit(2.5), bit.tobit('3')", "5 -2147483648 2 3"),
            ("bit.band(7, 6, 3), bit.bor(1, 2, 4), bit.bxor(5, 1), bit.bnot(0)", "2 7 4 -1"),
            ("bit.lshift(1, 33), bit.rshift(-1, 28), bit.arshift(-16, 2)", "2 15 -4"),
            ("bit.rol(2^31, 1), bit.ror(1, -1), bit.bswap(2^24)", "1 2 1"),
            ("bit.tohex(-1), bit.tohex(0xabc, -2), bit.tohex(255, -2^31)", "ffffffff BC 000000FF"),
            ("bit.band()", "error: bad argument #1 to 'band' (number expected, got no value)"),
        ]);
    }
}
