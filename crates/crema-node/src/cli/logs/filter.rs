//! The setting `log`: levels, for all modules or for some.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

const MAX_BYTES: usize = 512;
/// A word without a level names a module only if it starts like one of these crates, or contains `::`.
const CRATES: [&str; 8] = ["crema", "raft", "chitchat", "axum", "hyper", "hickory", "rustls", "tokio"];
/// Deprecated names of modules, each with a module that writes lines of it.
const MOVED: [(&str, &str); 23] = [
    ("crema_node::admin", "crema_node::http"),
    ("crema_node::cache", "crema_node::embed"),
    ("crema_node::dev", "crema_node::cli::dev"),
    ("crema_node::membership", "crema_node::node::gossip"),
    ("crema_node::node::following", "crema_node::node::tasks"),
    ("crema_node::run", "crema_node::cli::start"),
    ("crema_node::storage", "crema_node::driver::storage"),
    ("crema_shard::host", "crema_shard::control"),
    ("crema_shard::host", "crema_shard::replicas"),
    ("crema_shard::host::placing", "crema_shard::control::placing"),
    ("crema_shard::host::recovering", "crema_shard::control::census"),
    ("crema_shard::host::recovering", "crema_shard::control::recovering"),
    ("crema_shard::host::replicas", "crema_shard::replicas"),
    ("crema_shard::host::shaping", "crema_shard::control::shaping"),
    ("crema_shard::host::table", "crema_shard::control::registry"),
    ("crema_shard::replica", "crema_shard::group"),
    ("crema_shard::replica", "crema_shard::reshape"),
    ("crema_shard::replica::checkpoint", "crema_shard::group::disk"),
    ("crema_shard::replica::merge", "crema_shard::group::apply"),
    ("crema_shard::replica::raft_log", "crema_shard::group::raft_log"),
    ("crema_shard::replica::recreation", "crema_shard::reshape::merge"),
    ("crema_shard::replica::snapshots", "crema_shard::group::apply"),
    ("crema_shard::replica::snapshots", "crema_shard::group::snapshot_receiver"),
];

/// `EnvFilter` alone takes a misspelled level as the name of a module, and then logs nothing.
pub(crate) fn parse(filter: &str) -> Result<EnvFilter, String> {
    if filter.len() > MAX_BYTES {
        return Err(format!("the log level must have at most {MAX_BYTES} bytes"));
    }
    let invalid = |part: &str| {
        format!(
            "{part:?} is not a log level: use error, warn, info, debug or trace, or levels by module such as \
             crema_node=debug,info"
        )
    };
    let mut parts: Vec<&str> =
        filter.split(',').map(|part| part.trim_matches(' ')).filter(|part| !part.is_empty()).collect();
    if parts.is_empty() || filter.contains(char::is_control) {
        return Err(invalid(filter));
    }
    if let Some(part) = parts.iter().find(|part| !is_level(part) && !names_module(part)) {
        return Err(invalid(part));
    }
    // A level for one module must not hide the warnings of the others.
    if !parts.iter().any(|part| is_level(part)) {
        parts.push("info");
    }
    let parts: Vec<String> = parts.into_iter().flat_map(with_present_names).collect();
    // A short regular expression can need any amount of memory.
    EnvFilter::builder().with_regex(false).parse(parts.join(",")).map_err(|_| invalid(filter))
}

fn is_level(part: &str) -> bool {
    part.parse::<LevelFilter>().is_ok()
}

fn names_module(part: &str) -> bool {
    let (module, rest) = split_module(part);
    module.split("::").all(|name| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'))
        && (!rest.is_empty() || module.contains("::") || CRATES.iter().any(|name| module.starts_with(name)))
}

/// A span in brackets and a level can follow the module.
fn split_module(part: &str) -> (&str, &str) {
    part.split_at(part.find(['=', '[']).unwrap_or(part.len()))
}

fn with_present_names(part: &str) -> Vec<String> {
    let (module, rest) = split_module(part);
    let moved = MOVED.iter().filter(|(old, _)| *old == module).map(|(_, present)| format!("{present}{rest}"));
    Some(Vec::from_iter(moved)).filter(|moved| !moved.is_empty()).unwrap_or_else(|| vec![part.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_level_is_an_error() {
        for wrong in
            ["debgu", "warning", "", ",", "crema_node=debgu,info", "crema_node:debug", "crema_node debug", "[a\n]=info"]
        {
            assert!(parse(wrong).unwrap_err().contains("is not a log level"), "{wrong}");
        }
        parse("crema_node::peers=DEBUG, warn").unwrap();
        assert_eq!(parse("crema_nod=error").unwrap().max_level_hint(), Some(LevelFilter::INFO));
    }

    #[test]
    fn deprecated_forms_select_the_same_lines_as_their_replacements() {
        for (deprecated, replacement) in [
            ("crema_node", "crema_node=trace,info"),
            ("crema_node=", "crema_node=trace,info"),
            ("warn,raft", "raft=trace,warn"),
            ("other::module", "other::module=trace,info"),
            ("debug,", "debug"),
            ("crema_node=4,2", "crema_node=debug,warn"),
            ("[node]=debug", "[node]=debug,info"),
            ("crema_node::admin=debug", "crema_node::http=debug,info"),
            ("crema_node::storage", "crema_node::driver::storage=trace,info"),
            ("crema_shard::replica=debug", "crema_shard::group=debug,crema_shard::reshape=debug,info"),
        ] {
            assert_eq!(parse(deprecated).unwrap().to_string(), EnvFilter::new(replacement).to_string());
        }
    }
}
