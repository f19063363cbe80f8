//! Slows down the guessing of passwords, for Redis clients and HTTP together.
//!
//! After a few wrong passwords, an address must wait before the node looks at its next one. The right password waits,
//! too. Otherwise a client could conclude from a missing reply that its guess was wrong, and connect again.
//!
//! A repeated wrong password is no guess and adds no delay. So a program with an old password does not block the other
//! programs of its machine.

use crema_core::MonoTime;
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Mutex;
use std::time::Duration;

/// Wrong passwords without a delay.
const FREE_GUESSES: u32 = 3;
/// Doubles with each guess.
const FIRST_DELAY: Duration = Duration::from_millis(100);
/// Well below the time that a connection has for its login.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// The node forgets an address after this time without a guess, but not at a login: that may be another program.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Further addresses share one delay, unless they have logged in before.
const MAX_ADDRESSES: usize = 4096;
const REMEMBERED_PASSWORDS: usize = 8;
/// Least time between two warnings about known addresses, and between two searches for addresses to forget.
const PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Login {
    Accepted,
    Wrong,
    /// The password was not checked. Ask again after this time.
    Wait(Duration),
}

#[derive(Debug, Default)]
pub(crate) struct Logins(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Wrong passwords are only counted and logged.
    no_delay: bool,
    /// `None` stands for all addresses that found no room.
    guesses: HashMap<Option<IpAddr>, Guesses>,
    /// Addresses that have logged in.
    known: HashSet<IpAddr>,
    hasher: RandomState,
    failures: u64,
    next_warning: MonoTime,
    next_cleanup: MonoTime,
}

#[derive(Debug, Default)]
struct Guesses {
    count: u32,
    blocked_until: MonoTime,
    /// Keyed hashes of the last wrong passwords.
    recent: VecDeque<u64>,
}

impl Logins {
    pub(crate) fn new(delay: bool) -> Logins {
        Logins(Mutex::new(State { no_delay: !delay, ..State::default() }))
    }

    /// Calls `is_right`, unless the address must wait. `given` is the password that `is_right` checks.
    pub(crate) fn attempt(&self, from: IpAddr, now: MonoTime, given: &[u8], is_right: impl FnOnce() -> bool) -> Login {
        // Held during the check, so that parallel connections get one guess together.
        let mut state = self.0.lock().expect("no panic while held");
        state.forget_old(now);
        let network = network(from);
        let key = state.key(network);
        if let Some(guesses) = state.guesses.get(&key).filter(|guesses| !state.no_delay && now < guesses.blocked_until)
        {
            return Login::Wait(guesses.blocked_until.since(now));
        }
        if is_right() {
            if state.known.insert(network) && state.known.len() > MAX_ADDRESSES {
                state.known = HashSet::from([network]);
            }
            return Login::Accepted;
        }
        let hash = state.hasher.hash_one(given);
        let is_first = !state.guesses.contains_key(&key);
        state.guesses.entry(key).or_default().add(hash, now);
        state.failures += 1;
        if is_first || now >= state.next_warning {
            state.next_warning = now.after(PERIOD);
            let failed_logins = state.failures;
            drop(state);
            tracing::warn!(
                failed_logins,
                "a client at {from} sent a wrong password. Correct its password, or block the address if you do not know it"
            );
        }
        Login::Wrong
    }

    /// Wrong passwords since the start.
    pub(crate) fn failures(&self) -> u64 {
        self.0.lock().expect("no panic while held").failures
    }
}

impl State {
    fn key(&self, network: IpAddr) -> Option<IpAddr> {
        let room = if self.known.contains(&network) { 2 * MAX_ADDRESSES } else { MAX_ADDRESSES };
        (self.guesses.len() < room || self.guesses.contains_key(&Some(network))).then_some(network)
    }

    fn forget_old(&mut self, now: MonoTime) {
        if now >= self.next_cleanup {
            self.next_cleanup = now.after(PERIOD);
            self.guesses.retain(|_, guesses| now < guesses.blocked_until.after(FORGET_AFTER));
        }
    }
}

impl Guesses {
    fn add(&mut self, hash: u64, now: MonoTime) {
        if self.recent.contains(&hash) {
            return;
        }
        self.recent.truncate(REMEMBERED_PASSWORDS - 1);
        self.recent.push_front(hash);
        let doublings = self.count.checked_sub(FREE_GUESSES);
        let delay = doublings.map_or(Duration::ZERO, |n| FIRST_DELAY.saturating_mul(2u32.saturating_pow(n)));
        self.blocked_until = now.after(delay.min(MAX_DELAY));
        self.count = self.count.saturating_add(1);
    }
}

/// One machine can use all IPv6 addresses of a /64 network.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: u64 = u64::MAX;

    fn login(logins: &Logins, from: &str, ms: u64, password: u64) -> Login {
        logins.attempt(from.parse().unwrap(), MonoTime(ms * 1_000_000), &password.to_le_bytes(), || password == RIGHT)
    }

    #[test]
    fn the_delay_can_be_turned_off() {
        for (delay, checked) in [(true, 4), (false, 10)] {
            let logins = Logins::new(delay);
            assert_eq!((0..10).filter(|guess| login(&logins, "10.0.0.1", 0, *guess) == Login::Wrong).count(), checked);
        }
    }

    #[test]
    fn the_delay_grows_for_a_whole_network_despite_logins_and_is_forgotten() {
        let logins = Logins::default();
        let guess = |ms: &u64| {
            let right = login(&logins, "2001:db8::1", *ms, RIGHT);
            let checked = login(&logins, &format!("2001:db8::{ms:x}"), *ms, *ms) == Login::Wrong;
            assert_eq!(right == Login::Accepted, checked, "waiting must not reveal the password");
            assert_eq!(login(&logins, "2001:db8:0:1::1", *ms, RIGHT), Login::Accepted);
            checked
        };
        assert_eq!((0..8000).filter(guess).collect::<Vec<_>>(), [0, 1, 2, 3, 103, 303, 703, 1503, 3103, 5103, 7103]);
        assert_eq!(logins.failures(), 11);
        assert!((0..4).all(|password| login(&logins, "2001:db8::1", 700_000, password) == Login::Wrong));
    }

    #[test]
    fn a_repeated_old_password_does_not_delay_the_right_one() {
        let logins = Logins::default();
        assert!((0..1000).all(|i| login(&logins, "192.0.2.1", 0, i % 2) == Login::Wrong));
        assert_eq!(login(&logins, "192.0.2.1", 0, RIGHT), Login::Accepted);
    }

    #[test]
    fn too_many_addresses_share_a_delay_that_known_clients_do_not_get() {
        let logins = Logins::default();
        login(&logins, "192.0.2.1", 0, RIGHT);
        for i in 0..10_000 {
            login(&logins, &format!("2001:db8:{i:x}::1"), 0, i);
        }
        assert_eq!(logins.0.lock().unwrap().guesses.len(), MAX_ADDRESSES + 1);
        assert_eq!(login(&logins, "::ffff:192.0.2.2", 0, RIGHT), Login::Wait(FIRST_DELAY));
        assert_eq!(login(&logins, "::ffff:192.0.2.1", 0, RIGHT), Login::Accepted);
    }
}
