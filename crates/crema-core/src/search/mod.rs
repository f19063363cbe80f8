//! Indexes over hashes and JSON documents. See `docs/design/search.md`.
//!
//! ```text
//!   apply, build --keys--> indexes --> indexer --> generation --an upkeep, or a search that needs it--> index
//!                                                                                                       |
//!   client's node:  rounds, selection --AskIndex--> each shard: shard_view (or private, in a job) --> answer --> page --> rows
//!                      \--parts--> reply, aggregate, info
//! ```
//!
//! `syntax` parses, `document` reads fields, and `matching` and `score` say what a query means. [`oracle`] needs only those.

mod aggregate;
mod answer;
mod best;
mod build;
mod changes;
mod document;
mod exact_sum;
mod generation;
mod in_job;
mod index;
mod indexer;
mod indexes;
mod info;
mod limits;
mod matching;
pub mod oracle;
mod page;
mod part;
mod pins;
mod private;
mod reply;
mod rounds;
mod rows;
mod score;
mod selection;
mod shard_view;
mod sizes;
mod syntax;
mod text;
mod totals;
mod upkeep;
mod value;
mod vector;

pub use answer::{INDEX_EXISTS, UNKNOWN_INDEX};
pub(crate) use in_job::{Job, execute};
pub use index::set_own_pages_from;
pub(crate) use indexer::Indexers;
pub use indexes::Indexes;
pub use limits::MAX_COMMAND_BYTES;
pub use pins::OpenSearches;
pub(crate) use private::{PrivateIndexes, estimate_bytes};
pub use reply::{is_long, unite};
pub use rounds::{Next, Rounds};
pub(crate) use shard_view::{ShardView, takes_progress};
pub use sizes::Sizes;
pub(crate) use syntax::definition::Definition;
pub use syntax::definition::objection;
pub use upkeep::{Kept, Upkeep};
