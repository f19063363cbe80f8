//! Reminds operators of an upgrade that is not finalised.

use std::sync::Arc;
use std::time::Duration;

const FINALIZE_TIMEOUT: Duration = Duration::from_secs(5);
const FINALIZE_CHECK: Duration = Duration::from_millis(50);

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

#[derive(Debug, thiserror::Error)]
pub(crate) enum Unfinalised {
    #[error("this node does not know the cluster yet: try again later")]
    NoCluster,
    #[error("these nodes do not know version {0} yet: {1}")]
    OldNodes(u32, String),
    #[error("version {0} is not finalised yet: the meta group may have no leader. Try again later")]
    NoAnswer(u32),
}

/// Finalises the newest version that all nodes know, and returns it. `ask` passes it to the driver.
pub(crate) async fn finalize<F: Future<Output = ()>>(
    view: impl Fn() -> Arc<RoutingView>,
    ask: impl Fn(u32) -> F,
) -> Result<u32, Unfinalised> {
    let first = view();
    let wanted = first.common_version;
    if first.cluster_version == 0 {
        return Err(Unfinalised::NoCluster);
    }
    let newest = first.nodes.values().map(|node| node.addrs.version).max().unwrap_or(wanted);
    if wanted == first.cluster_version && newest > wanted {
        let old = first.nodes.iter().filter(|(_, node)| node.addrs.version < newest);
        return Err(Unfinalised::OldNodes(newest, Vec::from_iter(old.map(|(node, _)| node.to_string())).join(", ")));
    }
    let done = async {
        while view().cluster_version < wanted {
            // A message can get lost, and the meta group's leader can change.
            ask(wanted).await;
            tokio::time::sleep(FINALIZE_CHECK).await;
        }
    };
    tokio::time::timeout(FINALIZE_TIMEOUT, done).await.map(|()| wanted).or(Err(Unfinalised::NoAnswer(wanted)))
}
