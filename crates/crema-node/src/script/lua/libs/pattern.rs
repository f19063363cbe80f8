//! A metered matcher for the patterns of Lua 5.1.
//!
//! A pattern becomes a list of steps. The matcher backtracks with a list of choices in place of recursion.
//! Every match runs all steps in order, so backtracking never has to restore a capture.

use std::ops::Range;

use mlua::{Result, Value};

use super::call::{BYTES_PER_INSTRUCTION, Call, fail, until_nul};

const MAX_CAPTURES: usize = 32;
/// Also limits the choices, because each step has at most one.
const MAX_STEPS: usize = 100_000;

type Parsed<T> = std::result::Result<T, &'static str>;

pub(super) struct Matcher<'a> {
    call: &'a Call<'a>,
    subject: &'a [u8],
    anchored: bool,
    steps: Vec<Step<'a>>,
    captures: Vec<Capture>,
    /// A step, and the other offsets at which it can end.
    choices: Vec<(usize, Range<usize>)>,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Greedy {
        class: Class<'a>,
        min: usize,
        max: usize,
    },
    Lazy(Class<'a>),
    Open(usize),
    Close(usize),
    BackReference(usize),
    Balanced(u8, u8),
    Frontier(Class<'a>),
    End,
    /// Lua reports a mistake in a pattern only when a match reaches it.
    Invalid(&'static str),
}

struct Capture {
    kind: CaptureKind,
    range: Range<usize>,
}

#[derive(PartialEq)]
enum CaptureKind {
    Text,
    Position,
    Unfinished,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(call: &'a Call<'a>, subject: &'a [u8], pattern: &'a [u8]) -> Result<Self> {
        call.charge(pattern.len())?;
        let anchored = pattern.starts_with(b"^");
        let mut rest = until_nul(&pattern[usize::from(anchored)..]);
        let (mut steps, mut captures) = (Vec::new(), Vec::new());
        while !rest.is_empty() {
            let parsed =
                if steps.len() < MAX_STEPS { parse_step(rest, &mut captures) } else { Err("pattern too complex") };
            let (step, length) = parsed.unwrap_or_else(|message| (Step::Invalid(message), rest.len()));
            steps.push(step);
            rest = &rest[length..];
        }
        Ok(Self { call, subject, anchored, steps, captures, choices: Vec::new() })
    }

    /// Finds the first match that starts at `from` or later.
    pub(super) fn search(&mut self, from: usize) -> Result<Option<Range<usize>>> {
        for start in from..=self.subject.len() {
            if let Some(end) = self.match_at(start)? {
                return Ok(Some(start..end));
            }
            if self.anchored {
                break;
            }
        }
        Ok(None)
    }

    pub(super) fn capture_count(&self) -> usize {
        self.captures.len()
    }

    /// Returns a capture of the last match. Without captures in the pattern, the whole match is capture 0.
    pub(super) fn capture(&self, index: usize, whole: &Range<usize>) -> Result<Value> {
        match self.captures.get(index) {
            Some(Capture { kind: CaptureKind::Text, range }) => self.call.new_string(&self.subject[range.clone()]),
            Some(Capture { kind: CaptureKind::Position, range }) => Ok(Value::Integer(range.start as i64 + 1)),
            Some(_) => fail("unfinished capture"),
            None if index == 0 => self.call.new_string(&self.subject[whole.clone()]),
            None => fail("invalid capture index"),
        }
    }

    fn match_at(&mut self, start: usize) -> Result<Option<usize>> {
        self.choices.clear();
        let (mut index, mut offset) = (0, start);
        while index < self.steps.len() {
            self.call.charge(1)?;
            let next = match self.run_step(index, offset)? {
                Some(length) => Some((index + 1, offset + length)),
                None => self.backtrack()?,
            };
            let Some(next) = next else { return Ok(None) };
            (index, offset) = next;
        }
        Ok(Some(offset))
    }

    /// Returns the number of bytes that the step matches.
    fn run_step(&mut self, index: usize, offset: usize) -> Result<Option<usize>> {
        let (before, rest) = self.subject.split_at(offset);
        match self.steps[index] {
            Step::Greedy { class, min, max } => {
                let mut length = 0;
                while length < max.min(rest.len()) && class.contains(self.call, rest[length])? {
                    length += 1;
                }
                if length > min {
                    self.choices.push((index, offset + min..offset + length));
                }
                return Ok((length >= min).then_some(length));
            }
            Step::Lazy(_) => self.choices.push((index, offset + 1..self.subject.len() + 1)),
            Step::Open(capture) => self.captures[capture].range.start = offset,
            Step::Close(capture) => self.captures[capture].range.end = offset,
            Step::BackReference(capture) => {
                let Capture { kind: CaptureKind::Text, range } = &self.captures[capture] else { return Ok(None) };
                self.call.charge(range.len() / BYTES_PER_INSTRUCTION)?;
                return Ok(rest.starts_with(&self.subject[range.clone()]).then_some(range.len()));
            }
            Step::Balanced(open, close) => return self.balanced_length(rest, open, close),
            Step::Frontier(class) => {
                let contains = |byte: Option<&u8>| class.contains(self.call, *byte.unwrap_or(&0));
                return Ok((!contains(before.last())? && contains(rest.first())?).then_some(0));
            }
            Step::End => return Ok(rest.is_empty().then_some(0)),
            Step::Invalid(message) => return fail(message),
        }
        Ok(Some(0))
    }

    /// Returns the step and the offset to continue with.
    fn backtrack(&mut self) -> Result<Option<(usize, usize)>> {
        while let Some((index, ends)) = self.choices.last_mut() {
            let end = match self.steps[*index] {
                Step::Lazy(class) => match ends.next() {
                    Some(end) if class.contains(self.call, self.subject[end - 1])? => Some(end),
                    _ => None,
                },
                _ => ends.next_back(),
            };
            if let Some(end) = end {
                return Ok(Some((*index + 1, end)));
            }
            self.choices.pop();
        }
        Ok(None)
    }

    fn balanced_length(&self, text: &[u8], open: u8, close: u8) -> Result<Option<usize>> {
        let Some(inner) = text.strip_prefix(&[open]) else { return Ok(None) };
        let mut depth = 1;
        for (index, &byte) in inner.iter().enumerate() {
            self.call.charge(1)?;
            depth += if byte == close { -1 } else { i64::from(byte == open) };
            if depth == 0 {
                return Ok(Some(index + 2));
            }
        }
        Ok(None)
    }
}

/// Returns the first step of `pattern` and its length.
fn parse_step<'a>(pattern: &'a [u8], captures: &mut Vec<Capture>) -> Parsed<(Step<'a>, usize)> {
    match *pattern {
        [b'(', ..] if captures.len() == MAX_CAPTURES => Err("too many captures"),
        [b'(', ..] => {
            let (kind, length) =
                if pattern.starts_with(b"()") { (CaptureKind::Position, 2) } else { (CaptureKind::Unfinished, 1) };
            captures.push(Capture { kind, range: 0..0 });
            Ok((Step::Open(captures.len() - 1), length))
        }
        [b')', ..] => {
            let innermost = captures.iter().rposition(|capture| capture.kind == CaptureKind::Unfinished);
            let index = innermost.ok_or("invalid pattern capture")?;
            captures[index].kind = CaptureKind::Text;
            Ok((Step::Close(index), 1))
        }
        [b'$'] => Ok((Step::End, 1)),
        [b'%', b'b', open, close, ..] => Ok((Step::Balanced(open, close), 4)),
        [b'%', b'b', ..] => Err("unbalanced pattern"),
        [b'%', b'f', b'[', ..] => Class::parse(&pattern[2..]).map(|(set, length)| (Step::Frontier(set), 2 + length)),
        [b'%', b'f', ..] => Err("missing '[' after '%f' in pattern"),
        [b'%', digit @ b'0'..=b'9', ..] => {
            let index = usize::from(digit.wrapping_sub(b'1'));
            let finished = captures.get(index).is_some_and(|capture| capture.kind != CaptureKind::Unfinished);
            if finished { Ok((Step::BackReference(index), 2)) } else { Err("invalid capture index") }
        }
        _ => Class::parse(pattern).map(|(class, length)| match pattern.get(length) {
            Some(b'?') => (Step::Greedy { class, min: 0, max: 1 }, length + 1),
            Some(b'*') => (Step::Greedy { class, min: 0, max: usize::MAX }, length + 1),
            Some(b'+') => (Step::Greedy { class, min: 1, max: usize::MAX }, length + 1),
            Some(b'-') => (Step::Lazy(class), length + 1),
            _ => (Step::Greedy { class, min: 1, max: 1 }, length),
        }),
    }
}

/// The part of a pattern that matches one byte.
#[derive(Clone, Copy)]
enum Class<'a> {
    Any,
    Byte(u8),
    Escape(u8),
    Set { members: &'a [u8], negated: bool },
}

impl<'a> Class<'a> {
    fn parse(pattern: &'a [u8]) -> Parsed<(Self, usize)> {
        match *pattern {
            [b'.', ..] => Ok((Self::Any, 1)),
            [b'%', letter, ..] => Ok((Self::Escape(letter), 2)),
            [b'%'] | [] => Err("malformed pattern (ends with '%')"),
            [b'[', ..] => {
                let negated = pattern.starts_with(b"[^");
                let start = 1 + usize::from(negated);
                let mut end = start;
                loop {
                    end += match pattern.get(end).ok_or("malformed pattern (missing ']')")? {
                        b']' if end > start => {
                            return Ok((Self::Set { members: &pattern[start..end], negated }, end + 1));
                        }
                        b'%' => 2,
                        _ => 1,
                    };
                }
            }
            [byte, ..] => Ok((Self::Byte(byte), 1)),
        }
    }

    fn contains(self, call: &Call<'_>, byte: u8) -> Result<bool> {
        let (found, cost) = match self {
            Self::Any => (true, 1),
            Self::Byte(expected) => (byte == expected, 1),
            Self::Escape(letter) => (escape_contains(letter, byte), 1),
            Self::Set { members, negated } => (set_contains(members, byte) != negated, 1 + members.len() / 4),
        };
        call.charge(cost)?;
        Ok(found)
    }
}

fn set_contains(mut members: &[u8], byte: u8) -> bool {
    let mut found = false;
    while !found {
        (found, members) = match members {
            [] => break,
            [b'%', letter, rest @ ..] => (escape_contains(*letter, byte), rest),
            // In `[a-%%]` the range takes the first `%`. Lua then applies the second one to the bracket.
            [b'%'] => return byte == b']',
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
    }
    found
}

fn escape_contains(letter: u8, byte: u8) -> bool {
    let found = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    found != letter.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::super::testing::{STOPPED, check};

    #[test]
    fn patterns_match_as_in_lua() {
        check(&[
            ("('key = 12'):match('^(%a+)%s*=%s?()(%d+)$')", "key 7 12"),
            ("('<a><b>'):match('<(.*)>'), ('<a><b>'):match('<(.-)>')", "a><b a"),
            ("('x]b-1y'):match('[]a-c%d-]+'), ('ab:c'):match('[^:]+$')", "]b-1 c"),
            ("('f(a(b))c)'):match('%b()'), ('ab b'):find('%f[%w]b')", "(a(b)) 4 4"),
            ("('xabab'):match('(.+)%1'), ('aa'):match('()%1')", "ab nil"),
        ]);
    }

    #[test]
    fn a_mistake_is_an_error_when_the_match_reaches_it() {
        check(&[
            ("('b'):match('a[')", "nil"),
            ("('a'):match('a[')", "error: malformed pattern (missing ']')"),
            ("('a'):match('(a')", "error: unfinished capture"),
            ("('a'):match('(a%1)')", "error: invalid capture index"),
            ("('a'):match(('()'):rep(33))", "error: too many captures"),
        ]);
    }

    #[test]
    fn expensive_patterns_are_stopped() {
        check(&[
            ("('a'):rep(50):match(('a*'):rep(50) .. 'b')", STOPPED),
            ("('a'):rep(50):match(('.-'):rep(50) .. 'b')", STOPPED),
            ("('('):rep(1e6):match('%b()')", STOPPED),
            ("('a'):rep(1e5):match('[' .. ('b'):rep(1e5) .. ']')", STOPPED),
            ("('a'):rep(5e5):match(('a?'):rep(5e5))", "error: pattern too complex"),
        ]);
    }
}
