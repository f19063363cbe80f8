//! Backups, users and upgrades, from Rust.

use super::handles::redis_addr;
use super::*;

pub(super) fn alone() -> CacheConfig {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    CacheConfig::new(1, any_port).with_shards(2).with_redis_addr(any_port).with_request_deadline(PATIENCE)
}

pub(super) async fn ready(config: CacheConfig) -> DistributedCache {
    let node = DistributedCache::new(config).await.unwrap();
    node.wait_until_ready(PATIENCE).await.unwrap();
    node
}

async fn remote(node: &DistributedCache, login: &str) -> Result<DistributedCache> {
    connect(RemoteConfig::new(format!("redis://{login}{}", redis_addr(node))).with_timeout(PATIENCE)).await
}

#[tokio::test]
async fn a_backup_of_each_handle_is_restored_by_the_other_one_and_a_damaged_one_changes_nothing() {
    let (dir, node) = (tempfile::tempdir().unwrap(), ready(alone()).await);
    let (path, remote) = (dir.path().join("all.rdb"), remote(&node, "").await.unwrap());
    node.put_with_ttl("k", "v", Duration::from_secs(3600)).await.unwrap();
    node.list::<u32>("jobs").push_back(&7).await.unwrap();
    for (saving, restoring) in [(&node, &remote), (&remote, &node)] {
        assert_eq!(saving.backup(&path).await, Ok(std::fs::metadata(&path).unwrap().len()));
        node.call::<()>(["FLUSHALL"]).await.unwrap();
        assert_eq!(restoring.restore(&path).await, Ok(2));
        assert!(matches!(node.ttl("k").await, Ok(Some(Expiry::After(_)))));
        assert_eq!(node.list::<u32>("jobs").range(0, -1).await, Ok(vec![7]));
    }
    node.put("k", "newer").await.unwrap();
    let bytes = std::fs::read(&path).unwrap();
    std::fs::write(&path, &bytes[..bytes.len() - 4]).unwrap();
    assert!(matches!(node.restore(&path).await, Err(CacheError::Invalid(why)) if why.contains("cut off")));
    assert_eq!(node.get("k").await, Ok(Some("newer".into())));
    assert!(matches!(node.backup(dir.path().join("none/all.rdb")).await, Err(CacheError::Invalid(_))));
    assert_eq!(node.finalize().await, Ok(crema_core::version::CLUSTER_VERSION));
    assert!(matches!(remote.finalize().await, Err(CacheError::Invalid(_))));
}

#[tokio::test]
async fn no_backup_succeeds_while_a_restore_is_unfinished() {
    let (dir, node) = (tempfile::tempdir().unwrap(), ready(alone()).await);
    let path = dir.path().join("all.rdb");
    node.list::<u32>("jobs").push_back(&7).await.unwrap();
    node.backup(&path).await.unwrap();
    node.set_user("marks", ["on", ">p", "~crema:*", "+@all"]).await.unwrap();
    node.set_user("loads", ["on", ">p", "~other", "+@all"]).await.unwrap();
    let interrupted = remote(&node, "marks:p@").await.unwrap().restore(&path).await;
    assert!(matches!(interrupted, Err(CacheError::Partial { .. })), "{interrupted:?}");
    let refused = node.backup(&path).await;
    let is_explained =
        matches!(&refused, Err(CacheError::NotApplied { reason }) if reason.contains("import is unfinished"));
    assert!(is_explained, "{refused:?}");
    assert_eq!(node.restore(&path).await, Ok(1));
    node.backup(&path).await.unwrap();
    std::fs::write(&path, [&b"REDIS0011\0\x05other\x01v\xff"[..], &[0; 8]].concat()).unwrap();
    assert_eq!(remote(&node, "loads:p@").await.unwrap().restore(&path).await, Ok(1));
}

#[tokio::test]
async fn min_replicas_to_write_is_zero_or_one() {
    let refused = DistributedCache::new(alone().with_min_replicas_to_write(2)).await.map(drop);
    assert!(format!("{refused:?}").contains("must be 0 or 1, not 2"), "{refused:?}");
}

#[tokio::test]
async fn remote_handles_have_the_rights_of_their_user_and_the_node_has_all() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    std::fs::write(&file, "user reader on >one ~* +@read\n").unwrap();
    let node = ready(alone().with_requirepass("secret").with_acl_file(&file).with_login_delay(false)).await;
    for wrong in ["", ":other@", "app:p@"] {
        assert!(matches!(remote(&node, wrong).await, Err(CacheError::Invalid(_))), "{wrong}");
    }
    node.set_user("app", ["on", ">p", "~app:*", "~lock:app:*", "+@all"]).await.unwrap();
    let app = remote(&node, "app:p@").await.unwrap();
    app.put("app:k", "v").await.unwrap();
    let _guard = app.lock("app:job").with_lease(10 * PATIENCE).acquire().await.unwrap();
    let mut watch = app.watch("").await.unwrap();
    node.put("k", "hidden").await.unwrap();
    node.put("app:k", "v").await.unwrap();
    assert_eq!(watch.recv().await, Some(crate::WatchEvent::Set("app:k".into())));
    let refused = [app.put("k", "v").await, app.lock("job").try_acquire().await.map(drop)];
    assert!(refused.iter().all(|result| matches!(result, Err(CacheError::Invalid(_)))), "{refused:?}");
    node.set_user("plain", ["on", ">p", "~*", "+@read", "+@write"]).await.unwrap();
    let without_multi = remote(&node, "plain:p@").await.unwrap().atomic().if_absent("k").put("k", "v").commit().await;
    assert!(matches!(without_multi, Err(CacheError::Invalid(_))), "{without_multi:?}");
    assert_eq!(node.get("k").await, Ok(Some("hidden".into())));
    assert_eq!((node.delete_user("app").await, node.delete_user("app").await), (Ok(true), Ok(false)));

    std::fs::write(&file, "user reader on >two ~* +@read\n").unwrap();
    node.reload_acl_file().unwrap();
    std::fs::write(&file, "user reader nonsense\n").unwrap();
    assert!(matches!(node.reload_acl_file(), Err(CacheError::Invalid(_))));
    assert!(remote(&node, "reader:one@").await.is_err());
    assert_eq!(remote(&node, "reader:two@").await.unwrap().get("app:k").await, Ok(Some("v".into())));
}

#[tokio::test]
async fn a_remote_handle_trusts_only_its_authorities() {
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let config = alone().with_tls_certificate(own.cert.pem(), own.signing_key.serialize_pem()).with_require_tls(true);
    let node = ready(config).await;
    let config = RemoteConfig::new(format!("rediss://{}", redis_addr(&node))).with_timeout(PATIENCE);
    let refused = connect(config.clone().with_authorities(other.cert.pem())).await;
    assert!(matches!(&refused, Err(CacheError::Invalid(why)) if why.contains("certificate")), "{refused:?}");
    assert_eq!(connect(config.with_authorities(own.cert.pem())).await.unwrap().increment("n", 1).await, Ok(1));
}

#[tokio::test]
async fn a_node_with_a_state_dir_does_not_come_back_empty() {
    let dir = tempfile::tempdir().unwrap();
    let node = ready(alone().with_state_dir(dir.path())).await;
    node.put("k", "v").await.unwrap();
    node.shutdown().await.unwrap();
    let config = alone().with_state_dir(dir.path()).with_request_deadline(Duration::from_secs(2));
    let result = DistributedCache::new(config).await.unwrap().get("k").await;
    assert!(matches!(result, Err(CacheError::NotApplied { .. })), "{result:?}");
}
