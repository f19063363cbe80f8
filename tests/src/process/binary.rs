//! Finds the `crema` program. `CREMA_BIN` sets another one.
//!
//! Process tests use `crema-under-test`, which cargo builds with them from the same libraries. It contains the mutants,
//! but nothing in it plants one. Benchmarks and the commands of `crema-tests` build the released program.

use super::{Context, Failure, Result};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// The path of the program. Outside of tests, the first call builds it.
pub fn crema() -> Result<&'static Path> {
    static PATH: OnceLock<std::result::Result<PathBuf, String>> = OnceLock::new();
    let found = PATH.get_or_init(|| find().map_err(|e| e.to_string()));
    found.as_deref().map_err(|e| Failure::new(e.as_str()))
}

/// The file of the running program. Without `/proc`, it is the name under which the program was started.
pub(super) fn this_program() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| std::env::args_os().next().unwrap_or_default().into())
}

fn find() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("CREMA_BIN") {
        let path = PathBuf::from(path);
        // Absolute, because nodes run in other directories.
        return path.canonicalize().context(format!("CREMA_BIN {}", path.display()));
    }
    let exe = this_program();
    // Only tests run from this directory.
    if let Some(deps) = exe.parent().filter(|dir| dir.ends_with("deps")) {
        return Ok(deps.with_file_name("crema-under-test"));
    }
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join("Cargo.toml");
    let output = cargo()
        // Only this package: a build of the whole workspace would include the mutants.
        .args(["build", "-p", "crema-node", "--bin", "crema", "--message-format", "json-render-diagnostics"])
        .args(["--profile", &profile(), "--manifest-path"])
        .arg(&manifest)
        .stdin(Stdio::null())
        .output()
        .context("starting cargo")?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(Failure::new(format!("could not build crema:\n{}", super::scratch::tail(&text, 40))));
    }
    executable_in(&String::from_utf8_lossy(&output.stdout))
        .ok_or_else(|| Failure::new("cargo built crema but did not report its path"))
}

/// Cargo as a shell would start it. `cargo run` and `cargo test` set variables that describe their package. The build script
/// of ring watches them, so with them each cargo would build again what the other has built.
pub(crate) fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG") || name.starts_with("CARGO_MANIFEST")) {
            cargo.env_remove(name);
        }
    }
    cargo
}

fn executable_in(messages: &str) -> Option<PathBuf> {
    messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter(|m| m["reason"] == "compiler-artifact" && m["target"]["name"] == "crema")
        .find_map(|m| m["executable"].as_str().map(PathBuf::from))
}

/// The cargo profile of this program, and so of the `crema` that it builds.
pub fn profile() -> String {
    profile_of(&this_program())
}

/// The cargo profile of `exe`. `dev` uses the directory `debug`.
fn profile_of(exe: &Path) -> String {
    match exe.parent().and_then(Path::file_name).and_then(|name| name.to_str()) {
        None | Some("debug") => "dev".into(),
        Some(name) => name.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_gives_the_profile() {
        assert_eq!(profile_of(Path::new("/t/debug/crema-benches")), "dev");
        assert_eq!(profile_of(Path::new("/t/x86_64/release/crema-benches")), "release");
    }

    #[test]
    fn cargo_does_not_inherit_the_variables_of_this_package() {
        let cargo = cargo();
        for name in ["CARGO_PKG_NAME", "CARGO_PKG_VERSION_MINOR", "CARGO_MANIFEST_DIR"] {
            let inherited =
                std::env::var_os(name).is_some() && !cargo.get_envs().any(|set| set == (name.as_ref(), None));
            assert!(!inherited, "{name}");
        }
    }

    #[test]
    fn the_path_is_read_from_the_messages_of_cargo() {
        let messages = concat!(
            r#"{"reason":"compiler-artifact","target":{"name":"crema_core"},"executable":null}"#,
            "\nnot json\n",
            r#"{"reason":"compiler-artifact","target":{"name":"crema"},"executable":"/t/debug/crema"}"#,
            "\n",
            r#"{"reason":"build-finished","success":true}"#,
        );
        assert_eq!(executable_in(messages), Some(PathBuf::from("/t/debug/crema")));
        assert_eq!(executable_in(""), None);
    }
}
