//! The certificate with which a command proves itself to a node.

use crate::cli::config::path_parser;
use crate::cli_error::CliError;
use crate::net::credentials::read_pem;
use crema_gossip::secure::clients::{OwnCertificate, client_showing};
use std::path::PathBuf;
use std::sync::Arc;

/// Flags for nodes with `tls_ca_cert_file`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClientCertificateArgs {
    /// File with a client certificate for https://, in PEM, if the nodes demand one.
    #[arg(long, value_name = "FILE", env = "CREMA_CERT_FILE", value_parser = path_parser())]
    pub cert_file: Option<PathBuf>,
    /// File with its private key, in PEM. The default is the file of the certificate.
    #[arg(long, value_name = "FILE", env = "CREMA_CERT_KEY_FILE", value_parser = path_parser(), requires = "cert_file")]
    pub cert_key_file: Option<PathBuf>,
}

impl ClientCertificateArgs {
    /// `origin` names the authorities in an error.
    pub(super) fn trusting(&self, authorities: &[u8], origin: &str) -> Result<Arc<rustls::ClientConfig>, CliError> {
        let anonymous = client_showing(authorities, None).map_err(|e| CliError::Usage(format!("{origin}: {e}")))?;
        let Some(file) = &self.cert_file else { return Ok(anonymous) };
        let certificate = read_pem("--cert-file", file).map_err(CliError::Usage)?;
        let key = read_pem("--cert-key-file", self.cert_key_file.as_ref().unwrap_or(file)).map_err(CliError::Usage)?;
        client_showing(authorities, Some(&OwnCertificate { certificate, key }))
            .map_err(|e| CliError::Usage(format!("--cert-file and --cert-key-file: {e}")))
    }
}
