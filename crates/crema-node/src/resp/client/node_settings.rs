//! What CONFIG SET changes on the client's node alone.

use super::ClientState;
use crate::resp::shared::FrontConfig;
use crate::resp::shared::output_limits::OutputLimits;
use crema_shard::NodeRequest;
use crema_shard::message::EventClasses;
use std::sync::atomic::Ordering;

#[derive(Debug)]
pub(crate) enum NodeSetting {
    Ignored(&'static str, String),
    AclLogLen(usize),
    LatencyThreshold(u64),
    MaxCachedKeys(u64),
    MaxClients(usize),
    Notify(EventClasses),
    OutputLimits(OutputLimits),
    SlowLogLen(usize),
    SlowerThan(i64),
}

impl NodeSetting {
    pub(crate) fn apply(self, front: &FrontConfig, state: &mut ClientState) {
        match self {
            NodeSetting::Ignored(name, value) => {
                _ = front.live.ignored.lock().expect("no panic while held").insert(name, value)
            }
            NodeSetting::AclLogLen(len) => front.users.refusals.lock().max_len = len,
            NodeSetting::LatencyThreshold(ms) => front.telemetry.threshold_ms.store(ms, Ordering::Relaxed),
            NodeSetting::MaxCachedKeys(most) => {
                front.host_settings.lock().max_cached_keys = most;
                state.new_settings.push(NodeRequest::LimitCachedKeys(most).encode());
            }
            NodeSetting::MaxClients(most) => front.max_clients.store(most, Ordering::Relaxed),
            NodeSetting::Notify(classes) => {
                front.host_settings.lock().classes = Some(classes);
                state.new_settings.push(NodeRequest::Notify(classes).encode());
            }
            NodeSetting::OutputLimits(limits) => {
                *front.live.output_limits.lock().expect("no panic while held") = limits;
                front.client_memory.set_max_unread(limits.unread_bytes());
            }
            NodeSetting::SlowLogLen(len) => front.diagnostics.slow_log.set_max_len(len),
            NodeSetting::SlowerThan(micros) => {
                front.diagnostics.slow_log.slower_than_us.store(micros, Ordering::Relaxed)
            }
        }
    }
}
