//! Rebuilds the definitions of a server's indexes from FT.INFO, because only its module can read them in its files.

use super::server::Server;
use crate::cli::text::say;
use crate::import::client::Value;
use crate::import::indexes::Index;
use crate::import::input::shown;
use std::io;

type Words = Vec<Vec<u8>>;

/// Of a field. valkey-search gives each a 0 or a 1, and Redis lists those that are set.
const FLAGS: [&str; 8] =
    ["CASESENSITIVE", "NOSTEM", "WITHSUFFIXTRIE", "INDEXEMPTY", "INDEXMISSING", "SORTABLE", "UNF", "NOINDEX"];
/// Each with its name in FT.INFO, and its default.
const OPTIONS: [(&str, &str, &str); 7] = [
    ("ON", "key_type", ""),
    ("SCORE", "default_score", "1"),
    ("FILTER", "filter", ""),
    ("LANGUAGE", "default_language", "english"),
    ("LANGUAGE_FIELD", "language_field", "__language"),
    ("SCORE_FIELD", "score_field", "__score"),
    ("PAYLOAD_FIELD", "payload_field", "__payload"),
];
const OF_VECTORS: [(&str, &str); 7] = [
    ("TYPE", "data_type"),
    ("DIM", "dim"),
    ("DIM", "dimensions"),
    ("DISTANCE_METRIC", "distance_metric"),
    ("M", "m"),
    ("EF_CONSTRUCTION", "ef_construction"),
    ("EF_RUNTIME", "ef_runtime"),
];

fn warn(what: &str, why: &str) {
    say(format!("warning: {what} ({}). Use FT.CREATE after the import.", crate::net::text_file::plain(why)));
}

pub(super) fn of_server(server: &Server) -> io::Result<Vec<Index>> {
    let (client, mut all) = (&mut server.connect()?, Vec::new());
    // Redis has indexes only in database 0, but lists them in each.
    let info = client.call(&[b"INFO", b"server"])?.text().unwrap_or_default();
    let has_databases = crate::import::client::field(&info, "valkey_version").is_some();
    for db in 0..if has_databases { crema_core::limits::DATABASES } else { 1 } {
        if db > 0 && client.call(&[b"SELECT", db.to_string().as_bytes()])?.checked().is_err() {
            break;
        }
        let names = match client.call(&[b"FT._LIST"])? {
            Value::Error(why) if why.contains("unknown") => break,
            Value::Error(why) => {
                warn("the indexes of the source are left out, if it has any", &why);
                break;
            }
            names => names.array()?,
        };
        for name in names {
            let name = name.text()?;
            match client.call(&[b"FT.INFO", &name])? {
                Value::Error(why) => warn(&format!("the index {} is left out", shown(&name)), &why),
                info => all.push(Index { db, definition: definition(&info.array()?), name }),
            }
        }
    }
    Ok(all)
}

fn text(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::Text(text) => Some(text.clone()),
        Value::Int(number) => Some(number.to_string().into()),
        _ => None,
    }
}

fn is(value: &Value, name: &str) -> bool {
    let plain = |word: &[u8]| Vec::from_iter(word.iter().filter(|byte| **byte != b'_').map(u8::to_ascii_lowercase));
    matches!(value, Value::Text(word) if plain(word) == plain(name.as_bytes()))
}

/// In a list of names and values.
fn get<'a>(pairs: &'a [Value], name: &str) -> Option<&'a Value> {
    pairs.as_chunks().0.iter().find(|[own, _]| is(own, name)).map(|[_, value]| value)
}

fn list(value: Option<&Value>) -> &[Value] {
    if let Some(Value::Array(values)) = value { values } else { &[] }
}

fn counted(option: &[u8], words: Words) -> Words {
    [vec![option.to_vec(), words.len().to_string().into()], words].concat()
}

/// It keeps the options that Crema lacks, so that the check names them.
fn definition(info: &[Value]) -> Words {
    let (keys, texts) = (list(get(info, "index_definition")), |all| Vec::from_iter(list(all).iter().filter_map(text)));
    let mut words = Words::new();
    for (option, name, default) in OPTIONS {
        let value = get(keys, name).and_then(text).filter(|value| !value.is_empty() && value != default.as_bytes());
        words.extend(value.into_iter().flat_map(|value| [option.into(), value]));
    }
    words.extend(counted(b"PREFIX", texts(get(keys, "prefixes"))));
    words.extend(texts(get(info, "index_options")));
    if let stop_words @ Some(_) = get(info, "stopwords_list").or(get(info, "stop_words")) {
        words.extend(counted(b"STOPWORDS", texts(stop_words)));
    }
    words.push(b"SCHEMA".into());
    words.extend(list(get(info, "attributes")).iter().flat_map(|attribute| field(list(Some(attribute)))));
    words
}

fn field(attribute: &[Value]) -> Words {
    // valkey-search has the attributes of a vector in two inner lists.
    let inner = list(get(attribute, "index"));
    let value =
        |name| [attribute, inner, list(get(inner, "algorithm"))].into_iter().find_map(|pairs| text(get(pairs, name)?));
    let option =
        |(option, name): (&str, _)| value(name).filter(|value| !value.is_empty()).map(|value| [option.into(), value]);
    let mut words = Vec::from_iter(
        [value("identifier"), Some(b"AS".into()), value("attribute"), value("type")].into_iter().flatten(),
    );
    if let Some(algorithm) = value("algorithm").or(value("name")) {
        words.extend(counted(&algorithm, OF_VECTORS.into_iter().filter_map(option).flatten().collect()));
    }
    words.extend(["WEIGHT", "SEPARATOR"].into_iter().filter_map(|name| option((name, name))).flatten());
    let is_set = |flag: &&str| {
        attribute.iter().skip(4).any(|word| is(word, flag)) && get(attribute, flag).and_then(text) != Some(b"0".into())
    };
    words.extend(FLAGS.into_iter().filter(is_set).map(Vec::from));
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rebuilt(info: serde_json::Value) -> String {
        fn value(json: &serde_json::Value) -> Value {
            let scalar = || json.as_i64().map_or_else(|| Value::Text(json.as_str().unwrap().into()), Value::Int);
            json.as_array().map_or_else(scalar, |all| Value::Array(all.iter().map(value).collect()))
        }
        String::from_utf8(definition(list(Some(&value(&info)))).join(&b' ')).unwrap()
    }

    #[test]
    #[rustfmt::skip]
    fn the_layouts_of_redis_and_valkey_give_their_definitions() {
        let of_redis = serde_json::json!([
            "index_options", [], "index_definition", ["key_type", "JSON", "prefixes", ["a:"], "filter", "@n>1", "default_score", "1"],
            "attributes", [
                ["identifier", "$.t", "attribute", "sortable", "type", "TAG", "SEPARATOR", "", "CASESENSITIVE"],
                ["identifier", "$.v", "attribute", "v", "type", "VECTOR", "algorithm", "FLAT", "data_type", "FLOAT32", "dim", 2, "distance_metric", "L2"],
            ],
        ]);
        assert_eq!(
            rebuilt(of_redis),
            "ON JSON FILTER @n>1 PREFIX 1 a: SCHEMA $.t AS sortable TAG CASESENSITIVE $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
        );
        let of_valkey = serde_json::json!([
            "index_definition", ["key_type", "HASH", "prefixes", ["a:"]],
            "attributes", [
                ["identifier", "t", "attribute", "t", "type", "TAG", "SEPARATOR", "|", "CASESENSITIVE", "0"],
                ["identifier", "w", "attribute", "w", "type", "TEXT", "NO_STEM", "1"],
                ["identifier", "v", "attribute", "v", "type", "VECTOR",
                 "index", ["dimensions", 2, "distance_metric", "IP", "data_type", "FLOAT32", "algorithm", ["name", "HNSW", "m", 8]]],
            ],
        ]);
        assert_eq!(
            rebuilt(of_valkey),
            "ON HASH PREFIX 1 a: SCHEMA t AS t TAG SEPARATOR | w AS w TEXT NOSTEM v AS v VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC IP M 8"
        );
    }
}
