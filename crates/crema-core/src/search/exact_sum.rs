//! Adds floats without rounding, so that no sum depends on the order of its rows, or on the layout of the shards,
//! unless it overflows.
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

    /// The nearest float.
    pub(super) fn value(&self) -> f64 {
        let (mut rest, mut sum) = (self.parts.iter().rev().filter(|part| **part != 0.0), 0.0);
        while let Some(part) = rest.next() {
            let lost = part - ((sum + part) - sum);
            sum += part;
            if lost != 0.0 {
                // Half-way between two floats, the smaller parts decide.
                let (other, leans) = (sum + 2.0 * lost, rest.next().is_some_and(|next| next.signum() == lost.signum()));
                sum = if leans && other - sum == 2.0 * lost { other } else { sum };
                break;
            }
        }
        sum + self.beyond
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
        assert_eq!([sum(&[1e-16, 2.0, 1e16, -1.0]), sum(&[-1.0, 1e-16, 2.0, 1e16])], [1e16 + 2.0; 2]);
        assert!(sum(&[f64::INFINITY, f64::NEG_INFINITY]).is_nan());
    }
}
