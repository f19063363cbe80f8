//! Replies are those of Redis.

use crema_tests::compare::{Redis, compare};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::ports::Use;
use crema_tests::process::turn;
use crema_tests::skip::skip;

const COMMANDS: usize = 40_000;
const SEED: u64 = 7;

#[test]
fn random_commands_have_the_replies_of_redis() {
    let _turn = turn().unwrap();
    let redis = if Redis::has_expected_version() { Redis::start().unwrap() } else { None };
    let Some(redis) = redis else {
        return skip("replies of Redis", "there is no redis-server 7.0 in the PATH");
    };
    let cluster = Cluster::ready(3, 4).unwrap();
    let result = compare(redis.addr, cluster.addr(1, Use::Redis), SEED, COMMANDS).unwrap();
    let first: Vec<_> = result.differences.iter().take(10).map(ToString::to_string).collect();
    assert!(first.is_empty(), "{} differences:\n{}", result.differences.len(), first.join("\n"));
    for kind in ["list", "hash", "set", "zset", "stream"] {
        let of = result.coverage[kind];
        assert!(of.hits > of.commands / 2 && of.large > 0, "too few commands find a {kind}: {of:?}");
    }
}
