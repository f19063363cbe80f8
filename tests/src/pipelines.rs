//! Random pipelines over several shards, and their history. The simulator and real processes share them.
//!
//! This file has its own form of the rules in `docs/guarantees.md`, so it does not repeat a mistake of the product.

use crate::history::Outcome;
use crate::process::resp::Value;
use crate::sim::check::serializable::{self, Step, Transaction};
use crema_shard::sim::rng::Rng;

/// Appends to a shard, after which its keys get new names. Each read returns all numbers of its key.
const APPENDS_PER_GENERATION: u64 = 40;
/// Executes each argument as a command.
const SCRIPT: &str = "local replies = {} for i, line in ipairs(ARGV) do local words = {} \
    for word in line:gmatch('%S+') do words[#words + 1] = word end \
    replies[i] = redis.call(unpack(words)) end return replies";
/// After these errors, a write was not executed or has an unknown outcome, and later writes must not run.
const FAILURES: [&str; 7] = ["CLUSTERDOWN", "TRYAGAIN", "LOADING", "BUSY", "NOTEXECUTED", "UNKNOWN", SLOW_SCRIPT];
/// A node that pauses can end a script.
const SLOW_SCRIPT: &str = "ERR the script ran for too long";
/// Like OOM, it stops no later write.
const FULL_DISK: &str = "MISCONF";
const AFTER_FAILURE: &str = "NOTEXECUTED an earlier write";

/// A command on one key. Strings are independent, and lists are queues.
#[derive(Clone, Debug)]
struct Access {
    shard: usize,
    is_list: bool,
    /// A read has no numbers yet.
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Alone,
    Transaction,
    /// It declares so many of its keys.
    Script(usize),
    Mget,
}

/// What gets one result.
#[derive(Clone, Debug)]
pub struct Request {
    form: Form,
    accesses: Vec<Access>,
}

/// The time and the reply of a request. `None` if its connection has ended before.
pub type End = Option<(u64, Value)>;

/// The pipelines of all clients.
pub struct Pipelines {
    rng: Rng,
    name: String,
    /// A hash tag for each shard.
    tags: Vec<String>,
    appends: Vec<u64>,
    last_number: u64,
    /// Whether `pipeline_order` is `strict`. Otherwise it is `queues`.
    is_strict: bool,
    /// Several tags may be in one shard for a while. Then only what holds for each placement is checked.
    pub tags_may_meet: bool,
    history: Vec<Transaction>,
    violations: Vec<String>,
}

impl Access {
    fn words(&self) -> Vec<String> {
        let line = match (&self.step, self.is_list) {
            (Step::Append(key, number), true) => format!("RPUSH {key} {number}"),
            (Step::Append(key, number), false) => format!("APPEND {key} {number},"),
            (Step::Read(key, _), true) => format!("LRANGE {key} 0 -1"),
            (Step::Read(key, _), false) => format!("GET {key}"),
        };
        line.split(' ').map(str::to_owned).collect()
    }

    fn key(&self) -> String {
        let (Step::Append(key, _) | Step::Read(key, _)) = &self.step;
        key.clone()
    }

    fn is_write(&self) -> bool {
        matches!(self.step, Step::Append(..))
    }

    /// `None` if the reply does not fit the command.
    fn answered(&self, reply: &Value) -> Option<Step> {
        let text =
            |value: &Value| if let Value::Bulk(bytes) = value { String::from_utf8(bytes.clone()).ok() } else { None };
        let numbers = match (self.is_write(), reply) {
            (true, Value::Int(_)) => return Some(self.step.clone()),
            (true, _) => return None,
            (false, Value::Array(items)) if self.is_list => items.iter().map(|item| text(item)?.parse().ok()).collect(),
            (false, Value::Nil) => Some(Vec::new()),
            (false, string) => text(string)?.split_terminator(',').map(|number| number.parse().ok()).collect(),
        };
        Some(Step::Read(self.key(), numbers?))
    }
}

impl Request {
    /// Several commands are a transaction. They lack MULTI and EXEC.
    pub fn commands(&self) -> Vec<Vec<String>> {
        let all = self.accesses.iter();
        match self.form {
            Form::Alone | Form::Transaction => all.map(Access::words).collect(),
            Form::Script(keys) => {
                let head = ["EVAL".to_owned(), SCRIPT.to_owned(), keys.to_string()].into_iter();
                let head = head.chain(self.declared().iter().map(Access::key));
                vec![head.chain(all.map(|access| access.words().join(" "))).collect()]
            }
            Form::Mget => vec![["MGET".to_owned()].into_iter().chain(all.map(Access::key)).collect()],
        }
    }

    fn is_write(&self) -> bool {
        matches!(self.form, Form::Script(_)) || self.accesses.iter().any(Access::is_write)
    }

    fn is_independent(&self) -> bool {
        let pushes = self.accesses.iter().any(|access| access.is_list && access.is_write());
        !matches!(self.form, Form::Script(_)) && !pushes && self.only_shard().is_some()
    }

    fn declared(&self) -> &[Access] {
        if let Form::Script(keys) = self.form { &self.accesses[..keys] } else { &self.accesses }
    }

    fn only_shard(&self) -> Option<usize> {
        Some(self.accesses[0].shard).filter(|first| self.declared().iter().all(|access| access.shard == *first))
    }

    /// Whether it takes effect after `earlier`, also if it is in another shard.
    fn waits_for(&self, earlier: &Request, is_strict: bool) -> bool {
        let names = |request: &Request| Vec::from_iter(request.commands().into_iter().map(|words| words[0].clone()));
        let only_reads =
            |request: &Request| !request.is_write() && (request.form == Form::Mget || request.only_shard().is_some());
        let are_independent = self.is_independent() && earlier.is_independent()
            || only_reads(self) && only_reads(earlier)
            || names(self) == names(earlier) && self.only_shard().is_some() && earlier.only_shard().is_some();
        (is_strict || !are_independent) && self.only_shard().is_none_or(|shard| earlier.only_shard() != Some(shard))
    }

    fn in_one_shard(&self, shard: usize) -> Request {
        let accesses = self.accesses.iter().map(|access| Access { shard, ..access.clone() }).collect();
        Request { accesses, ..*self }
    }

    /// `None` if the reply does not fit the request.
    fn steps(&self, reply: &Value) -> Option<Vec<Step>> {
        let replies = match reply {
            _ if self.form == Form::Alone => std::slice::from_ref(reply),
            Value::Array(replies) if replies.len() == self.accesses.len() => replies,
            _ => return None,
        };
        self.accesses.iter().zip(replies).map(|(access, reply)| access.answered(reply)).collect()
    }
}

fn error_of(end: &End) -> Option<&str> {
    if let Some((_, Value::Error(text))) = end { Some(text) } else { None }
}

fn is_failure(end: &End) -> bool {
    error_of(end).is_some_and(|text| FAILURES.iter().any(|code| text.starts_with(code)))
}

fn is_refused(end: &End) -> bool {
    error_of(end).is_some_and(|text| text.starts_with(AFTER_FAILURE))
}

/// A run is refused as a whole. So a read may be refused with a write before or behind it, and with all between them.
fn may_be_refused(pipeline: &[Request], ends: &[End], at: usize) -> bool {
    let shares_refusal = |other: &usize| ends[*other].is_none() || is_refused(&ends[*other]);
    let (before, behind) = ((0..at).rev().take_while(shares_refusal), (at..ends.len()).take_while(shares_refusal));
    before.chain(behind).any(|other| pipeline[other].is_write())
}

/// Whether a request was not executed, or has an unknown outcome.
pub fn has_failure(ends: &[End]) -> bool {
    ends.iter().any(is_failure)
}

/// Whether each request got a reply that is no error.
pub fn all_answered(ends: &[End]) -> bool {
    ends.iter().all(|end| end.is_some() && error_of(end).is_none())
}

impl Pipelines {
    /// The keys contain `name`. Each of `tags` must belong to another shard.
    pub fn new(rng: Rng, name: &str, tags: Vec<String>, is_strict: bool) -> Pipelines {
        let (name, appends) = (name.to_owned(), vec![0; tags.len()]);
        Pipelines {
            rng,
            name,
            tags,
            appends,
            last_number: 0,
            is_strict,
            tags_may_meet: false,
            history: Vec::new(),
            violations: Vec::new(),
        }
    }

    /// The requests that a client sends together. Some clients only read, so that they do not wait for a failed write.
    pub fn draw(&mut self) -> Vec<Request> {
        let writes = *self.rng.pick(&[0, 500, 800]);
        // Long pipelines let a connection widen its requests.
        let most = *self.rng.pick(&[6, 6, 6, 24]);
        let (count, run_at) = (self.rng.range(1, most), self.rng.permille(150).then(|| self.any_shard()));
        let next = |_| match run_at {
            Some(shard) => self.independent_request(shard, writes),
            None => self.request(writes),
        };
        (0..count).map(next).collect()
    }

    /// Several of them for one shard become a run.
    fn independent_request(&mut self, shard: usize, writes: u64) -> Request {
        let is_list = self.rng.permille(500);
        Request { form: Form::Alone, accesses: vec![self.access(shard, is_list, writes)] }
    }

    /// A read of one string, and its key.
    pub fn draw_get(&mut self) -> (Request, String) {
        let shard = self.any_shard();
        let access = self.access(shard, false, 0);
        let key = access.key();
        (Request { form: Form::Alone, accesses: vec![access] }, key)
    }

    /// Reads every key, to find lost writes.
    pub fn last_reads(&self) -> Vec<Request> {
        let mut requests = Vec::new();
        for (shard, appends) in self.appends.iter().enumerate() {
            for generation in 0..=appends / APPENDS_PER_GENERATION {
                let read = |is_list| Access {
                    shard,
                    is_list,
                    step: Step::Read(self.key(shard, is_list, generation), Vec::new()),
                };
                requests.push(Request { form: Form::Transaction, accesses: [false, true].map(read).into() });
            }
        }
        requests
    }

    fn key(&self, shard: usize, is_list: bool, generation: u64) -> String {
        format!("{{{}}}:{}:{}{generation}", self.tags[shard], self.name, if is_list { "queue" } else { "job" })
    }

    fn request(&mut self, writes: u64) -> Request {
        let count = self.rng.range(2, 3) as usize;
        let (form, count) = match self.rng.below(10) {
            0 | 1 => (Form::Transaction, count),
            2 if writes > 0 => (Form::Script(*self.rng.pick(&[1, count])), count),
            3 => (Form::Mget, count),
            _ => (Form::Alone, 1),
        };
        let (first, is_cross_shard) = (self.any_shard(), form == Form::Mget || self.rng.permille(600));
        let access = |_| {
            let shard = if is_cross_shard { self.any_shard() } else { first };
            let is_list = form != Form::Mget && self.rng.permille(500);
            self.access(shard, is_list, if form == Form::Mget { 0 } else { writes })
        };
        Request { form, accesses: (0..count).map(access).collect() }
    }

    fn any_shard(&mut self) -> usize {
        self.rng.below(self.tags.len() as u64) as usize
    }

    /// `writes` of 1,000 are writes.
    fn access(&mut self, shard: usize, is_list: bool, writes: u64) -> Access {
        let is_write = self.rng.permille(writes);
        let key = self.key(shard, is_list, self.appends[shard] / APPENDS_PER_GENERATION);
        self.appends[shard] += u64::from(is_write);
        self.last_number += u64::from(is_write);
        let step = if is_write { Step::Append(key, self.last_number) } else { Step::Read(key, Vec::new()) };
        Access { shard, is_list, step }
    }

    /// Takes a pipeline that has begun at the time `call`, when its connection had no open request. All of it has reached
    /// the node before the client got an error.
    pub fn record(&mut self, call: u64, pipeline: &[Request], ends: &[End]) {
        let first = self.history.len();
        for (at, (request, end)) in pipeline.iter().zip(ends).enumerate() {
            let ((outcome, steps), ret) = (self.outcome_of(request, end), end.as_ref().map_or(0, |(ret, _)| *ret));
            let is_before = |earlier: &usize| {
                let earlier = &pipeline[*earlier];
                let waits_if_narrow = || request.in_one_shard(0).waits_for(&earlier.in_one_shard(1), self.is_strict);
                self.is_strict
                    || request.waits_for(earlier, self.is_strict) && (!self.tags_may_meet || waits_if_narrow())
                    || request.only_shard().is_some() && request.only_shard() == earlier.only_shard()
            };
            let follows = (0..at).filter(is_before).map(|earlier| first + earlier).collect();
            self.history.push(Transaction { steps, call, ret, outcome, follows });
            self.check_refusal(&pipeline[..=at], &ends[..=at], first, may_be_refused(pipeline, ends, at));
        }
    }

    fn outcome_of(&mut self, request: &Request, end: &End) -> (Outcome, Vec<Step>) {
        let outcome = match end {
            None => Outcome::Unknown,
            Some((_, Value::Error(text))) if text.starts_with("UNKNOWN") => Outcome::Unknown,
            Some((_, Value::Error(text))) if is_failure(end) || text.contains(FULL_DISK) => Outcome::Fail,
            Some((_, reply)) => match request.steps(reply) {
                Some(steps) => return (Outcome::Ok, steps),
                None => {
                    self.violations.push(format!("{:?} got the reply {reply:?}", request.commands()));
                    Outcome::Unknown
                }
            },
        };
        (outcome, request.accesses.iter().map(|access| access.step.clone()).collect())
    }

    /// Checks that the last request was refused if it depends on a failed write, and not without one. The transactions of
    /// the pipeline begin at `first`.
    fn check_refusal(&mut self, pipeline: &[Request], ends: &[End], first: usize, may_be_refused: bool) {
        let (Some((request, earlier)), Some(end)) = (pipeline.split_last(), ends.last()) else { return };
        let mut failed = (0..earlier.len()).filter(|at| earlier[*at].is_write() && is_failure(&ends[*at]));
        let depends_on = |earlier: &Request| {
            self.is_strict
                || request.only_shard().is_some() && request.only_shard() == earlier.only_shard()
                || !self.tags_may_meet && !request.is_independent() && request.waits_for(earlier, false)
        };
        let Transaction { outcome, ret, .. } = self.history[first + earlier.len()];
        let mut wrong = None;
        if is_refused(end) {
            wrong = (!may_be_refused || failed.next().is_none()).then_some("was refused without a reason");
        } else if request.is_write() && outcome == Outcome::Ok {
            for at in Vec::from_iter(failed.filter(|at| depends_on(&earlier[*at]))) {
                let failed = &mut self.history[first + at];
                match failed.outcome {
                    Outcome::Fail => wrong = Some("has run after a failed write"),
                    // Both were sent together, and only the reply was lost. So the write must have taken effect.
                    _ => (failed.outcome, failed.ret) = (Outcome::Ok, ret),
                }
                failed.steps.retain(|step| matches!(step, Step::Append(..)));
            }
        }
        let commands = || Vec::from_iter(pipeline.iter().map(Request::commands));
        self.violations.extend(wrong.map(|wrong| format!("the last request {wrong}: {:?} got {ends:?}", commands())));
    }

    /// Answered, refused and unknown transactions.
    pub fn outcomes(&self) -> [u64; 3] {
        let count = |outcome| self.history.iter().filter(|transaction| transaction.outcome == outcome).count() as u64;
        [Outcome::Ok, Outcome::Fail, Outcome::Unknown].map(count)
    }

    /// Call this when all pipelines are recorded.
    pub fn check(&self) -> Result<(), String> {
        self.violations.first().cloned().map_or_else(|| serializable::check(&self.history), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a write or a read of one key, which has `failed`, is `refused`, or is `answered`.
    fn finds_a_wrong_refusal(history: &str) -> bool {
        let mut pipelines = Pipelines::new(Rng::new(1), "test", vec!["a".to_owned()], true);
        let (mut pipeline, mut ends) = (Vec::new(), Vec::new());
        for (kind, end) in history.split(' ').map(|word| word.split_once(':').unwrap()) {
            let access = pipelines.access(0, false, if kind == "write" { 1000 } else { 0 });
            pipeline.push(Request { form: Form::Alone, accesses: vec![access] });
            let reply = match end {
                "failed" => Value::Error("TRYAGAIN".to_owned()),
                "refused" => Value::Error(AFTER_FAILURE.to_owned()),
                _ => Value::Nil,
            };
            ends.push(Some((2, reply)));
        }
        pipelines.record(1, &pipeline, &ends);
        pipelines.violations.iter().any(|violation| violation.contains("refused without a reason"))
    }

    #[test]
    fn a_read_is_refused_only_together_with_a_write_behind_a_failed_one() {
        for right in ["write:failed write:refused read:refused", "write:failed read:refused read:refused write:refused"]
        {
            assert!(!finds_a_wrong_refusal(right), "{right}");
        }
        for wrong in [
            "write:failed read:refused",
            "write:failed read:refused write:failed",
            "write:failed read:refused read:answered write:refused",
            "write:failed write:refused read:answered read:refused",
            "read:failed read:refused write:refused",
        ] {
            assert!(finds_a_wrong_refusal(wrong), "{wrong}");
        }
    }
}
