//! Splits a line of a file of requests into words.

/// | Form | Words |
/// |---|---|
/// | `'a b'` | one word with blanks; `\n` is a line end |
/// | `{3:a,b#}` | `a b1 a b2 a b3` |
/// | `<3:ab>` | `ababab` |
pub(super) fn split(line: &str) -> Vec<String> {
    let part = |(i, part): (usize, &str)| match i % 2 {
        0 => part.split_whitespace().flat_map(expand).collect(),
        _ => vec![part.replace("\\n", "\n")],
    };
    line.split('\'').enumerate().flat_map(part).collect()
}

fn expand(word: &str) -> Vec<String> {
    let counted = |open: char, close: char| {
        let (count, text) = word.strip_prefix(open)?.strip_suffix(close)?.split_once(':')?;
        Some((count.parse::<usize>().ok()?, text))
    };
    if let Some((count, words)) = counted('{', '}') {
        let numbered = |i: usize| words.split(',').flat_map(move |word| expand(&word.replace('#', &i.to_string())));
        return (1..=count).flat_map(numbered).collect();
    }
    vec![counted('<', '>').map_or(word.to_owned(), |(count, text)| text.repeat(count))]
}

#[test]
fn quotes_join_words_and_counts_repeat_them() {
    assert_eq!(split(r"a 'b c\n' '' {2:d,<2:e#>} >"), ["a", "b c\n", "", "d", "e1e1", "d", "e2e2", ">"]);
}
