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

/// The settings whose method has another name than `with_` and their own, without a unit.
const OTHER_NAMES: &[(&str, &str)] = &[
    ("cluster", "with_cluster_name"),
    ("node_id node_host raft_addr", "new"),
    ("initial_members", "with_seed_nodes"),
    ("seeds gossip_addr auto_add_voters auto_remove_voters", "with_memberlist"),
    ("unix_socket_mode", "with_unix_socket"),
    ("cluster_cert_file cluster_cert_key_file cluster_ca_file", "with_cluster_cert_files"),
    ("tls_cert_file tls_key_file", "with_tls_files"),
    ("requirepass_file", "with_requirepass"),
    ("sentinel_password_file", "with_sentinel_password"),
    ("otlp_addr trace_one_in", "with_traces"),
];
/// The program around a node chooses its id, its processes, its log, and when it restores a backup.
const NOT_FOR_PROGRAMS: &[&str] =
    &["node_id_from_hostname", "parent_process", "restore_backup", "restore_from", "log", "log_format"];

#[test]
fn each_setting_has_its_method_in_the_rust_api() {
    let is_missing = |name: &&str| {
        let other = OTHER_NAMES.iter().find(|(settings, _)| settings.split(' ').any(|setting| setting == *name));
        let own = format!("with_{}", name.trim_end_matches("_ms").trim_end_matches("_s"));
        !include_str!("../embed/config.rs")
            .contains(&format!("pub fn {}(", other.map_or(&own[..], |(_, method)| method)))
    };
    let missing = Config::META.fields.iter().map(|field| field.name).filter(is_missing);
    assert_eq!(Vec::from_iter(missing), NOT_FOR_PROGRAMS, "add a method to CacheConfig");
}
