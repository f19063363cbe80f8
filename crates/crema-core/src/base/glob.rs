//! Glob patterns of `SCAN MATCH`, on bytes.
//!
//! `*` matches any bytes, `?` one byte, `[abc]` or `[a-z]` one of a class, `[^a]` one outside of it, `\x` the byte `x`.
//! As in Redis, an unclosed class ends with the pattern, and a range may run downwards.
//!
//! Stars divide a pattern into sections, whose items take one byte each. The first section must begin the text, and
//! the last one must end it. Each other one takes its first place. So only those need a search.

/// Longest pattern in bytes. It limits the time of a comparison, which grows with pattern times key length.
pub const MAX_PATTERN_BYTES: usize = 1024;

/// Whether the whole of `text` matches `pattern`. Total: any bytes are a pattern.
///
/// ```
/// use crema_core::glob::glob_match;
/// assert!(glob_match(b"user:[0-9]*", b"user:42"));
/// assert!(!glob_match(b"user:?", b"user:42"));
/// ```
pub fn glob_match(pattern: &[u8], text: &[u8]) -> bool {
    let rest = |(pattern, mut text): (&[u8], &[u8])| {
        let Some(sections) = pattern.strip_prefix(b"*") else { return text.is_empty().then_some(()) };
        for section in Section::all(sections) {
            text = &text[section.find(text)? + section.items..];
        }
        Some(())
    };
    match_start(pattern, text).and_then(rest).is_some()
}

/// The most steps of [`glob_match`] for each byte of the text.
pub fn steps_per_byte(pattern: &[u8]) -> usize {
    let searched = Section::all(pattern).skip(1).filter(|section| !section.is_last && section.items > 0);
    searched.map(|section| if section.is_literal { 1 } else { section.bytes.len() }).sum()
}

/// A part of a pattern without stars.
struct Section<'p> {
    bytes: &'p [u8],
    items: usize,
    is_literal: bool,
    is_last: bool,
}

impl<'p> Section<'p> {
    fn all(pattern: &'p [u8]) -> impl Iterator<Item = Section<'p>> {
        let mut rest = Some(pattern);
        std::iter::from_fn(move || {
            let (pattern, mut len, mut items, mut is_literal) = (rest?, 0, 0, true);
            while let Some(first) = pattern.get(len).filter(|first| **first != b'*') {
                is_literal &= !b"?[\\".contains(first);
                (len, items) = (len + match_one(&pattern[len..], 0).0, items + 1);
            }
            rest = pattern.get(len + 1..);
            Some(Section { bytes: &pattern[..len], items, is_literal, is_last: rest.is_none() })
        })
    }

    fn find(&self, text: &[u8]) -> Option<usize> {
        let latest = text.len().checked_sub(self.items)?;
        if self.is_literal && !self.is_last && self.items > 0 {
            return memchr::memmem::find(text, self.bytes);
        }
        (if self.is_last { latest } else { 0 }..=latest).find(|at| match_start(self.bytes, &text[*at..]).is_some())
    }
}

/// Matches the items before the first star. Returns the rest of both.
fn match_start<'p, 't>(mut pattern: &'p [u8], mut text: &'t [u8]) -> Option<(&'p [u8], &'t [u8])> {
    while pattern.first().is_some_and(|first| *first != b'*') {
        let (byte, rest) = text.split_first()?;
        let (len, true) = match_one(pattern, *byte) else { return None };
        (pattern, text) = (&pattern[len..], rest);
    }
    Some((pattern, text))
}

/// The length of the pattern's first item, which is no star, and whether it matches.
fn match_one(pattern: &[u8], byte: u8) -> (usize, bool) {
    match *pattern {
        [] => (0, false),
        [b'?', ..] => (1, true),
        [b'[', ..] => match_class(pattern, byte),
        [b'\\', literal, ..] => (2, literal == byte),
        [literal, ..] => (1, literal == byte),
    }
}

/// As [`match_one`], for a class.
fn match_class(pattern: &[u8], byte: u8) -> (usize, bool) {
    let negated = pattern.get(1) == Some(&b'^');
    let mut at = if negated { 2 } else { 1 };
    let mut hit = false;
    loop {
        at += match *pattern.get(at..).unwrap_or_default() {
            [] => break,
            [b'\\', literal, ..] => {
                hit |= literal == byte;
                2
            }
            [b']', ..] => {
                at += 1;
                break;
            }
            [from, b'-', to, ..] => {
                hit |= (from.min(to)..=from.max(to)).contains(&byte);
                3
            }
            [literal, ..] => {
                hit |= literal == byte;
                1
            }
        };
    }
    (at, hit != negated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_as_redis_reads_them() {
        for (pattern, yes, no) in [
            ("*", vec!["", "a", "abc"], vec![]),
            ("", vec![""], vec!["a"]),
            ("?", vec!["a", "*"], vec!["", "ab"]),
            ("a*", vec!["a", "ab", "abc"], vec!["", "ba"]),
            ("*c", vec!["c", "abc", "cc"], vec!["cb", ""]),
            ("a*b*c", vec!["abc", "aXbYc", "abbcc", "abcbc"], vec!["ab", "acb"]),
            ("a**c", vec!["ac", "abc"], vec!["ab"]),
            ("h[ae]llo", vec!["hello", "hallo"], vec!["hillo", "hllo"]),
            ("h[^e]llo", vec!["hallo", "h^llo"], vec!["hello", "hllo"]),
            ("h[a-b]llo", vec!["hallo", "hbllo"], vec!["hcllo"]),
            ("h[b-a]llo", vec!["hallo", "hbllo"], vec!["hcllo"]),
            (r"\*", vec!["*"], vec!["a", r"\*"]),
            (r"a\?b", vec!["a?b"], vec!["axb"]),
            (r"[\]]", vec!["]"], vec![r"\", "a"]),
            (r"[\-a]", vec!["-", "a"], vec!["b"]),
            ("[abc", vec!["a", "c"], vec!["d", "[abc"]),
            ("[", vec![], vec!["[", "a"]),
            ("[^", vec!["a", "["], vec!["", "ab"]),
            ("[]a", vec![], vec!["a", "]a"]),
            ("[a-]", vec!["a", "]", "^"], vec!["-", "b"]),
            (r"\", vec![r"\"], vec!["", "a"]),
            ("user:*:[0-9]?", vec!["user::12", "user:x:y:9z"], vec!["user:x:a1"]),
        ] {
            for text in yes {
                assert!(glob_match(pattern.as_bytes(), text.as_bytes()), "{pattern} should match {text:?}");
            }
            for text in no {
                assert!(!glob_match(pattern.as_bytes(), text.as_bytes()), "{pattern} should not match {text:?}");
            }
        }
    }

    #[test]
    fn bytes_above_ascii_are_bytes() {
        assert!(glob_match(b"?\xff[\x80-\x90]", b"\x00\xff\x85"));
        assert!(!glob_match(b"[\x80-\x90]", b"\x7f"));
    }

    fn slow(p: &[u8], t: &[u8]) -> bool {
        match (p, t) {
            ([b'*', rest @ ..], _) => slow(rest, t) || (!t.is_empty() && slow(p, &t[1..])),
            ([], _) => t.is_empty(),
            (_, []) => false,
            _ => matches!(match_one(p, t[0]), (n, true) if slow(&p[n..], &t[1..])),
        }
    }

    proptest::proptest! {
        #[test]
        fn agrees_with_the_recursive_definition(p in r"[ab*?\[\]^\\-]{0,10}", t in "[ab^-]{0,8}") {
            assert_eq!(glob_match(p.as_bytes(), t.as_bytes()), slow(p.as_bytes(), t.as_bytes()));
        }
    }

    #[test]
    fn only_sections_between_stars_cost_steps() {
        let patterns = ["a", "tenant:1:*:events", "*a?", "a**", "*abc*", "*a*bc*d", "*a?c*", r"a\*b*c", "*[*]*"];
        assert_eq!(patterns.map(|pattern| steps_per_byte(pattern.as_bytes())), [0, 0, 0, 0, 1, 2, 3, 0, 3]);
    }

    #[test]
    fn a_hostile_pattern_ends() {
        // Takes exponential time if a matcher returns to every star.
        let pattern = b"*a".repeat(500);
        assert!(!glob_match(&pattern, &[b"a".repeat(400), b"b".to_vec()].concat()));
    }
}
