//! Settings with their defaults and variables, for `crema start` and for embedding programs.

use super::fields::accepted;
use super::pin::pin;
use crate::cli::config::{Config, Eviction, LogFormat, Reads};
use crate::{CacheConfig, EvictionPolicy, MemberlistConfig};
use confique::Config as _;
use confique::meta::{FieldKind, LeafKind};

#[test]
fn settings_only_grow_and_keep_their_defaults() {
    let (mut lines, mut required) = (Vec::new(), Vec::new());
    for field in Config::META.fields {
        let name = field.name;
        let FieldKind::Leaf { env, kind } = field.kind else { panic!("{name}: describe nested settings here") };
        lines.extend(env.map(|variable| format!("{name}: variable {variable}")));
        match kind {
            LeafKind::Required { default: Some(value) } => {
                lines.push(format!("{name}: default {}", serde_json::json!(value)))
            }
            LeafKind::Required { default: None } => required.push(name),
            LeafKind::Optional => lines.push(format!("{name}: not set by default")),
        }
    }
    lines.push(format!("required: {}", required.join(" ")));
    lines.extend(accepted::<Reads>().iter().map(|value| format!("reads{value}")));
    lines.extend(accepted::<LogFormat>().iter().map(|value| format!("log_format{value}")));
    for (name, _) in EvictionPolicy::NAMES {
        lines.push(format!("eviction: {name:?} is {:?}", name.parse::<Eviction>().unwrap().0));
    }
    pin("settings", lines).unwrap();
}

#[test]
fn embedded_nodes_keep_their_defaults() {
    let gossip = MemberlistConfig::new("127.0.0.1:8001".parse().unwrap());
    let config = CacheConfig::new(1, "127.0.0.1:9001".parse().unwrap()).with_memberlist(gossip).resolve().unwrap();
    let text = format!("{config:#?}");
    // One line for each innermost value, after the names of the fields that contain it.
    let (mut path, mut lines) = (Vec::new(), Vec::new());
    for line in text.lines().map(str::trim) {
        if line.ends_with(['{', '(', '[']) {
            path.push(line.split_once(':').map_or(String::new(), |(field, _)| format!("{field}: ")));
        } else if line.starts_with(['}', ')', ']']) {
            path.pop();
        } else {
            lines.push(path.concat() + line.trim_end_matches(','));
        }
    }
    pin("embedded-defaults", lines).unwrap();
}
