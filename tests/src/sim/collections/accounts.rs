//! Transfers between accounts, and their checks: the balances sum to 0, and a stream records each transfer once.
//!
//! Each transfer also has a command that may reach a limit, at a random position.

use super::{Command, Outcome};
use crema_shard::sim::rng::Rng;
use std::collections::BTreeSet;

/// Some accounts are fields of one hash. They sum to 0 also if it is evicted.
const AUDIT_OF_FIELDS: &str = "hvals {bank}accounts";
const AUDIT_OF_KEYS: &str = "mget {bank}0 {bank}1 {bank}2";
const LEDGER: &str = "xrange {bank}ledger - +";
pub(super) const LAST_READS: [&str; 3] = [AUDIT_OF_FIELDS, AUDIT_OF_KEYS, LEDGER];
/// From the second time on, XGROUP fails as in Redis. The transaction must continue.
const FOLLOW: &str =
    "xgroup create {bank}ledger g 0 mkstream; xreadgroup group g reader count 100 streams {bank}ledger >";

pub(super) enum AccountCommand {
    Transfer(usize),
    Audit(&'static str),
    Follow,
}

#[derive(Default)]
pub(super) struct Accounts {
    /// See [`crate::sim::limits::Limits::keeps_keys`].
    keeps_keys: bool,
    /// Whether each has taken effect; `None` while that is unknown.
    transfers: Vec<Option<bool>>,
    /// What the only reader of the stream has got.
    followed: Vec<usize>,
    /// How many it had got when it first missed a reply.
    followed_without_gap: Option<usize>,
}

fn transfers_in(words: &[String]) -> Vec<usize> {
    words.iter().filter_map(|word| word.strip_prefix("transfer")?.parse().ok()).collect()
}

impl Accounts {
    pub(super) fn new(keeps_keys: bool) -> Accounts {
        Accounts { keeps_keys, ..Accounts::default() }
    }

    pub(super) fn next(&mut self, rng: &mut Rng) -> (String, Command) {
        if rng.permille(200) {
            let audit = *rng.pick(&[AUDIT_OF_FIELDS, AUDIT_OF_KEYS]);
            return (audit.to_owned(), Command::Account(AccountCommand::Audit(audit)));
        }
        let start = *rng.pick(&["hincrby {bank}accounts ", "incrby {bank}"]);
        let (amount, number) = (rng.range(1, 1_000), self.transfers.len());
        let note = format!("{} {}", rng.below(30), ".".repeat(rng.range(1, 1_500) as usize));
        let mut lines = vec![
            format!("{start}{} -{amount}", rng.below(3)),
            format!("{start}{} {amount}", rng.below(3)),
            format!("xadd {{bank}}ledger * number transfer{number}"),
        ];
        let large = match rng.below(20) {
            0 => "del {bank}notes".to_owned(),
            1..=4 => "hgetall {bank}notes".to_owned(),
            5 => "xrevrange {bank}ledger + - count 300".to_owned(),
            _ => format!("hset {{bank}}notes {note}"),
        };
        lines.insert(rng.below(4) as usize, large);
        self.transfers.push(None);
        (lines.join("; "), Command::Account(AccountCommand::Transfer(number)))
    }

    pub(super) fn follow() -> (String, Command) {
        (FOLLOW.to_owned(), Command::Account(AccountCommand::Follow))
    }

    pub(super) fn ended(&mut self, command: AccountCommand, outcome: &Outcome) -> Result<(), String> {
        match (command, outcome) {
            (AccountCommand::Transfer(number), Outcome::Replied(_)) => self.transfers[number] = Some(true),
            (AccountCommand::Transfer(number), Outcome::NotApplied) => self.transfers[number] = Some(false),
            (AccountCommand::Audit(audit), Outcome::Replied(balances)) => return self.check(audit, balances),
            (AccountCommand::Follow, Outcome::Replied(entries)) => self.followed.extend(transfers_in(entries)),
            (AccountCommand::Follow, Outcome::Unknown) => {
                _ = self.followed_without_gap.get_or_insert(self.followed.len())
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the reply to one of [`LAST_READS`].
    pub(super) fn check(&self, read: &str, content: &[String]) -> Result<(), String> {
        if !self.keeps_keys && read != AUDIT_OF_FIELDS {
            return Ok(());
        }
        if read == LEDGER {
            return self.check_ledger(&transfers_in(content));
        }
        let sum: i64 = content.iter().map(|balance| balance.parse::<i64>().expect("a number")).sum();
        if sum == 0 { Ok(()) } else { Err(format!("the balances of `{read}` do not sum to 0: {content:?}")) }
    }

    fn check_ledger(&self, ledger: &[usize]) -> Result<(), String> {
        for (number, is_done) in self.transfers.iter().enumerate() {
            let copies = ledger.iter().filter(|entry| **entry == number).count();
            if copies > 1 || is_done.is_some_and(|is_done| copies != usize::from(is_done)) {
                return Err(format!("transfer {number} is in the ledger {copies} times. Acknowledged: {is_done:?}"));
            }
        }
        let certain = &self.followed[..self.followed_without_gap.unwrap_or(self.followed.len())];
        if !ledger.starts_with(certain) || BTreeSet::from_iter(&self.followed).len() < self.followed.len() {
            return Err(format!("the reader of the ledger {ledger:?} got {:?}", self.followed));
        }
        Ok(())
    }
}
