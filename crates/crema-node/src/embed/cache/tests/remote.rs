//! The ways of a remote handle to its nodes: databases, certificates and load balancers.

use super::handles::{redis_addr, served};
use super::operate::{alone, ready};
use super::*;
use crate::{Command, TlsAuthClients, WatchEvent};
use tokio::net::{TcpListener, TcpStream};

#[tokio::test]
async fn a_handle_stays_in_the_database_of_its_address() {
    let node = ready(alone()).await;
    let third = connect(format!("redis://{}/3", redis_addr(&node))).await.unwrap();
    let mut changes = third.watch("").await.unwrap();
    node.put("other", "0").await.unwrap();
    third.call::<((), i64)>(Command::pipeline([["SELECT", "1"], ["INCR", "other"]])).await.unwrap();
    third.put("k", "3").await.unwrap();
    assert_eq!(changes.recv().await, Some(WatchEvent::Set("k".into())));
    assert_eq!(third.scan("").next_page().await, Ok(Some(vec!["k".into()])));
    assert_eq!(node.call(Command::pipeline([["SELECT", "3"], ["GET", "k"]])).await, Ok(((), 3)));
}

#[tokio::test]
async fn errors_of_a_node_have_their_code() {
    let node = ready(alone().with_requirepass("p").with_login_delay(false)).await;
    let url = |login| format!("redis://{login}@{}", redis_addr(&node));
    assert_eq!(connect(url("wrong")).await.unwrap_err().code(), Some("WRONGPASS"));
    assert_eq!(connect("http://a").await.unwrap_err().code(), None);
    node.call::<()>(["XGROUP", "CREATE", "s", "g", "$", "MKSTREAM"]).await.unwrap();
    for cache in [connect(url("p")).await.unwrap(), node.clone()] {
        assert_eq!(cache.get("s").await.unwrap_err().code(), Some("WRONGTYPE"));
        for (command, code) in [
            (Command::from(["EVALSHA", &"0".repeat(40), "0"]), Some("NOSCRIPT")),
            (["EVAL", "return redis.error_reply('SOLD_OUT today')", "0"].into(), Some("SOLD_OUT")),
            (["XGROUP", "CREATE", "s", "g", "$"].into(), Some("BUSYGROUP")),
            (Command::pipeline([["INCR", "n"], ["INCR", "s"]]), Some("WRONGTYPE")),
            (["SELECT", "1"].into(), None),
        ] {
            let error = cache.call::<()>(command).await.unwrap_err();
            assert_eq!(error.code(), code, "{error:?}");
        }
    }
}

#[tokio::test]
async fn typed_values_are_listed_watched_and_expire_by_their_ids() {
    let node = ready(alone()).await;
    let users = node.typed::<u32>("user");
    let mut changes = users.watch().await.unwrap();
    node.put("users", "other").await.unwrap();
    users.put(7, &1).await.unwrap();
    assert!(matches!(changes.recv().await, Some(WatchEvent::Set(key)) if users.id_of(&key) == Some("7")));
    let mut ids = users.scan();
    assert_eq!((ids.next_page().await, ids.next_page().await), (Ok(Some(vec!["7".to_owned()])), Ok(None)));
    assert_eq!((users.expire(7, PATIENCE).await, users.persist(7).await), (Ok(true), Ok(true)));
    assert_eq!((users.ttl(7).await, users.ttl(8).await), (Ok(Some(Expiry::Never)), Ok(None)));
}

#[tokio::test]
async fn a_node_checks_the_certificates_of_clients_as_its_mode_says() {
    let [own, trusted, other] = [(); 3].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, trusted.cert.pem()).unwrap();
    for (mode, accepts) in [
        (TlsAuthClients::Yes, [true, false, false]),
        (TlsAuthClients::Optional, [true, true, false]),
        (TlsAuthClients::No, [true; 3]),
    ] {
        let config = alone().with_tls_certificate(own.cert.pem(), own.signing_key.serialize_pem());
        let node = ready(config.with_tls_ca_cert_file(file.path()).with_tls_auth_clients(mode)).await;
        for (client, is_accepted) in [Some(&trusted), None, Some(&other)].into_iter().zip(accepts) {
            let mut config =
                RemoteConfig::new(format!("rediss://{}", redis_addr(&node))).with_authorities(own.cert.pem());
            if let Some(client) = client {
                config = config.with_certificate(client.cert.pem(), client.signing_key.serialize_pem());
            }
            match connect(config.with_timeout(PATIENCE)).await {
                Ok(cache) => assert!(is_accepted && cache.put("k", "v").await.is_ok(), "{mode:?}"),
                Err(error) => assert!(!is_accepted && matches!(error, CacheError::Invalid(_)), "{mode:?}: {error}"),
            }
        }
    }
    assert!(DistributedCache::new(alone().with_tls_auth_clients(TlsAuthClients::Yes)).await.is_err());
}

#[tokio::test]
async fn a_hung_node_is_noticed_although_its_load_balancer_sends_new_connections_elsewhere() {
    pace_clock();
    let (nodes, _) = served().await;
    let (balancer, (hang, has_hung)) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), tokio::sync::watch::channel(false));
    let (url, backends) =
        (format!("redis://{}", balancer.local_addr().unwrap()), [0, 1].map(|i| redis_addr(&nodes[i])));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = balancer.accept().await {
            let (mut has_hung, is_second) = (has_hung.clone(), *has_hung.borrow());
            let mut node = TcpStream::connect(&backends[usize::from(is_second)]).await.unwrap();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = has_hung.changed(), if !is_second => std::future::pending().await,
                    _ = tokio::io::copy_bidirectional(&mut client, &mut node) => {}
                }
            });
        }
    });
    let cache = connect(RemoteConfig::new(url).with_timeout(PATIENCE)).await.unwrap();
    cache.put("k", "v").await.unwrap();
    hang.send_replace(true);
    assert_eq!(cache.get("k").await, Ok(Some("v".into())));
}
