//! The shortest text that gives the same `f64` again. It has an exponent where that of Redis 8 has one.

use crate::syntax::parse_i64;
use std::fmt::{self, Write};
use std::ops::Deref;

/// Larger integers are written like other numbers.
const MAX_INTEGER: f64 = (1u64 << 62) as f64;
/// Most zeros at the end of an integer.
const MAX_ZEROS: i64 = 7;
/// With more decimal places, only numbers between 0.001 and 10,000 have no exponent.
const MAX_PLACES: i64 = 6;

/// A few bytes, without an allocation.
#[derive(Debug, Default)]
pub struct Buffer {
    bytes: [u8; 32],
    len: usize,
}

impl Buffer {
    pub(crate) fn of(parts: &[&[u8]]) -> Buffer {
        let mut buffer = Buffer::default();
        parts.iter().for_each(|part| buffer.push(part));
        buffer
    }

    pub(crate) fn push(&mut self, part: &[u8]) {
        self.bytes[self.len..][..part.len()].copy_from_slice(part);
        self.len += part.len();
    }

    pub(crate) fn print(&mut self, text: fmt::Arguments<'_>) {
        // `write_str` has no errors.
        let _ = self.write_fmt(text);
    }

    pub(crate) fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }
}

impl Write for Buffer {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push(text.as_bytes());
        Ok(())
    }
}

impl Deref for Buffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Such as `1.1`, `-0`, `1e+22` or `inf`.
pub fn text(number: f64) -> Buffer {
    let (mut text, size) = (Buffer::default(), number.abs());
    if number.is_sign_negative() && !number.is_nan() {
        text.push(b"-");
    }
    match size {
        _ if size.is_nan() => text.push(b"nan"),
        _ if size.is_infinite() => text.push(b"inf"),
        _ if size <= MAX_INTEGER && size.fract() == 0.0 => text.print(format_args!("{}", size as u64)),
        _ => push_digits(&mut text, size),
    }
    text
}

fn push_digits(text: &mut Buffer, size: f64) {
    let mut scientific = Buffer::default();
    scientific.print(format_args!("{size:e}"));
    let (mantissa, exponent) = scientific.split_at(scientific.iter().position(|byte| *byte == b'e').unwrap_or(0));
    let (exponent, digits) = (parse_i64(&exponent[1..]).unwrap_or(0), mantissa.len() - usize::from(mantissa.len() > 1));
    let places = digits as i64 - 1 - exponent;
    if (-MAX_ZEROS..=MAX_PLACES).contains(&places) || exponent.abs() < 4 {
        text.print(format_args!("{size}"));
    } else {
        text.push(mantissa);
        text.print(format_args!("e{exponent:+}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_those_of_redis_8() {
        let all = "0 -0 1.1 -2.5 0.0001 1e-7 1.234e-5 0.000001 0.0012345678 1.2345678e-4 1234.56789012 1.23456789012e+4 \
                   100000000000000000 5e+18 1e+22 5e-324 1.7976931348623157e+308 inf -inf nan";
        for expected in all.split(' ') {
            assert_eq!(str::from_utf8(&text(expected.parse().unwrap())), Ok(expected));
        }
    }

    #[test]
    fn each_text_gives_its_number_again() {
        for seed in 0..20_000u64 {
            let number = f64::from_bits(xxhash_rust::xxh3::xxh3_64(&seed.to_le_bytes()));
            let again: f64 = str::from_utf8(&text(number)).unwrap().parse().unwrap();
            assert!(again.to_bits() == number.to_bits() || number.is_nan(), "{number}");
        }
    }
}
