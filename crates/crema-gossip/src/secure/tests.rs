use super::*;
use crate::secure::keys::{ClusterKey, KeyRing};
use crate::testing::in_time;
use crema_core::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

fn key(byte: u8) -> ClusterKey {
    let mut bytes = [byte; 32];
    bytes[0] = 0;
    ClusterKey::new(bytes)
}

fn ring(keys: &[u8]) -> KeyRing {
    let mut ring = KeyRing::new(key(keys[0]));
    keys[1..].iter().for_each(|k| ring.install(key(*k)).unwrap());
    ring
}

fn node(id: NodeId, keys: &[u8]) -> Security {
    Security::new(Some(Credentials::from_keys("c", id, &ring(keys)).unwrap()))
}

async fn tcp() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (dialed, accepted) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (dialed.unwrap(), accepted.unwrap().0)
}

/// In TLS 1.3 the dialer learns only by reading that the acceptor has refused its certificate.
async fn connect(
    dialer: &Security,
    acceptor: &Security,
    to: Option<NodeId>,
) -> (Result<Stream, String>, Result<Stream, String>) {
    let (dialed, accepted) = tcp().await;
    let (dialed, accepted) = tokio::join!(dialer.connect(dialed, to), acceptor.accept(accepted));
    (dialed.map_err(|e| e.to_string()), accepted.map_err(|e| e.to_string()))
}

#[tokio::test]
async fn nodes_with_the_same_key_prove_their_ids() {
    let (dialed, accepted) = connect(&node(ONE, &[1]), &node(TWO, &[1]), Some(TWO)).await;
    let (mut dialed, mut accepted) = (dialed.unwrap(), accepted.unwrap());
    assert!(accepted.is_from(ONE) && !accepted.is_from(TWO));
    assert!(dialed.is_from(TWO) && !dialed.is_from(ONE));
    dialed.write_all(b"hello").await.unwrap();
    dialed.flush().await.unwrap();
    let mut read = [0; 5];
    accepted.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"hello");
}

#[tokio::test]
async fn a_certificate_of_another_node_is_refused() {
    let (dialed, _) = connect(&node(ONE, &[1]), &node(TWO, &[1]), Some(NodeId(3))).await;
    assert!(dialed.unwrap_err().contains("certificate of another node"));
}

#[tokio::test]
async fn another_key_is_refused_by_both_sides() {
    let (dialed, accepted) = connect(&node(ONE, &[1]), &node(TWO, &[2]), Some(TWO)).await;
    let why = dialed.unwrap_err();
    assert!(why.contains("another cluster key"), "{why}");
    let why = accepted.unwrap_err();
    assert!(why.contains("another cluster key"), "{why}");
}

#[tokio::test]
async fn another_cluster_with_the_same_key_is_refused() {
    let other = Security::new(Some(Credentials::from_keys("d", TWO, &ring(&[1])).unwrap()));
    let (dialed, accepted) = connect(&node(ONE, &[1]), &other, None).await;
    assert!(dialed.is_err() && accepted.is_err());
}

#[tokio::test]
async fn a_plain_node_and_a_secure_one_say_what_is_wrong() {
    let (dialed, accepted) = tcp().await;
    let plain = async {
        let mut dialed = Security::new(None).connect(dialed, Some(TWO)).await.unwrap();
        write_opening(&mut dialed, Versions { lowest: 1, highest: 1 }, &[]).await.unwrap();
        read_opening(&mut dialed).await.unwrap_err().to_string()
    };
    let secure = node(TWO, &[1]);
    let (plain, secure) = tokio::join!(plain, secure.accept(accepted));
    assert!(plain.contains("uses TLS"), "{plain}");
    let secure = secure.unwrap_err().to_string();
    assert!(secure.contains("does not use TLS"), "{secure}");
}

#[tokio::test]
async fn removing_a_key_ends_the_connections_that_rest_on_it() {
    let (old, rotating) = (node(ONE, &[1]), node(TWO, &[2, 1]));
    let (dialed, accepted) = connect(&old, &node(TWO, &[1, 2]), Some(TWO)).await;
    dialed.unwrap();
    let proofs = [accepted.unwrap().proofs()];
    let soon = Duration::from_millis(20);
    assert!(timeout(soon, rotating.revoked(&proofs)).await.is_err(), "both keys are trusted");
    rotating.replace(Credentials::from_keys("c", TWO, &ring(&[2])).unwrap());
    in_time(rotating.revoked(&proofs)).await;
}

struct Pki {
    issuer: Issuer<'static, KeyPair>,
    authority: String,
}

impl Pki {
    fn new() -> Pki {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate().unwrap();
        let authority = params.self_signed(&key).unwrap().pem();
        Pki { issuer: Issuer::new(params, key), authority }
    }

    fn files(&self, names: impl Into<Vec<String>>, expires: i32) -> PemFiles {
        self.files_for(names, expires, &[ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth])
    }

    fn files_for(&self, names: impl Into<Vec<String>>, expires: i32, usages: &[ExtendedKeyUsagePurpose]) -> PemFiles {
        let mut params = CertificateParams::new(names).unwrap();
        params.extended_key_usages = usages.to_vec();
        params.not_after = date_time_ymd(expires, 1, 1);
        let key = KeyPair::generate().unwrap();
        PemFiles {
            certificate: params.signed_by(&key, &self.issuer).unwrap().pem().into(),
            key: key.serialize_pem().into(),
            authorities: self.authority.clone().into(),
        }
    }
}

#[tokio::test]
async fn certificates_of_an_operator_work() {
    let pki = Pki::new();
    let node = |id| {
        let files = pki.files(certificate_names("c", id), 4000);
        Security::new(Some(Credentials::from_pem("c", id, &files).unwrap()))
    };
    let (dialed, accepted) = connect(&node(ONE), &node(TWO), Some(TWO)).await;
    dialed.unwrap();
    assert!(accepted.unwrap().is_from(ONE));
}

#[test]
fn unusable_certificates_of_an_operator_say_why() {
    let pki = Pki::new();
    let why = |files: &PemFiles| Credentials::from_pem("c", ONE, files).unwrap_err().to_string();
    let expired = why(&pki.files(certificate_names("c", ONE), 2020));
    assert!(expired.contains("expired"), "{expired}");
    why(&pki.files_for(certificate_names("c", ONE), 4000, &[ExtendedKeyUsagePurpose::ServerAuth]));
    let other = why(&pki.files(certificate_names("c", TWO), 4000));
    assert!(other.contains("node-1.c.crema.internal"), "{other}");
    let foreign = PemFiles { authorities: Pki::new().authority.into(), ..pki.files(certificate_names("c", ONE), 4000) };
    assert!(why(&foreign).contains("refuse"));
    let empty = PemFiles { certificate: Vec::new(), ..foreign };
    assert!(why(&empty).contains("no certificate"));
}

#[tokio::test]
async fn clients_accept_a_node_under_all_its_names() {
    let hosts = ["localhost", "127.0.0.1", "::1", "cache-1.example"];
    let server = clients::server_from_keys("c", hosts.map(str::to_owned).into(), &ring(&[1])).unwrap();
    let trusting = |keys: &[u8]| {
        let authorities = clients::authorities_pem("c", &ring(keys)).unwrap();
        tokio_rustls::TlsConnector::from(clients::client(authorities.as_bytes()).unwrap())
    };
    let connect = async |client: tokio_rustls::TlsConnector, host: &'static str| {
        let (dialed, accepted) = tcp().await;
        let name = rustls::pki_types::ServerName::try_from(host).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(server.clone());
        tokio::join!(client.connect(name, dialed), acceptor.accept(accepted)).0.is_ok()
    };
    for host in hosts {
        assert!(connect(trusting(&[2, 1]), host).await, "{host}");
    }
    assert!(!connect(trusting(&[1]), "cache-2.example").await);
    assert!(!connect(trusting(&[2]), "localhost").await);
}

/// Clients keep this file, so it must be the same on all nodes and in all versions.
#[test]
fn the_authority_of_a_key_never_changes() {
    let pem = clients::authorities_pem("c", &ring(&[1])).unwrap();
    let digest = ring::digest::digest(&ring::digest::SHA256, pem.as_bytes());
    assert_eq!(digest.as_ref()[..4], [190, 177, 159, 11], "{pem}");
    let both = clients::authorities_pem("c", &ring(&[2, 1])).unwrap();
    assert!(both.ends_with(&pem) && both.matches("BEGIN CERTIFICATE").count() == 2);
}

#[test]
fn cluster_names_must_fit_into_certificates() {
    for good in ["crema", "a-b", "a.b", "a_1", "prod-2024"] {
        check_cluster_name(good).unwrap();
    }
    for bad in ["", "-a", "a-", "a..b", ".a", "a b", &"x".repeat(64), "node-3.shop"] {
        assert!(check_cluster_name(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn the_highest_common_version_is_used() {
    let v = |lowest, highest| Versions { lowest, highest };
    assert_eq!(v(1, 3).common(v(2, 5)), Some(3));
    assert_eq!(v(2, 5).common(v(1, 3)), Some(3));
    assert_eq!(v(1, 1).common(v(2, 5)), None);
    assert_eq!(v(4, 5).common(v(2, 3)), None);
}
