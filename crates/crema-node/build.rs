//! Finds the commit for `crema --version`, and passes it on as `CREMA_COMMIT`.

use std::path::Path;
use std::process::Command;

const COMMIT_DIGITS: usize = 10;

fn main() {
    println!("cargo::rerun-if-env-changed=CREMA_COMMIT");
    if std::env::var_os("CARGO_FEATURE_CLI").is_none() {
        return;
    }
    let given = std::env::var("CREMA_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(commit_of_package).or_else(commit_of_checkout);
    println!("cargo::rustc-env=CREMA_COMMIT={:.COMMIT_DIGITS$}", commit.as_deref().unwrap_or("unknown"));
}

/// `cargo package` writes this file.
fn commit_of_package() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(info.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

fn commit_of_checkout() -> Option<String> {
    // The log changes with each commit. Cargo would build every time if a named file were missing.
    for name in ["HEAD", "logs/HEAD"] {
        if let Some(path) = rev_parse(&["--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    rev_parse(&["HEAD"])
}

/// Names the repository, so that a copy of the sources inside another project does not report that project's commit.
fn rev_parse(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(["--git-dir=../../.git", "rev-parse"]).args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
