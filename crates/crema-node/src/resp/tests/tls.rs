//! Redis clients that use TLS.

use super::*;
use crate::net::tls::testing::{server, trusting, trusting_with};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

async fn secure(change: impl FnOnce(&mut FrontConfig)) -> Rig {
    let driver = FakeDriver::obedient(three_shards());
    let with_tls = |front: &mut FrontConfig| {
        front.tls = server(1, false);
        change(front);
    };
    start(ListenerKind::Proxy, driver, with_tls).await
}

pub(super) async fn handshake(rig: &Rig, client: Arc<ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from("127.0.0.1").unwrap();
    in_time(TlsConnector::from(client).connect(name, rig.connect().await)).await
}

async fn received(mut stream: impl tokio::io::AsyncRead + Unpin) -> Vec<u8> {
    let mut all = Vec::new();
    // The server may reset the connection.
    let _ = in_time(stream.read_to_end(&mut all)).await;
    all
}

#[tokio::test(start_paused = true)]
async fn one_port_accepts_plain_and_tls_connections() {
    pace_clock();
    let rig = secure(|_| {}).await;
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let mut stream = handshake(&rig, trusting_with(1, version)).await.unwrap();
        stream.write_all(b"SET a 1\r\nGET a\r\n").await.unwrap();
        let mut reply = [0; 12];
        in_time(stream.read_exact(&mut reply)).await.unwrap();
        assert_eq!(&reply, b"+OK\r\n$1\r\n1\r\n");
        stream.write_all(b"QUIT\r\n").await.unwrap();
        let mut rest = Vec::new();
        in_time(stream.read_to_end(&mut rest)).await.expect("the server ends the session properly");
        assert_eq!(rest, b"+OK\r\n");
    }
    rig.pings().await;
}

/// Neither side has room for all the bytes, so the connection must continue in both directions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_requests_and_replies_arrive_completely() {
    const REPLIES: usize = 12;
    let rig = secure(|_| {}).await;
    let value: String = (0..5_000_000).map(|i: u32| char::from(b'a' + (i % 1009 % 23) as u8)).collect();
    let mut sent = bytes_of(&["SET", "big", &value]);
    for i in 0..REPLIES {
        sent.extend(bytes_of(&["GET", "big"]));
        sent.extend(bytes_of(&["SET", "other", &value[..i * 100_000]]));
    }
    let stream = handshake(&rig, trusting(1)).await.unwrap();
    let (rd, mut wr) = tokio::io::split(stream);
    let send = async {
        wr.write_all(&sent).await.unwrap();
        // The client has closed its side, but still reads.
        wr.shutdown().await.unwrap();
    };
    let ((), got) = tokio::join!(send, received(rd));
    let one = format!("${}\r\n{value}\r\n+OK\r\n", value.len());
    assert!(got == format!("+OK\r\n{}", one.repeat(REPLIES)).as_bytes(), "{} bytes", got.len());
}

#[tokio::test(start_paused = true)]
async fn a_handshake_that_stops_half_way_ends() {
    pace_clock();
    let rig = secure(|front| front.auth_timeout = Duration::from_millis(150)).await;
    for hello in [&[0x16][..], &[0x16, 3, 1, 1, 0, 1, 0, 0, 0xfc]] {
        let mut stream = rig.connect().await;
        stream.write_all(hello).await.unwrap();
        assert_eq!(received(stream).await, b"");
    }
    let mut plain = rig.connect().await;
    tokio::time::sleep(Duration::from_millis(160)).await;
    say(&mut plain, b"PING\r\n", "+PONG\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn clients_refuse_a_certificate_of_another_authority() {
    pace_clock();
    let rig = secure(|_| {}).await;
    let error = handshake(&rig, trusting(2)).await.unwrap_err().to_string();
    assert!(error.contains("UnknownIssuer") || error.contains("BadSignature"), "{error}");
    handshake(&rig, trusting(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn clients_that_do_not_fit_get_a_reason() {
    pace_clock();
    let rig = secure(|front| front.tls.required = true).await;
    let mut plain = rig.connect().await;
    plain.write_all(b"PING\r\n").await.unwrap();
    let reply = String::from_utf8(received(plain).await).unwrap();
    assert!(reply.starts_with("-ERR this port needs TLS") && reply.ends_with("\r\n"), "{reply}");
    let mut stream = handshake(&rig, trusting(1)).await.unwrap();
    stream.write_all(b"PING\r\n").await.unwrap();
    let mut reply = [0; 7];
    in_time(stream.read_exact(&mut reply)).await.unwrap();

    let without = proxy().await;
    let error = handshake(&without, trusting(1)).await.unwrap_err().to_string();
    assert!(error.contains("HandshakeFailure"), "{error}");
    // Not TLS after all.
    let mut stream = rig.connect().await;
    stream.write_all(b"\x16 nonsense\r\n\r\n").await.unwrap();
    assert_eq!(received(stream).await.first(), Some(&21), "an alert");
}

/// A session may hold decrypted bytes when the connection releases its buffers.
#[tokio::test(start_paused = true)]
async fn idle_connections_continue() {
    pace_clock();
    let rig = secure(|_| {}).await;
    let mut stream = handshake(&rig, trusting(1)).await.unwrap();
    for _ in 0..2 {
        // The connection releases its buffers when it has been idle at two checks in a row.
        for _ in 0..3 {
            tokio::time::advance(Duration::from_secs(1)).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stream.write_all(&b"PING\r\n".repeat(3000)).await.unwrap();
        let mut reply = vec![0; 3000 * 7];
        in_time(stream.read_exact(&mut reply)).await.unwrap();
        assert!(reply == b"+PONG\r\n".repeat(3000));
    }
}
