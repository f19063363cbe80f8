//! Decides about the certificates of clients as Redis does, and logs each refusal. See `docs/security.md`.
//!
//! The library checks signatures and chains. It trusts each listed certificate as it is, and ignores the usage of keys.
//! So this module adds those rules of OpenSSL.

use super::certificate::{self, Certificate};
use super::log_limit::LogLimit;
use crema_gossip::secure::clients::ClientVerifier;
use crema_gossip::secure::provider;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex};

// Bits of a key usage.
const SIGNS: u8 = 0x80;
const AGREES_ON_KEYS: u8 = 0x08;
const SIGNS_CERTIFICATES: u8 = 0x04;
// Bits of a Netscape type.
const NETSCAPE_CLIENT: u8 = 0x80;
const NETSCAPE_AUTHORITY: u8 = 0x04;

const UNSUPPORTED: &str = "Crema cannot check its kind: use RSA with 2048 to 8192 bits, P-256, P-384 or Ed25519, and for \
    ECDSA only SHA-256 or SHA-384";

static REFUSALS: LazyLock<LogLimit> = LazyLock::new(LogLimit::default);
/// What the log has said about clients that only the lenient check accepts. It must name each, also after a restart,
/// when all connect at once.
static ADMITTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
const MAX_ADMITTED: usize = 1024;

/// Call this for a failed handshake. The check itself logs a certificate that it refuses.
pub(crate) fn log_missing_certificate(error: &std::io::Error, client: impl std::fmt::Display) {
    let is_missing = matches!(error.get_ref().and_then(|it| it.downcast_ref()), Some(Error::NoCertificatesPresented));
    if is_missing && let Some(skipped) = REFUSALS.allow() {
        tracing::warn!(%client, skipped, "a client was refused: it has sent no certificate. If it has one, {UNSUPPORTED}");
    }
}

/// Why the certificate cannot be in any chain at this time.
fn defect(it: &Certificate, now: u64) -> Option<&'static str> {
    Some(match () {
        () if now > it.validity.until => "has expired",
        () if now < it.validity.from => "is not valid yet",
        () if it.excludes_clients => "has an extended key usage without clientAuth",
        () if it.has_unknown_critical_extension => "has a critical extension that Crema does not know",
        () => return None,
    })
}

fn defect_as_client(it: &Certificate, now: u64) -> Option<&'static str> {
    defect(it, now).or_else(|| {
        Some(match () {
            () if it.is_version_1 => "has X.509 version 1, which Crema cannot check: issue it with any extension",
            () if it.key_usage.is_some_and(|bits| bits & (SIGNS | AGREES_ON_KEYS) == 0) => {
                "has a key usage that forbids signing"
            }
            () if it.netscape_type.is_some_and(|bits| bits & NETSCAPE_CLIENT == 0) => {
                "has an nsCertType without client"
            }
            () => return None,
        })
    })
}

fn defect_as_authority(it: &Certificate, now: u64) -> Option<&'static str> {
    let is_old_authority = it.is_version_1
        || it.key_usage.is_some()
        || it.netscape_type.is_some_and(|bits| bits & NETSCAPE_AUTHORITY != 0);
    defect(it, now).or_else(|| {
        Some(match () {
            () if !it.is_authority.unwrap_or(is_old_authority && it.is_self_signed()) => "is no authority",
            () if it.key_usage.is_some_and(|bits| bits & SIGNS_CERTIFICATES == 0) => {
                "has a key usage without keyCertSign"
            }
            () => return None,
        })
    })
}

/// The certificates of `tls_ca_cert_file`.
#[derive(Debug)]
pub(crate) struct Listed(Vec<Certificate>);

impl Listed {
    pub(crate) fn of(pem: &[u8]) -> Listed {
        Listed(certificate::read_all(pem).collect())
    }

    /// Why no client with a certificate from this one gets in.
    fn defect_of(&self, it: &Certificate, now: u64) -> Option<&'static str> {
        let issuer_of =
            |it: &&Certificate| self.0.iter().find(|other| other.subject == it.issuer && !it.is_self_signed());
        let has_root =
            || std::iter::successors(Some(it), issuer_of).take(self.0.len()).any(Certificate::is_self_signed);
        let is_unchecked =
            |issuer: &Certificate| !it.has_usual_algorithm || !issuer.has_usual_key || it.has_critical_policy;
        defect_as_authority(it, now).or_else(|| {
            Some(match () {
                () if !has_root() => "is listed without its root",
                () if issuer_of(&it).is_some_and(is_unchecked) => "has a signature or a policy that Crema cannot check",
                () => return None,
            })
        })
    }

    /// A sentence for each one from which only `tls_lenient_client_check` accepts certificates.
    pub(crate) fn warnings(&self, now: u64) -> Vec<String> {
        let is_renewed =
            |it: &Certificate| self.0.iter().any(|new| new.subject == it.subject && self.defect_of(new, now).is_none());
        let warning = |it: &Certificate| {
            let why = self.defect_of(it, now).filter(|_| !is_renewed(it))?;
            let own = if it.is_self_signed() && defect_as_client(it, now).is_none() {
                " A client can still show it itself."
            } else {
                ""
            };
            Some(format!(
                "The certificate {} in tls_ca_cert_file {why}, so those that it has signed are refused.{own}",
                it.name()
            ))
        };
        self.0.iter().filter_map(warning).collect()
    }

    /// `chain` begins with the certificate of the client. The error names that, and says what is wrong.
    pub(crate) fn check(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), String> {
        let own = chain.first().and_then(|der| certificate::read(der).ok()).ok_or("the certificate is damaged")?;
        let refused = |why: &str| format!("the certificate {} {why}", own.name());
        defect_as_client(&own, now.as_secs()).map_or(Ok(()), |why| Err(refused(why)))?;
        if own.is_self_signed() && self.0.iter().any(|listed| listed.der == own.der) {
            return Ok(());
        }
        let sent = Vec::from_iter(chain[1..].iter().filter_map(|der| certificate::read(der).ok()));
        let is_constrained = self.check_chain(&chain[0], &sent, now).map_err(|error| match error {
            webpki::Error::UnknownIssuer => {
                let all = || self.0.iter().chain(&sent);
                let issuer_of =
                    |it: &&Certificate| all().find(|other| other.subject == it.issuer && other.der != it.der);
                let why = |it: &Certificate| match self.0.iter().any(|listed| listed.der == it.der) {
                    true => self.defect_of(it, now.as_secs()),
                    false => defect_as_authority(it, now.as_secs()),
                };
                let mut issuers = std::iter::successors(Some(&own), issuer_of).skip(1).take(all().count());
                match issuers.find_map(|it| Some((it.name(), why(it)?))) {
                    Some((name, why)) => refused(&format!("is from {name}, which {why}")),
                    None => refused("is from no authority in tls_ca_cert_file"),
                }
            }
            webpki::Error::UnsupportedCriticalExtension => {
                refused("has a critical extension that Crema cannot check, such as a policy")
            }
            webpki::Error::CaUsedAsEndEntity => refused("is an authority, and is not itself in tls_ca_cert_file"),
            error if format!("{error:?}").starts_with("UnsupportedSignatureAlgorithm") => {
                refused(&format!("is refused, because {UNSUPPORTED}"))
            }
            error => refused(&format!("is not valid: {error:?}")),
        })?;
        match is_constrained && own.has_host_only_in_common_name() {
            true => {
                Err(refused("is from an authority that constrains names, so it needs its host name as subjectAltName"))
            }
            false => Ok(()),
        }
    }

    /// Returns whether an authority of the chain constrains names.
    fn check_chain(
        &self,
        own: &CertificateDer<'_>,
        sent: &[Certificate],
        now: UnixTime,
    ) -> Result<bool, webpki::Error> {
        let may_sign = |it: &&Certificate| defect_as_authority(it, now.as_secs()).is_none();
        let (roots, listed): (Vec<_>, Vec<_>) = self.0.iter().filter(may_sign).partition(|it| it.is_self_signed());
        // Otherwise the library would give its objection to such a one as the reason for each refusal.
        let listed = listed.into_iter().filter(|it| !it.has_critical_policy);
        let between = listed.chain(sent.iter().filter(may_sign).filter(|it| !it.is_self_signed()));
        let between = Vec::from_iter(between.map(|it| CertificateDer::from(&it.der[..])));
        let ders = Vec::from_iter(roots.iter().map(|root| CertificateDer::from(&root.der[..])));
        let anchor = |(der, root): (_, &&Certificate)| {
            Some((webpki::anchor_from_trusted_cert(der).ok()?, root.most_intermediates))
        };
        let (anchors, limits): (Vec<_>, Vec<_>) = ders.iter().zip(&roots).filter_map(anchor).unzip();
        let check_length = |path: &webpki::VerifiedPath<'_>| {
            let length = path.intermediate_certificates().count() as u64;
            let allows =
                |(anchor, most): (_, &Option<u64>)| anchor == path.anchor() && most.is_none_or(|most| length <= most);
            anchors.iter().zip(&limits).any(allows).then_some(()).ok_or(webpki::Error::PathLenConstraintViolated)
        };
        let (algorithms, usage) = (provider().signature_verification_algorithms.all, webpki::KeyUsage::client_auth());
        let own = webpki::EndEntityCert::try_from(own)?;
        let path = own.verify_for_usage(algorithms, &anchors, &between, now, usage, None, Some(&check_length))?;
        let mut between = path.intermediate_certificates().filter_map(|it| certificate::read(&it.der()).ok());
        Ok(path.anchor().name_constraints.is_some() || between.any(|it| it.constrains_names))
    }
}

/// Why a client with this chain cannot prove that it has the key, with either check.
pub(crate) fn defect_of_key(chain: &[CertificateDer<'_>]) -> Option<String> {
    let own = certificate::read(chain.first()?).ok().filter(|own| !own.has_usual_key)?;
    Some(format!("the key of the certificate {} is refused, because {UNSUPPORTED}", own.name()))
}

/// Whether the library alone accepts the chain, with these authorities in PEM.
pub(crate) fn passes_lenient_check(authorities: &[u8], chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
    let (Ok(library), [own, others @ ..]) = (ClientVerifier::new(authorities, false), chain) else { return false };
    library.accepts(own, others, now)
}

#[derive(Debug)]
pub(crate) struct ClientCheck {
    pub(crate) listed: Listed,
    /// The check of the library alone.
    pub(crate) library: Arc<dyn ClientCertVerifier>,
    /// It also accepts what that accepts.
    pub(crate) is_lenient: bool,
}

fn logged(
    result: Result<HandshakeSignatureValid, Error>,
    der: &CertificateDer<'_>,
) -> Result<HandshakeSignatureValid, Error> {
    if let Err(error) = &result
        && let Some(skipped) = REFUSALS.allow()
    {
        let name = certificate::read(der).unwrap_or_default().name();
        tracing::warn!(
            skipped,
            "a client was refused: it has not proved that it has the key of the certificate {name}: {error}"
        );
    }
    result
}

impl ClientCertVerifier for ClientCheck {
    fn client_auth_mandatory(&self) -> bool {
        self.library.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.library.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Err(why) = self.listed.check(&[std::slice::from_ref(own), others].concat(), now) else {
            return Ok(ClientCertVerified::assertion());
        };
        // Its error chooses the alert for the client.
        let result = self.library.verify_client_cert(own, others, now);
        let result =
            result.and_then(|verified| self.is_lenient.then_some(verified).ok_or(CertificateError::BadEncoding.into()));
        if result.is_ok() {
            let mut named = ADMITTED.lock().expect("no panic while held");
            if named.len() < MAX_ADMITTED && named.insert(why.clone()) {
                tracing::warn!("only tls_lenient_client_check lets a client in: {why}");
            }
        } else if let Some(skipped) = REFUSALS.allow() {
            tracing::warn!(skipped, "a client was refused: {why}");
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        logged(self.library.verify_tls12_signature(message, own, signed), own)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        logged(self.library.verify_tls13_signature(message, own, signed), own)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.library.supported_verify_schemes()
    }
}
