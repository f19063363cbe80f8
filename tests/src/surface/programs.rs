//! Checks the types of the examples and documented programs of earlier releases, against today's `crema-node`.
//!
//! The programs come from git's history. Each becomes a module of one crate, so rustc runs once.

use super::tools::{artifact, cargo, output};
use crate::process::Scratch;
use std::process::Command;

const RELEASES: &str = include_str!("../../golden/releases.txt");
/// The crates that the programs use.
const CRATES: [&str; 6] = ["crema_node", "axum", "bytes", "serde", "serde_json", "tokio"];
const EXAMPLES: &str = "crates/crema-node/examples/";

pub(super) fn check() -> Result<(), String> {
    let scratch = Scratch::new().map_err(|e| e.to_string())?;
    let write = |name: &str, text: &str| {
        let path = scratch.path().join(name);
        let folder = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        folder.and_then(|()| std::fs::write(&path, text)).map_err(|e| format!("{}: {e}", path.display()))
    };
    let mut root = String::new();
    for line in RELEASES.lines().filter(|line| !line.starts_with('#')) {
        let [release, _, expected] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(format!("releases.txt: {line:?} must have three words"));
        };
        let mut count = 0;
        for (name, text) in sources(release)? {
            let name = format!("{release}/{name}");
            write(&name, &text)?;
            if !name.ends_with("/mod.rs") {
                count += 1;
                root += &format!("#[path = {name:?}]\nmod of_{release}_{count};\n");
            }
        }
        if expected.parse() != Ok(count) {
            return Err(format!("{release} has {expected} programs, but {count} were found"));
        }
    }
    write("programs.rs", &root)?;

    let as_in_ci = "--config .ci/optimised.toml --features crema-tests/scenarios";
    let built = cargo(&format!("test --workspace --lib --no-run {as_in_ci} --message-format json-render-diagnostics"))?;
    let mut rustc = Command::new("rustc");
    rustc.args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "-Awarnings", "--out-dir"]);
    rustc.arg(scratch.path()).arg(scratch.path().join("programs.rs"));
    for name in CRATES {
        let library = artifact(&built, name, ".rlib")?;
        rustc.arg(format!("--extern={name}={}", library.display()));
        rustc.args(library.parent().map(|folder| format!("-Ldependency={}", folder.display())));
    }
    output(&mut rustc).map(drop)
}

/// Names and texts of Rust files.
fn sources(release: &str) -> Result<Vec<(String, String)>, String> {
    let git = |args: &[&str]| {
        output(Command::new("git").args(args)).map_err(|e| format!("{e}This check needs git's whole history."))
    };
    let mut sources = Vec::new();
    for file in git(&["ls-tree", "-r", "--name-only", release, "README.md", "docs", "crates/crema-node"])?.lines() {
        let text = || git(&["show", &format!("{release}:{file}")]);
        if file.starts_with(EXAMPLES) {
            sources.push((file.to_owned(), text()?));
        } else if file.ends_with(".md") || file.ends_with(".rs") {
            let programs = documented(&text()?, file.ends_with(".rs"));
            sources.extend(programs.into_iter().map(|(line, program)| (format!("{file}-{line}.rs"), program)));
        }
    }
    Ok(sources)
}

/// The Rust blocks of Markdown or of doc comments, with their line numbers. As in rustdoc, each is a function's body.
fn documented(text: &str, in_comments: bool) -> Vec<(usize, String)> {
    let mut lines = (1..).zip(text.lines().map(str::trim_start)).filter_map(|(number, line)| match in_comments {
        true => Some((number, line.strip_prefix("///").or(line.strip_prefix("//!"))?.trim_start())),
        false => Some((number, line)),
    });
    let mut programs = Vec::new();
    while let Some((number, language)) = lines.find_map(|(number, line)| Some((number, line.strip_prefix("```")?))) {
        let block = lines.by_ref().map(|(_, line)| line).take_while(|line| *line != "```");
        let code: Vec<&str> = block.filter(|line| *line != "#").map(|line| line.trim_start_matches("# ")).collect();
        if language.starts_with("rust") || in_comments && matches!(language, "" | "no_run") {
            programs.push((number, format!("fn program() -> impl Sized {{\n{}\n}}\n", code.join("\n"))));
        }
    }
    programs
}
