//! The key that marks an import as unfinished. A backup sees it at the same moment as all other keys, and fails.

use super::Done;
use super::client::{Pipeline, Value};
use super::cluster::Cluster;
use super::rdb::Key;
use crate::clock;
use crema_core::MonoTime;
pub(crate) use crema_core::log::export::IMPORT_MARKER as MARKER;
use std::time::Duration;

/// Its value while only keys arrive. Such an import can simply be repeated.
pub(crate) const LOADING: &[u8] = b"loading";

const RENEWAL_PERIOD: Duration = Duration::from_millis(200);

/// Keeps the marker of [`begin_loading`] in use, and sets it again after an eviction, a flush, or the end of another import.
pub(crate) struct Renewal(Cluster, MonoTime);

impl Renewal {
    pub(crate) fn new(cluster: &Cluster) -> Renewal {
        Renewal(cluster.further(0), clock::mono())
    }

    /// Call this for each key.
    pub(crate) fn run(&mut self) -> Done {
        if clock::mono().since(self.1) >= RENEWAL_PERIOD {
            if !is_loading(&mut self.0)? {
                begin_loading(&mut self.0)?;
            }
            self.1 = clock::mono();
        }
        Ok(())
    }
}

pub(crate) fn is_marker(key: &Key) -> bool {
    key.db == 0 && key.name == MARKER
}

/// Returns `false` if the cluster refuses the key, as for a user with rights to few keys. The import may still work.
pub(crate) fn begin_loading(cluster: &mut Cluster) -> Done<bool> {
    Ok(!matches!(reply(cluster, &[b"SET", MARKER, LOADING, b"NX"])?, Value::Error(_)))
}

/// The marker of another kind of import stays.
pub(crate) fn end_loading(cluster: &mut Cluster) -> Done {
    if is_loading(cluster)? { delete(cluster) } else { Ok(()) }
}

/// Whether an import that repeats commands runs, or was interrupted.
pub(crate) fn is_replaying(cluster: &mut Cluster) -> Done<bool> {
    Ok(cluster.call(0, &[b"EXISTS", MARKER], |reply| Ok(reply == Value::Int(1)))? && !is_loading(cluster)?)
}

pub(crate) fn delete(cluster: &mut Cluster) -> Done {
    cluster.call(0, &[b"DEL", MARKER], |_| Ok(()))
}

fn is_loading(cluster: &mut Cluster) -> Done<bool> {
    Ok(reply(cluster, &[b"GET", MARKER])? == Value::Text(LOADING.to_vec()))
}

/// Also an error reply.
fn reply(cluster: &mut Cluster, words: &[&[u8]]) -> Done<Value> {
    let mut pipeline = Pipeline::of(&[b"SELECT", b"0"]);
    pipeline.push(words);
    Ok(cluster.run(&pipeline)?.pop().unwrap_or(Value::Nil))
}
