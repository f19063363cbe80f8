//! Checks of the certificates of clients, with the verdicts that the node would give.

use super::check::Check;
use crate::cli::ClientCertificateArgs;
use crate::net::client_check::{Listed, defect_of_key, passes_lenient_check};
use crate::net::credentials::read_pem;
use crate::node::config::NodeConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

const REPAIR: &str = "Issue new certificates, or correct the list.";
const REPAIR_OR_ADMIT: &str = "Issue new certificates, or correct the list. Until then, the variable \
    CREMA_TLS_LENIENT_CLIENT_CHECK=true admits the clients that release 0.3.0 has accepted.";

/// Names the listed certificates whose clients are refused, and judges that of `--cert-file`.
pub(super) fn checks(own: &ClientCertificateArgs, node: &NodeConfig) -> Vec<Check> {
    let Some(authorities) = node.client_authorities().and_then(|file| file.read().ok()) else { return Vec::new() };
    let warnings = Listed::of(&authorities.0).warnings(UnixTime::now().as_secs());
    let verdict = own.cert_file.as_ref().map(|file| match read_pem("--cert-file", file) {
        Ok(pem) => judge(&pem, &authorities.0, node.tls_lenient_client_check),
        Err(why) => Check::failed("keys", why, "Name a file with the certificate of a client, in PEM."),
    });
    warnings.into_iter().map(|what| Check::warning("keys", what, REPAIR_OR_ADMIT)).chain(verdict).collect()
}

fn judge(pem: &[u8], authorities: &[u8], is_lenient: bool) -> Check {
    let (chain, now) = (Vec::from_iter(CertificateDer::pem_slice_iter(pem).flatten()), UnixTime::now());
    let refused = |why: String, action| Check::failed("keys", format!("--cert-file: {why}"), action);
    if let Some(why) = defect_of_key(&chain) {
        return refused(why, "Issue a new certificate with another key.");
    }
    match Listed::of(authorities).check(&chain, now) {
        Ok(()) => Check::ok("keys", "The node accepts the certificate of --cert-file."),
        Err(why) if !passes_lenient_check(authorities, &chain, now) => refused(why, REPAIR),
        Err(why) if !is_lenient => refused(why, REPAIR_OR_ADMIT),
        Err(why) => Check::warning("keys", format!("Only tls_lenient_client_check admits --cert-file: {why}"), REPAIR),
    }
}

/// What doctor shows to a node that it asks. A certificate without its key is only judged.
pub(super) fn shown(own: &ClientCertificateArgs) -> ClientCertificateArgs {
    let pem = own.cert_file.as_ref().and_then(|file| read_pem("--cert-file", file).ok());
    if own.cert_key_file.is_none() && pem.is_some_and(|pem| PrivateKeyDer::from_pem_slice(&pem).is_err()) {
        return ClientCertificateArgs { cert_file: None, cert_key_file: None };
    }
    own.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RSA_1024: &str = "-----BEGIN CERTIFICATE-----
MIIB9DCCAV2gAwIBAgIUYEb4YtvE+i8+I6YQikjkxEPoAqEwDQYJKoZIhvcNAQEL
BQAwDDEKMAgGA1UEAwwBYTAeFw0yNzAxMDgxMzI2MjFaFw0yNzAxMDkxMzI2MjFa
MAwxCjAIBgNVBAMMAWEwgZ8wDQYJKoZIhvcNAQEBBQADgY0AMIGJAoGBALFXgbT8
9AXhactzypB83yKeJY1sLW/pFv75dKGgvivnH9Lmb8tXodCLnmUxjNsZ5kagw9+l
ef1uzt500eSwmZciCzzUwKi+S1n2qhsTsOahaHecmwKc+hc5lgj9AHlU5AJbZqD7
MwvevAnnX3RB+SY/wmZ4VentFGfYb7FSGbQXAgMBAAGjUzBRMB0GA1UdDgQWBBSL
pXwwnP2/mC+BqOJfWqmQRdPv0zAfBgNVHSMEGDAWgBSLpXwwnP2/mC+BqOJfWqmQ
RdPv0zAPBgNVHRMBAf8EBTADAQH/MA0GCSqGSIb3DQEBCwUAA4GBAEoE0fIeLRbn
+0OAXugybfFf9VMdDHFnAI7JupSuiHQLAHvajw628bXufLuO7wPAlZs4HPTOg+CA
GpAq+MY/m8WEl3ZhkyMbeRzjL2h/wYmsw/0WixiEevmrEJzrBcj/96P6S4WcHwvo
/FWbiXpnxOfR/pOKr8C3a5MzS5xR7vbj
-----END CERTIFICATE-----";
    const RSA_2048: &str = "-----BEGIN CERTIFICATE-----
MIIC+TCCAeGgAwIBAgIUeAQN+eiwMag1Xjx4kkd1MLcOdo8wDQYJKoZIhvcNAQEL
BQAwDDEKMAgGA1UEAwwBYTAeFw0yNzAxMDgxMzI2MjFaFw0yNzAxMDkxMzI2MjFa
MAwxCjAIBgNVBAMMAWEwggEiMA0GCSqGSIb3DQEBAQUAA4IBDwAwggEKAoIBAQCs
MIBJF60ztpcNdHC8WXZ+gq1eEMjHzb+4Ki715a/gUd3xC+xrq4WsMeO6yyZ7vtKv
Fx7sO1LtGEcdlF52BFi6JSG8TC2ut8fcyi1tF72+lAg2WrefRRmpCkISAnd767yA
lrMIbMZYIcvHJW2zShyRqbrOjm9hLeHujeUBgDlMGBU+AtJ9hgol4iwXWjxNR5EJ
wFVVxmCCu2ie+LhY25xxDRYYQ0uvrbNFogWyNfNASfAIRlHpJ5+5HE/Zh5pVVxIw
ir6Q85auyEfAP4+d9PkL2X9A1fcR8Jdx+CjulDNtPdDtAdDK0QW/SVTZd2E3e0j1
FmDvndwn4td+8zPndZclAgMBAAGjUzBRMB0GA1UdDgQWBBS3lLAZ3tFTOv84lyjL
xKomQliByDAfBgNVHSMEGDAWgBS3lLAZ3tFTOv84lyjLxKomQliByDAPBgNVHRMB
Af8EBTADAQH/MA0GCSqGSIb3DQEBCwUAA4IBAQAwth477ihrpRZeUvFb3h8UQFCz
hoUuBQJfAIpNLeg6DrhbM7lBEt6s+zqndGn0rbTcW8yB3TI8si77HddJZv2KlI0u
5vZ9Nhexdw9d+aBmn26AOxfKwJk1HvgWRQQcFL/iRAYtjUINDfcNeC+wBsFAs6jQ
3Zdy4BCnJVnqUsGdXM76NBqSX+b0W1OoRylXwCINBtSknK9M6OIWbDdieTS+cCdF
hPT5v7QOEByOLc3ZBOLBEXwAHkNtK1KU8gfGrq5RwtDogt21204ehI3Of58FFWqn
LswBfut1lgVHFZDY85BGk5UMjDtj/iVWwP0bNqv+ao2sE86D2Nhw5V8ml2TJ
-----END CERTIFICATE-----";
    const P_521: &str = "-----BEGIN CERTIFICATE-----
MIIB9DCCAVagAwIBAgIUMUHOJ6euee4lvRiZzH8j8xvxpNMwCgYIKoZIzj0EAwIw
DDEKMAgGA1UEAwwBYTAeFw0yNzAxMDgxMzI2MjFaFw0yNzAxMDkxMzI2MjFaMAwx
CjAIBgNVBAMMAWEwgZswEAYHKoZIzj0CAQYFK4EEACMDgYYABAHxj8DVGo2bbbBd
jFrhjm4IjK8qJHpUisvS7wIJs3M6NIy9xQCws7hZ0hG1xE6snV16cINSTu0ZyIVz
MWBAuDKyBABar/bJqN/CO1ee26BmzOfwfx9E59SjGZSBKcqY0XT6ReWeHr43uFKS
8PR4mPRTX08Ct9/gp12OvagSLPx75ArHhqNTMFEwHQYDVR0OBBYEFEY6CCcBPOqq
wYlDGkclTMWbii/mMB8GA1UdIwQYMBaAFEY6CCcBPOqqwYlDGkclTMWbii/mMA8G
A1UdEwEB/wQFMAMBAf8wCgYIKoZIzj0EAwIDgYsAMIGHAkEIxsdZ4wZtLkRurbk+
xdJJjG0ZlOIFLcOax10hGzWZJ2nujuEustGQO2e+u37RifrPzsQdXXwV8asNh1TU
z/wfZwJCAO4Wk0b/8MEqnmjQKxbAF+t12s1GQfLwWfbbMl3MsRw8XUceDDTw28Er
9aUSF7HFV2mj6W8f1iJIDHkRag5u/52B
-----END CERTIFICATE-----";

    #[test]
    fn a_key_that_the_node_cannot_check_fails_also_with_the_lenient_check() {
        for (pem, is_refused) in [(RSA_1024, true), (P_521, true), (RSA_2048, false)] {
            let check = judge(pem.as_bytes(), pem.as_bytes(), true);
            assert_eq!(check.what.contains("the key of the certificate"), is_refused, "{}", check.what);
        }
    }
}
