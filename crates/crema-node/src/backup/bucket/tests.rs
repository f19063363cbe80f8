//! A bucket against a server on loopback that gives prepared answers.

use super::*;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// Takes the first line of a request, and gives a status and a body.
type Answer = fn(&str) -> (u16, String);
/// The head of each, and the length of its body.
type Requests = Mutex<Vec<(String, u64)>>;

struct Server {
    url: String,
    requests: Arc<Requests>,
    has_ended: Arc<AtomicBool>,
}

impl Server {
    fn start(tls: Option<ServerConfig>, answer: Answer) -> Server {
        let (listener, tls) = (TcpListener::bind("127.0.0.1:0").unwrap(), tls.map(Arc::new));
        let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr().unwrap());
        let server = Server { url, requests: Arc::default(), has_ended: Arc::default() };
        let (requests, has_ended) = (server.requests.clone(), server.has_ended.clone());
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten().take_while(|_| !has_ended.load(SeqCst)) {
                // A client can refuse the certificate.
                let _ = match tls.clone().map(|tls| ServerConnection::new(tls).unwrap()) {
                    Some(session) => serve(StreamOwned::new(session, socket), answer, &requests),
                    None => serve(socket, answer, &requests),
                };
            }
        });
        server
    }

    /// With credentials and with a proxy that it does not use, the library asks no other address.
    fn bucket(&self, further: &[(&str, &str)]) -> io::Result<Bucket> {
        let own = [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ENDPOINT_URL", self.url.as_str()),
            ("AWS_PROXY_URL", self.url.as_str()),
            ("AWS_PROXY_EXCLUDES", "127.0.0.1"),
        ];
        let variables = own.iter().chain(further).map(|(name, value)| (name.to_string(), value.to_string()));
        Bucket::with("b/path", &variables.collect(), 0)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.has_ended.store(true, SeqCst);
        // Wakes its thread.
        let _ = TcpStream::connect(self.url.rsplit('/').next().unwrap());
    }
}

fn serve(socket: impl Read + Write, answer: Answer, requests: &Requests) -> io::Result<()> {
    let (mut socket, mut head) = (BufReader::new(socket), String::new());
    while socket.read_line(&mut head)? > 2 {}
    let len = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
    io::copy(&mut (&mut socket).take(len), &mut io::sink())?;
    let (status, body) = answer(head.lines().next().unwrap_or_default());
    requests.lock().unwrap().push((head, len));
    let reply =
        format!("HTTP/1.1 {status} -\r\nETag: e\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    socket.get_mut().write_all(reply.as_bytes()).and_then(|()| socket.get_mut().flush())
}

fn accept(_: &str) -> (u16, String) {
    (200, String::new())
}

#[test]
fn variables_are_trimmed_and_unusable_ones_are_refused_by_name() {
    let server = Server::start(None, accept);
    let url = format!("{}\n", server.url);
    let padded = [
        ("AWS_ACCESS_KEY_ID", "id\r\n"),
        ("AWS_SESSION_TOKEN", "\n"),
        ("AWS_REGION", " auto\n"),
        ("AWS_ENDPOINT_URL", &url),
    ];
    server.bucket(&padded).unwrap().remove("a").unwrap();
    let head = server.requests.lock().unwrap()[0].0.clone();
    assert!(head.starts_with("DELETE /b/path/a ") && !head.contains("security-token"), "{head}");
    assert!(head.contains("Credential=id/") && head.contains("/auto/s3/"), "{head}");
    for (name, value) in [
        ("AWS_ACCESS_KEY_ID", "hidden\nid"),
        ("AWS_SESSION_TOKEN", "hidden\u{7f}"),
        ("AWS_REGION", "eu west"),
        ("AWS_ENDPOINT_URL", ""),
        ("AWS_ENDPOINT_URL", "127.0.0.1:9000"),
        ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:99999"),
        ("AWS_CA_BUNDLE", "/dev/null"),
    ] {
        let error = server.bucket(&[(name, value)]).map(drop).unwrap_err().to_string();
        assert!(error.starts_with(name) && !error.contains("hidden"), "{error}");
    }
}

#[test]
fn errors_name_their_cause_without_markup() {
    fn xml(code: &str) -> String {
        format!("<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code><Message>It&apos;s so.</Message><Id>7</Id></Error>")
    }
    let server = Server::start(None, |request| match request.split(['/', ' ']).nth(4).unwrap_or_default() {
        "proxy" => (502, "<html><body>Bad</body></html>".to_owned()),
        code if code.starts_with("NoSuch") => (404, xml(code)),
        code => (403, xml(code)),
    });
    let bucket = server.bucket(&[]).unwrap();
    for (name, expected) in [
        ("AccessDenied", "403 Forbidden: AccessDenied: It's so; check AWS_ACCESS_KEY_ID"),
        ("InvalidObjectState", "the object is archived"),
        ("NoSuchBucket", "create the bucket"),
        ("NoSuchKey", "there is no such object"),
        ("proxy", "502 Bad Gateway; check the bucket"),
    ] {
        let error = bucket.remove(name).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains('<'), "{error}");
    }
}

#[test]
fn a_private_authority_is_unknown_until_aws_ca_bundle_has_it() {
    let [(own, key), (other, _)] = ["own", "other"].map(|name| {
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let key = rcgen::KeyPair::generate().unwrap();
        (params.self_signed(&key).unwrap(), key)
    });
    let tls = ServerConfig::builder_with_provider(crema_gossip::secure::provider());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = tls.with_single_cert(vec![own.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap();
    let (server, file) = (Server::start(Some(tls), accept), tempfile::NamedTempFile::new().unwrap());
    let remove_with = |bundle: String| {
        std::fs::write(&file, bundle).unwrap();
        server.bucket(&[("AWS_CA_BUNDLE", file.path().to_str().unwrap())]).unwrap().remove("a")
    };
    let error = remove_with(other.pem()).unwrap_err().to_string();
    assert!(error.starts_with(&server.url) && error.contains("the certificate authority is unknown"), "{error}");
    remove_with(other.pem() + &own.pem()).unwrap();
}

#[test]
fn a_listing_has_all_pages_and_is_not_spoiled_by_foreign_objects() {
    fn object(key: &str) -> String {
        format!("<Contents><Key>{key}</Key><Size>1</Size><LastModified>1970-01-01T00:00:07Z</LastModified></Contents>")
    }
    let server = Server::start(None, |request| {
        let content = match (request.contains("prefix=path%2Fc-"), request.contains("continuation-token=next")) {
            (false, _) => "<CommonPrefixes><Prefix>path//</Prefix></CommonPrefixes>".to_owned(),
            (true, false) => object("path/c-1") + "<NextContinuationToken>next</NextContinuationToken>",
            (true, true) => object("path/c-2") + "<CommonPrefixes><Prefix>path/c-old/</Prefix></CommonPrefixes>",
        };
        (200, format!("<ListBucketResult>{content}</ListBucketResult>"))
    });
    let files = server.bucket(&[]).unwrap().list("c-").unwrap();
    assert_eq!(files, [("c-1".to_owned(), 7000), ("c-2".to_owned(), 7000)]);
}

fn accept_parts(request: &str) -> (u16, String) {
    match request.starts_with("POST") {
        true => (200, "<Result><UploadId>u</UploadId><ETag>e</ETag></Result>".to_owned()),
        false => accept(request),
    }
}

#[test]
fn all_parts_but_the_last_are_equal_also_after_a_thousand() {
    let server = Server::start(None, accept_parts);
    let mut object = NewObject::new(server.bucket(&[]).unwrap(), "a", 2);
    object.write_all(&[0; 2 * 1_010 + 1]).and_then(|()| object.publish("a")).unwrap();
    let requests = server.requests.lock().unwrap();
    let parts = Vec::from_iter(requests.iter().filter(|(head, _)| head.contains("partNumber")).map(|(_, len)| *len));
    assert_eq!(parts, [vec![2; 1_010], vec![1]].concat());
}

#[test]
fn parts_have_room_for_four_times_the_expected_bytes_and_their_number_has_a_limit() {
    assert_eq!([0, 10 << 30].map(part_bytes), [PART_BYTES; 2]);
    assert!(part_bytes(1 << 40) as u64 * MAX_PARTS as u64 >= 4 << 40);
    let server = Server::start(None, accept_parts);
    let mut object = NewObject::new(server.bucket(&[]).unwrap(), "a", 1);
    object.sent_parts = MAX_PARTS - 2;
    object.write_all(b"ab").unwrap();
    assert!(object.write_all(b"c").unwrap_err().to_string().contains("too many parts"));
}
