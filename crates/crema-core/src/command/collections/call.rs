//! One execution of a command on collections: its arguments, reply, work and failure.

use super::Output;
use crate::command::{Args, Refused, integer, parse_i64};
use crate::error::OpError;
use std::ops::Range;

/// The result of a handler. A handler that fails must not have changed anything.
pub(crate) type Done<T = ()> = Result<T, Failure>;

/// Replaces the reply that a handler has written so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Op(OpError),
    /// The text after `ERR`.
    Refused(Refused),
    /// A text that starts with its own code, such as `NOGROUP`.
    Coded(Vec<u8>),
    /// As [`crate::command::state::Unread::Undecided`].
    Undecided,
}

pub(crate) const SYNTAX: Failure = Failure::Refused(crate::command::SYNTAX);

impl From<OpError> for Failure {
    fn from(error: OpError) -> Failure {
        Failure::Op(error)
    }
}

impl<T: Into<Refused>> From<T> for Failure {
    fn from(text: T) -> Failure {
        Failure::Refused(text.into())
    }
}

/// What a handler gets beside the keys.
pub(crate) struct Call<'a> {
    /// The name is at position 0. Their number fits the command's row.
    pub(crate) args: Args<'a>,
    /// In lower case.
    pub(crate) name: &'static str,
    pub(crate) out: Output,
    pub(crate) work: Work,
    pub(super) seed: u64,
}

impl<'a> Call<'a> {
    /// Empty beyond the last argument.
    pub(crate) fn arg(&self, i: usize) -> &'a [u8] {
        self.args.get(i)
    }

    /// Whether an argument is this word, in any case.
    pub(crate) fn is(&self, i: usize, word: &str) -> bool {
        self.arg(i).eq_ignore_ascii_case(word.as_bytes())
    }

    pub(crate) fn integer(&self, i: usize) -> Done<i64> {
        Ok(integer(self.arg(i))?)
    }

    /// Fails with `error` if the argument is less than `least`, or is not an integer.
    pub(crate) fn at_least(&self, i: usize, least: usize, error: &'static str) -> Done<usize> {
        let number = parse_i64(self.arg(i)).and_then(|n| usize::try_from(n).ok());
        Ok(number.filter(|n| *n >= least).ok_or(error)?)
    }

    pub(crate) fn not_negative(&self, i: usize) -> Done<usize> {
        self.at_least(i, 0, "value is out of range, must be positive")
    }

    /// An integer whose sign chooses a direction, or allows repetitions.
    pub(crate) fn negatable(&self, i: usize) -> Done<i64> {
        let error = "value is out of range, value must between -9223372036854775807 and 9223372036854775807";
        Ok(Some(self.integer(i)?).filter(|n| *n != i64::MIN).ok_or(error)?)
    }

    /// Whether an argument is the second of two words.
    pub(crate) fn is_second(&self, i: usize, words: [&str; 2]) -> Done<bool> {
        Ok(words.iter().position(|word| self.is(i, word)).ok_or(SYNTAX)? == 1)
    }

    /// The timeout of a blocking command, from seconds to milliseconds; 0 for none.
    pub(crate) fn timeout_ms(&self, i: usize) -> Done<u64> {
        timeout_ms(self.arg(i))
    }

    /// `numkeys key… END [COUNT n]` from position `i` on, as in LMPOP and ZMPOP.
    pub(crate) fn multi_pop(&self, i: usize, ends: [&str; 2]) -> Done<MultiPop> {
        let end = self.at_least(i, 1, "numkeys should be greater than 0")?.saturating_add(i + 1);
        let from_back = self.is_second(end, ends)?;
        let has_count = self.is(end + 1, "count") && end + 2 < self.args.len();
        let count = if has_count { self.at_least(end + 2, 1, "count should be greater than 0")? } else { 1 };
        let is_all = self.args.len() == end + if has_count { 3 } else { 1 };
        if is_all { Ok(MultiPop { keys: i + 1..end, from_back, count }) } else { Err(SYNTAX) }
    }

    pub(crate) fn wrong_number_of_arguments(&self) -> Failure {
        format!("wrong number of arguments for '{}' command", self.name).into()
    }

    /// Equal on all replicas. The command's row must be [`super::Row::random`].
    pub(crate) fn random_below(&mut self, end: usize) -> usize {
        self.seed = xxhash_rust::xxh3::xxh3_64(&self.seed.to_le_bytes());
        ((u128::from(self.seed) * end as u128) >> 64) as usize
    }
}

/// See [`Call::timeout_ms`].
pub(super) fn timeout_ms(seconds: &[u8]) -> Done<u64> {
    let seconds = str::from_utf8(seconds).ok().and_then(|text| text.parse::<f64>().ok());
    let seconds = seconds.filter(|seconds| !seconds.is_nan()).ok_or("timeout is not a float or out of range")?;
    match (seconds * 1000.0).ceil() {
        ms if ms < 0.0 => Err("timeout is negative".into()),
        ms if ms >= i64::MAX as f64 => Err("timeout is out of range".into()),
        ms => Ok(ms as u64),
    }
}

/// See [`Call::multi_pop`].
pub(crate) struct MultiPop {
    /// Positions among the arguments.
    pub(crate) keys: Range<usize>,
    pub(crate) from_back: bool,
    pub(crate) count: usize,
}

pub(crate) fn unlimited_if_zero(limit: usize) -> usize {
    if limit == 0 { usize::MAX } else { limit }
}

/// The ranks from `first` to `last` among `len` elements. Negative numbers count from the end.
pub(crate) fn ranks(first: i64, last: i64, len: usize) -> Range<usize> {
    let from_start = |index: i64| if index < 0 { index + len as i64 } else { index };
    let end = from_start(last).saturating_add(1).clamp(0, len as i64);
    from_start(first).clamp(0, end) as usize..end as usize
}

/// Limits the time of a request, in units of about 16 ns. Nothing interrupts a request, and all replicas must agree
/// whether it is too long. So handlers count their work, before they change anything.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    used: usize,
    max: usize,
}

impl Work {
    pub(crate) const MAX: usize = crate::limits::MAX_WORK;
    pub(crate) const LOOKUP: usize = 16;
    pub(crate) const BYTES_PER_UNIT: usize = 16;

    pub(crate) fn new(max: usize) -> Work {
        Work { used: 0, max }
    }

    pub(crate) fn used(self) -> usize {
        self.used
    }

    pub(crate) fn left(self) -> usize {
        self.max.saturating_sub(self.used)
    }

    /// Counts work that is done already, even beyond the limit.
    pub(crate) fn add_done(&mut self, units: usize) {
        self.used = self.used.saturating_add(units);
    }

    /// Counts one item of a pass, of which so many bytes are compared or copied.
    #[inline]
    pub(crate) fn visit(&mut self, bytes: usize) -> Done {
        self.add(1 + bytes / Self::BYTES_PER_UNIT)
    }

    /// Counts searches or changes of single items. One for each argument is counted already.
    pub(crate) fn lookups(&mut self, count: usize) -> Done {
        self.add(count.saturating_mul(Self::LOOKUP))
    }

    /// A failure uses up the rest. Otherwise each command of a transaction could copy a large value, and then fail.
    #[inline]
    pub(crate) fn add(&mut self, units: usize) -> Done {
        let wanted = self.used.saturating_add(units);
        self.used = wanted.min(self.max);
        if wanted <= self.max { Ok(()) } else { Err(OpError::TooManyElements.into()) }
    }
}
