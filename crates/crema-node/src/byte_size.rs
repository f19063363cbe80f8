//! Sizes in settings.

use crate::config_error::{ConfigError, bad};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A smaller limit would leave no memory for data.
pub(crate) const MAX_MEMORY: std::ops::RangeInclusive<u64> = crema_shard::message::shared::LEAST_NODE_MEMORY..=1 << 50;

/// Written as `4096`, `64kb`, `256mb` or `1.5gb`. These units are powers of 1024, and so are `Gi` and `GiB`. As in Redis
/// and Kubernetes, `k`, `m`, `g` and `t` alone are powers of 1000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ByteSize(pub u64);

impl ByteSize {
    const UNITS: [(&'static str, u32); 5] = [("tb", 40), ("gb", 30), ("mb", 20), ("kb", 10), ("b", 0)];

    /// Saturates.
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

fn parse(text: &str) -> Option<u64> {
    let lower = text.trim().to_ascii_lowercase().replace('_', "");
    let (number, unit) = lower.split_at(lower.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(lower.len()));
    let unit: u128 = match unit.trim_start().as_bytes() {
        [] | b"b" => 1,
        [letter, rest @ ..] => {
            let power = b"kmgt".iter().position(|known| known == letter)? as u32 + 1;
            if rest.is_empty() { 1000u128 } else { [&b"b"[..], b"i", b"ib"].contains(&rest).then_some(1024)? }
                .pow(power)
        }
    };
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    // In many countries, 1.000 is a thousand.
    if whole.is_empty() || part.len() > 2 || unit == 1 && !part.is_empty() {
        return None;
    }
    let digits: u64 = format!("{whole}{part}").parse().ok()?;
    (u128::from(digits) * unit / 10u128.pow(part.len() as u32)).try_into().ok()
}

impl FromStr for ByteSize {
    type Err = ConfigError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse(text).map_or_else(
            || bad(format!("{text:?} is not a size such as 4096, 64kb, 256mb or 1.5gb")),
            |n| Ok(ByteSize(n)),
        )
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, shift) = Self::UNITS
            .iter()
            .find(|&&(_, shift)| self.0 != 0 && self.0.trailing_zeros() >= shift)
            .unwrap_or(&("b", 0));
        write!(f, "{}{unit}", self.0 >> shift)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match serde_json::Value::deserialize(from)? {
            serde_json::Value::String(text) => text.parse(),
            number => number.to_string().parse(),
        }
        .map_err(serde::de::Error::custom)
    }
}
