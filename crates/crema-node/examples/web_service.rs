//! A web service that caches users and limits its clients. It runs three times, and each one has a node of the cache.
//!
//! `cargo run -p crema-node --example web_service`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use common::{Outcome, cluster, others, stop};
use crema_node::{CacheConfig, Decision, DistributedCache, LoadError, RateLimiter, Typed};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[derive(serde::Serialize, serde::Deserialize)]
struct User {
    name: String,
}

static QUERIES: AtomicU32 = AtomicU32::new(0);

/// Stands for a slow database.
async fn query(id: u64) -> Result<User, String> {
    QUERIES.fetch_add(1, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_millis(50)).await;
    if id < 100 { Ok(User { name: format!("user {id}") }) } else { Err("no such user".to_owned()) }
}

#[derive(Clone)]
struct Service {
    users: Typed<User>,
    limit: RateLimiter,
}

async fn user(State(service): State<Service>, Path((client, id)): Path<(String, u64)>) -> (StatusCode, String) {
    match service.limit.check(&client).await {
        Ok(Decision::Allowed { .. }) => {}
        Ok(Decision::Refused { retry_after }) => {
            return (StatusCode::TOO_MANY_REQUESTS, format!("try again after {retry_after:?}"));
        }
        Err(error) => return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
    match service.users.get_or_load(id, Duration::from_secs(60), || query(id)).await {
        Ok(user) => (StatusCode::OK, user.name),
        Err(LoadError::Cache(error)) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        Err(error) => (StatusCode::NOT_FOUND, error.to_string()),
    }
}

async fn serve(cache: &DistributedCache) -> Outcome<std::net::SocketAddr> {
    let limit = cache.rate_limiter("api", 5, Duration::from_secs(3600));
    let service = Service { users: cache.typed("user"), limit };
    let router = Router::new().route("/{client}/users/{id}", get(user)).with_state(service);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr()?;
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(addr)
}

async fn request(addr: std::net::SocketAddr, path: &str) -> Outcome<String> {
    let mut connection = TcpStream::connect(addr).await?;
    connection.write_all(format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes()).await?;
    let mut reply = String::new();
    connection.read_to_string(&mut reply).await?;
    println!("{path}: {}, {}", reply.lines().next().unwrap_or_default(), reply.lines().last().unwrap_or_default());
    Ok(reply)
}

#[tokio::main]
async fn main() -> Outcome {
    let config = |id, addr, nodes: &_| CacheConfig::new(id, addr).with_seed_nodes(others(nodes, id));
    let (_, caches) = cluster(3, config).await?;
    let addrs = [serve(&caches[0]).await?, serve(&caches[1]).await?, serve(&caches[2]).await?];

    // All three services miss at the same time, and one asks the database.
    let began = Instant::now();
    let [a, b, c] = addrs.map(|addr| request(addr, "/ada/users/7"));
    let (a, b, c) = tokio::try_join!(a, b, c)?;
    assert!([a, b, c].iter().all(|reply| reply.ends_with("user 7")));
    // Another service asks, too, if the first one is silent for 0.7 s.
    assert!(QUERIES.load(Ordering::SeqCst) == 1 || began.elapsed() >= Duration::from_millis(700));

    // The limit holds for all services together.
    let mut refused = 0;
    for i in 0..6 {
        refused += u32::from(request(addrs[i % 3], "/ada/users/8").await?.contains("429"));
    }
    assert_eq!(refused, 4, "two of five requests were left");
    assert!(request(addrs[0], "/grace/users/8").await?.ends_with("user 8"));
    stop(caches).await
}
