//! Which program this is: its version, its commit, and the fingerprint of its cluster version.
//!
//! Between two releases, the meaning of the newest cluster version still changes. So its number does not show whether
//! two programs apply an entry alike. Its fingerprint does. Handshakes and data directories carry it.

use crema_core::version::CLUSTER_VERSION;
use serde::{Deserialize, Serialize};

/// Ends with `-dev` between two releases.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The first digits, or `unknown` after a build without git.
pub(crate) const COMMIT: &str = env!("CREMA_COMMIT");

/// One for each cluster version from 16 on. Only the last one changes, until its release. A test computes it.
const FINGERPRINTS: [Fingerprint; 3] = [
    Fingerprint { version: 16, hash: 0x79aa_7f3a_5ae8_001e },
    Fingerprint { version: 17, hash: 0xcbaf_c485_2919_b574 },
    Fingerprint { version: 18, hash: 0xcb9e_78b0_7a90_2d3e },
];

/// A hash of the golden files of a cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    pub version: u32,
    pub hash: u64,
}

impl Fingerprint {
    /// That of the newest version that this program knows.
    pub(crate) const OWN: Fingerprint = FINGERPRINTS[FINGERPRINTS.len() - 1];

    /// Whether this program knows the version with another meaning. Only a later program can judge a later version.
    pub(crate) fn conflicts(self) -> bool {
        FINGERPRINTS.iter().any(|known| known.version == self.version && known.hash != self.hash)
    }
}

const _: () = assert!(Fingerprint::OWN.version == CLUSTER_VERSION, "add a fingerprint for the new cluster version");

/// Such as `0.2.0 (0123456789)`. Programs before 0.2.0 do not report their commit.
pub(crate) fn describe(version: &str, commit: Option<&str>) -> String {
    commit.map_or_else(|| version.to_owned(), |commit| format!("{version} ({commit})"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use xxhash_rust::xxh3::Xxh3;

    #[test]
    fn the_fingerprint_is_current() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
        let logs = std::fs::read_dir(golden.join(format!("logs/{CLUSTER_VERSION}"))).unwrap();
        let mut files = Vec::from_iter(logs.map(|entry| entry.unwrap().path()));
        files.sort();
        assert!(files.len() > 5, "the logs are read");
        files.extend([golden.join("formats.txt"), golden.join(format!("version-{CLUSTER_VERSION}.txt"))]);
        let mut hash = Xxh3::new();
        files.iter().for_each(|file| hash.update(&std::fs::read(file).unwrap()));
        assert!(
            Fingerprint::OWN.hash == hash.digest(),
            "the golden files of version {CLUSTER_VERSION} have changed. If no release has this version, set its hash \
             in {} to {:#018x}. Otherwise raise CLUSTER_VERSION. See tests/golden/README.md",
            file!(),
            hash.digest()
        );
    }

    #[test]
    fn only_another_hash_of_a_known_version_conflicts() {
        let Fingerprint { version, hash } = Fingerprint::OWN;
        assert!(!Fingerprint { version, hash }.conflicts());
        assert!(Fingerprint { version, hash: !hash }.conflicts());
        assert!(!Fingerprint { version: version + 1, hash: !hash }.conflicts());
    }
}
