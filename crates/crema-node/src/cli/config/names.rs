//! Finds the setting that a wrong name means: in a flag, a variable, or the file.

use super::{ROWS, redis};

/// Variables of other commands.
const OTHER_VARIABLES: [&str; 5] =
    ["CREMA_CONFIG", "CREMA_CA_FILE", "CREMA_CERT_FILE", "CREMA_CERT_KEY_FILE", "CREMA_USER"];

fn letters(name: &str) -> String {
    name.to_ascii_lowercase().replace(['-', '_', ' '], "")
}

/// The setting with almost this name, or with this name in Redis.
fn similar(name: &str) -> Option<&'static str> {
    let given = letters(name);
    let of_redis = || redis::SETTINGS.iter().find(|(theirs, _)| letters(theirs) == given).map(|(_, ours)| *ours);
    let distances = ROWS.iter().map(|row| (strsim::damerau_levenshtein(&letters(row.name), &given), row.name));
    let nearest = distances.min().filter(|(distance, _)| *distance <= given.len() / 6);
    let without_ending = || {
        let ends = |row: &&super::Row| row.name.rsplit_once('_').is_some_and(|(start, _)| letters(start) == given);
        Some(ROWS.iter().filter(ends).map(|row| row.name).collect::<Vec<_>>()).filter(|all| all.len() == 1)?.pop()
    };
    of_redis().or(nearest.map(|(_, name)| name)).or_else(without_ending)
}

/// A warning if the node ignores this variable, although it seems to be a setting.
pub(super) fn of_variable(name: &str, value: &str) -> Option<String> {
    let rest = name.to_ascii_uppercase().strip_prefix("CREMA_")?.to_owned();
    // Kubernetes sets such variables for a service with the name crema.
    if value.is_empty() || value.starts_with("tcp://") || OTHER_VARIABLES.contains(&name) {
        return None;
    }
    let meant = format!("CREMA_{}", similar(&rest)?.to_ascii_uppercase());
    (meant != name).then(|| format!("the variable {name} is no setting, and has no effect: use {meant}"))
}

/// A warning if this key of `metadata` is the name of a setting. In TOML, all lines below `[metadata]` belong to it.
pub(super) fn of_metadata(key: &str) -> Option<String> {
    let row = ROWS.iter().find(|row| letters(row.name) == letters(key))?;
    Some(format!("{key} is in metadata, so it does not set {}: in the file, move it above [metadata]", row.name))
}

/// What to write instead of an unknown flag of `crema start`.
pub(in crate::cli) fn of_flag(flag: &str, value: &str) -> Option<String> {
    let (name, as_flag) = (flag.trim_start_matches('-'), |name: &str| format!("--{}", name.replace('_', "-")));
    Some(match (name, similar(name)) {
        ("port", _) if value.parse::<u16>().is_ok() => format!("use --redis-addr 127.0.0.1:{value}"),
        ("bind", _) => "use --redis-addr IP:PORT".to_owned(),
        (_, Some("requirepass_file")) => "put the password into a file, and use --requirepass-file FILE".to_owned(),
        (_, Some(ours)) => format!("use {}", as_flag(ours)),
        (_, None) => redis::why_left_out(name)?.to_owned(),
    })
}

/// The line and the cause of an error in the file. It does not repeat the line, which can have a password.
pub(super) fn in_file(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let number = before.split('\n').count();
    let line = text.split('\n').nth(number - 1).unwrap_or_default();
    if let Some(cause) = crate::net::text_file::invisible_character(line) {
        return format!("line {number}: {cause}");
    }
    let line = line.trim();
    let (message, (key, value)) = (error.message().trim_end(), line.split_once('=').unwrap_or((line, "")));
    let key = key.split_whitespace().next().unwrap_or_default();
    let is_toml = text.parse::<toml::Table>().is_ok();
    let cause = match similar(key) {
        _ if is_toml && line.starts_with('[') => {
            format!("{key} is a section, but the settings have none: remove this line")
        }
        Some(ours) if message.starts_with("unknown field") => format!("{key} is no setting: use {ours}"),
        None if message.starts_with("unknown field") => format!("{key} is no setting: see `crema start --help`"),
        Some(ours) if is_toml || message.contains("duplicate") => format!("{ours}: {message}"),
        Some(_) if value.is_empty() && !line.contains([':', '=']) => {
            "each line must be NAME = VALUE. `crema config from-redis` converts a file of Redis".to_owned()
        }
        Some(ours) if value.contains('\\') => {
            format!("{message}: put a path with \\ in single quotes, as in {ours} = 'a\\b'")
        }
        Some(ours) => format!("{message}: write {ours} = VALUE, with straight double quotes around a text or a size"),
        None => message.to_owned(),
    };
    format!("line {number}: {cause}")
}
