//! Short numbers with units, for `crema top` and `crema doctor`.

/// At most three digits. Each unit is `step` times the one before.
fn scaled(value: u64, step: f64, units: &[&str]) -> String {
    let (mut value, mut unit) = (value as f64, 0);
    while value >= 999.5 && unit + 1 < units.len() {
        (value, unit) = (value / step, unit + 1);
    }
    let number = format!("{value:.*}", usize::from(value < 99.95));
    format!("{}{}", number.trim_end_matches(".0"), units[unit])
}

pub(crate) fn count(value: u64) -> String {
    scaled(value, 1000.0, &["", "k", "M", "G", "T"])
}

pub(crate) fn bytes(value: u64) -> String {
    scaled(value, 1024.0, &[" B", " KiB", " MiB", " GiB", " TiB"])
}

pub(crate) fn micros(value: u64) -> String {
    scaled(value, 1000.0, &[" µs", " ms", " s"])
}

pub(crate) fn seconds(value: u64) -> String {
    match value {
        0..120 => format!("{value} s"),
        120..7_200 => format!("{} min", value / 60),
        7_200..172_800 => format!("{} h", value / 3_600),
        _ => format!("{} days", value / 86_400),
    }
}

/// Such as `1 node` or `2 nodes`.
pub(crate) fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_at_most_three_digits() {
        assert_eq!([0, 100, 999, 1_000, 12_345, 999_600].map(count), ["0", "100", "999", "1k", "12.3k", "1M"]);
        assert_eq!([bytes(1_536), micros(250_000), seconds(7_199)], ["1.5 KiB", "250 ms", "119 min"]);
    }
}
