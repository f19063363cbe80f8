//! Checks the source tree itself: its imports and its wording.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Everything that people read, except CONTRIBUTING.md, which explains the retired words.
const PLAIN: &[&str] =
    &["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "docs", "deploy", "crates", "tests", "benches"];

/// These retired words are names of deprecated JSON fields.
const FIELDS: [&str; 2] = ["anew", "founder"];
/// The files that define and document those fields, and this one.
const FILES_WITH_FIELDS: [&str; 3] = ["crates/crema-node/src/http/bodies.rs", "docs/upgrading.md", file!()];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// All files below `path` whose names end with one of `ends`.
fn files(path: &Path, ends: &[&str]) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path.to_owned()];
    }
    let entries = std::fs::read_dir(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let mut found: Vec<PathBuf> = entries.flat_map(|entry| files(&entry.unwrap().path(), ends)).collect();
    found.retain(|file| ends.iter().any(|end| file.to_string_lossy().ends_with(end)));
    found.sort();
    found
}

/// The code of a file without its comments and its test module.
fn code(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| !line.contains("mod tests {"));
    lines.map(|line| line.split("//").next().unwrap_or("")).collect::<Vec<_>>().join(" ")
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The modules that a file uses. `exports` has the names that the crate's root exports, with their modules.
fn used(code: &str, exports: &BTreeMap<String, String>) -> BTreeSet<String> {
    let names = code.split("crate::").skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(group) => identifiers(group.split('}').next().unwrap_or("")).collect::<Vec<_>>(),
        None => identifiers(rest).take(1).collect(),
    });
    names.map(|name| exports.get(name).cloned().unwrap_or(name.to_owned())).collect()
}

/// A folder, or a file beside the folders, is one module here.
#[test]
fn modules_do_not_import_each_other_in_circles() {
    for name in ["crema-core", "crema-shard", "crema-gossip", "crema-node"] {
        let src = root().join("crates").join(name).join("src");
        let lib = code(&src.join("lib.rs"));
        let exports: BTreeMap<String, String> = lib
            .split("pub use ")
            .skip(1)
            .filter_map(|rest| rest.split_once(';'))
            .flat_map(|(path, _)| {
                let module = identifiers(path).next().unwrap_or("").to_owned();
                identifiers(path).skip(1).map(move |name| (name.to_owned(), module.clone())).collect::<Vec<_>>()
            })
            .collect();
        let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for path in files(&src, &[".rs"]) {
            let inside = path.strip_prefix(&src).unwrap();
            let module = inside.iter().next().unwrap().to_string_lossy().trim_end_matches(".rs").to_owned();
            if inside.to_string_lossy().contains("test") || module == "lib" || module == "main" {
                continue;
            }
            uses.entry(module).or_default().extend(used(&code(&path), &exports));
        }
        assert!(uses.len() > 5 && uses.values().any(|used| used.len() > 3), "{name}: the imports are read");
        // Without circles, some module always uses none of those that are left.
        while !uses.is_empty() {
            let left: BTreeSet<String> = uses.keys().cloned().collect();
            let before = uses.len();
            uses.retain(|module, used| used.iter().any(|other| other != module && left.contains(other)));
            assert!(uses.len() < before, "{name}: these modules import each other in a circle: {uses:#?}");
        }
    }
}

#[test]
fn no_retired_word_returns() {
    let list = include_str!("../retired-words.txt");
    let words: Vec<(&str, &str)> =
        list.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(": ")).collect();
    assert!(words.len() > 5, "the list is read");
    let mut found = Vec::new();
    for path in PLAIN.iter().flat_map(|path| files(&root().join(path), &[".md", ".rs", ".toml", ".yaml"])) {
        let mut text = std::fs::read_to_string(&path).unwrap();
        if FILES_WITH_FIELDS.iter().any(|file| path.ends_with(file)) {
            // Only as a name in code or in backticks, not as a word of a sentence.
            for name in FIELDS.iter().flat_map(|field| [':', '"', '`'].map(|end| format!("{field}{end}"))) {
                text = text.replace(&name, "");
            }
        }
        for (i, line) in text.lines().enumerate() {
            let plain: String =
                line.chars().map(|c| if c.is_alphanumeric() { c.to_ascii_lowercase() } else { ' ' }).collect();
            let plain = format!(" {} ", plain.split_whitespace().collect::<Vec<_>>().join(" "));
            let retired = words.iter().filter(|(word, _)| plain.contains(&format!(" {word} ")));
            found.extend(retired.map(|(word, instead)| {
                format!("{}:{}: write \"{instead}\" instead of \"{word}\"", path.display(), i + 1)
            }));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}
