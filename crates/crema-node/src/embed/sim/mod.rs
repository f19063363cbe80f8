//! Tests a service that embeds Crema against a simulated cluster: partitions, kills and clock jumps in a unit test.
//!
//! The simulated nodes run the production code. Only their network, disks and clocks are simulated. Your test runs with
//! them in one thread. Time passes only while all tasks wait, so a test of a minute takes a moment. One number, the
//! *seed*, determines all random choices: the same seed repeats the run.
//!
//! Enable the feature in your `Cargo.toml`, for tests only:
//!
//! ```toml
//! [dev-dependencies]
//! crema-node = { path = "../crema/crates/crema-node", features = ["sim"] }
//!
//! # Optional. Simulations run about ten times faster.
//! [profile.dev.package."*"]
//! opt-level = 2
//! ```
//!
//! # A first test
//!
//! ```
//! use crema_node::sim::Simulation;
//! use std::time::Duration;
//!
//! // In your tests, this is a function with `#[test]`, not with `#[tokio::test]`.
//! Simulation::new(7).run(|cluster| async move {
//!     // An ordinary `DistributedCache`. Pass it to your service.
//!     let cache = cluster.cache(1);
//!     cache.put("greeting", "hello").await.unwrap();
//!
//!     // Node 1 has no majority. The write fails after 5 s of simulated time, which takes milliseconds.
//!     cluster.partition(&[1], &[2, 3]);
//!     assert!(cache.put("greeting", "hi").await.is_err());
//!
//!     cluster.heal();
//!     cache.wait_until_ready(Duration::from_secs(10)).await.unwrap();
//!     cache.put_with_ttl("greeting", "good morning", Duration::from_secs(60)).await.unwrap();
//!     tokio::time::sleep(Duration::from_secs(61)).await;
//!     assert_eq!(cache.get("greeting").await.unwrap(), None);
//! });
//! ```
//!
//! # Faults
//!
//! | Method of [`Cluster`] | Fault |
//! |---|---|
//! | [`partition`](Cluster::partition), [`heal`](Cluster::heal) | Groups of nodes cannot reach each other. |
//! | [`kill`](Cluster::kill), [`restart`](Cluster::restart) | A process ends without warning. |
//! | [`pause`](Cluster::pause), [`resume`](Cluster::resume) | A node does not work for a while. |
//! | [`set_clock_forward`](Cluster::set_clock_forward), [`set_clock_back`](Cluster::set_clock_back) | The wall clock jumps. |
//! | [`set_delay`](Cluster::set_delay), [`set_loss`](Cluster::set_loss) | The network is slow, or loses messages. |
//!
//! The other nodes notice a fault after some time, as in production. For a planned stop, call
//! [`DistributedCache::shutdown`](crate::DistributedCache::shutdown).
//!
//! # Find a rare error
//!
//! Run the same test with many seeds. A failed test prints its seed.
//!
//! ```
//! # use crema_node::sim::Simulation;
//! for seed in 1..=20 {
//!     Simulation::new(seed).run(|cluster| async move {
//!         let (one, two) = (cluster.cache(1), cluster.cache(2));
//!         let (a, b) = tokio::join!(one.increment("visits", 1), two.increment("visits", 1));
//!         assert_eq!(a.unwrap() + b.unwrap(), 3, "each call counts once");
//!     });
//! }
//! ```
//!
//! # Rules for your code
//!
//! - Start the tasks of your service with [`Cluster::spawn`] if a kill of their node must end them, too.
//! - Wait with an operation of the cache, with [`tokio::time`], or for another task. A loop with
//!   [`yield_now`](tokio::task::yield_now) does not let time pass.
//! - Use the clock of [`tokio::time::Instant`]. [`std::time::Instant`] shows real time.
//! - There is no real network: sockets panic. Replace the other services that yours calls.
//! - Random numbers, the order of a [`HashMap`](std::collections::HashMap), and `tokio::select!` without `biased` do
//!   not depend on the seed. If they influence your service, runs can differ: compare their [`Cluster::trace_hash`].
//!
//! # Differences to a real node
//!
//! A simulated node has no gossip, no Redis or HTTP port, and no cluster keys. Therefore:
//!
//! - [`memberlist_events`](crate::DistributedCache::memberlist_events) returns no events, and members have no metadata.
//!   The list of members comes from the cluster's table.
//! - [`set_cluster_keys`](crate::DistributedCache::set_cluster_keys) returns
//!   [`CacheError::Invalid`](crate::CacheError::Invalid).
//! - So do `backup`, `restore` and `reload_acl_file`.
//! - Addresses of nodes are placeholders.
//! - `call` takes all commands on data, scripts and messages. In scripts, `math.random` always begins with the same
//!   numbers, and commands about nodes do not work.
//! - A read from the node's own replica takes a millisecond of simulated time.

mod cluster;
#[cfg(test)]
mod tests;

pub use cluster::Cluster;

use crate::embed::NodeId;
use crema_shard::sim::Options;
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;

/// A new cluster is ready within two seconds.
const READY_WITHIN: Duration = Duration::from_secs(30);
/// A test that polls more often without waiting is an endless loop. Takes about a second.
const MOST_POLLS: u32 = 1_000_000;

/// The configuration of a simulated cluster.
#[derive(Clone, Debug)]
pub struct Simulation {
    options: Options,
    time_limit: Duration,
}

impl Simulation {
    /// Three nodes with their data in memory, and four shards. `seed` determines all random choices.
    pub fn new(seed: u64) -> Self {
        let options = Options {
            seed,
            // As in production.
            max_log_bytes: 256 << 20,
            chunk_bytes: 256 * 1024,
            checkpoint_log_bytes: 64 << 20,
            client_memory: u64::MAX,
            end_when_drained: false,
            ..Options::default()
        };
        Simulation { options, time_limit: Duration::from_secs(600) }
    }

    /// The number of nodes that create the cluster. Default: 3.
    pub fn nodes(mut self, nodes: u64) -> Self {
        self.options.nodes = nodes;
        self
    }

    /// Further nodes, which serve clients but hold no data. [`crate::DistributedCache::add_peer`] makes them voters.
    /// Default: 0.
    pub fn gateways(mut self, nodes: u64) -> Self {
        self.options.spares = nodes;
        self
    }

    /// The number of shards. Default: 4. More shards take more time.
    pub fn shards(mut self, shards: u32) -> Self {
        self.options.shards = shards;
        self
    }

    /// Replicas of each shard. Default: 3.
    pub fn replicas(mut self, replicas: u32) -> Self {
        self.options.replication = replicas;
        self
    }

    /// Nodes keep their data on a simulated disk, and find it again after a restart. See
    /// [`crate::CacheConfig::with_data_dir`].
    pub fn with_disks(mut self) -> Self {
        self.options.durable = 1000;
        self
    }

    /// A test that takes longer in simulated time panics. Default: 10 minutes.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Creates the cluster, waits until all nodes are ready, and runs `test`. Returns the result of `test`.
    ///
    /// Panics of `test` reach the caller. Prints the seed, which `cargo test` shows if the test fails.
    ///
    /// # Panics
    /// If `test` does not end within the limit, if the configuration is wrong, or inside of another tokio runtime.
    pub fn run<F: Future>(self, test: impl FnOnce(Cluster) -> F) -> F::Output {
        let Options { seed, nodes, spares, shards, replication, .. } = self.options;
        assert!(
            (1..=1000).contains(&nodes)
                && spares <= 1000
                && (1..=1024).contains(&shards)
                && (1..=7).contains(&replication),
            "a simulation has 1 to 1000 nodes, 1 to 1024 shards, and 1 to 7 replicas"
        );
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.expect("a runtime without I/O can always start").block_on(async {
            let _report = Report { seed, began: Instant::now() };
            let cluster = Cluster::start(self.options);
            let steps = tokio::spawn(cluster.clone().run());
            let test = async {
                for node in 1..=nodes + spares {
                    let ready = cluster.cache(node as NodeId).wait_until_ready(READY_WITHIN).await;
                    ready.unwrap_or_else(|error| panic!("node {node} of the simulation does not start: {error}"));
                }
                test(cluster.clone()).await
            };
            tokio::select! {
                biased;
                // It only ends if it panics.
                ended = steps => match ended {
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    _ => unreachable!("the simulation runs until the test ends"),
                },
                output = tokio::time::timeout(self.time_limit, without_endless_loop(test)) => match output {
                    Ok(output) => output,
                    Err(_) => panic!(
                        "the test did not end within {:?} of simulated time: it waits for something that does not \
                         happen, or needs a higher Simulation::time_limit",
                        self.time_limit
                    ),
                },
            }
        })
    }
}

/// Simulated time stands still while a task is busy, so the time limit cannot end such a loop.
async fn without_endless_loop<F: Future>(test: F) -> F::Output {
    let mut test = pin!(test);
    let (mut last, mut polls) = (Instant::now(), 0);
    std::future::poll_fn(|context| {
        let now = Instant::now();
        polls = if now == last { polls + 1 } else { 0 };
        last = now;
        assert!(
            polls < MOST_POLLS,
            "the test is in an endless loop, because time passes only while it waits: use tokio::time::sleep instead \
             of yield_now"
        );
        test.as_mut().poll(context)
    })
    .await
}

/// Prints the seed when the simulation ends. A test can also fail by its result, which is not visible here.
struct Report {
    seed: u64,
    began: Instant,
}

impl Drop for Report {
    fn drop(&mut self) {
        let (seed, time) = (self.seed, self.began.elapsed().as_secs_f64());
        let ended = if std::thread::panicking() { "failed" } else { "ended" };
        eprintln!("The simulation {ended} after {time:.3} s of simulated time. To repeat it: Simulation::new({seed})");
    }
}
