//! A hash table that takes little more room than its items.
//!
//! ```text
//!   home = tag scaled to the places --> tag? --> tag? --> empty: not here      items  | item | item |      | item |
//!                                  fifteen bits of the hash                    tags   |  tag |  tag |   0  |   1  |
//! ```
//!
//! Open addressing with linear probing. The table grows by a seventh to a fourth, in sizes that the allocator serves
//! without waste. With hashbrown, which doubles its tables, each of a million keys took 8 bytes more.
//! Growing moves items by their tags alone.
//!
//! The [`Usage`] of an item lies beside its tag, because a lookup has loaded that cache line.

use super::usage::Usage;
use crate::base::evacuation::Evacuation;

/// A place that has been empty since the table was built.
const EMPTY: u16 = 0;
/// A place of a removed item. A search must continue behind it.
const GRAVE: u16 = 1;
/// The other fifteen bits of a tag are those of the hash.
const TAKEN: u16 = 0x8000;

#[derive(Debug, Default)]
struct Head {
    tag: u16,
    usage: Usage,
}

/// Places without an item hold `T`'s default, which should not allocate.
#[derive(Debug, Default)]
pub(crate) struct Packed<T> {
    heads: Box<[Head]>,
    items: Box<[T]>,
    len: u32,
    graves: u32,
}

/// Seven of eight places may be items or graves, so that searches end.
fn most(places: usize) -> usize {
    places * 7 / 8
}

fn places_for(items: usize) -> usize {
    let least = (items * 8).div_ceil(7).max(4);
    let step = (least.next_power_of_two() / 8).max(2);
    let places = least.next_multiple_of(step);
    debug_assert!(most(places) >= items);
    places
}

impl<T: Default> Packed<T> {
    pub(crate) fn with_capacity(items: usize) -> Self {
        if items == 0 {
            return Packed::default();
        }
        let places = places_for(items);
        Packed {
            heads: (0..places).map(|_| Head::default()).collect(),
            items: (0..places).map(|_| T::default()).collect(),
            len: 0,
            graves: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len as usize
    }

    pub(crate) fn places(&self) -> usize {
        self.heads.len()
    }

    pub(crate) fn capacity(&self) -> usize {
        most(self.heads.len())
    }

    pub(crate) fn is_full(&self) -> bool {
        (self.len + self.graves) as usize >= self.capacity()
    }

    /// `eviction::Name` keeps these bits, too.
    fn tag(hash: u64) -> u16 {
        TAKEN | (hash as u16 & !TAKEN)
    }

    fn home(&self, tag: u16) -> usize {
        (usize::from(tag & !TAKEN) * self.heads.len()) >> 15
    }

    fn candidates(&self, hash: u64) -> impl Iterator<Item = usize> + '_ {
        let tag = Self::tag(hash);
        self.probes(tag).take_while(|p| self.heads[*p].tag != EMPTY).filter(move |p| self.heads[*p].tag == tag)
    }

    /// All places, from the tag's home on. A chain of two ranges would not be inlined.
    #[inline]
    fn probes(&self, tag: u16) -> impl Iterator<Item = usize> + use<T> {
        let (home, places) = (self.home(tag), self.heads.len());
        (home..home + places).map(move |p| if p < places { p } else { p - places })
    }

    pub(crate) fn find(&self, hash: u64, eq: impl Fn(&T) -> bool) -> Option<usize> {
        self.candidates(hash).find(|p| eq(&self.items[*p]))
    }

    pub(crate) fn with_hash(&self, hash: u64) -> impl Iterator<Item = &T> {
        self.candidates(hash).map(|p| &self.items[p])
    }

    /// Loads the place where a search for `hash` begins. `load` reads something of an item.
    pub(crate) fn touch(&self, hash: u64, load: impl Fn(&T) -> usize) {
        let home = self.home(Self::tag(hash));
        std::hint::black_box((self.heads.get(home).map(|head| head.tag), self.items.get(home).map(load)));
    }

    pub(crate) fn item(&self, index: usize) -> &T {
        &self.items[index]
    }

    pub(crate) fn item_mut(&mut self, index: usize) -> &mut T {
        &mut self.items[index]
    }

    #[inline]
    pub(super) fn usage(&self, index: usize) -> &Usage {
        &self.heads[index].usage
    }

    /// The item must be absent, and the table not full. Returns the item's index.
    pub(super) fn insert(&mut self, hash: u64, item: T, usage: Usage) -> usize {
        self.put(Head { tag: Self::tag(hash), usage }, item)
    }

    fn put(&mut self, head: Head, item: T) -> usize {
        debug_assert!(!self.is_full(), "room is made before");
        let index =
            self.probes(head.tag).find(|p| self.heads[*p].tag < TAKEN).expect("an eighth of the places is free");
        self.graves -= u32::from(self.heads[index].tag == GRAVE);
        self.heads[index] = head;
        self.items[index] = item;
        self.len += 1;
        index
    }

    pub(crate) fn remove(&mut self, index: usize) -> T {
        debug_assert!(self.heads[index].tag >= TAKEN);
        self.len -= 1;
        let places = self.heads.len();
        let next = if index + 1 == places { 0 } else { index + 1 };
        if self.heads[next].tag == EMPTY {
            // No search continues beyond this place now, nor beyond graves before it.
            self.heads[index].tag = EMPTY;
            let mut before = index;
            loop {
                before = if before == 0 { places - 1 } else { before - 1 };
                if self.heads[before].tag != GRAVE {
                    break;
                }
                self.heads[before].tag = EMPTY;
                self.graves -= 1;
            }
        } else {
            self.heads[index].tag = GRAVE;
            self.graves += 1;
        }
        std::mem::take(&mut self.items[index])
    }

    /// Moves the items to a table with room for `items`.
    pub(crate) fn rebuilt(self, items: usize) -> Packed<T> {
        let mut table = Packed::with_capacity(items.max(self.len()));
        self.into_places().for_each(|(head, item)| _ = table.put(head, item));
        table
    }

    /// Moves its arrays, and not what its items own.
    pub(super) fn evacuate(&mut self, evacuation: &mut Evacuation)
    where
        T: Send + 'static,
    {
        evacuation.move_slice(&mut self.heads);
        evacuation.move_slice(&mut self.items);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.with_usages().map(|(item, _)| item)
    }

    pub(super) fn with_usages(&self) -> impl Iterator<Item = (&T, &Usage)> {
        self.heads.iter().zip(&self.items).filter(|(head, _)| head.tag >= TAKEN).map(|(head, item)| (item, &head.usage))
    }

    /// The caller must not change the hashes of items.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.heads.iter().zip(&mut self.items).filter(|(head, _)| head.tag >= TAKEN).map(|(_, item)| item)
    }

    pub(super) fn into_items(self) -> impl Iterator<Item = (T, Usage)> {
        self.into_places().map(|(head, item)| (item, head.usage))
    }

    fn into_places(self) -> impl Iterator<Item = (Head, T)> {
        self.heads.into_iter().zip(self.items).filter(|(head, _)| head.tag >= TAKEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn hash(n: u64, spread: bool) -> u64 {
        if spread { n.wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23) } else { n % 5 }
    }

    #[test]
    fn the_table_behaves_like_a_map() {
        for (seed, spread) in
            [(1u64, true), (3, false), (2, true), (4, true)].into_iter().take(crate::cases::few_or_all(2, 4))
        {
            let (mut t, mut model, mut rng) = (Packed::default(), BTreeMap::new(), seed);
            let keys = if spread { 2000 } else { 60 };
            for step in 0..60_000u64 {
                rng ^= rng << 13;
                rng ^= rng >> 7;
                rng ^= rng << 17;
                let key = rng % keys;
                let index = t.find(hash(key, spread), |i: &(u64, u64)| i.0 == key);
                assert_eq!(index.map(|p| t.item(p).1), model.get(&key).copied());
                let remove = rng >> 32 & 7 < if step / 15_000 % 2 == 0 { 2 } else { 6 };
                match index {
                    Some(index) if remove => {
                        assert_eq!(Some(t.remove(index).1), model.remove(&key));
                        if t.len() < t.capacity() / 4 {
                            let len = t.len();
                            t = t.rebuilt(len * 2);
                        }
                    }
                    Some(index) => {
                        t.item_mut(index).1 = step;
                        model.insert(key, step);
                    }
                    None if remove => {}
                    None => {
                        if t.is_full() {
                            let len = t.len();
                            t = t.rebuilt(len + 1);
                        }
                        let index = t.insert(hash(key, spread), (key, step), Usage::default());
                        assert_eq!(*t.item(index), (key, step));
                        model.insert(key, step);
                    }
                }
                assert_eq!(t.len(), model.len());
                let count = |tag| t.heads.iter().filter(|head| head.tag == tag).count();
                assert_eq!((t.graves as usize, count(EMPTY) > 0 || t.places() == 0), (count(GRAVE), true));
            }
            let mut items: Vec<_> = t.iter().copied().collect();
            items.sort_unstable();
            assert!(items.iter().map(|i| (&i.0, &i.1)).eq(&model), "seed {seed}");
            assert_eq!(t.iter_mut().count(), model.len());
            assert_eq!(t.into_items().count(), model.len());
        }
    }

    #[test]
    fn tables_are_at_least_three_quarters_full() {
        assert_eq!((Packed::<u64>::default().capacity(), Packed::<u64>::default().is_full()), (0, true));
        assert_eq!(Packed::<u64>::default().find(7, |_| true), None);
        for items in 1..3000 {
            let places = places_for(items);
            assert!(most(places) >= items && places > most(places));
            assert!(places < 8 || (places - 2) * 10 <= items * 15, "{items} in {places}");
            // Sizes that the allocator serves without waste.
            let class = (places * 16).next_power_of_two() / 8;
            assert!(places < 16 || (places * 16).is_multiple_of(class), "{places}");
        }
        let t = (0..1000u64).fold(Packed::<u64>::default(), |mut t, n| {
            if t.is_full() {
                let len = t.len();
                t = t.rebuilt(len + 1);
            }
            t.insert(hash(n, true), n, Usage::default());
            t
        });
        assert!(t.places() <= 1280, "{}", t.places());
    }
}
