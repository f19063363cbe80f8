//! `crema-tests api`: checks that Rust programs which use `crema-node` still compile.
//!
//! `tests/golden/surface/README.md` describes the whole guard of the public surface.

#[path = "../../../crates/crema-node/src/surface/pin.rs"]
pub mod pin;
mod programs;
mod rustdoc;
mod tools;

use std::io::Write;

/// The help of this command.
pub const USAGE: &str = "\
usage: crema-tests api
  Checks that the Rust API of crema-node has only grown, and that the programs of earlier releases compile.
";

/// Returns whether all checks have passed.
pub fn run(out: &mut impl Write) -> Result<bool, String> {
    let pinned = |part, lines: Result<Vec<String>, String>| pin::pin(part, lines?).map_err(|mismatch| mismatch.0);
    let checks = [
        ("features", pinned("features", features())),
        ("Rust API", pinned("rust", rustdoc::items())),
        ("programs of earlier releases", programs::check()),
    ];
    for (name, result) in &checks {
        writeln!(out, "{name}: {}", result.as_ref().err().map_or("ok", String::as_str)).map_err(|e| e.to_string())?;
    }
    Ok(checks.iter().all(|(_, result)| result.is_ok()))
}

fn features() -> Result<Vec<String>, String> {
    let metadata = tools::cargo("metadata --no-deps --format-version 1")?;
    let mut packages = metadata.iter().filter_map(|all| all["packages"].as_array()).flatten();
    let node = packages.find(|package| package["name"] == "crema-node");
    let features = node.and_then(|node| node["features"].as_object()).ok_or("cargo does not list crema-node")?;
    let mut lines: Vec<String> = features.keys().cloned().collect();
    for (name, enabled) in features {
        let enabled = enabled.as_array().into_iter().flatten().filter_map(|other| other.as_str());
        lines.extend(
            enabled.filter(|other| features.contains_key(*other)).map(|other| format!("{name}: enables {other}")),
        );
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::pin::compare;
    use crate::process::Scratch;

    #[test]
    fn an_update_adds_lines_and_never_removes_one() {
        let scratch = Scratch::new().unwrap();
        let file = scratch.path().join("part.txt");
        std::fs::write(&file, "a\nc\n").unwrap();
        let check = |lines: &str, update| compare(&file, &lines.split(' ').map(Into::into).collect(), update);
        check("c a", false).unwrap();
        assert!(check("a b c", false).unwrap_err().0.ends_with("CREMA_UPDATE_GOLDEN=1.\n+ b\n"));
        for update in [false, true] {
            assert!(check("a d", update).unwrap_err().0.ends_with("\n- c\n+ d\n"));
        }
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "a\nc\n");
        check("c b a", true).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "a\nb\nc\n");
    }
}
