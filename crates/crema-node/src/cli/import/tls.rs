//! TLS to the source. `redis-cli` checks no names, so the certificates of Redis often lack the right ones.

use super::Done;
use crate::cli::{CliError, config};
use crate::net::credentials::read_pem;
use crema_gossip::secure::provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The flags for `rediss://`.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct TlsArgs {
    /// File with the certificate authorities for rediss://, or with the server's own certificate, in PEM. The default is
    /// the authorities of this machine.
    #[arg(long, value_name = "FILE", value_parser = config::path_parser())]
    pub source_ca_file: Option<PathBuf>,
    /// File with a client certificate for rediss://, in PEM. Redis asks for one by default.
    #[arg(long, value_name = "FILE", value_parser = config::path_parser())]
    pub source_cert_file: Option<PathBuf>,
    /// File with its private key, in PEM. The default is the file of the certificate.
    #[arg(long, value_name = "FILE", value_parser = config::path_parser(), requires = "source_cert_file")]
    pub source_key_file: Option<PathBuf>,
    /// The name in the certificates of the servers, if it is not the host in the address.
    #[arg(long, value_name = "NAME")]
    pub source_server_name: Option<String>,
    /// Accept any certificate. An attacker between this command and the server can then read the password and the data.
    #[arg(long)]
    pub source_insecure: bool,
}

#[derive(Clone)]
pub(super) struct Tls {
    config: Arc<ClientConfig>,
    server_name: Option<String>,
}

impl Tls {
    /// `host` is that of the given address.
    pub(super) fn new(args: &TlsArgs, host: &str) -> Done<Tls> {
        let trust = (!args.source_insecure).then(|| Trust::new(args, host)).transpose()?;
        let verifier = Verifier { trust, algorithms: provider().signature_verification_algorithms };
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder.expect("ring has them").dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let config = match &args.source_cert_file {
            None => builder.with_no_client_auth(),
            Some(file) => {
                let identity = identity(file, args.source_key_file.as_ref().unwrap_or(file))?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
        };
        Ok(Tls { config: Arc::new(config), server_name: args.source_server_name.clone() })
    }

    pub(super) fn for_host<'a>(&'a self, host: &'a str) -> (&'a Arc<ClientConfig>, &'a str) {
        (&self.config, self.server_name.as_deref().unwrap_or(host))
    }

    /// The flag that helps after this error.
    pub(super) fn advice(&self, error: &io::Error) -> Option<&'static str> {
        let as_client = match self.config.client_auth_cert_resolver.has_certs() {
            true => "Check that the server trusts --source-cert-file",
            false => "If the server wants a client certificate, pass --source-cert-file and --source-key-file",
        };
        let of_authority =
            "Name its authority, or its own certificate, with --source-ca-file. Or use --source-insecure";
        Some(match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(Error::InvalidCertificate(why)) => match why {
                CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
                    "Pass --source-ca-file without --source-server-name, or use --source-insecure"
                }
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                    "Pass one of its names as --source-server-name, or use --source-insecure"
                }
                CertificateError::UnknownIssuer | CertificateError::BadSignature => of_authority,
                _ if format!("{why:?}").contains("CaUsedAsEndEntity") => of_authority,
                _ => "Only --source-insecure accepts this certificate",
            },
            Some(Error::AlertReceived(_)) => as_client,
            // With TLS 1.3, the server's alert can get lost behind our first command.
            None if matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => as_client,
            _ => return None,
        })
    }
}

fn certificates(flag: &str, path: &Path) -> Done<Vec<CertificateDer<'static>>> {
    let pem = read_pem(flag, path).map_err(CliError::Usage)?;
    let all = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| CliError::Usage(format!("{flag}: {} has no certificate in PEM", path.display())))
}

fn identity(certificate: &Path, key: &Path) -> Done<CertifiedKey> {
    let wrong = |why: &str| CliError::Usage(format!("--source-key-file: {} {why}", key.display()));
    let pem = read_pem("--source-key-file", key).map_err(CliError::Usage)?;
    let key =
        PrivateKeyDer::from_pem_slice(&pem).ok().and_then(|key| provider().key_provider.load_private_key(key).ok());
    let key = key.ok_or_else(|| wrong("has no usable private key in PEM. It must not have a passphrase"))?;
    let identity = CertifiedKey::new(certificates("--source-cert-file", certificate)?, key);
    // The server may accept a certificate that rustls cannot read, such as one of X.509 version 1.
    match identity.keys_match() {
        Err(Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) => Err(wrong("is of another certificate")),
        _ => Ok(identity),
    }
}

#[derive(Debug)]
struct Trust {
    roots: RootCertStore,
    /// Those of `--source-ca-file`.
    own: Vec<CertificateDer<'static>>,
    /// It also counts for the nodes that this server announces, often by their IP addresses.
    first_name: ServerName<'static>,
    allows_nameless: bool,
}

impl Trust {
    fn new(args: &TlsArgs, host: &str) -> Done<Trust> {
        let path = args.source_ca_file.clone().or_else(crate::net::tls::system_authorities);
        let path =
            path.ok_or_else(|| CliError::Usage("rediss:// needs --source-ca-file on this machine".to_owned()))?;
        let (all, mut roots) = (certificates("--source-ca-file", &path)?, RootCertStore::empty());
        roots.add_parsable_certificates(all.iter().cloned());
        let name = args.source_server_name.as_deref().unwrap_or(host);
        let first_name = ServerName::try_from(name.to_owned());
        let first_name = first_name.map_err(|_| CliError::Usage(format!("{name:?} is no host name")))?;
        let allows_nameless = args.source_ca_file.is_some() && args.source_server_name.is_none();
        Ok(Trust {
            allows_nameless,
            roots,
            own: if args.source_ca_file.is_some() { all } else { Vec::new() },
            first_name,
        })
    }

    fn check_name(&self, certificate: &ParsedCertificate<'_>, name: &ServerName<'_>) -> Result<(), Error> {
        match verify_server_name(certificate, &self.first_name).or_else(|_| verify_server_name(certificate, name)) {
            // A private authority has made it for no host in particular.
            Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }))
                if presented.is_empty() && self.allows_nameless =>
            {
                Ok(())
            }
            result => result,
        }
    }
}

#[derive(Debug)]
struct Verifier {
    /// `None` with `--source-insecure`.
    trust: Option<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

type Signed = Result<HandshakeSignatureValid, Error>;

impl Verifier {
    fn unless_insecure(&self, signed: Signed) -> Signed {
        if self.trust.is_some() { signed } else { Ok(HandshakeSignatureValid::assertion()) }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trust) = self.trust.as_ref().filter(|trust| !trust.own.iter().any(|own| own == certificate)) {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &trust.roots, chain, now, self.algorithms.all)?;
            trust.check_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, text: &[u8], by: &CertificateDer<'_>, with: &DigitallySignedStruct) -> Signed {
        self.unless_insecure(verify_tls12_signature(text, by, with, &self.algorithms))
    }

    fn verify_tls13_signature(&self, text: &[u8], by: &CertificateDer<'_>, with: &DigitallySignedStruct) -> Signed {
        self.unless_insecure(verify_tls13_signature(text, by, with, &self.algorithms))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
