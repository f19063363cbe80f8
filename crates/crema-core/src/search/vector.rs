//! Distances between vectors. They have the same bits on all machines.

/// Floats are added in so many sums, whatever the width of the processor's registers.
const LANES: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// 1 less the inner product.
    InnerProduct,
    /// The same for vectors of length 1.
    Cosine,
}

impl Metric {
    pub(crate) const ALL: [Metric; 3] = [Metric::L2, Metric::InnerProduct, Metric::Cosine];
    pub(crate) const NAMES: [&str; 3] = ["L2", "IP", "COSINE"];

    /// Makes a vector ready for [`Metric::distance`]. `None` unless it has so many finite numbers.
    pub(crate) fn prepare(self, mut vector: Vec<f32>, dimensions: usize) -> Option<Vec<f32>> {
        let length = Some(length(&vector)).filter(|length| length.is_finite() && vector.len() == dimensions)?;
        if self == Metric::Cosine && length > 0.0 {
            let factor = length.recip();
            vector.iter_mut().for_each(|x| *x = (f64::from(*x) * factor) as f32);
        }
        Some(vector)
    }

    pub(crate) fn distance(self, a: &[f32], b: &[f32]) -> f64 {
        let distance = if self == Metric::L2 { sum(a, b, |a, b| (a - b) * (a - b)) } else { 1.0 - dot(a, b) };
        if distance.is_nan() { f64::INFINITY } else { distance.into() }
    }
}

/// Empty unless the bytes are whole floats.
pub(crate) fn from_bytes(bytes: &[u8]) -> Vec<f32> {
    let (floats, []) = bytes.as_chunks() else { return Vec::new() };
    floats.iter().copied().map(f32::from_le_bytes).collect()
}

pub(crate) fn dot(a: &[f32], b: &[f32]) -> f32 {
    sum(a, b, |a, b| a * b)
}

pub(crate) fn length(vector: &[f32]) -> f64 {
    sum(vector, vector, |x, _| f64::from(x) * f64::from(x)).sqrt()
}

#[inline(always)]
fn sum<T: Copy + Default + std::ops::AddAssign + std::iter::Sum>(
    a: &[f32],
    b: &[f32],
    term: impl Fn(f32, f32) -> T,
) -> T {
    let ((a, a_rest), (b, b_rest), mut lanes) = (a.as_chunks::<LANES>(), b.as_chunks::<LANES>(), [T::default(); LANES]);
    for (a, b) in a.iter().zip(b) {
        (0..LANES).for_each(|lane| lanes[lane] += term(a[lane], b[lane]));
    }
    lanes.into_iter().chain(a_rest.iter().zip(b_rest).map(|(a, b)| term(*a, *b))).sum()
}

/// Runs a loop with the widest instructions of this processor. The loop must be `#[inline(always)]`.
#[inline(always)]
pub(crate) fn vectorised<R>(run: impl FnOnce() -> R) -> R {
    #[cfg(feature = "search")]
    return pulp::Arch::new().dispatch(run);
    #[cfg(not(feature = "search"))]
    run()
}

/// Begins to load these items into the processor's cache, and does not wait for them.
#[inline(always)]
pub(crate) fn prefetch<T>(_items: &[T]) {
    #[cfg(feature = "search")]
    {
        const CACHE_LINE: usize = 64;
        (0.._items.len())
            .step_by(CACHE_LINE / size_of::<T>())
            .for_each(|at| prefetch_index::prefetch_index(_items, at));
    }
}
