//! Tells from its source whether a script can use the reply of PUBLISH.
//!
//! That reply costs a round trip to all nodes, while the shard waits. Most scripts drop it, and Lua does not tell a
//! function whether its result is used.

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    Word(&'a [u8]),
    Text(&'a [u8]),
    Sign(u8),
}
use Token::*;

/// An expression follows these words.
const BEFORE_VALUES: [&[u8]; 9] = [b"return", b"and", b"or", b"not", b"if", b"elseif", b"while", b"until", b"in"];

/// False only if the script cannot use the count.
pub(super) fn may_use_count(source: &[u8]) -> bool {
    let tokens = tokens(source);
    (0..tokens.len()).any(|at| match tokens[at] {
        // The table gets another name.
        Word(b"redis" | b"server") => tokens.get(at + 1) != Some(&Sign(b'.')),
        Word(name) if name.ends_with(b"call") => is_used(before_name(&tokens[..at]), &tokens[at + 1..]),
        _ => false,
    })
}

/// Without the tables in `a.b.name`.
fn before_name<'t, 'a>(mut before: &'t [Token<'a>]) -> &'t [Token<'a>] {
    while let [rest @ .., Word(_), Sign(b'.')] = before {
        before = rest;
    }
    before
}

/// For a name such as `redis.call` or `rcall`.
fn is_used(before: &[Token<'_>], after: &[Token<'_>]) -> bool {
    let is_statement = match before.last() {
        None | Some(Text(_) | Sign(b';' | b')' | b']' | b'}')) => true,
        Some(Word(word)) => !BEFORE_VALUES.contains(word),
        Some(Sign(_)) => false,
    };
    match (before, after) {
        (_, [Sign(b'('), ..]) if is_statement => false,
        (_, [Sign(b'('), Text(command), Sign(b',' | b')'), ..]) => {
            command.to_ascii_lowercase().ends_with(b"publish") || command.contains(&b'\\')
        }
        // Both sides of `local rcall = redis.call`.
        (_, [Sign(b'='), ..]) => false,
        ([.., Word(alias), Sign(b'=')], _) if after.first() != Some(&Sign(b'(')) => !alias.ends_with(b"call"),
        _ => true,
    }
}

fn tokens(mut rest: &[u8]) -> Vec<Token<'_>> {
    let is_of_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let mut tokens = Vec::new();
    while let Some(first) = rest.first() {
        let (token, len) = match (rest, long_text(rest)) {
            ([b'-', b'-', comment @ ..], _) => {
                let line = || comment.iter().take_while(|byte| !matches!(byte, b'\n' | b'\r')).count();
                (None, 2 + long_text(comment).map_or_else(line, |(_, len)| len))
            }
            (_, Some((text, len))) => (Some(Text(text)), len),
            ([quote @ (b'"' | b'\''), text @ ..], _) => {
                let mut len = 0;
                while let Some(byte) = text.get(len).filter(|byte| *byte != quote) {
                    len += 1 + usize::from(*byte == b'\\');
                }
                (text.get(..len).map(Text), len + 2)
            }
            _ if is_of_word(first) => {
                let len = rest.iter().take_while(|byte| is_of_word(byte)).count();
                (Some(Word(&rest[..len])), len)
            }
            _ => ((!first.is_ascii_whitespace()).then_some(Sign(*first)), 1),
        };
        tokens.extend(token);
        rest = rest.get(len..).unwrap_or_default();
    }
    tokens
}

/// The content and the whole length of `[[…]]` or `[==[…]==]`.
fn long_text(source: &[u8]) -> Option<(&[u8], usize)> {
    let level = source.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let text = source[1 + level..].strip_prefix(b"[")?;
    let end = [&b"]"[..], &source[1..=level], b"]"].concat();
    let len = text.windows(end.len()).position(|window| window == end).unwrap_or(text.len());
    Some((&text[..len], len + 2 * end.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_can_use_the_count_gets_it() {
        for source in [
            "return redis.call('publish', KEYS[1], 'x')",
            "local n = -- the count\n redis.pcall(\"SPUBLISH\", 'a', 'b')",
            "if redis.call(ARGV[1], 'a', 'b') > 0 then return 1 end",
            "local rcall = redis.call return {rcall([[publish]], 'a', 'b')}",
            "local send = redis.call return send('publish', 'a', 'b')",
            "return select(2, pcall(redis.call, 'publish', 'a', 'b'))",
            "local r = redis return r['call']('publish', 'a', 'b')",
            "return redis.call('pub' .. 'lish', 'a', 'b')",
            "return redis.call('\\112ublish', 'a', 'b')",
        ] {
            assert!(may_use_count(source.as_bytes()), "{source}");
        }
    }

    #[test]
    fn a_script_that_drops_the_count_does_not_wait_for_it() {
        for source in [
            "redis.call('publish', KEYS[1], 'x') return redis.call('get', KEYS[1])",
            "local n = redis.call('hincrby', KEYS[1], 'a', -1); if n == 0 then redis.call(ARGV[4], KEYS[2], 0); end",
            "local rcall = redis.call\nlocal id = rcall(\"INCR\", KEYS[1])\nrcall(\"PUBLISH\", KEYS[2], id)",
            "-- return redis.call('publish')\n--[==[ x = redis ]==] local text = 'redis \\' call'",
        ] {
            assert!(!may_use_count(source.as_bytes()), "{source}");
        }
    }
}
