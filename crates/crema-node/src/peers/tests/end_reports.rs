//! Tests of the report that a process has ended.

use super::*;
use crate::peers::end_report::{EndReport, EndReports};

/// A node that is connected to `two`, and what its parent process knows.
async fn connected(two: &Node) -> (Node, EndReport) {
    let mut one = Node::start(PeersConfig { security: secured(1, &[1]), ..config(1, 11, options()) });
    one.dial(2, two);
    one.up().await;
    let mut reports = EndReports::new(&one.peers);
    loop {
        let report = reports.changed().await.expect("the node is running").clone();
        if report.peers() == 1 {
            return (one, report);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_connected_nodes_get_the_report() {
    pace_clock();
    let mut two = Node::start(PeersConfig { security: secured(2, &[1]), ..config(2, 22, options()) });
    let (one, report) = connected(&two).await;
    drop(one);
    assert_eq!(report.send(secured(1, &[1])).await, 1);
    let process = Process { incarnation: Incarnation(11), boot: 0 };
    let event = two.next().await;
    assert!(matches!(event, PeerEvent::Ended { peer: NodeId(1), process: ended } if ended == process), "{event:?}");
}

#[tokio::test(start_paused = true)]
async fn a_report_without_the_cluster_key_is_refused() {
    pace_clock();
    let mut two = Node::start(PeersConfig { security: secured(2, &[1]), ..config(2, 22, options()) });
    let (_one, report) = connected(&two).await;
    for keys in [&[][..], &[2]] {
        assert_eq!(report.clone().send(secured(1, keys)).await, 0);
    }
    assert!(two.events.try_recv().is_err());
}
