//! The password, what proves that a node belongs to the cluster, and their files.

use arc_swap::ArcSwapOption;
use crema_core::NodeId;
use crema_gossip::KeyRing;
use crema_gossip::secure::clients::OwnCertificate;
use crema_gossip::secure::keys::MAX_KEY_FILE_BYTES;
use crema_gossip::secure::{Credentials, CredentialsError, PemFiles};
use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A longer password is refused.
pub const MAX_PASSWORD_BYTES: u64 = 512;
const MAX_PEM_BYTES: u64 = 1 << 20;

/// Proves that a node belongs to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterSecret {
    /// The node issues its own certificate.
    Keys(KeyRing),
    /// The operator has issued it.
    Certificate(PemFiles),
}

impl ClusterSecret {
    pub(crate) fn credentials(&self, cluster: &str, node: NodeId) -> Result<Credentials, CredentialsError> {
        match self {
            ClusterSecret::Keys(keys) => Credentials::from_keys(cluster, node, keys),
            ClusterSecret::Certificate(files) => Credentials::from_pem(cluster, node, files),
        }
    }
}

/// Files with a [`ClusterSecret`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretFiles {
    Keys(PathBuf),
    Certificate { certificate: PathBuf, key: PathBuf, authorities: PathBuf },
}

impl SecretFiles {
    /// Errors never contain the content of a file.
    pub(crate) fn read(&self) -> Result<ClusterSecret, String> {
        match self {
            SecretFiles::Keys(path) => read_keys(path).map(ClusterSecret::Keys),
            SecretFiles::Certificate { certificate, key, authorities } => Ok(ClusterSecret::Certificate(PemFiles {
                certificate: read_pem("cluster_cert_file", certificate)?,
                key: read_pem("cluster_cert_key_file", key)?,
                authorities: read_pem("cluster_ca_file", authorities)?,
            })),
        }
    }
}

/// Files with the operator's certificate for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl TlsFiles {
    pub(crate) fn read(&self) -> Result<OwnCertificate, String> {
        Ok(OwnCertificate {
            certificate: read_pem("tls_cert_file", &self.certificate)?,
            key: read_pem("tls_key_file", &self.key)?,
        })
    }
}

pub(crate) fn read_pem(setting: &str, path: &Path) -> Result<Vec<u8>, String> {
    read_capped(setting, path, MAX_PEM_BYTES).map(String::into_bytes)
}

pub(crate) fn read_capped(key: &str, path: &Path, most: u64) -> Result<String, String> {
    let fail = |why: String| format!("{key}: {} {why}", path.display());
    let file = std::fs::File::open(path).map_err(|e| fail(format!("cannot be opened: {e}")))?;
    let mut text = String::new();
    // The file may be huge, or a device.
    file.take(most + 1).read_to_string(&mut text).map_err(|e| fail(format!("cannot be read: {e}")))?;
    if text.len() as u64 > most {
        return Err(fail(format!("is longer than {most} bytes")));
    }
    Ok(text)
}

/// Errors never contain the content of the file.
pub(crate) fn read_keys(path: &Path) -> Result<KeyRing, String> {
    let text = read_capped("cluster_key_file", path, MAX_KEY_FILE_BYTES as u64)?;
    KeyRing::parse(&text).map_err(|e| format!("cluster_key_file: {}: {e}", path.display()))
}

/// Reads the first line of the file, which must not be empty.
pub(crate) fn read_password(path: &Path) -> Result<Secret, String> {
    let text = read_capped("requirepass_file", path, MAX_PASSWORD_BYTES)?;
    match text.lines().next() {
        Some(line) if !line.is_empty() => Ok(Secret(line.to_owned())),
        _ => Err(format!("requirepass_file: the first line of {} is empty", path.display())),
    }
}

/// The rules are those of the file.
pub(crate) fn check_password(password: &Secret) -> Result<(), String> {
    let text = password.expose();
    if text.is_empty() || text.len() as u64 > MAX_PASSWORD_BYTES || text.contains(['\r', '\n']) {
        return Err(format!("the password must be one line of 1 to {MAX_PASSWORD_BYTES} bytes"));
    }
    Ok(())
}

/// Debug output does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a password.
    pub fn new(password: impl Into<String>) -> Self {
        Secret(password.into())
    }
    /// Compares in constant time, so that attackers cannot guess step by step. Only the length may leak.
    pub fn is(&self, given: &[u8]) -> bool {
        let wanted = self.0.as_bytes();
        let mut difference = u8::from(wanted.len() != given.len());
        for (i, byte) in given.iter().enumerate() {
            difference |= byte ^ wanted.get(i).copied().unwrap_or(0);
            // Prevents the compiler from ending the loop early.
            difference = std::hint::black_box(difference);
        }
        difference == 0
    }
    /// The password itself.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}

/// Can change while the node runs. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Password(Arc<ArcSwapOption<Secret>>);

impl Password {
    pub(crate) fn get(&self) -> Option<Arc<Secret>> {
        self.0.load_full()
    }
    pub(crate) fn set(&self, password: Option<Secret>) {
        self.0.store(password.map(Arc::new));
    }
}

impl From<Option<Secret>> for Password {
    fn from(password: Option<Secret>) -> Self {
        Password(Arc::new(ArcSwapOption::from_pointee(password)))
    }
}
