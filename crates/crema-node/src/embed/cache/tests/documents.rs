//! JSON documents, embedded and remote.

use super::handles::redis_addr;
use super::operate::{alone, ready};
use super::*;
use crate::WatchEvent;
use serde_json::{Value, json};

#[tokio::test]
async fn a_document_is_read_and_changed_by_path() {
    let node = ready(alone()).await;
    node.put("text", "{}").await.unwrap();
    for cache in [connect(format!("redis://{}", redis_addr(&node))).await.unwrap(), node.clone()] {
        let cart = cache.document("cart");
        assert_eq!(cart.get::<Value>("$").await, Ok(None));
        assert_eq!(cart.pop::<u8>("$").await, Ok(None));
        assert!(matches!(cart.put("$", &u128::MAX).await, Err(CacheError::Invalid(_))));
        assert_eq!(cart.put_if_absent("$", &json!({ "items": [], "total": 1 })).await, Ok(true));
        assert_eq!(cart.put_if_absent("$.total", &2).await, Ok(false));
        cart.put("$.owner", "Ada").await.unwrap();
        assert_eq!(cart.push("$.items", &(7, u64::MAX)).await, Ok(1));
        assert_eq!(cart.increment("$.total", 2).await, Ok(3));
        assert_eq!(cart.get_all("$.items[0][*]").await, Ok(vec![7, u64::MAX]));
        assert_eq!(cart.pop("$.items").await, Ok(Some((7, u64::MAX))));
        cart.merge("$", &json!({ "items": null })).await.unwrap();
        assert_eq!(cache.atomic().merge_document(&cart, &json!({ "paid": true })).commit().await, Ok(true));

        for (path, value) in [("$.a.b", 1.0), ("total", 1.0), ("$[", 1.0), ("$.total", f64::NAN)] {
            assert!(matches!(cart.put(path, &value).await, Err(CacheError::Invalid(_))), "{path}");
        }
        assert!(matches!(cart.increment("$.owner", 1).await, Err(CacheError::Invalid(_))));
        assert!(matches!(cart.get::<u8>("$.owner").await, Err(CacheError::Unreadable { .. })));
        assert_eq!(cache.document("text").get::<Value>("$").await.unwrap_err().code(), Some("WRONGTYPE"));
        assert_eq!(cart.get("$").await, Ok(Some(json!({ "owner": "Ada", "total": 3, "paid": true }))));

        let mut changes = cache.watch("cart").await.unwrap();
        assert_eq!((cart.delete("$.paid").await, cart.delete("$.*").await), (Ok(1), Ok(2)));
        assert_eq!(changes.recv().await, Some(WatchEvent::Set("cart".into())));
        assert_eq!(changes.recv().await, Some(WatchEvent::Deleted("cart".into())));
    }
}
