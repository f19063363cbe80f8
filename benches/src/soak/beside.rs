//! What runs beside the writers: subscribers, a publisher, backups and searches.

use super::{REPLY_TIMEOUT, Shared, connected};
use crate::load::Random;
use crema_tests::process::documents::{self, Field};
use crema_tests::process::resp::{Client, Value};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const CHANNEL: &str = "soak";
/// Each second has a burst of so many messages.
const BURST: usize = 40;
const MESSAGE_BYTES: (u32, u32) = (64, 5_000);
const BURST_PERIOD: Duration = Duration::from_secs(1);
/// No divisor of a cycle, so backups meet each phase.
const BACKUP_PERIOD_SECONDS: u64 = 47;
/// So many documents of so many words are written in turn, in bursts. Eviction takes some of them.
const DOCUMENTS: u64 = 10_000;
const WORDS: usize = 150;
const DOCUMENTS_AT_ONCE: u64 = 50;
const SEARCH_PERIOD: Duration = Duration::from_millis(250);

pub(super) fn subscribe(shared: &Shared, addrs: &[SocketAddr], number: u32) {
    connected(shared, addrs, number, |client| {
        client.call(&format!("SUBSCRIBE {CHANNEL}"))?;
        let mut last = None;
        while !shared.end.load(Relaxed) {
            let [series, number] = numbers(&client.read()?).ok_or_else(|| io::Error::other("this is no message"))?;
            let has_gap =
                last.replace([series, number]).is_some_and(|[of, before]| of == series && number != before + 1);
            shared.gaps.fetch_add(has_gap.into(), Relaxed);
            shared.delivered.fetch_add(1, Relaxed);
        }
        Ok(())
    });
}

/// A message begins with the number of its series, and its number in that. After an error, a new series begins.
fn numbers(message: &Value) -> Option<[u64; 2]> {
    let Value::Array(parts) = message else { return None };
    let Value::Bulk(payload) = parts.last()? else { return None };
    let mut words = std::str::from_utf8(payload).ok()?.split(' ').map(|word| word.parse().ok());
    Some([words.next()??, words.next()??])
}

pub(super) fn publish(shared: &Shared, addrs: &[SocketAddr]) {
    let (mut random, mut series, mut number) = (Random::new(0), 0, 0);
    connected(shared, addrs, 0, |client| {
        series += 1;
        // The last burst wakes the subscribers.
        loop {
            let (is_last, mut bytes) = (shared.end.load(Relaxed), Vec::new());
            for _ in 0..BURST {
                number += 1;
                let text = "m".repeat(super::size(&mut random, MESSAGE_BYTES.0, MESSAGE_BYTES.1));
                let message = format!("{series} {number} {text}").into_bytes();
                crema_tests::process::resp::encode(&[b"PUBLISH", CHANNEL.as_bytes(), &message], &mut bytes);
            }
            client.send(&bytes)?;
            for _ in 0..BURST {
                let reply = client.read()?;
                series += u64::from(matches!(reply, Value::Error(_)));
                shared.count(reply);
            }
            if is_last {
                return Ok(());
            }
            std::thread::sleep(BURST_PERIOD);
        }
    });
}

/// Writes documents, and searches them. Further searches lose their connections before their replies.
pub(super) fn search(shared: &Shared, addrs: &[SocketAddr]) {
    let mut written = 0;
    connected(shared, addrs, 0, |client| {
        client.call(documents::CREATE)?;
        for (search, addr) in documents::SEARCHES.iter().cycle().zip(addrs.iter().cycle()) {
            let mut bytes = Vec::new();
            for _ in 0..DOCUMENTS_AT_ONCE {
                Field::Text.encode(written % DOCUMENTS, (written, WORDS), &mut bytes);
                written += 1;
            }
            client.send(&bytes)?;
            // Its node may be down.
            let _ = Client::connect(*addr, REPLY_TIMEOUT).and_then(documents::abandon_searches);
            (0..DOCUMENTS_AT_ONCE).try_for_each(|_| client.read().map(|reply| shared.count(reply)))?;
            let reply = client.call(search)?;
            shared.searches.fetch_add(matches!(reply, Value::Array(_)).into(), Relaxed);
            shared.count(reply);
            if shared.end.load(Relaxed) {
                break;
            }
            std::thread::sleep(SEARCH_PERIOD);
        }
        Ok(())
    });
}

/// The nodes take turns. A kill can end a backup.
pub(super) fn back_up(shared: &Shared, addrs: &[SocketAddr]) {
    let mut nodes = addrs.iter().cycle();
    for second in (1u64..).take_while(|_| !shared.end.load(Relaxed)) {
        std::thread::sleep(Duration::from_secs(1));
        if second.is_multiple_of(BACKUP_PERIOD_SECONDS) {
            let is_saved = nodes.next().is_some_and(|addr| save(shared, *addr).unwrap_or(false));
            shared.backups[usize::from(!is_saved)].fetch_add(1, Relaxed);
        }
    }
}

fn save(shared: &Shared, addr: SocketAddr) -> io::Result<bool> {
    let mut client = Client::connect(addr, REPLY_TIMEOUT)?;
    if let error @ Value::Error(_) = client.call("BGSAVE")? {
        shared.count(error);
        return Ok(false);
    }
    loop {
        std::thread::sleep(Duration::from_millis(200));
        let info = super::info(&mut client, "persistence")?;
        if info.contains("rdb_bgsave_in_progress:0") {
            let error = info.lines().find_map(|line| line.strip_prefix("crema_last_backup_error:"));
            error
                .filter(|error| !error.is_empty())
                .inspect(|error| shared.count(Value::Error(format!("backup: {error}"))));
            return Ok(info.contains("rdb_last_bgsave_status:ok"));
        }
    }
}
