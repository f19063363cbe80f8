//! Finds the commit for `crema --version`, and passes it on as `CREMA_COMMIT`. Gives Lua a hash of whole strings.

use std::path::Path;
use std::process::Command;

const COMMIT_DIGITS: usize = 10;

fn main() {
    #[cfg(feature = "scripts")]
    if hash_whole_strings().is_none() {
        println!(
            "cargo::warning=cannot adapt lua-src from CARGO_HOME, so scripts are slow with many similar strings: build without vendored crates"
        );
    }
    println!("cargo::rerun-if-env-changed=CREMA_COMMIT");
    if std::env::var_os("CARGO_FEATURE_CLI").is_none() {
        return;
    }
    let given = std::env::var("CREMA_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(commit_of_package).or_else(commit_of_checkout);
    println!("cargo::rustc-env=CREMA_COMMIT={:.COMMIT_DIGITS$}", commit.as_deref().unwrap_or("unknown"));
}

/// Lua 5.1 hashes at most 32 bytes of a string, so texts that differ only in an id can all collide. Neither Lua nor mlua
/// has an option for this. So we compile `lstring.c` with a step of 1, and the linker uses it instead of mlua's.
#[cfg(feature = "scripts")]
fn hash_whole_strings() -> Option<()> {
    let children = |dir: &Path| dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let is_lua_src = |dir: &Path| dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"lua-src-"));
    let registries = children(&Path::new(&std::env::var_os("CARGO_HOME")?).join("registry/src"));
    // Lua 5.1.5 no longer changes, so the version of the crate does not matter.
    let mut versions = registries.flat_map(|registry| children(&registry)).filter(|dir| is_lua_src(dir));
    let lua = versions.find_map(|dir| Some(dir.join("lua-5.1.5")).filter(|lua| lua.exists()))?;
    let source = std::fs::read_to_string(lua.join("lstring.c")).ok()?;
    let (before, after) = source.split_once("(l>>5)+1")?;
    let file = Path::new(&std::env::var_os("OUT_DIR")?).join("lstring.c");
    std::fs::write(&file, format!("{before}1{after}")).ok()?;
    cc::Build::new().include(lua).file(file).link_lib_modifier("+whole-archive").compile("lua_strings");
    Some(())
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
