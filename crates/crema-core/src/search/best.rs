//! Keeps the lowest items of many, in linear time.

pub(crate) struct Best<K, V> {
    wanted: usize,
    items: Vec<(K, V)>,
    /// Whether the item at `wanted` is known to be too high.
    has_limit: bool,
}

impl<K: Ord, V> Best<K, V> {
    pub(crate) fn new(wanted: usize) -> Self {
        Best { wanted, items: Vec::new(), has_limit: false }
    }

    /// An item from this key on is not needed.
    #[inline(always)]
    pub(crate) fn limit(&self) -> Option<&K> {
        self.has_limit.then(|| &self.items[self.wanted].0)
    }

    /// Shows the items that leave.
    pub(crate) fn push(&mut self, key: K, value: V, dropped: impl FnMut((K, V))) {
        self.items.push((key, value));
        if self.items.len() / 2 > self.wanted {
            self.cut(dropped);
        }
    }

    /// From now on, it wants only half of its present items, but no fewer than `least`.
    pub(crate) fn halve(&mut self, least: usize, dropped: impl FnMut((K, V))) {
        if self.items.len() / 2 >= least {
            self.wanted = self.wanted.min(self.items.len() / 2);
            self.cut(dropped);
        }
    }

    fn cut(&mut self, dropped: impl FnMut((K, V))) {
        self.items.select_nth_unstable_by(self.wanted, |a, b| a.0.cmp(&b.0));
        self.items.drain(self.wanted + 1..).for_each(dropped);
        self.has_limit = true;
    }

    /// Ascending.
    pub(crate) fn finish(mut self) -> Vec<(K, V)> {
        self.items.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        self.items.truncate(self.wanted);
        self.items
    }
}
