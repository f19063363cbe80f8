//! Clients that append to the same JSON documents in several shards. The checks: all documents are equal at each moment,
//! and have each acknowledged element once, and no refused one.

use super::{Command, Outcome};
use crema_shard::sim::rng::Rng;
use std::collections::BTreeSet;

const KEYS: [&str; 3] = ["doc0", "doc1", "doc2"];

pub(super) enum DocumentCommand {
    Append(u64),
    /// With the number of elements that were acknowledged before it.
    Read(usize),
}

#[derive(Default)]
pub(super) struct Documents {
    last_id: u64,
    acknowledged: Vec<u64>,
    refused: BTreeSet<u64>,
}

impl Documents {
    pub(super) fn next(&mut self, rng: &mut Rng) -> (String, Command) {
        if rng.permille(400) {
            let line = format!("json.mget {} $..id", KEYS.join(" "));
            return (line, Command::Document(DocumentCommand::Read(self.acknowledged.len())));
        }
        self.last_id += 1;
        // The array becomes a node after a few elements.
        let (id, text) = (self.last_id, "x".repeat(rng.below(400) as usize));
        let append =
            |key| format!(r#"json.set {key} $ {{"log":[]}} nx; json.arrappend {key} .log ["{text}",{{"id":{id}}}]; "#);
        let line =
            format!("{}json.mset {}", KEYS.map(append).concat(), KEYS.map(|key| format!("{key} $.id {id}")).join(" "));
        (line, Command::Document(DocumentCommand::Append(id)))
    }

    pub(super) fn ended(&mut self, command: DocumentCommand, outcome: &Outcome) -> Result<(), String> {
        match (command, outcome) {
            (DocumentCommand::Append(id), Outcome::Replied(_)) => self.acknowledged.push(id),
            (DocumentCommand::Append(id), Outcome::NotApplied) => _ = self.refused.insert(id),
            (DocumentCommand::Read(known), Outcome::Replied(texts)) if !self.allows(known, texts) => {
                return Err(format!("the documents have {texts:?}, after {:?}", &self.acknowledged[..known]));
            }
            _ => {}
        }
        Ok(())
    }

    /// Each text has the last id, and then those of the elements.
    fn allows(&self, known: usize, texts: &[String]) -> bool {
        let Some(first) = texts.first() else { return known == 0 };
        let ids: Vec<u64> = serde_json::from_str(first).unwrap_or_default();
        let unique = BTreeSet::from_iter(ids.iter().copied());
        texts == [&first[..]; KEYS.len()]
            && ids.first() == ids.last()
            && unique.len() + 1 == ids.len()
            && unique.is_disjoint(&self.refused)
            && self.acknowledged[..known].iter().all(|id| unique.contains(id))
    }
}
