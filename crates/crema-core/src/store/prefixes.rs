//! Finds the values whose prefixes a key has. The time hardly grows with their number.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;

#[derive(Debug)]
pub(crate) struct Prefixes<T>(BTreeMap<Bytes, Vec<T>>);

impl<T> Default for Prefixes<T> {
    fn default() -> Self {
        Prefixes(BTreeMap::new())
    }
}

impl<T: Clone> Prefixes<T> {
    /// A key finds the value once, even if it has several of these prefixes.
    pub(crate) fn insert(&mut self, prefixes: &[Bytes], value: T) {
        let mut shortest = Vec::from_iter(prefixes);
        shortest.sort_unstable();
        shortest.dedup_by(|later, earlier| later.starts_with(earlier));
        shortest.into_iter().for_each(|prefix| self.0.entry(prefix.clone()).or_default().push(value.clone()));
    }

    pub(crate) fn remove(&mut self, prefixes: &[Bytes], is_it: impl Fn(&T) -> bool) {
        for prefix in prefixes {
            let Some(values) = self.0.get_mut(prefix) else { continue };
            values.retain(|value| !is_it(value));
            if values.is_empty() {
                self.0.remove(prefix);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Some come several times.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values().flatten()
    }

    pub(crate) fn of_key<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a T> {
        // All prefixes that are still to come are prefixes of this rest, too.
        let mut rest = Some(key);
        let next = move || {
            let (nearest, values) = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest?))).next_back()?;
            let common = nearest.iter().zip(key).take_while(|(a, b)| a == b).count();
            let is_prefix = common == nearest.len();
            rest = common.checked_sub(usize::from(is_prefix)).map(|len| &key[..len]);
            Some(if is_prefix { &values[..] } else { &[] })
        };
        std::iter::from_fn(next).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_finds_exactly_the_values_of_its_prefixes() {
        let word = |number: u32| Bytes::from_iter((0..number.ilog2()).map(|bit| b'a' + (number >> bit & 1) as u8));
        let own = |value: u32| [word(1 + value * 7 % 40), word(1 + value * 11 % 64)];
        let mut all = Prefixes::default();
        (0..30).for_each(|value| all.insert(&own(value), value));
        (20..30).for_each(|value| all.remove(&own(value), |other| *other == value));
        for key in (1..256).map(word) {
            let mut found = Vec::from_iter(all.of_key(&key).copied());
            found.sort_unstable();
            let fits = |value: &u32| own(*value).iter().any(|prefix| key.starts_with(prefix));
            assert_eq!(found, Vec::from_iter((0..20).filter(fits)), "{key:?}");
        }
    }
}
