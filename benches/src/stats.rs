//! Medians and tables.

/// `NaN` without values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => sorted[n / 2],
        n => (sorted[n / 2 - 1] + sorted[n / 2]) / 2.0,
    }
}

/// The 95 % confidence interval of the median, by the sign test. With fewer than six values, it is less certain.
pub(crate) fn interval_of_median(values: &[f64]) -> [f64; 2] {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let n = sorted.len();
    // The probabilities that exactly and at most `dropped` values lie below the true median.
    let mut exactly = 0.5_f64.powi(n as i32);
    let (mut at_most, mut dropped) = (exactly, 0);
    loop {
        exactly *= (n - dropped) as f64 / (dropped + 1) as f64;
        at_most += exactly;
        if at_most > 0.025 {
            return [sorted[dropped], sorted[n - 1 - dropped]];
        }
        dropped += 1;
    }
}

/// In the unit `mb` of `--max-memory`.
pub(crate) fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// `12,345`
pub(crate) fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A Markdown table, aligned to the right.
pub(crate) fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        cells.chain([head[column].chars().count()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let line = |cells: Vec<String>| {
        let padded: Vec<String> = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:>width$}")).collect();
        format!("| {} |\n", padded.join(" | "))
    };
    let mut text = line(head.iter().map(|h| h.to_string()).collect());
    text += &format!("|{}|\n", widths.iter().map(|w| format!("{}:", "-".repeat(w + 1))).collect::<Vec<_>>().join("|"));
    rows.iter().for_each(|row| text += &line(row.clone()));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_independent_of_the_order() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 3.0, 2.0]), 2.5);
        assert!(median([]).is_nan());
    }

    #[test]
    fn the_interval_has_the_ranks_of_the_sign_test() {
        for (n, ranks) in [(1, [1, 1]), (8, [1, 8]), (9, [2, 8]), (10, [2, 9]), (20, [6, 15]), (100, [40, 61])] {
            assert_eq!(interval_of_median(&Vec::from_iter((1..=n).rev().map(f64::from))), ranks.map(f64::from));
        }
    }

    #[test]
    fn thousands_are_separated() {
        assert_eq!(thousands(0.4), "0");
        assert_eq!(thousands(999.0), "999");
        assert_eq!(thousands(1_234_567.2), "1,234,567");
    }

    #[test]
    fn columns_are_aligned() {
        let text = table(&["a", "long"], &[vec!["123".into(), "4".into()]]);
        assert_eq!(text, "|   a | long |\n|----:|-----:|\n| 123 |    4 |\n");
    }
}
