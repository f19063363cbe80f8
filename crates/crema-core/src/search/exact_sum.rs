//! Adds floats without rounding, so that no sum depends on the order of its rows, or on the layout of the shards.
//! The method is Shewchuk's (*Adaptive Precision Floating-Point Arithmetic*, 1997).

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ExactSum {
    /// Ascending by their size. No two have a bit of the same weight, so there are at most about 40.
    parts: Vec<f64>,
    /// The sum of all that is not finite.
    beyond: f64,
}

impl ExactSum {
    pub(super) fn add(&mut self, mut number: f64) {
        self.parts.retain_mut(|part| {
            let sum = number + *part;
            let added = sum - number;
            (*part, number) = ((number - (sum - added)) + (*part - added), sum);
            *part != 0.0 && part.is_finite()
        });
        if number.is_finite() { self.parts.push(number) } else { self.beyond += number }
    }

    pub(super) fn add_product(&mut self, a: f64, b: f64) {
        self.add(a * b);
        self.add(Some(libm::fma(a, b, -(a * b))).filter(|lost| lost.is_finite()).unwrap_or(0.0));
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = f64> + Clone {
        self.parts.iter().copied().chain([self.beyond])
    }

    pub(super) fn value(&self) -> f64 {
        self.numbers().fold(0.0, |sum, number| sum + number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_bit_is_lost() {
        let sum = |numbers: &[f64]| {
            let mut sum = ExactSum::default();
            numbers.iter().for_each(|number| sum.add(*number));
            sum.value()
        };
        assert_eq!([sum(&[1e100, 1.0, -1e100]), sum(&[0.1; 10]), sum(&[])], [1.0, 1.0, 0.0]);
        assert_eq!([sum(&[1.0, f64::INFINITY, 2.0]), sum(&[f64::MAX, f64::MAX, 1.0])], [f64::INFINITY; 2]);
        assert!(sum(&[f64::INFINITY, f64::NEG_INFINITY]).is_nan());
    }
}
