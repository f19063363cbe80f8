//! Reminds operators of an upgrade that is not finalised.

use crema_shard::RoutingView;

const DEVELOPMENT: &str = " This is a development version: after that step, later programs may refuse your data.";

/// What an operator can do next, in sentences. `None` without an open upgrade.
pub(crate) fn reminder(view: &RoutingView) -> Option<String> {
    // The table keeps nodes that have left.
    let known = view.nodes.values().filter(|node| node.approved || node.live).map(|node| node.addrs.version);
    next_step(view.cluster_version, view.common_version, known.max()?)
}

/// Takes three cluster versions: the finalised one, the newest that all nodes know, and the newest that any node knows.
pub(crate) fn next_step(finalised: u32, known_by_all: u32, newest: u32) -> Option<String> {
    if known_by_all > finalised {
        let step = "run `crema upgrade finalize`. Until then, nodes can go back.";
        let warning = if crate::program::VERSION.ends_with("-dev") { DEVELOPMENT } else { "" };
        Some(format!("Version {known_by_all} can be used: {step}{warning}"))
    } else if newest > finalised {
        Some(format!(
            "Version {newest} can be used when all nodes run a program that knows it. Then run `crema upgrade finalize`."
        ))
    } else {
        None
    }
}
