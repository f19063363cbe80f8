//! The congestion window of a flow's writes.
//!
//! A full leader refuses a write, and the flow must then repeat all later ones. Without a window, most of the link would
//! carry such copies, and a gateway that is further away than the others would hardly finish a write.

/// A flow with no more bytes in flight is not what fills the leader.
const LEAST_BYTES: usize = 64 * 1024;
/// A larger window ends.
const MOST_BYTES: usize = 64 * 1024 * 1024;
/// It grows by this part in each round trip.
const GROWTH_PARTS: usize = 16;

/// `None` until a refusal.
#[derive(Default)]
pub(super) struct Congestion(Option<usize>);

impl Congestion {
    /// The bytes that may be sent now. The last write may exceed them.
    #[inline]
    pub(super) fn room(&self, in_flight: impl FnOnce() -> usize) -> usize {
        self.0.map_or(usize::MAX, |window| window.saturating_sub(in_flight()))
    }

    pub(super) fn refused(&mut self, in_flight: usize) {
        if in_flight > LEAST_BYTES {
            self.0 = Some((in_flight / 2).max(LEAST_BYTES));
        }
    }

    #[inline]
    pub(super) fn finished(&mut self, bytes: usize) {
        self.0 = self.0.map(|window| window + bytes.div_ceil(GROWTH_PARTS)).filter(|window| *window < MOST_BYTES);
    }
}
