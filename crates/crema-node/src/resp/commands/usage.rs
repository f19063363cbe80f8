//! The arguments of each command, for COMMAND DOCS. `usage.txt` has a line for each, with the syntax that Redis 8.8 reports.
//!
//! | Written | Means |
//! |---|---|
//! | `NX`, `'*'` | this word |
//! | `value`, `count:int`, `source:key1` | a value, its type, and the number of a key's specification |
//! | `EX=…` | this word, and then the argument |
//! | `(a b)`, `(a \| b)` | all of them, or one of them |
//! | `[…]` | optional |
//! | `a...`, `GET=a+` | repeated, without or with its word |

use bytes::BytesMut;
use crema_core::resp::encode::{self, Proto};

const USAGE: &str = include_str!("usage.txt");
const TYPES: [(&str, &str); 5] =
    [("key", "key"), ("int", "integer"), ("float", "double"), ("time", "unix-time"), ("pattern", "pattern")];

/// An argument, or a group of them.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Argument {
    name: String,
    kind: &'static str,
    word: Option<&'static str>,
    key_spec: Option<i64>,
    flags: Vec<&'static str>,
    parts: Vec<Argument>,
}

/// Empty for a command without arguments.
pub(super) fn arguments_of(command: &str) -> Vec<Argument> {
    let line = USAGE.lines().find_map(|line| line.strip_prefix(command)?.strip_prefix(' '));
    line.map_or_else(Vec::new, |line| Parser(line).group().parts)
}

pub(super) fn write(out: &mut BytesMut, proto: Proto, arguments: &[Argument]) {
    encode::array(out, arguments.len());
    for Argument { name, kind, word, key_spec, flags, parts } in arguments {
        let shown = Some(&name[..]).filter(|_| parts.is_empty());
        let texts = [("name", Some(&name[..])), ("type", Some(*kind)), ("display_text", shown), ("token", *word)];
        let texts = Vec::from_iter(texts.into_iter().filter_map(|(field, text)| Some([field, text?])));
        let others = [key_spec.is_some(), !flags.is_empty(), !parts.is_empty()];
        encode::map(out, proto, texts.len() + others.into_iter().filter(|is_there| *is_there).count());
        texts.as_flattened().iter().for_each(|text| encode::bulk(out, text.as_bytes()));
        if let Some(number) = key_spec {
            encode::bulk(out, b"key_spec_index");
            encode::int(out, *number);
        }
        if !flags.is_empty() {
            encode::bulk(out, b"flags");
            encode::set(out, proto, flags.len());
            flags.iter().for_each(|flag| encode::simple(out, flag));
        }
        if !parts.is_empty() {
            encode::bulk(out, b"arguments");
            write(out, proto, parts);
        }
    }
}

/// The rest of a line.
struct Parser(&'static str);

impl Parser {
    fn takes(&mut self, text: &str) -> bool {
        self.0.strip_prefix(text).map(|rest| self.0 = rest).is_some()
    }

    /// Up to its closing bracket, or to the end of the line.
    fn group(&mut self) -> Argument {
        let mut group = Argument { kind: "block", parts: vec![self.argument()], ..Argument::default() };
        while self.takes(" ") {
            if self.takes("| ") {
                group.kind = "oneof";
            }
            group.parts.push(self.argument());
        }
        _ = self.takes(")") || self.takes("]");
        group.name = format!("{}-{}", group.parts[0].name, group.kind);
        group
    }

    fn argument(&mut self) -> Argument {
        if self.takes("[") {
            let mut group = self.group();
            let mut optional = if group.parts.len() == 1 { group.parts.remove(0) } else { group };
            optional.flags.insert(0, "optional");
            return optional;
        }
        let mut argument = match self.word() {
            Some(word) if self.takes("=") => Argument { word: Some(word), ..self.value() },
            Some(word) => {
                Argument { name: word.to_lowercase(), kind: "pure-token", word: Some(word), ..Argument::default() }
            }
            None => self.value(),
        };
        if self.takes("+") {
            argument.flags = vec!["multiple", "multiple_token"];
        } else if self.takes("...") {
            argument.flags = vec!["multiple"];
        }
        argument
    }

    fn word(&mut self) -> Option<&'static str> {
        if !self.takes("'") {
            return self.0.starts_with(char::is_uppercase).then(|| self.name());
        }
        let word;
        (word, self.0) = self.0.split_once('\'')?;
        Some(word)
    }

    fn name(&mut self) -> &'static str {
        let name;
        (name, self.0) = self.0.split_at(self.0.find([' ', '=', '.', '+', ')', ']']).unwrap_or(self.0.len()));
        name
    }

    fn value(&mut self) -> Argument {
        if self.takes("(") {
            return self.group();
        }
        let whole = self.name();
        let (name, suffix) = whole.rsplit_once(':').unwrap_or((whole, ""));
        let short = suffix.trim_end_matches(|c: char| c.is_ascii_digit());
        let known = TYPES.iter().find(|(known, _)| *known == short);
        let (name, kind) = known.map_or((whole, "string"), |(_, kind)| (name, *kind));
        let key_spec = suffix[short.len()..].parse().ok().or((kind == "key").then_some(0));
        Argument { name: name.to_owned(), kind, key_spec, ..Argument::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::command::table;

    #[test]
    fn each_line_is_read_to_its_end_and_names_a_command() {
        for (name, usage) in USAGE.lines().filter_map(|line| line.split_once(' ')) {
            let mut parser = Parser(usage);
            parser.group();
            assert!(parser.0.is_empty() && table::named(name.as_bytes()).is_some(), "{name}: {}", parser.0);
        }
    }

    #[test]
    fn an_optional_choice_has_its_words_and_values() {
        let [key, value, condition, _, lifetime] = &arguments_of("set")[..] else { panic!("five arguments") };
        assert_eq!([key, value].map(|it| (it.kind, it.key_spec)), [("key", Some(0)), ("string", None)]);
        assert_eq!((condition.kind, &condition.flags[..]), ("oneof", &["optional"][..]));
        let seconds = Argument { name: "seconds".into(), kind: "integer", word: Some("EX"), ..Argument::default() };
        assert_eq!(lifetime.parts[0], seconds);
    }
}
