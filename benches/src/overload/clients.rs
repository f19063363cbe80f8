//! Clients that all begin at once, and each wait for the replies to their pipeline.

use super::Load;
use crate::load::Random;
use hdrhistogram::Histogram;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The rate leaves out this time. Errors count from the start.
const WARM_UP: Duration = Duration::from_secs(2);
/// A server that sends a client nothing for so long hangs.
const SILENCE: Duration = Duration::from_secs(120);
/// Between the commands of the single client.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Default)]
pub(super) struct Point {
    pub per_second: f64,
    /// From the start of a pipeline to each reply.
    pub p99_ms: f64,
    /// Of a further client, which sends one SET at a time.
    pub single_p99_ms: f64,
    pub errors: u64,
    pub first_error: Option<String>,
}

struct Tally {
    latency_us: Histogram<u32>,
    /// Within the measured time.
    successes: u64,
    errors: u64,
    first_error: Option<String>,
}

impl Tally {
    fn new() -> Tally {
        Tally { latency_us: Histogram::new(2).expect("a valid precision"), successes: 0, errors: 0, first_error: None }
    }

    fn p99_ms(&self) -> f64 {
        self.latency_us.value_at_quantile(0.99) as f64 / 1e3
    }
}

pub(super) async fn run(addrs: &[SocketAddr], load: Load, clients: u32, duration: Duration) -> io::Result<Point> {
    let mut streams = Vec::new();
    for addr in addrs.iter().cycle().take(clients as usize + 1) {
        streams.push(TcpStream::connect(addr).await?);
    }
    let (start, mut tasks) = (Instant::now() + WARM_UP, JoinSet::new());
    let measured = start..start + duration;
    let single = streams.pop().map(|stream| tokio::spawn(client(stream, None, 0, measured.clone())));
    for (seed, stream) in (1..).zip(streams) {
        tasks.spawn(client(stream, Some(load), seed, measured.clone()));
    }
    let (mut all, single) = (Tally::new(), single.expect("there is one stream more").await??);
    while let Some(tally) = tasks.join_next().await {
        let tally = tally??;
        all.latency_us.add(&tally.latency_us).map_err(io::Error::other)?;
        (all.successes, all.errors) = (all.successes + tally.successes, all.errors + tally.errors);
        all.first_error = all.first_error.or(tally.first_error);
    }
    Ok(Point {
        per_second: all.successes as f64 / f64::from(load.replies_per_success()) / duration.as_secs_f64(),
        p99_ms: all.p99_ms(),
        single_p99_ms: single.p99_ms(),
        errors: all.errors + single.errors,
        first_error: all.first_error.or(single.first_error),
    })
}

/// Without a load, it is the single client.
async fn client(mut stream: TcpStream, load: Option<Load>, seed: u64, measured: Range<Instant>) -> io::Result<Tally> {
    stream.set_nodelay(true)?;
    let (mut tally, mut replies) = (Tally::new(), Vec::new());
    let (pipeline, count) =
        load.map_or((b"SET single 1\r\n".to_vec(), 1), |load| load.pipeline(&mut Random::new(seed)));
    let (mut from, mut to) = stream.split();
    while Instant::now() < measured.end {
        let (began, mut left) = (Instant::now(), count);
        let read = async {
            while left > 0 {
                if tokio::time::timeout(SILENCE, from.read_buf(&mut replies)).await?? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let (now, mut used) = (Instant::now(), 0);
                while let Some(length) = length_of(&replies[used..]) {
                    if replies[used] == b'-' {
                        let text = || String::from_utf8_lossy(&replies[used..used + length - 2]).into_owned();
                        tally.first_error.get_or_insert_with(text);
                        tally.errors += 1;
                    } else if now >= measured.start {
                        tally.successes += u64::from(now < measured.end);
                        tally.latency_us.record((now - began).as_micros() as u64).map_err(io::Error::other)?;
                    }
                    (used, left) = (used + length, left - 1);
                }
                replies.drain(..used);
            }
            io::Result::Ok(())
        };
        tokio::try_join!(to.write_all(&pipeline), read)?;
        if load.is_none() {
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(tally)
}

/// Of the first reply, in RESP2. `None` if it is incomplete.
fn length_of(bytes: &[u8]) -> Option<usize> {
    let head = bytes.iter().position(|byte| *byte == b'\n')? + 1;
    let count = || str::from_utf8(bytes.get(1..head.checked_sub(2)?)?).ok()?.parse::<usize>().ok();
    match (bytes[0], count()) {
        (b'$', Some(length)) => Some(head + length + 2).filter(|end| *end <= bytes.len()),
        (b'*', Some(items)) => (0..items).try_fold(head, |end, _| Some(end + length_of(&bytes[end..])?)),
        _ => Some(head),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_has_a_length_only_when_it_is_whole() {
        for reply in ["+OK\r\n", "$-1\r\n", "*3\r\n:1\r\n$2\r\n\r\n\r\n*1\r\n-ERR x\r\n"] {
            assert_eq!(length_of(format!("{reply}:5\r\n").as_bytes()), Some(reply.len()));
            assert!((0..reply.len()).all(|end| length_of(&reply.as_bytes()[..end]).is_none()), "{reply}");
        }
    }
}
