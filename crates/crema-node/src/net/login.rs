//! Slows down the guessing of passwords, for Redis clients and HTTP together. `docs/security.md` has the reasons.
//!
//! ```text
//!   password --address has too much debt--> Wait, without a check
//!            --right----------------------> Accepted, at once
//!            --wrong----------------------> debt grows, and the reply is held
//! ```
//!
//! Held replies slow down clients that wait for them, so these never reach the limit of the debt. But a client can
//! conclude from a missing reply that its guess was wrong, and connect again. The debt limits this client.
//!
//! A repeated wrong password is no guess and adds no debt. So a program with an old password does not block the other
//! programs of its machine.

use crema_core::MonoTime;
use crema_gossip::secure::unauthenticated::host_of;
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

/// Wrong passwords without a delay or a debt.
const FREE_GUESSES: u32 = 4;
/// The reply to a guess is held for at least this time. It doubles with each guess.
const FIRST_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(2);
/// Each guess adds this to the debt of its address. The debt shrinks as time passes.
const GUESS_COST: Duration = Duration::from_millis(100);
/// Also the longest time that a reply is held. Well below the time that a connection has for its login.
const MAX_DEBT: Duration = Duration::from_secs(4);
/// No one can guess a random password of this length, at any rate. So it is checked despite a debt.
const LONG_PASSWORD_BYTES: usize = 32;
/// The node forgets an address after this time without a guess, but not at a login: that may be another program.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Further addresses share one debt, unless they have logged in before.
const MAX_ADDRESSES: usize = 4096;
/// More than the replies that can be held at once.
const REMEMBERED_PASSWORDS: usize = 64;
/// Least time between two warnings about known addresses, and between two searches for addresses to forget.
const PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Login {
    Accepted,
    Wrong,
    /// Hold the reply for this time. Or ask again with the same password, until the result is [`Login::Wrong`].
    WrongAfter(Duration),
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
    /// The debt is the time until then.
    debt_ends: MonoTime,
    /// The newest first.
    recent: VecDeque<Guess>,
}

#[derive(Debug)]
struct Guess {
    /// Keyed hash of the password.
    hash: u64,
    /// Until the client has got its reply.
    held_until: Option<MonoTime>,
}

impl Logins {
    pub(crate) fn new(delay: bool) -> Logins {
        Logins(Mutex::new(State { no_delay: !delay, ..State::default() }))
    }

    /// `given` is the user and the password that `is_right` checks.
    pub(crate) fn attempt(
        &self,
        from: IpAddr,
        now: MonoTime,
        given: (&[u8], &[u8]),
        is_right: impl FnOnce() -> bool,
    ) -> Login {
        // Held during the check, so that parallel connections cannot exceed the debt.
        let mut state = self.0.lock().expect("no panic while held");
        state.forget_old(now);
        let network = host_of(from);
        let key = state.key(network);
        let debt = state.guesses.get(&key).map_or(Duration::ZERO, |guesses| guesses.debt_ends.since(now));
        let wait = if state.no_delay { Duration::ZERO } else { debt.saturating_sub(MAX_DEBT) };
        if !wait.is_zero() && given.1.len() < LONG_PASSWORD_BYTES {
            return Login::Wait(wait);
        }
        if is_right() {
            if state.known.insert(network) && state.known.len() > MAX_ADDRESSES {
                state.known = HashSet::from([network]);
            }
            return Login::Accepted;
        }
        let (hash, no_delay) = (state.hasher.hash_one(given), state.no_delay);
        let is_first = !state.guesses.contains_key(&key);
        let guesses = state.guesses.entry(key).or_default();
        if let Some(login) = guesses.held(hash, now) {
            return login;
        }
        let login = guesses.add(hash, now, no_delay);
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
        login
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
            self.guesses.retain(|_, guesses| now < guesses.debt_ends.after(FORGET_AFTER));
        }
    }
}

impl Guesses {
    /// The result for a client that asks again about a held reply.
    fn held(&mut self, hash: u64, now: MonoTime) -> Option<Login> {
        let guess = self.recent.iter_mut().find(|guess| guess.hash == hash)?;
        let until = guess.held_until?;
        if now < until {
            return Some(Login::WrongAfter(until.since(now)));
        }
        guess.held_until = None;
        Some(Login::Wrong)
    }

    fn add(&mut self, hash: u64, now: MonoTime, no_delay: bool) -> Login {
        if self.recent.iter().any(|guess| guess.hash == hash) {
            return Login::Wrong;
        }
        self.debt_ends = self.debt_ends.max(now);
        let held_until = self.count.checked_sub(FREE_GUESSES).filter(|_| !no_delay).map(|doublings| {
            let delay = FIRST_DELAY.saturating_mul(2u32.saturating_pow(doublings)).min(MAX_DELAY);
            let until = self.debt_ends.max(now.after(delay));
            // Long passwords are checked at any debt.
            self.debt_ends = self.debt_ends.min(now.after(MAX_DEBT)).after(GUESS_COST);
            until
        });
        self.count = self.count.saturating_add(1);
        self.recent.truncate(REMEMBERED_PASSWORDS - 1);
        self.recent.push_front(Guess { hash, held_until });
        held_until.map_or(Login::Wrong, |until| Login::WrongAfter(until.since(now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: u64 = u64::MAX;

    fn login(logins: &Logins, from: &str, ms: u64, password: u64) -> Login {
        logins.attempt(from.parse().unwrap(), MonoTime(ms * 1_000_000), (b"default", &password.to_le_bytes()), || {
            password == RIGHT
        })
    }

    /// Free guesses, and those that fit into the debt.
    const BURST: usize = 45;

    fn is_checked(login: Login) -> bool {
        !matches!(login, Login::Wait(_))
    }

    #[test]
    fn the_delay_can_be_turned_off() {
        for (delay, at_once) in [(true, 4), (false, 100)] {
            let logins = Logins::new(delay);
            assert_eq!((0..100).filter(|guess| login(&logins, "10.0.0.1", 0, *guess) == Login::Wrong).count(), at_once);
        }
    }

    #[test]
    fn replies_are_held_longer_for_a_whole_network_despite_logins_until_it_is_forgotten() {
        let (logins, mut ms) = (Logins::default(), 0);
        let mut guess = |password: u64| {
            let began = ms;
            while login(&logins, &format!("2001:db8::{password:x}"), ms, password) != Login::Wrong {
                assert_eq!(login(&logins, "2001:db8::1", ms, RIGHT), Login::Accepted);
                ms += 1;
            }
            ms - began
        };
        assert_eq!((0..11).map(&mut guess).collect::<Vec<_>>(), [0, 0, 0, 0, 100, 200, 400, 800, 1600, 2000, 2000]);
        assert_eq!(logins.failures(), 11, "asking again does not count");
        assert!((20..24).all(|password| login(&logins, "2001:db8::1", 700_000, password) == Login::Wrong));
    }

    #[test]
    fn clients_that_guess_and_wait_for_replies_never_delay_the_right_password() {
        let (logins, mut next_guess_ms) = (Logins::default(), [0; 32]);
        for ms in 0..60_000 {
            for (client, next) in (0..).zip(&mut next_guess_ms).filter(|(_, next)| ms >= **next) {
                if let Login::WrongAfter(time) = login(&logins, "192.0.2.1", ms, ms * 100 + client) {
                    *next = ms + time.as_millis() as u64;
                }
            }
            assert_eq!(login(&logins, "192.0.2.1", ms, RIGHT), Login::Accepted, "after {ms} ms");
        }
    }

    #[test]
    fn a_client_that_does_not_wait_for_replies_gets_ten_guesses_a_second() {
        let logins = Logins::default();
        let guess = |ms: &u64| {
            let right = login(&logins, "192.0.2.1", *ms, RIGHT);
            let checked = is_checked(login(&logins, "192.0.2.1", *ms, *ms));
            assert_eq!(right == Login::Accepted, checked, "a guess without a check must not reveal the password");
            checked
        };
        assert_eq!((0..60_000).filter(guess).count(), BURST + 599);
        assert_eq!(login(&logins, "192.0.2.2", 60_000, RIGHT), Login::Accepted);
    }

    #[test]
    fn only_a_long_password_is_accepted_despite_the_debt() {
        let logins = Logins::default();
        assert_eq!((0..100).filter(|guess| is_checked(login(&logins, "192.0.2.1", 0, *guess))).count(), BURST);
        let attempt =
            |given: &[u8], right| logins.attempt([192, 0, 2, 1].into(), MonoTime(0), (b"default", given), || right);
        assert_eq!(attempt(&[7; 32], true), Login::Accepted);
        assert!(!is_checked(attempt(&[7; 31], true)));
        assert!(
            (8..108)
                .all(|guess| matches!(attempt(&[guess; 32], false), Login::WrongAfter(time) if time < 2 * MAX_DEBT))
        );
        assert_eq!(logins.failures(), BURST as u64 + 100);
    }

    #[test]
    fn a_repeated_old_password_does_not_delay_the_right_one() {
        let logins = Logins::default();
        assert!((0..1000).all(|i| login(&logins, "192.0.2.1", 0, i % 2) == Login::Wrong));
        assert_eq!(login(&logins, "192.0.2.1", 0, RIGHT), Login::Accepted);
    }

    #[test]
    fn too_many_addresses_share_a_debt_that_known_clients_do_not_get() {
        let logins = Logins::default();
        login(&logins, "192.0.2.1", 0, RIGHT);
        for i in 0..10_000 {
            login(&logins, &format!("2001:db8:{i:x}::1"), 0, i);
        }
        assert_eq!(logins.0.lock().unwrap().guesses.len(), MAX_ADDRESSES + 1);
        assert_eq!(login(&logins, "::ffff:192.0.2.2", 0, RIGHT), Login::Wait(GUESS_COST));
        assert_eq!(login(&logins, "::ffff:192.0.2.1", 0, RIGHT), Login::Accepted);
    }
}
