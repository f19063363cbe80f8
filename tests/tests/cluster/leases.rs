//! A lock with a lifetime has one holder at a time.

use super::{NO_DEADLINE, client, expect};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Keeps, turn};
use std::time::{Duration, Instant};

/// Each pair of clients has its own lock.
const PAIRS: u64 = 6;
const LEASES: u64 = 100;

/// Returns how long a lock was held, and its lifetime.
fn lease(holder: &mut Client, other: &mut Client, key: &str, ms: u64) -> (Duration, Duration) {
    let asked = Instant::now();
    expect(holder, &format!("SET {key} holder NX PX {ms}"), Value::ok());
    let take = format!("SET {key} other NX PX 60000");
    while other.call(&take).expect("a reply") != Value::ok() {}
    let lasted = asked.elapsed();
    expect(other, &format!("DEL {key}"), Value::Int(1));
    (lasted, Duration::from_millis(ms))
}

#[test]
fn a_lock_does_not_expire_early() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 4, &[NO_DEADLINE]).unwrap();
    let short: Vec<(Duration, Duration)> = std::thread::scope(|scope| {
        let pairs: Vec<_> = (0..PAIRS)
            .map(|pair| {
                let (mut holder, mut other) =
                    (client(&cluster, pair % 3 + 1), client(&cluster, (pair + pair / 3) % 3 + 1));
                scope.spawn(move || {
                    let leases =
                        (0..LEASES).map(|i| lease(&mut holder, &mut other, &format!("lock{pair}"), 5 + i % 20));
                    leases.filter(|(lasted, wanted)| lasted < wanted).collect::<Vec<_>>()
                })
            })
            .collect();
        pairs.into_iter().flat_map(|pair| pair.join().expect("a pair of clients")).collect()
    });
    assert!(short.is_empty(), "{} of {} leases were short: {short:?}", short.len(), PAIRS * LEASES);
}
