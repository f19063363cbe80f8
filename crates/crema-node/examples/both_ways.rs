//! A shop whose configuration says whether it is a node, or connects to nodes. It sells through a deploy and a kill.
//!
//! `cargo run -p crema-node --example both_ways` starts three shops that are nodes, and one that connects to them.

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use common::{Outcome, free_nodes, until_some};
use crema_node::{CacheConfig, CacheError, DistributedCache, Transaction};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The only code that knows the way. The setting is `redis://…`, or `ID REDIS_ADDR RAFT_ADDR_1 RAFT_ADDR_2 …`.
async fn open(setting: &[String]) -> Outcome<DistributedCache> {
    let cache = match setting {
        [url] => crema_node::connect(url).await?,
        [id, redis_addr, raft_addrs @ ..] => {
            let addrs = raft_addrs.iter().map(|addr| addr.parse()).collect::<Result<Vec<SocketAddr>, _>>()?;
            let (id, nodes) = (id.parse()?, Vec::from_iter((1..).zip(addrs)));
            let (_, own) = *nodes.iter().find(|node| node.0 == id).ok_or("this id has no address")?;
            let config = CacheConfig::new(id, own).with_seed_nodes(nodes).with_redis_addr(redis_addr.parse()?);
            DistributedCache::new(config.with_shards(4)).await?
        }
        [] => return Err("the setting is missing".into()),
    };
    cache.wait_until_ready(Duration::from_secs(60)).await?;
    Ok(cache)
}

/// Gives each order the next number. An order that is sent again keeps its number, so clients can retry.
async fn order(State(cache): State<DistributedCache>, Path(id): Path<String>) -> (StatusCode, String) {
    // No database has these numbers, so they must survive a change of their type.
    let (numbers, last, id) = (&cache.typed::<u64>("order").evolving(), &cache.typed::<u64>("last").evolving(), &id);
    let number = cache.transaction(|transaction: Transaction| async move {
        if let Some(number) = transaction.read(numbers).get(id).await? {
            return Ok((transaction.atomic(), number));
        }
        let next = transaction.read(last).get("order").await?.unwrap_or(0) + 1;
        Ok::<_, CacheError>((transaction.atomic().put_value(numbers, id, &next).put_value(last, "order", &next), next))
    });
    match number.await {
        Ok(number) => (StatusCode::OK, number.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

/// Prints its address when it is ready, and stops when its input ends.
async fn serve(setting: &[String]) -> Outcome {
    let cache = open(setting).await?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    let router = axum::Router::new().route("/orders/{id}", post(order)).with_state(cache.clone());
    let end = tokio::task::spawn_blocking(|| std::io::stdin().lines().count());
    axum::serve(listener, router).with_graceful_shutdown(async { _ = end.await }).await?;
    Ok(cache.shutdown().await?)
}

fn start(setting: &[String]) -> Outcome<Child> {
    let this_program = std::env::args_os().next().unwrap_or_default();
    Ok(Command::new(this_program).args(setting).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?)
}

fn address_of(shop: &mut Child) -> Outcome<SocketAddr> {
    let output = BufReader::new(shop.stdout.take().ok_or("no output")?);
    Ok(output.lines().next().ok_or("the shop has not started")??.parse()?)
}

async fn send(shop: SocketAddr, id: u64) -> Outcome<u64> {
    let (mut connection, mut reply) = (tokio::net::TcpStream::connect(shop).await?, String::new());
    connection
        .write_all(format!("POST /orders/{id} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes())
        .await?;
    connection.read_to_string(&mut reply).await?;
    Ok(reply.lines().last().unwrap_or_default().parse()?)
}

/// Each shop takes a new order, and knows the first one.
async fn sell(moment: &str, shops: &[SocketAddr], sold: &mut u64) {
    for shop in shops {
        *sold += 1;
        for id in [*sold, 1] {
            assert_eq!(until_some("an order", async || send(*shop, id).await.ok()).await, id);
        }
    }
    println!("{moment}: {sold} orders, each with its own number");
}

#[tokio::main]
async fn main() -> Outcome {
    let setting = Vec::from_iter(std::env::args().skip(1));
    if !setting.is_empty() {
        return serve(&setting).await;
    }
    let addrs = Vec::from_iter(free_nodes(1..=6).iter().map(|(_, addr)| addr.to_string()));
    let (redis, raft) = addrs.split_at(3);
    let start_node = |i: usize| start(&[&[(i + 1).to_string(), redis[i].clone()], raft].concat());
    let mut shops = (0..3).map(start_node).collect::<Outcome<Vec<_>>>()?;
    let mut http = shops.iter_mut().map(address_of).collect::<Outcome<Vec<_>>>()?;
    shops.push(start(&[format!("redis://{}", redis.join(","))])?);
    http.push(address_of(&mut shops[3])?);
    let mut sold = 0;
    sell("at the start", &http, &mut sold).await;

    for i in 0..3 {
        // Waiting closes its input.
        assert!(shops[i].wait()?.success());
        sell(&format!("without node {}", i + 1), &http[3..], &mut sold).await;
        shops[i] = start_node(i)?;
        http[i] = address_of(&mut shops[i])?;
    }
    sell("after the deploy", &http, &mut sold).await;

    shops[0].kill()?;
    sell("after a kill", &http[1..], &mut sold).await;
    for shop in &mut shops {
        shop.kill()?;
        shop.wait()?;
    }
    Ok(())
}
