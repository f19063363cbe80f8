//! Keys and other bytes of clients as text for people.

use std::fmt::Write;

/// Invisible, or able to reorder the text around it.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
}

/// The length of the first `most` bytes, without a character that is cut off.
pub(crate) fn end_of_characters(bytes: &[u8], most: usize) -> usize {
    let is_inside_char = |end: &usize| bytes.get(*end).is_some_and(|byte| byte & 0xc0 == 0x80);
    let end = bytes.len().min(most);
    (0..=end).rev().take(4).find(|end| !is_inside_char(end)).unwrap_or(end)
}

/// Up to `most` bytes. UTF-8 stays as it is, and other bytes become `\xNN`.
pub(crate) fn readable(bytes: &[u8], most: usize) -> String {
    let (end, mut text) = (end_of_characters(bytes, most), String::new());
    let escape = |text: &mut String, bytes: &[u8]| bytes.iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    for chunk in bytes[..end].utf8_chunks() {
        for (at, c) in chunk.valid().char_indices() {
            let rest = &chunk.valid().as_bytes()[at..];
            if is_hidden(c) || rest.starts_with(b"\\x") {
                escape(&mut text, &rest[..c.len_utf8()])
            } else {
                text.push(c)
            }
        }
        escape(&mut text, chunk.invalid());
    }
    if end < bytes.len() { format!("{text}... ({} more bytes)", bytes.len() - end) } else { text }
}

/// The reverse of [`readable`].
pub(crate) fn bytes_of(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let first = parts.next().unwrap_or_default().as_bytes().to_vec();
    let unescape = |part: &str| match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
        Some(byte) => [&[byte], &part.as_bytes()[2..]].concat(),
        None => [b"\\x", part.as_bytes()].concat(),
    };
    first.into_iter().chain(parts.flat_map(unescape)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_and_all_else_is_escaped_reversibly() {
        for (bytes, text) in [
            ("café \"日本\" App\\User".as_bytes(), r#"café "日本" App\User"#),
            ("a\n\x1b[2J\u{202e}".as_bytes(), r"a\x0a\x1b[2J\xe2\x80\xae"),
            (b"\\\xff\\x41\xc3", r"\\xff\x5cx41\xc3"),
        ] {
            assert_eq!((readable(bytes, 99).as_str(), &bytes_of(text)[..]), (text, bytes));
        }
        assert_eq!(readable("café".as_bytes(), 4), "caf... (2 more bytes)");
        assert_eq!(bytes_of(r"a\xyz\x"), br"a\xyz\x");
    }
}
