//! TLS for clients. A node shows a certificate, and can demand one from its clients.
//!
//! ```text
//!   cluster key --> the authority of all nodes --signs--> a certificate with the host names of this node
//!             `---> authorities_pem --> the file that clients trust
//!   or: the operator's own certificate
//! ```
//!
//! Clients check the dates of certificates, and some refuse long periods. So a node renews its certificate from time to
//! time.

use super::credentials::{
    Authority, CredentialsError, certificates, check_cluster_name, common_name, private_key, provider, unusable,
};
use super::keys::KeyRing;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A certificate is valid from this time before it was issued, because the clocks of clients may be behind.
const VALID_BEFORE: Duration = DAY.saturating_mul(7);
const VALID_FOR: Duration = DAY.saturating_mul(358);
const RENEWED_AFTER: Duration = DAY.saturating_mul(30);

/// A certificate that an operator has issued for a node or a client, with its key, as texts in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct OwnCertificate {
    /// The certificate, with intermediate ones after it.
    pub certificate: Vec<u8>,
    /// Its private key.
    pub key: Vec<u8>,
}

impl fmt::Debug for OwnCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnCertificate").field("certificate", &self.certificate.len()).finish_non_exhaustive()
    }
}

impl OwnCertificate {
    /// Serves clients with this certificate.
    pub fn server(&self) -> Result<Arc<ServerConfig>, CredentialsError> {
        let chain = certificates("certificate", &self.certificate)?;
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(unusable)?
            .with_no_client_auth()
            .with_single_cert(chain, private_key(&self.key)?);
        Ok(Arc::new(config.map_err(unusable)?))
    }
}

/// Serves clients with certificates from the first key. `hosts` are DNS names and IP addresses of this node.
pub fn server_from_keys(
    cluster: &str,
    hosts: Vec<String>,
    ring: &KeyRing,
) -> Result<Arc<ServerConfig>, CredentialsError> {
    check_cluster_name(cluster)?;
    let first = ring.keys().next().expect("a ring has at least one key");
    let mut params = CertificateParams::new(hosts).map_err(unusable)?;
    params.distinguished_name = common_name(&format!("a node of {cluster}"));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // OpenSSL needs it for its strict checks, which are the default of new versions of Python.
    params.use_authority_key_identifier_extension = true;
    let issued = Issued { authority: Authority::new(first, cluster)?, params, latest: Mutex::new(None) };
    issued.latest().map_err(unusable)?;
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(issued));
    Ok(Arc::new(config))
}

/// The authorities of all keys, in PEM. All nodes with the same keys return the same text.
pub fn authorities_pem(cluster: &str, ring: &KeyRing) -> Result<String, CredentialsError> {
    check_cluster_name(cluster)?;
    ring.keys().map(|key| Authority::new(key, cluster).map(|authority| authority.certificate.pem())).collect()
}

/// For a client that trusts these authorities, in PEM.
pub fn client(authorities: &[u8]) -> Result<Arc<ClientConfig>, CredentialsError> {
    client_showing(authorities, None)
}

/// The same for a client that may have a certificate.
pub fn client_showing(authorities: &[u8], own: Option<&OwnCertificate>) -> Result<Arc<ClientConfig>, CredentialsError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .with_root_certificates(roots(authorities)?);
    Ok(Arc::new(match own {
        None => config.with_no_client_auth(),
        Some(own) => config
            .with_client_auth_cert(certificates("certificate", &own.certificate)?, private_key(&own.key)?)
            .map_err(unusable)?,
    }))
}

fn roots(authorities: &[u8]) -> Result<RootCertStore, CredentialsError> {
    let mut roots = RootCertStore::empty();
    // Lists of public authorities often have some that the library refuses.
    if roots.add_parsable_certificates(certificates("list of authorities", authorities)?).0 == 0 {
        return Err(unusable("none of the authorities is valid"));
    }
    Ok(roots)
}

/// Checks the certificates of clients.
#[derive(Clone, Debug)]
pub struct ClientVerifier(Arc<dyn ClientCertVerifier>);

impl ClientVerifier {
    /// Accepts those of these authorities, in PEM. With `is_optional`, it also accepts clients without one.
    pub fn new(authorities: &[u8], is_optional: bool) -> Result<ClientVerifier, CredentialsError> {
        let builder = WebPkiClientVerifier::builder_with_provider(roots(authorities)?.into(), provider());
        let builder = if is_optional { builder.allow_unauthenticated() } else { builder };
        builder.build().map(ClientVerifier).map_err(unusable)
    }

    /// Whether it accepts a client with this certificate, and these further ones.
    pub fn accepts(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> bool {
        self.0.verify_client_cert(own, others, now).is_ok()
    }

    /// The same with another check, which can use this one.
    pub fn replaced(
        self,
        new: impl FnOnce(Arc<dyn ClientCertVerifier>) -> Arc<dyn ClientCertVerifier>,
    ) -> ClientVerifier {
        ClientVerifier(new(self.0))
    }

    /// The server with this check. It resumes no earlier session.
    pub fn guard(&self, server: &ServerConfig) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("ring has them");
        Arc::new(builder.with_client_cert_verifier(self.0.clone()).with_cert_resolver(server.cert_resolver.clone()))
    }
}

/// Issues the certificates of this node, and renews them.
struct Issued {
    authority: Authority,
    params: CertificateParams,
    /// With the time at which it was issued.
    latest: Mutex<Option<(SystemTime, Arc<CertifiedKey>)>>,
}

impl Issued {
    fn latest(&self) -> Result<Arc<CertifiedKey>, String> {
        let now = SystemTime::now();
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        // The clock may also have been set back.
        let is_new = |issued: SystemTime| now.duration_since(issued).is_ok_and(|age| age < RENEWED_AFTER);
        match &*latest {
            Some((issued, certificate)) if is_new(*issued) => Ok(certificate.clone()),
            _ => {
                let certificate = Arc::new(self.issue(now).map_err(|e| e.to_string())?);
                *latest = Some((now, certificate.clone()));
                Ok(certificate)
            }
        }
    }

    fn issue(&self, now: SystemTime) -> Result<CertifiedKey, CredentialsError> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut params = self.params.clone();
        params.not_before = date_time_ymd(1970, 1, 1) + now.saturating_sub(VALID_BEFORE);
        params.not_after = date_time_ymd(1970, 1, 1) + now + VALID_FOR;
        // More clients know this kind of key than Ed25519, and it is the fastest of the others.
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(unusable)?;
        let certificate = params.signed_by(&key, &self.authority.issuer).map_err(unusable)?;
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        CertifiedKey::from_der(vec![certificate.der().clone()], key, &provider()).map_err(unusable)
    }
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Issued {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.latest().ok()
    }
}
