//! The groups of commands that are modules in Redis. Libraries look for their names.

use bytes::BytesMut;
use crema_core::resp::encode::{self, Proto};
use crema_core::version::{JSON_VERSION, SEARCH_VERSION};

/// That of Redis 8.8.0.
pub(super) const VERSION: i64 = 80800;
/// Each with its group, and its first cluster version.
const MODULES: [(&str, &str, u32); 2] = [("search", "search", SEARCH_VERSION), ("ReJSON", "json", JSON_VERSION)];

/// Until a node has joined, it has version 0, and expects the newest.
pub(super) fn names(cluster_version: u32) -> impl Iterator<Item = &'static str> {
    MODULES
        .into_iter()
        .filter(move |(.., first)| !(1..*first).contains(&cluster_version))
        .map(|(name, ..)| name)
        .filter(|name| *name != "search" || cfg!(feature = "search"))
}

pub(super) fn has_group(name: &[u8], group: &str) -> bool {
    MODULES.iter().any(|module| name.eq_ignore_ascii_case(module.0.as_bytes()) && group == module.1)
}

/// For MODULE LIST and HELLO.
pub(super) fn list(out: &mut BytesMut, proto: Proto, cluster_version: u32) {
    let words = |out: &mut BytesMut, words: [&str; 3]| words.iter().for_each(|word| encode::bulk(out, word.as_bytes()));
    encode::array(out, names(cluster_version).count());
    for name in names(cluster_version) {
        encode::map(out, proto, 4);
        words(out, ["name", name, "ver"]);
        encode::int(out, VERSION);
        words(out, ["path", "", "args"]);
        encode::array(out, 0);
    }
}
