//! The users of a node's own configuration: its password, and Redis's ACL file.

use super::user::{DEFAULT, RuleError, User, hash, words};
use crate::net::credentials::Secret;
use crate::net::text_file::read_capped;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// The users of an ACL file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AclFile(BTreeMap<Bytes, Arc<User>>);

impl AclFile {
    pub(crate) fn read(path: &Path) -> Result<AclFile, String> {
        let text = read_capped("acl_file", path, MAX_FILE_BYTES)?;
        AclFile::parse(&text).map_err(|why| format!("acl_file: {}: {why}", path.display()))
    }

    /// The error names the line, and repeats no password.
    pub(crate) fn parse(text: &str) -> Result<AclFile, String> {
        let mut users = BTreeMap::new();
        for (line, number) in text.split('\n').zip(1..) {
            let mut words = words(line.as_bytes());
            let invisible =
                || crate::net::text_file::invisible_character(line).map(|why| format!("line {number}: {why}"));
            let user = match (words.next(), words.next()) {
                (None | Some([b'#', ..]), _) => continue,
                (Some(start), Some(name)) if start.eq_ignore_ascii_case(b"user") => User::new(name),
                _ => return Err(invisible().unwrap_or(format!("line {number} must start with `user` and a name"))),
            };
            let user = user.and_then(|user| user.changed(words)).map_err(|error| match error {
                RuleError::Rule(rule, why) => {
                    // It may be the rest of a password with a blank, so it is not repeated.
                    let at = line.split_whitespace().position(|word| word == rule);
                    let word = at.map_or(String::new(), |at| format!(", word {}", at + 1));
                    let advice =
                        if line.contains('>') { ". Blanks separate rules, so a password cannot have any" } else { "" };
                    invisible().unwrap_or(format!("line {number}{word}: {why}{advice}"))
                }
                error => format!("line {number}: {error}"),
            })?;
            if let Some(twice) = users.insert(user.name.clone(), Arc::new(user.read_as_stored())) {
                return Err(format!(
                    "line {number}: the user {} exists twice: remove one line",
                    twice.name.escape_ascii()
                ));
            }
        }
        Ok(AclFile(users))
    }

    /// If the file has the user `default`: whether it needs no password.
    pub(crate) fn default_is_open(&self) -> Option<bool> {
        self.0.get(DEFAULT).map(|user| user.is_open())
    }

    /// Whether the user `default` needs one.
    pub(crate) fn has_password(&self, has_requirepass: bool) -> bool {
        self.default_is_open().map_or(has_requirepass, |is_open| !is_open)
    }

    /// With the user `default`, which has this password unless the file describes it.
    pub(super) fn with_default(&self, password: Option<&Secret>) -> BTreeMap<Bytes, Arc<User>> {
        let passwords = password.into_iter().flat_map(Secret::forms).map(|form| hash(form.as_bytes())).collect();
        let mut users = self.0.clone();
        users.entry(DEFAULT.into()).or_insert_with(|| Arc::new(User::with_all_rights(passwords)));
        users
    }
}
