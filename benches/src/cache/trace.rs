//! The requests of a cache: generated from published statistics, or read from a file.

use crate::load::Random;
use crema_tests::process::{Context, Failure, Result};
use std::collections::HashMap;
use std::io::{BufRead, BufReader};
use std::path::Path;

/// Of Twitter's cluster 4: Yang et al., OSDI 2020, and `stat/2020Mar.md` in <https://github.com/twitter/cache-trace>.
const SKEW: f64 = 1.1;
const WRITE_PERCENT: u32 = 7;
const KEY_BYTES: usize = 67;
/// Seconds, and percent of the keys.
const LIFETIMES: [(u32, u32); 6] = [(60, 39), (300, 24), (600, 12), (3_600, 13), (14_400, 9), (86_400, 3)];
/// The values in Meta's pool ETC follow a generalised Pareto distribution: Atikoglu et al., SIGMETRICS 2012.
const PARETO_SCALE: f64 = 214.476;
const PARETO_SHAPE: f64 = 0.348_238;
pub(super) const MAX_VALUE_BYTES: u32 = 1 << 20;
/// For lines without a size.
const USUAL_VALUE_BYTES: u32 = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// After a miss, the client writes the key.
    Read,
    Write,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub action: Action,
    /// An index into [`Trace::keys`].
    pub key: u32,
    pub value_bytes: u32,
    /// 0 for none.
    pub lifetime_s: u32,
}

#[derive(Debug, Default)]
pub(super) struct Trace {
    pub keys: Vec<String>,
    pub requests: Vec<Request>,
    numbers: HashMap<String, u32>,
}

impl Trace {
    pub(super) fn generate(keys: u32, requests: u32) -> Trace {
        let (mut trace, mut random) = (Trace::default(), Random::new(1));
        for rank in zipf(keys, requests, SKEW) {
            // A key keeps its size and its lifetime.
            let mut of_key = Random::new(u64::from(rank) << 1);
            let share = f64::from(1 + of_key.below(1 << 30)) / f64::from(1 << 30);
            let bytes = PARETO_SCALE * (share.powf(-PARETO_SHAPE) - 1.0) / PARETO_SHAPE;
            let mut percents = LIFETIMES.iter().flat_map(|(seconds, percent)| (0..*percent).map(|_| *seconds));
            let lifetime_s = percents.nth(of_key.below(100) as usize).unwrap_or(0);
            let action = if random.below(100) < WRITE_PERCENT { Action::Write } else { Action::Read };
            trace.add(action, &format!("{rank:0KEY_BYTES$}"), bytes as u32, lifetime_s);
        }
        trace
    }

    /// The first requests of a file.
    pub(super) fn read(path: &Path, most: u32) -> Result<Trace> {
        let file = std::fs::File::open(path).context(path.display())?;
        Trace::parse(BufReader::new(file), most).context(path.display())
    }

    fn parse(from: impl BufRead, most: u32) -> Result<Trace> {
        let mut trace = Trace::default();
        for (line, number) in from.split(b'\n').zip(1..) {
            let line = line.context("reading")?;
            let line = String::from_utf8_lossy(&line);
            let line = line.trim_start_matches('\u{feff}').trim();
            if trace.requests.len() >= most as usize {
                break;
            }
            // The first line may name the columns.
            if !line.is_empty() && trace.add_line(line).is_none() && number > 1 {
                return Err(Failure::new(format!(
                    "line {number} is neither KEY[,VALUE_BYTES[,LIFETIME_S]] nor a line of Twitter's traces. A \
                     compressed file must be unpacked first"
                )));
            }
        }
        trace.complete_reads();
        if trace.requests.is_empty() { Err(Failure::new("it has no requests")) } else { Ok(trace) }
    }

    fn add_line(&mut self, line: &str) -> Option<()> {
        let fields = Vec::from_iter(line.split([',', '\t']).map(|field| field.trim().trim_matches('"')));
        let number = |text: &str, missing: u32| if text.is_empty() { Some(missing) } else { text.parse().ok() };
        let (operation, key, bytes, lifetime) = match fields[..] {
            [key] => ("get", key, "", ""),
            [key, bytes] => ("get", key, bytes, ""),
            [key, bytes, lifetime] => ("get", key, bytes, lifetime),
            [_time, key, .., _, bytes, _client, operation, lifetime] => (operation, key, bytes, lifetime),
            _ => return None,
        };
        let action = match &*operation.to_ascii_lowercase() {
            "get" | "gets" => Action::Read,
            "delete" | "del" => Action::Delete,
            _ => Action::Write,
        };
        self.add(action, key, number(bytes, USUAL_VALUE_BYTES)?, number(lifetime, 0)?);
        Some(())
    }

    /// In Twitter's traces, only writes have a lifetime, and a miss has no size. Reads take those of their key's last line
    /// that has them.
    fn complete_reads(&mut self) {
        let mut known = vec![(USUAL_VALUE_BYTES, 0); self.keys.len()];
        let or = |own: u32, other: u32| if own == 0 { other } else { own };
        for Request { key, value_bytes, lifetime_s, .. } in &self.requests {
            let (bytes, lifetime) = &mut known[*key as usize];
            (*bytes, *lifetime) = (or(*value_bytes, *bytes), or(*lifetime_s, *lifetime));
        }
        for read in self.requests.iter_mut().filter(|request| request.action == Action::Read) {
            let (bytes, lifetime) = known[read.key as usize];
            (read.value_bytes, read.lifetime_s) = (or(read.value_bytes, bytes), or(read.lifetime_s, lifetime));
        }
    }

    fn add(&mut self, action: Action, name: &str, value_bytes: u32, lifetime_s: u32) {
        let key = self.numbers.get(name).copied().unwrap_or_else(|| {
            self.numbers.insert(name.to_owned(), self.keys.len() as u32);
            self.keys.push(name.to_owned());
            self.keys.len() as u32 - 1
        });
        self.requests.push(Request { action, key, value_bytes: value_bytes.min(MAX_VALUE_BYTES), lifetime_s });
    }
}

/// The probability of key k is proportional to k^-skew.
fn zipf(keys: u32, accesses: u32, skew: f64) -> Vec<u32> {
    let mut sum = 0.0;
    let up_to: Vec<f64> = (1..=keys)
        .map(|k| {
            sum += f64::from(k).powf(-skew);
            sum
        })
        .collect();
    let mut random = Random::new(0x5EED);
    (0..accesses)
        .map(|_| {
            let at = f64::from(random.below(u32::MAX)) / f64::from(u32::MAX) * sum;
            up_to.partition_point(|s| *s <= at) as u32
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generated_load_has_the_published_statistics() {
        let trace = Trace::generate(100_000, 300_000);
        let writes = trace.requests.iter().filter(|request| request.action == Action::Write).count();
        assert!((20_000..22_000).contains(&writes), "{writes}");
        let by_key = HashMap::<_, _>::from_iter(trace.requests.iter().map(|request| (request.key, request)));
        let mean = by_key.values().map(|request| request.value_bytes as usize).sum::<usize>() / by_key.len();
        let short = by_key.values().filter(|request| request.lifetime_s == 60).count() * 100 / by_key.len();
        assert!((310..350).contains(&mean) && (37..=41).contains(&short), "{mean} bytes, {short} %");
    }

    #[test]
    fn files_have_short_lines_or_those_of_twitter() {
        let text = "\u{feff}key,bytes\r\na\r\n\r\n\"b\", 10\r\na\t20\t60\n0,b,1,30,7,set,5\n0,c,1,0,7,delete,0";
        let trace = Trace::parse(text.as_bytes(), 100).unwrap();
        let found = Vec::from_iter(trace.requests.iter().map(|r| (r.action, r.key, r.value_bytes, r.lifetime_s)));
        use Action::*;
        assert_eq!(
            found,
            [(Read, 0, 256, 60), (Read, 1, 10, 5), (Read, 0, 20, 60), (Write, 1, 30, 5), (Delete, 2, 0, 0)]
        );
        assert_eq!(Trace::parse(text.as_bytes(), 2).unwrap().requests.len(), 2);
        assert!(Trace::parse(&b"a,1\nb,many"[..], 9).unwrap_err().to_string().starts_with("line 2"));
        assert!(Trace::parse(&b"\n"[..], 9).is_err());
    }
}
