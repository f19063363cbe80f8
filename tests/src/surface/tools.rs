//! Runs cargo, git and rustc in the checkout.

use crate::process::binary;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the standard output.
pub(super) fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().display().to_string();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let output = command.current_dir(root).output().map_err(|e| format!("{program} cannot start: {e}"))?;
    if !output.status.success() {
        return Err(format!("{program} has failed:\n{}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns cargo's JSON messages. The flags are those of `.ci/run`, so that cargo builds nothing twice.
pub(super) fn cargo(args: &str) -> Result<Vec<Value>, String> {
    let text = output(binary::cargo().args(args.split(' ')).arg("--locked").env("RUSTDOCFLAGS", "-D warnings"))?;
    Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}

/// The file with this extension that cargo has built for a crate.
pub(super) fn artifact(messages: &[Value], name: &str, extension: &str) -> Result<PathBuf, String> {
    let own = messages.iter().filter(|message| message["target"]["name"] == name);
    let files = own.filter_map(|message| message["filenames"].as_array()).flatten().filter_map(Value::as_str);
    match files.filter(|file| file.ends_with(extension)).collect::<Vec<_>>()[..] {
        [file] => Ok(file.into()),
        ref files => Err(format!("cargo must report one {extension} file of {name}, but reports {files:?}")),
    }
}
