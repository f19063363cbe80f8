//! Reads the documented API of `crema-node` from the pages of `cargo doc`.
//!
//! rustdoc's JSON needs a nightly compiler and a second run. The pages also contain the re-exported types of other
//! crates. If their markup changes, pinned lines are missing, so the check cannot pass by mistake.

use super::tools::{artifact, cargo};
use std::io;
use std::path::Path;

/// The structs and enums of these modules mirror settings, commands and responses, so they grow with them.
const GROWING: [&str; 6] = ["admin::", "cli::", "config::", "node::", "recover::", "voters::"];

/// One line for each item, field, variant, method and implemented trait.
pub(super) fn items() -> Result<Vec<String>, String> {
    let built = cargo("doc --workspace --no-deps --message-format json-render-diagnostics")?;
    let folder = artifact(&built, "crema_node", ".html")?.with_file_name("");
    let mut lines = Vec::new();
    module(&folder, "", &mut lines).map_err(|e| format!("{}: {e}", folder.display()))?;
    Ok(lines)
}

/// Follows the links of a module's page, because its folder also has redirects from private paths.
fn module(folder: &Path, path: &str, lines: &mut Vec<String>) -> io::Result<()> {
    let index = std::fs::read_to_string(folder.join("index.html"))?;
    for entry in elements(&index, "<dt", "</dt>") {
        let name = text(entry);
        if let Some(target) = name.strip_prefix("pub use ") {
            let target = target.split(';').next().unwrap_or_default();
            lines.push(format!("{path}{}: use {target}", target.rsplit([':', ' ']).next().unwrap_or_default()));
            continue;
        }
        let link = between(entry, "href=\"", "\"");
        match link.strip_suffix("/index.html") {
            Some(name) => module(&folder.join(name), &format!("{path}{name}::"), lines)?,
            None => {
                let page = std::fs::read_to_string(folder.join(link))?;
                let facts = item(&page, GROWING.iter().any(|growing| path.starts_with(growing)));
                lines.extend(facts.iter().map(|fact| format!("{path}{}: {fact}", between(link, ".", "."))));
            }
        }
    }
    Ok(())
}

fn item(page: &str, may_grow: bool) -> Vec<String> {
    let page = page.split("id=\"blanket-implementations\"").next().unwrap_or_default();
    let declaration = text(between(page, "<pre class=\"rust item-decl\">", "</pre>"));
    let head = declaration.split(" {").next().unwrap_or_default();
    // The value of a constant can change.
    let head = if head.starts_with("pub const ") { head.split(" = ").next().unwrap_or_default() } else { head };
    let mut facts = vec![signature(head.trim_end_matches(';'))];
    // Additions to these break literals, matches and implementations in other crates.
    let (mut members, mut section, mut block) = (Vec::new(), "", String::new());
    for rest in page.split(" id=\"").skip(1) {
        let id = rest.split('"').next().unwrap_or_default();
        let header = || text(between(rest, "class=\"code-header\">", "</h"));
        let field = || text(between(rest, "<code>", "</code>"));
        match id.split('.').collect::<Vec<_>>()[..] {
            ["structfield", name] => {
                members.push(name.to_owned());
                facts.push(format!("field {}", field()));
            }
            ["variant", name] => {
                members.push(name.to_owned());
                facts.push(format!("variant {}", header()));
            }
            ["variant", variant, "field", name] => {
                members.push(format!("{variant}.{name}"));
                facts.push(format!("variant {variant} field {}", field()));
            }
            ["tymethod", name] => {
                members.push(name.to_owned());
                facts.push(signature(&header()));
            }
            ["associatedtype", _] => facts.push(format!("{block}{}", header())),
            ["method" | "associatedconstant", _] if matches!(section, "implementations" | "provided-methods") => {
                facts.push(format!("{block}{}", signature(&header())));
            }
            _ if id.starts_with("impl-") => {
                let header = header();
                let is_plain = section == "implementations" && !header.contains('<');
                block = if is_plain { String::new() } else { format!("{header}: ") };
                if is_promise(section, &header) {
                    facts.push(header);
                }
            }
            _ if between(rest, "class=\"", "\"").ends_with("section-header") => section = id,
            _ => {}
        }
    }
    let is_open = may_grow || declaration.starts_with("#[non_exhaustive]") || declaration.contains("private fields");
    if !is_open && !members.is_empty() {
        members.sort();
        facts.push(format!("has only {}", members.join(", ")));
    }
    facts
}

/// Each compiler lists other automatic traits, most of them unstable.
fn is_promise(section: &str, implementation: &str) -> bool {
    match section {
        "implementations" => false,
        "synthetic-implementations" => {
            [" Send for", " Sync for", " Unpin for"].iter().any(|name| implementation.contains(name))
        }
        _ => !["StructuralPartialEq", "TrivialClone"].iter().any(|name| implementation.contains(name)),
    }
}

/// Removes the names of parameters, which callers do not see.
fn signature(code: &str) -> String {
    let (mut out, mut depth) = (String::new(), 0);
    for piece in code.split_inclusive(['(', ' ']) {
        if depth == 0 || !piece.ends_with(": ") {
            out += piece;
        }
        depth = depth + piece.matches('(').count() - piece.matches(')').count();
    }
    out
}

/// The content after the first `start`, or nothing.
fn between<'a>(html: &'a str, start: &str, end: &str) -> &'a str {
    html.split_once(start).and_then(|(_, rest)| rest.split_once(end)).map_or("", |(inside, _)| inside)
}

fn elements<'a>(html: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    html.split(start).skip(1).map(move |rest| between(rest, ">", end))
}

/// In one line, however rustdoc has wrapped it.
fn text(html: &str) -> String {
    let html = html.replace("<div", " <div").replace("</div>", " ").replace('ⓘ', "");
    let plain: String = html.split('<').map(|rest| rest.split_once('>').map_or(rest, |(_, text)| text)).collect();
    let line = plain.split_whitespace().collect::<Vec<_>>().join(" ");
    let replacements =
        [("&lt;", "<"), ("&gt;", ">"), ("&#39;", "'"), ("&quot;", "\""), ("&amp;", "&"), ("( ", "("), (", )", ")")];
    replacements.iter().fold(line, |line, (from, to)| line.replace(from, to)).trim_end_matches(',').to_owned()
}
