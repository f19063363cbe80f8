//! Small `SET`s and `GET`s at a fixed rate. A latency counts from the planned time, so a pause delays every request in it.

use super::wire::{TIMEOUT, request};
use crate::large::{Small, expect};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Context, Failure, Result};
use std::net::SocketAddr;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A `SET` client and a `GET` client for each of three nodes, twice.
const CLIENTS: u32 = 12;
/// Between two requests of all clients together.
const GAP: Duration = Duration::from_millis(1);
const VALUE: [u8; 100] = [b'x'; 100];

pub(super) struct Other {
    client: Client,
    /// One for each shard.
    requests: Vec<Vec<u8>>,
    expected: Value,
}

/// Also stores the keys, which wakes their shards.
pub(super) fn connect(addrs: &[SocketAddr], tags: &[&str]) -> Result<Vec<Other>> {
    let connect = |number: usize| {
        let mut client = Client::connect(addrs[number / 2 % addrs.len()], TIMEOUT).context("connecting")?;
        let (mut requests, reads) = (Vec::new(), number % 2 == 1);
        for tag in tags {
            let key = format!("{{{tag}}}:small:{number}").into_bytes();
            let set: [&[u8]; 3] = [b"SET", &key, &VALUE];
            match client.words(&set).context("a small SET")? {
                reply if reply == Value::ok() => {}
                reply => return Err(Failure::new(format!("a small SET: {reply:?}"))),
            }
            requests.push(if reads { request(&[b"GET", &key]) } else { request(&set) });
        }
        requests.rotate_left(number % tags.len());
        Ok(Other { client, requests, expected: if reads { Value::bulk(VALUE) } else { Value::ok() } })
    };
    (0..CLIENTS as usize).map(connect).collect()
}

/// Runs the clients while `work` runs.
pub(super) fn during<T>(clients: Vec<Other>, work: impl FnOnce() -> T) -> (T, Small) {
    let (start, end, small) = (OnceLock::<Instant>::new(), OnceLock::new(), Mutex::new(Small::new()));
    let result = std::thread::scope(|scope| {
        for (number, other) in (0u32..).zip(clients) {
            let (start, end, small) = (&start, &end, &small);
            scope.spawn(move || other.repeat(*start.wait() + GAP * number, end, small));
        }
        start.get_or_init(Instant::now);
        let _ends_also_after_a_panic = End(&end);
        work()
    });
    (result, small.into_inner().expect("no panic while held"))
}

struct End<'a>(&'a OnceLock<Instant>);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.get_or_init(Instant::now);
    }
}

impl Other {
    fn repeat(mut self, mut due: Instant, end: &OnceLock<Instant>, small: &Mutex<Small>) {
        for request in self.requests.iter().cycle() {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            // Requests that were due before the end are still sent. Otherwise a pause would count only once.
            if end.get().is_some_and(|end| due > *end) {
                return;
            }
            let reply = self.client.send(request).and_then(|()| self.client.read());
            let micros = u64::try_from(due.elapsed().as_micros()).unwrap_or(u64::MAX);
            let mut small = small.lock().expect("no panic while held");
            small.latency_us.saturating_record(micros);
            match reply {
                Ok(reply) => expect(&reply, &self.expected, &mut small.errors),
                Err(error) => return *small.errors.entry(format!("connection lost: {error}")).or_default() += 1,
            }
            due += GAP * CLIENTS;
        }
    }
}
