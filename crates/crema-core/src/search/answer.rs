//! The answer of one shard to one round, whether from a view or from a write set.

use super::document::Documents;
use super::index::Index;
use super::matching::Finder;
use super::oracle::Scan;
use super::part::{Outcome, Part, Stamp, Wants};
use super::rows::Search;
use super::score::Counts;
use super::syntax::arguments::{error, shown};
use super::syntax::definition::Definition;
use super::syntax::request::{Request, Verb};
use crate::error::OpError;
use crate::extras::script_catalog::Definitions;
use crate::glob::glob_match;
use crate::operation::failure::{Done, Failure};
use crate::operation::search_index::IndexCall;
use crate::operation::work::Work;
use crate::reply::Reply;
use bytes::Bytes;

/// An error. Libraries compare the whole text.
pub const UNKNOWN_INDEX: &str = "Unknown index name";
/// See [`UNKNOWN_INDEX`].
pub const INDEX_EXISTS: &str = "Index already exists";

/// Fails unless the user may use each key that the index can have.
pub(super) fn check_rights(call: IndexCall<'_>, definition: &Definition, work: &mut Work) -> Done {
    // Such a glob matches all that begins with one of its matches.
    let is_open = |glob: &&[u8]| {
        let mut last_set = glob.rsplit(|byte| *byte == b'[');
        let has_open_set = last_set.next().is_some_and(|set| {
            last_set.next().is_some()
                && (!set.contains(&b']') || set.contains(&b'\\') || set.windows(2).any(|two| two == b"-]"))
        });
        glob.ends_with(b"*") && !glob.ends_with(b"\\*") && !has_open_set
    };
    for prefix in &definition.filter.prefixes {
        work.visit(call.allowed.check().unwrap_or(0) * (1 + prefix.len()))?;
        if !call.allowed.iter().filter(is_open).any(|glob| glob_match(glob, prefix)) {
            return Err(error(
                "NOPERM User does not have the required permissions to query the index: it must be able to read all keys of the \
                 index's prefixes, and for FT.CREATE and FT.DROPINDEX to write them",
            ));
        }
    }
    Ok(())
}

/// What a shard has for a search.
pub(super) struct Shard<'a> {
    pub(super) definitions: &'a Definitions,
    /// `None` if there is no such index.
    pub(super) documents: Option<Documents<'a>>,
    /// Computes the index of these documents. [`Failure::Undecided`] if the shard cannot show their moment.
    pub(super) index: &'a dyn Fn(Documents<'_>, &mut Work) -> Done<Index>,
    /// If it is there, it finds the rows in place of the index.
    pub(super) scan: Option<Scan>,
    pub(super) stamp: Stamp,
    pub(super) most_bytes: usize,
}

impl Shard<'_> {
    /// Fails at a limit.
    pub(super) fn answer(&self, call: IndexCall<'_>, wants: Wants, work: &mut Work) -> Result<Reply, OpError> {
        let mut rows = Bytes::new();
        let outcome = match self.outcome(call, wants, &mut rows, work) {
            Ok(outcome) => outcome,
            Err(Failure::Undecided) => return Ok(Reply::Nil),
            Err(failure) => match super::reply::of_failure(failure) {
                Reply::Encoded(text) => Outcome::Failed(text),
                Reply::Error(limit) => return Err(limit),
                other => return Ok(other),
            },
        };
        Ok(Part { range: self.stamp.range, outcome, rows }.encode())
    }

    fn outcome(&self, call: IndexCall<'_>, wants: Wants, rows: &mut Bytes, work: &mut Work) -> Done<Outcome> {
        if !cfg!(feature = "search") {
            return Err("a node has no search: build its program with the feature `search` of crema-node".into());
        }
        work.add(call.command.check().unwrap_or(0) / 2)?;
        let words = Vec::from_iter(call.command.iter());
        let request = Request::parse(&words, call.style)?;
        let uncounted = Outcome::Counted(self.stamp, Counts::default());
        if request.verb == Verb::List {
            let names = self.definitions.keys().filter(|(db, _)| *db == call.db).map(|(_, name)| name.clone());
            return Ok(if let Wants::Counts = wants { uncounted } else { Outcome::Listed(names.collect()) });
        }
        let documents = self.documents.ok_or_else(|| match request.verb {
            Verb::Search | Verb::Aggregate => error(format!("{}: no such index", shown(call.name()))),
            _ => error(UNKNOWN_INDEX),
        })?;
        check_rights(call, documents.definition, work)?;
        let search = Search::new(&request, documents, work)?;
        Ok(match wants {
            Wants::Counts if search.query.scored.is_empty() => uncounted,
            Wants::Counts => {
                Outcome::Counted(self.stamp, (self.index)(documents, work)?.count(documents, &search.query, work)?)
            }
            Wants::Result(_) if request.verb == Verb::Info => {
                let source = documents.definition.source.args().from(0).map(Bytes::copy_from_slice);
                Outcome::Described(source.collect(), (self.index)(documents, work)?.figures(documents, work)?)
            }
            Wants::Result(counts) => {
                let found;
                (found, *rows) = match &self.scan {
                    Some(scan) => search.find(scan, counts, self.most_bytes, work)?,
                    None => search.find(&(self.index)(documents, work)?, counts, self.most_bytes, work)?,
                };
                Outcome::Found(found)
            }
        })
    }
}
