//! A Markdown page with generated blocks, each between `<!--NAME-->` and `<!--/NAME-->`.
//!
//! The block `origin` says which programs and machine each other block comes from. It is read back, so it stays true
//! when only some blocks are replaced.

use crema_tests::process::{Failure, Result};
use std::ops::Range;

pub(super) const NOT_MEASURED: &str = "not measured yet.";
const ORIGIN: &str = "origin";
const ALL: &str = "All results";

pub(super) struct Page {
    text: String,
    /// The name and the origin of each block.
    origins: Vec<(&'static str, String)>,
}

impl Page {
    /// Fails unless it has all these blocks.
    pub(super) fn parse(text: String, names: &[&'static str]) -> Result<Page> {
        let lines = Vec::from_iter(text[block(&text, ORIGIN)?].lines().filter_map(|line| line.split_once(": ")));
        let origin = |&name: &&'static str| {
            block(&text, name)?;
            let line = lines.iter().find(|(blocks, _)| *blocks == ALL || blocks.contains(&format!("`{name}`")));
            Ok((name, line.map_or(NOT_MEASURED, |(_, origin)| origin).to_owned()))
        };
        let origins = names.iter().map(origin).collect::<Result<_>>()?;
        Ok(Page { text, origins })
    }

    pub(super) fn set(&mut self, name: &str, content: &str, origin: &str) -> Result<()> {
        self.text.replace_range(block(&self.text, name)?, content);
        self.origins.iter_mut().filter(|(own, _)| *own == name).for_each(|(_, own)| origin.clone_into(own));
        let origins = format!("\n\n{}\n\n", self.describe_origins());
        self.text.replace_range(block(&self.text, ORIGIN)?, &origins);
        Ok(())
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    fn describe_origins(&self) -> String {
        let mut groups: Vec<(String, &str)> = Vec::new();
        for (name, origin) in &self.origins {
            match groups.iter_mut().find(|(_, own)| own == origin) {
                Some((names, _)) => *names += &format!(", `{name}`"),
                None => groups.push((format!("`{name}`"), origin)),
            }
        }
        match &groups[..] {
            [(_, origin)] => format!("{ALL}: {origin}"),
            _ => Vec::from_iter(groups.iter().map(|(names, origin)| format!("- {names}: {origin}"))).join("\n"),
        }
    }
}

/// The place between the markers.
fn block(text: &str, name: &str) -> Result<Range<usize>> {
    let (open, close) = (format!("<!--{name}-->"), format!("<!--/{name}-->"));
    let only = |marker: &str| text.find(marker).filter(|at| text.rfind(marker) == Some(*at));
    match only(&open).zip(only(&close)) {
        Some((start, end)) if start < end => Ok(start + open.len()..end),
        _ => Err(Failure::new(format!("the page needs one {open} and then one {close}: add them, or change --page"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: &str = "<!--origin--><!--/origin--> one <!--a--><!--/a--> two <!--b-->old<!--/b--> three";

    fn set(text: &str, name: &str, origin: &str) -> String {
        let mut page = Page::parse(text.to_owned(), &["a", "b"]).unwrap();
        page.set(name, "new", origin).unwrap();
        page.text
    }

    fn origins(text: &str) -> &str {
        text[block(text, ORIGIN).unwrap()].trim()
    }

    #[test]
    fn the_prose_and_other_blocks_stay() {
        let text = set(EMPTY, "a", "x");
        assert!(text.ends_with(" one <!--a-->new<!--/a--> two <!--b-->old<!--/b--> three"), "{text}");
        assert_eq!(set(&text, "a", "x"), text);
    }

    #[test]
    fn the_page_names_one_origin_only_if_all_blocks_have_it() {
        let half = set(EMPTY, "a", "commit: 1");
        assert_eq!(origins(&half), "- `a`: commit: 1\n- `b`: not measured yet.");
        let whole = set(&half, "b", "commit: 1");
        assert_eq!(origins(&whole), "All results: commit: 1");
        let mixed = set(&whole, "b", "commit: 2");
        assert_eq!(origins(&mixed), "- `a`: commit: 1\n- `b`: commit: 2");
        assert_eq!(origins(&set(&mixed, "a", "commit: 2")), "All results: commit: 2");
    }

    #[test]
    fn missing_repeated_and_swapped_markers_are_refused() {
        for markers in ["", "<!--c-->", "<!--/c--><!--c-->", "<!--c--><!--c--><!--/c-->"] {
            assert!(Page::parse(format!("{EMPTY}{markers}"), &["c"]).is_err(), "{markers}");
        }
    }
}
