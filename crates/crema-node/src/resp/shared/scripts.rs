//! The scripts that this node knows, and the SHA-1 that names a script.

use crema_core::extras::script_catalog::{Scripts, Sha};
use std::sync::{Mutex, MutexGuard};

/// The scripts that clients of any node have sent with EVAL. Only some shards have them.
#[derive(Debug, Default)]
pub(crate) struct Evaluated(Mutex<Scripts>);

impl Evaluated {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Scripts> {
        self.0.lock().expect("no panic while held")
    }
}

pub(crate) fn sha1(bytes: &[u8]) -> Sha {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    digest.as_ref().try_into().expect("SHA-1 has 20 bytes")
}

pub(crate) fn hex(sha: &Sha) -> String {
    sha.iter().flat_map(|byte| [byte >> 4, byte & 15]).filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

pub(crate) fn parse_sha(text: &[u8]) -> Option<Sha> {
    let (text, mut sha) = (<&[u8; 40]>::try_from(text).ok()?, Sha::default());
    for (i, digit) in text.iter().enumerate() {
        sha[i / 2] = sha[i / 2] << 4 | char::from(*digit).to_digit(16)? as u8;
    }
    Some(sha)
}
