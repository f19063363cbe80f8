//! Benchmarks of Crema, with real processes or with a state machine in this process.
//!
//! Run with `--release`. The benchmarks build `crema` in the same profile.
// A benchmark prints its results.
#![allow(clippy::print_stdout)]

mod cache;
mod churn;
mod clients;
mod compare;
mod dev;
mod durable;
mod embedded;
mod evict;
mod failover;
mod fill;
mod flood;
mod flush;
mod gossip;
mod grow;
mod import;
mod large;
mod load;
mod long;
mod memory;
mod messages;
mod peers;
mod plot;
mod protocol;
mod queues;
mod reads;
mod remote;
mod replies;
mod restart;
mod scale;
mod scripts;
mod servers;
mod shards;
mod snapshot;
mod soak;
mod split;
mod stages;
mod stats;
mod switch;
mod threads;
mod transfer;
mod types;
mod users;
mod wide;
mod work;
mod working_set;

use clap::{Parser, Subcommand};
use std::process::ExitCode;

/// As in `crema`, because memory per key depends on the allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Benchmarks of Crema. Build with --release.
#[derive(Parser)]
#[command(name = "crema-benches")]
struct Args {
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Subcommand)]
enum Bench {
    /// Throughput and latency with several shard counts.
    Shards(shards::Args),
    /// Writes by the numbers of shards and threads: their rate, and the time of the busiest thread.
    Threads(threads::Args),
    /// Crema next to what you would use instead: Redis or Valkey with replicas, etcd, NATS.
    Peers(peers::Args),
    /// A full cache under a realistic load or your trace: rate, latency, hit ratio and memory, next to Redis and Valkey.
    Cache(cache::Args),
    /// Processor time of a pipelined write in each stage of its path, against the stage's budget.
    Stages(stages::Args),
    /// Throughput and latency of a cluster that runs elsewhere.
    Remote(remote::Args),
    /// The work of the busiest node in simulated clusters of 3 to 81 nodes.
    Scale(scale::Args),
    /// Caches inside a Rust program: Crema, hiqlite, moka, and raft-rs alone.
    Embedded(embedded::Args),
    /// Linearizable GET with leases, with ReadIndex, and with Redis.
    Reads(reads::Args),
    /// Longest pause after one node ends.
    Failover(failover::Args),
    /// Resident and accounted bytes per key.
    Memory(memory::Args),
    /// Messages from publishers to subscribers, through one node and through different nodes, and with Redis.
    Messages(messages::Args),
    /// Lua scripts for locks and rate limits, next to INCR.
    Scripts(scripts::Args),
    /// GET and SET with a restricted user, next to one with all rights.
    Users(users::Args),
    /// Pipelines and scripts of job queues, under each value of pipeline_order.
    Queues(queues::Args),
    /// Scripts, transactions and commands over several shards, next to database 1 and Redis.
    Wide(wide::Args),
    /// Memory and speed of hashes, lists, sets, sorted sets and streams, next to Redis.
    Types(types::Args),
    /// Resident memory with greedy clients, and the latency of others.
    Clients(clients::Args),
    /// Resident memory of a full cache under long pipelines, many clients and large values.
    Flood(flood::Args),
    /// Resident memory while value sizes change.
    Churn(churn::Args),
    /// Hit ratios and times of the eviction policies, exact LRU and moka.
    Evict(evict::Args),
    /// Hit ratio of a full cluster whose shards are used unevenly, next to Redis.
    WorkingSet(working_set::Args),
    /// Counted work and time of every command, on small and on very large values.
    Work(work::Args),
    /// Pause for FLUSHDB, and the time to free the keys.
    Flush(flush::Args),
    /// Cost of a snapshot, and of its restore.
    Snapshot(snapshot::Args),
    /// Writes during a large snapshot transfer.
    Transfer(transfer::Args),
    /// SET with data on disk and in memory.
    Durable(durable::Args),
    /// Large values between nodes, and small requests meanwhile.
    Large(large::Args),
    /// `crema import` of an RDB file, beside Redis loading it, and `crema backup` beside writers.
    Import(import::Args),
    /// The pause of a job queue that moves from Redis with `crema import --follow`.
    Switch(switch::Args),
    /// How long requests wait while shards split and merge.
    Split(split::Args),
    /// How many more keys a full cluster holds after it has grown from three to six nodes.
    Grow(grow::Args),
    /// Commands on 100 MB and on millions of elements next to Redis, and small requests meanwhile.
    Long(long::Args),
    /// Time from kill -9 until every shard accepts writes again.
    Restart(restart::Args),
    /// Gossip traffic, and the time until nodes know of changes.
    Gossip(gossip::Args),
    /// An hour at the limit of memory, with changing sizes, subscribers, backups and kills.
    Soak(soak::Args),
}

fn main() -> ExitCode {
    let args = Args::parse();
    if cfg!(debug_assertions) {
        eprintln!("warning: built without --release, so the results are not meaningful");
    }
    let result = match &args.bench {
        Bench::Shards(args) => shards::run(args),
        Bench::Peers(args) => peers::run(args),
        Bench::Cache(args) => cache::run(args),
        Bench::Stages(args) => stages::run(args),
        Bench::Remote(args) => remote::run(args),
        Bench::Scale(args) => scale::run(args),
        Bench::Embedded(args) => embedded::run(args),
        Bench::Reads(args) => reads::run(args),
        Bench::Failover(args) => failover::run(args),
        Bench::Memory(args) => memory::run(args),
        Bench::Messages(args) => messages::run(args),
        Bench::Scripts(args) => scripts::run(args),
        Bench::Users(args) => users::run(args),
        Bench::Queues(args) => queues::run(args),
        Bench::Wide(args) => wide::run(args),
        Bench::Types(args) => types::run(args),
        Bench::Clients(args) => clients::run(args),
        Bench::Threads(args) => threads::run(args),
        Bench::Flood(args) => flood::run(args),
        Bench::Churn(args) => churn::run(args),
        Bench::Evict(args) => evict::run(args),
        Bench::WorkingSet(args) => working_set::run(args),
        Bench::Work(args) => work::run(args),
        Bench::Flush(args) => flush::run(args),
        Bench::Snapshot(args) => snapshot::run(args),
        Bench::Transfer(args) => transfer::run(args),
        Bench::Durable(args) => durable::run(args),
        Bench::Import(args) => import::run(args),
        Bench::Split(args) => split::run(args),
        Bench::Grow(args) => grow::run(args),
        Bench::Switch(args) => switch::run(args),
        Bench::Large(args) => large::run(args),
        Bench::Long(args) => long::run(args),
        Bench::Restart(args) => restart::run(args),
        Bench::Gossip(args) => gossip::run(args),
        Bench::Soak(args) => soak::run(args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("error: {e}");
            ExitCode::FAILURE
        }
    }
}
