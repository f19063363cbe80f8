//! The last script of this node's clients that has stopped the writes of a shard.

use crate::key_text::readable;
use crate::resp::shared::ClientInfo;
use crema_core::command::name_and_key_of_script;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::{Op, OpsRef, ShardId};
use std::sync::{Mutex, PoisonError};

/// Of its name and of its key. A SHA-1 fits.
const SHOWN_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct LongScript(Mutex<Option<String>>);

impl LongScript {
    /// `request` has the operations of the script, or of its transaction.
    pub(crate) fn note(&self, shard: ShardId, request: &[u8], client: &ClientInfo) {
        let ops = OpsRef::trusted(CrossShard::inner(request)).ok();
        let call = |op| if let Op::RunScript(script) = op { name_and_key_of_script(script.command) } else { None };
        let script = match ops
            .iter()
            .flat_map(OpsRef::iter)
            .find_map(call)
            .map(|call| call.map(|text| readable(text, SHOWN_BYTES)))
        {
            Some([name, key]) if key.is_empty() => format!("The script \"{name}\""),
            Some([name, key]) => format!("The script \"{name}\" with the key \"{key}\""),
            None => "A script".to_owned(),
        };
        let name = Some(client.name()).filter(|name| !name.is_empty());
        let name = name.map(|name| format!(" ({})", readable(&name, SHOWN_BYTES))).unwrap_or_default();
        let text = format!(
            "{script} stopped the writes of shard {shard} for more than a second. Its client is {}{name}.",
            client.peer
        );
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(text);
    }

    /// Describes it, unless an earlier call has.
    pub(crate) fn take(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
