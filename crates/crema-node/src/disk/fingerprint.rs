//! The file `fingerprint`: which meanings of cluster versions the log may contain. See [`crate::program`].
//!
//! One line of text for each version: its number, its hash, and for people the program that wrote the line. A program
//! adds its line before its first entry. Releases before 0.2.0 neither write nor read the file.

use super::replace_file;
use crate::program::{self, Fingerprint};
use std::fs::File;
use std::io;
use std::path::Path;

pub(super) const NAME: &str = "fingerprint";
const MAX_BYTES: u64 = 64 * 1024;

/// Each with the name of its program.
pub(super) type Stored = Vec<(Fingerprint, String)>;

/// `None` if the file is damaged. A missing file is empty.
pub(super) fn read(dir: &Path) -> io::Result<Option<Stored>> {
    let mut bytes = Vec::new();
    match File::open(dir.join(NAME)) {
        Ok(file) => io::Read::read_to_end(&mut io::Read::take(file, MAX_BYTES), &mut bytes)?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Some(Vec::new())),
        Err(e) => return Err(e),
    };
    Ok(String::from_utf8_lossy(&bytes).lines().map(parse).collect::<Option<Stored>>().filter(|all| !all.is_empty()))
}

fn parse(line: &str) -> Option<(Fingerprint, String)> {
    let (version, rest) = line.split_once(' ')?;
    let (hash, program) = rest.split_once(' ')?;
    let fingerprint = Fingerprint { version: version.parse().ok()?, hash: u64::from_str_radix(hash, 16).ok()? };
    Some((fingerprint, program.to_owned()))
}

/// Makes sure that the file has these lines, and one for this program.
pub(super) fn add_own(dir: &Path, mut stored: Stored) -> io::Result<()> {
    if stored.iter().any(|(fingerprint, _)| *fingerprint == Fingerprint::OWN) {
        return Ok(());
    }
    stored.push((Fingerprint::OWN, program::describe(program::VERSION, Some(program::COMMIT))));
    let lines =
        stored.iter().map(|(Fingerprint { version, hash }, program)| format!("{version} {hash:016x} {program}\n"));
    replace_file(&dir.join(NAME), String::from_iter(lines).as_bytes())
}
