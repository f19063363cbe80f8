//! Parses the shebang line of a script (`#!lua flags=no-writes`) or a library (`#!lua name=locks`).

pub(super) const INVALID_NAME: &str =
    "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// What a script or function declares about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flags {
    pub no_writes: bool,
    pub allow_oom: bool,
    pub allow_stale: bool,
    pub no_cluster: bool,
    pub allow_cross_slot_keys: bool,
}

impl Flags {
    /// The flags that are set, in the order of `FUNCTION LIST`.
    pub(crate) fn names(mut self) -> impl Iterator<Item = &'static str> {
        self.by_name().map(|(name, is_set)| is_set.then_some(name)).into_iter().flatten()
    }

    /// Returns `None` for an unknown flag.
    pub(super) fn set(&mut self, name: &[u8]) -> Option<()> {
        self.by_name().into_iter().find(|(known, _)| known.as_bytes() == name).map(|(_, flag)| *flag = true)
    }

    fn by_name(&mut self) -> [(&'static str, &mut bool); 5] {
        [
            ("no-writes", &mut self.no_writes),
            ("allow-oom", &mut self.allow_oom),
            ("allow-stale", &mut self.allow_stale),
            ("no-cluster", &mut self.no_cluster),
            ("allow-cross-slot-keys", &mut self.allow_cross_slot_keys),
        ]
    }
}

/// Returns the flags, if there is a shebang line, and the Lua code.
pub(super) fn of_script(source: &[u8]) -> Result<(Option<Flags>, &[u8]), Vec<u8>> {
    if !source.starts_with(b"#!") {
        return Ok((None, source));
    }
    let (line, body) = split(source).ok_or("ERR Invalid script shebang")?;
    let mut words = words(line).ok_or("ERR Invalid engine in script shebang")?;
    let engine = words.next().unwrap_or_default();
    if engine != b"#!lua" {
        return Err(error("Unexpected engine in script shebang", &engine));
    }
    let mut flags = Flags::default();
    for word in words {
        let names = word.strip_prefix(b"flags=").ok_or_else(|| error("Unknown lua shebang option", &word))?;
        if !names.is_empty() {
            for name in names.split(|byte| *byte == b',') {
                flags.set(name).ok_or_else(|| error("Unexpected flag in script shebang", name))?;
            }
        }
    }
    Ok((Some(flags), body))
}

/// Returns the name of the library and the Lua code.
pub(super) fn of_library(source: &[u8]) -> Result<(Vec<u8>, &[u8]), Vec<u8>> {
    if !source.starts_with(b"#!") {
        return Err("ERR Missing library metadata".into());
    }
    let parts = split(source).and_then(|(line, body)| Some((words(line)?, body)));
    let (mut words, body) = parts.ok_or("ERR Invalid library metadata")?;
    let engine = words.next().unwrap_or_default();
    let mut name = None;
    for word in words {
        let option = word.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name="));
        let (_, value) = option.ok_or_else(|| error("Invalid metadata value given", &word))?;
        if name.replace(value.to_vec()).is_some() {
            return Err("ERR Invalid metadata value, name argument was given multiple times".into());
        }
    }
    let name = name.ok_or("ERR Library name was not given")?;
    if !is_valid_name(&name) {
        return Err(format!("ERR {INVALID_NAME}").into());
    }
    if !engine.eq_ignore_ascii_case(b"#!lua") {
        return Err([b"ERR Engine '", &engine[2..], b"' not found"].concat());
    }
    Ok((name, body))
}

pub(super) fn is_valid_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

/// The body keeps the line end, so that errors report the right line.
fn split(source: &[u8]) -> Option<(&[u8], &[u8])> {
    source.iter().position(|byte| *byte == b'\n').map(|end| source.split_at(end))
}

/// Drops quotes, because no valid word contains a blank. Returns `None` if a quote stays open.
fn words(line: &[u8]) -> Option<impl Iterator<Item = Vec<u8>>> {
    let is_quote = |byte: &u8| matches!(byte, b'"' | b'\'');
    let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let unquoted = words.map(move |word| word.iter().copied().filter(|byte| !is_quote(byte)).collect());
    line.iter().copied().filter(is_quote).count().is_multiple_of(2).then_some(unquoted)
}

fn error(text: &str, word: &[u8]) -> Vec<u8> {
    [b"ERR ", text.as_bytes(), b": ", word].concat()
}
