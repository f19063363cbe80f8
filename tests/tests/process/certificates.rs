//! The certificates of clients, at Redis and at Crema.

use super::REPLY;
use super::import::{ends, start_redis};
use crema_tests::process::ports::{self, Use};
use crema_tests::process::{Cluster, Keeps, Process, Scratch, turn};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rcgen::{CustomExtension, GeneralSubtree, NameConstraints};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

type Change = fn(&mut CertificateParams);

struct Identity {
    pem: String,
    /// Without the root.
    chain: Vec<CertificateDer<'static>>,
    issuer: Issuer<'static, KeyPair>,
}

fn certify(name: &str, from: Option<&Identity>, changes: &[Change]) -> Identity {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::ExplicitNoCa;
    changes.iter().for_each(|change| change(&mut params));
    let key = KeyPair::generate().unwrap();
    let own = from.map_or_else(|| params.self_signed(&key), |from| params.signed_by(&key, &from.issuer)).unwrap();
    let between = from.map_or(&[][..], |from| &from.chain[..from.chain.len() - 1]);
    let root = from.and_then(|from| from.chain.last());
    let chain = [own.der()].into_iter().chain(between).chain(root).cloned().collect();
    Identity { pem: own.pem(), chain, issuer: Issuer::new(params, key) }
}

fn accepts(server: SocketAddr, root: &Identity, client: &Identity) -> bool {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(root.chain[0].clone()).unwrap();
    let key = PrivateKeyDer::try_from(client.issuer.key().serialize_der()).unwrap();
    let sent = client.chain[..(client.chain.len() - 1).max(1)].to_vec();
    let config = rustls::ClientConfig::builder_with_provider(crema_gossip::secure::provider());
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = Arc::new(config.with_client_auth_cert(sent, key).unwrap());
    let socket = TcpStream::connect(server).unwrap();
    socket.set_read_timeout(Some(REPLY)).unwrap();
    let connection = rustls::ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    let (mut stream, mut reply) = (rustls::StreamOwned::new(connection, socket), [0; 5]);
    stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut reply)).is_ok() && reply == *b"+PONG"
}

#[test]
fn each_kind_gets_the_verdict_of_redis_and_a_setting_keeps_the_old_check() {
    let _turn = turn().unwrap();
    let authority: Change = |it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let expired: Change = |it| it.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let only_encrypts: Change = |it| it.key_usages = vec![KeyUsagePurpose::KeyEncipherment];
    let for_servers: Change = |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let constrains: Change = |it| {
        let permitted_subtrees = ["localhost", "a.example"].map(|name| GeneralSubtree::DnsName(name.into())).into();
        it.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
    };
    let with_policy: Change = |it| {
        it.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 54], vec![2, 1, 0]));
        it.custom_extensions[0].set_criticality(true);
    };
    let private: Change =
        |it| it.custom_extensions.push(CustomExtension::from_oid_content(&[2, 25, 16_384], vec![5, 0]));
    let (root, unlisted) = (certify("root", None, &[authority]), certify("unlisted", None, &[authority]));
    let listed = [
        certify("old", None, &[authority, expired]),
        certify("plain", None, &[]),
        certify("own", None, &[authority]),
        certify("rootless", Some(&unlisted), &[authority]),
        certify("short", None, &[|it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))]),
        certify("servers", None, &[authority, for_servers]),
        certify("unsigning", None, &[authority, only_encrypts]),
        certify("bounded", None, &[authority, constrains]),
        certify("strict", Some(&root), &[authority, with_policy]),
    ];
    let [old, plain, own, rootless, short, servers, unsigning, bounded, _] = &listed;
    let from = |issuer| certify("app", Some(issuer), &[]);
    let between = [&root, short].map(|issuer| certify("between", Some(issuer), &[authority]));
    // With the verdicts of Redis and of the lenient check.
    let kinds = [
        ("of an expired authority", &from(old), false, true),
        ("usual", &from(&root), true, true),
        ("with an intermediate", &from(&between[0]), true, true),
        ("listed as its own authority", own, true, true),
        ("listed, and no authority", plain, true, true),
        ("listed, and expired", old, false, false),
        ("with a private extension", &certify("app", Some(&root), &[private]), true, true),
        ("with a permitted name", &from(bounded), true, true),
        (
            "with a forbidden name",
            &certify("b.example", Some(bounded), &[|it| it.subject_alt_names.clear()]),
            false,
            true,
        ),
        ("of an unlisted authority", &from(&unlisted), false, false),
        ("an unlisted authority", &unlisted, false, false),
        ("expired", &certify("app", Some(&root), &[expired]), false, false),
        ("for servers", &certify("app", Some(&root), &[for_servers]), false, false),
        ("may not sign", &certify("app", Some(&root), &[only_encrypts]), false, true),
        ("of no authority", &from(plain), false, true),
        ("of an intermediate without its root", &from(rootless), false, true),
        ("with too long a chain", &from(&between[1]), false, true),
        ("of an authority for servers", &from(servers), false, true),
        ("of an authority that may not sign", &from(unsigning), false, true),
    ];

    let (scratch, server) = (Scratch::new().unwrap(), from(&root));
    let file = |name: &str, text: &str| {
        std::fs::write(scratch.path().join(name), text).unwrap();
        scratch.path().join(name).display().to_string()
    };
    let pems = || listed.iter().chain([&root]).map(|it| it.pem.as_str());
    let (certificate, key) = (file("crt", &server.pem), file("key", &server.issuer.key().serialize_pem()));
    let (list, joined) =
        (file("list", &String::from_iter(pems())), file("joined", &String::from_iter(pems().map(str::trim))));
    let (block, own_files) = (ports::reserve().unwrap(), ["--tls-cert-file", &certificate, "--tls-key-file", &key]);
    let redis = SocketAddr::from(([127, 0, 0, 1], block.port(1, Use::Redis)));
    let port = redis.port().to_string();
    let Some(_redis) = start_redis(&[&own_files[..], &["--tls-ca-cert-file", &list, "--tls-port", &port]].concat())
    else {
        return;
    };
    let flags = [&own_files[..], &["--tls-ca-cert-file", &joined]].concat();
    let start = |more: &[&str]| Cluster::ready_keeping(Keeps::Memory, 1, 1, &[&flags, more].concat()).unwrap();
    let (mut strict, mut lenient) = (start(&[]), start(&["--tls-lenient-client-check"]));
    for (kind, client, by_redis, leniently) in kinds {
        let verdicts =
            [redis, strict.addr(1, Use::Redis), lenient.addr(1, Use::Redis)].map(|to| accepts(to, &root, client));
        assert_eq!(verdicts, [by_redis, by_redis, leniently], "{kind}");
    }
    let why = "the certificate \"app\" is from \"old\", which has expired";
    let [refusals, admissions] = [&mut strict, &mut lenient].map(|it| it.process(1).stderr() + &it.process(1).stdout());
    assert!(refusals.contains(&format!("a client was refused: {why}")), "{refusals}");
    assert!(admissions.contains(&format!("only tls_lenient_client_check lets a client in: {why}")), "{admissions}");
    assert_eq!(admissions.matches("lets a client in").count(), kinds.iter().filter(|it| it.2 != it.3).count());

    let (client, client_key) =
        (file("app", &kinds[0].1.pem), file("app-key", &kinds[0].1.issuer.key().serialize_pem()));
    let [redis, cluster, gossip, raft, http] = [Use::Redis, Use::RedisCluster, Use::Gossip, Use::Raft, Use::Http]
        .map(|purpose| format!("127.0.0.1:{}", block.port(2, purpose)));
    let settings = format!(
        "tls_cert_file = '{certificate}'\ntls_key_file = '{key}'\ntls_ca_cert_file = '{joined}'\nredis_addr = '{redis}'\n\
         redis_cluster_addr = '{cluster}'\ngossip_addr = '{gossip}'\nraft_addr = '{raft}'\nhttp_addr = '{http}'"
    );
    let args =
        ["doctor", "--config", &file("crema.toml", &settings), "--cert-file", &client, "--cert-key-file", &client_key];
    let doctor = || Process::spawn("doctor", &Scratch::new().unwrap(), &args.map(str::to_owned)).unwrap();
    ends(doctor(), 3, why);
    ends(doctor(), 3, "\"rootless\" in tls_ca_cert_file is listed without its root");
    ends(doctor(), 3, "\"strict\" in tls_ca_cert_file has a signature or a policy");

    let judge = |client: &Identity, flags: &[&str]| {
        let words = ["doctor", "--config", args[2], "--cert-file", &file("judged", &client.pem)].map(str::to_owned);
        let words = Vec::from_iter(words.into_iter().chain(flags.iter().map(|flag| (*flag).to_owned())));
        Process::spawn("doctor", &Scratch::new().unwrap(), &words).unwrap()
    };
    let leniently = ["--tls-lenient-client-check"];
    ends(judge(kinds[0].1, &leniently), 0, "Only tls_lenient_client_check admits --cert-file");
    ends(judge(&from(&unlisted), &leniently), 3, "is from no authority in tls_ca_cert_file");
    let absent = ["doctor", "--config", args[2], "--cert-file", "absent.crt"].map(str::to_owned);
    ends(Process::spawn("doctor", &Scratch::new().unwrap(), &absent).unwrap(), 3, "absent.crt");
    let _like_a_running_node = std::net::TcpListener::bind(&http).unwrap();
    ends(judge(&from(&root), &["--require-tls"]), 0, "To ask it, add --cert-file and --cert-key-file");
}
