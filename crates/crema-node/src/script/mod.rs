//! Executes the commands on scripts for a shard's leader. See `docs/design/scripts.md`.
//!
//! ```text
//!   job --RunScript--> interpreter --EVAL, FCALL--> lua --redis.call--> commands --operations--> write set
//!                           \--FUNCTION--> functions --changes of the catalog------------------->/
//! ```
//!
//! `os.clock` reads a clock. `INFO`, `WAIT`, `PUBSUB` and the count of `PUBLISH` need a node. The simulator runs all
//! other scripts unchanged.

#[cfg(feature = "scripts")]
mod commands;
#[cfg(feature = "scripts")]
mod functions;
#[cfg(feature = "scripts")]
mod interpreter;
#[cfg(feature = "scripts")]
mod lua;
#[cfg(feature = "scripts")]
mod nodes;
#[cfg(feature = "scripts")]
mod request;

#[cfg(feature = "scripts")]
use crate::resp::shared::scripts::{hex, sha1};
#[cfg(feature = "scripts")]
pub use interpreter::engine;
#[cfg(feature = "scripts")]
pub(crate) use lua::compiles;
#[cfg(not(feature = "scripts"))]
pub(crate) use without_lua::compiles;
#[cfg(not(feature = "scripts"))]
pub use without_lua::engine;

#[cfg(not(feature = "scripts"))]
mod without_lua {
    use crema_core::job::{Engine, WithoutScripts};

    /// An engine that refuses each script.
    pub fn engine(_seed: u64, _front: Option<std::sync::Arc<crate::resp::FrontConfig>>) -> Box<dyn Engine> {
        Box::new(WithoutLua)
    }

    pub(crate) fn compiles(_source: &[u8]) -> bool {
        false
    }

    struct WithoutLua;

    impl Engine for WithoutLua {
        fn run(
            &mut self,
            script: crema_core::operation::script::RunScript<'_>,
            write_set: &std::rc::Rc<crema_core::job::WriteSet>,
            reply: &mut bytes::BytesMut,
        ) -> Result<(), crema_core::OpError> {
            static LOGGED: std::sync::Once = std::sync::Once::new();
            let text = "a Redis client has sent a script: build this program with the feature `scripts` of crema-node";
            LOGGED.call_once(|| tracing::error!("{text}"));
            WithoutScripts.run(script, write_set, reply)
        }
    }
}
