//! Compares one part of the public surface with its file in `tests/golden/surface`.
//!
//! `crema-tests` includes this file, too. So it uses only `std`.

#![allow(unreachable_pub, reason = "only crema-tests exports this module")]

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

/// What differs, and what to do.
pub struct Mismatch(pub String);

/// Without escapes, so that `unwrap` prints lines.
impl fmt::Debug for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\n{}", self.0)
    }
}

/// The file with the pinned lines of `part`.
pub fn file(part: &str) -> PathBuf {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|dir| dir.join("tests/golden/surface"));
    folders.find(|folder| folder.is_dir()).expect("a checkout of the repository").join(format!("{part}.txt"))
}

/// Fails if a pinned line is missing in `lines`, or if one of `lines` is not pinned. `CREMA_UPDATE_GOLDEN=1` pins those.
pub fn pin(part: &str, lines: impl IntoIterator<Item = String>) -> Result<(), Mismatch> {
    compare(&file(part), &lines.into_iter().collect(), std::env::var_os("CREMA_UPDATE_GOLDEN").is_some())
}

pub(super) fn compare(file: &Path, present: &BTreeSet<String>, update: bool) -> Result<(), Mismatch> {
    let name = file.display();
    let unusable = |error| Mismatch(format!("{name}: {error}"));
    let pinned: BTreeSet<String> = std::fs::read_to_string(file).map_err(unusable)?.lines().map(Into::into).collect();
    let missing: String = pinned.difference(present).map(|line| format!("- {line}\n")).collect();
    let new: String = present.difference(&pinned).map(|line| format!("+ {line}\n")).collect();
    if !missing.is_empty() {
        // Nothing is added now: the new lines may be those of a wrong name or default.
        let advice = "Programs rely on them. Restore them, and mark them as deprecated if they have a replacement.";
        Err(Mismatch(format!("{name}: the items with - are missing. {advice}\n{missing}{new}")))
    } else if update {
        std::fs::write(file, present.iter().map(|line| format!("{line}\n")).collect::<String>()).map_err(unusable)
    } else if !new.is_empty() {
        Err(Mismatch(format!("{name}: these items are not pinned. Run this again with CREMA_UPDATE_GOLDEN=1.\n{new}")))
    } else {
        Ok(())
    }
}
