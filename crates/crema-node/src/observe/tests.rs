use super::cluster::Cluster;
use super::overview::*;
use super::problems::{KINDS, Problems, SLOW_DISK};
use super::report::{Appendix, Report};
use crate::resp::testing::three_shards;
use crema_core::value::TypeTotals;
use crema_core::{MonoTime, NodeId, Now, WallTime};
use crema_shard::{Down, RoutingView};
use std::sync::Arc;

fn at(ms: u64) -> Now {
    Now { mono: MonoTime(ms * 1_000_000), wall: WallTime(ms) }
}

fn healthy() -> Cluster {
    let mut cluster = Cluster::new("test".into(), true, Arc::default());
    cluster.set_view(Arc::new(three_shards()), None, at(0));
    cluster
}

fn without(nodes: &[u64]) -> RoutingView {
    let mut view = three_shards();
    for node in nodes {
        view.nodes.get_mut(&NodeId(*node)).unwrap().live = false;
        view.shards[*node as usize - 1].leader = (nodes.len() == 1).then_some(NodeId(1));
    }
    view
}

fn kinds(cluster: &Cluster) -> Vec<String> {
    cluster.overview().problems.into_iter().map(|problem| problem.kind).collect()
}

#[test]
fn a_node_without_a_cluster_is_not_healthy() {
    assert_eq!(kinds(&Cluster::default()), ["not-ready"]);
    assert!(kinds(&healthy()).is_empty());
}

#[test]
fn a_node_that_stays_down_is_reported_once_until_it_returns() {
    let (mut cluster, down) = (healthy(), Arc::new(without(&[3])));
    cluster.set_view(down.clone(), None, at(1000));
    assert!(kinds(&cluster).is_empty(), "it may connect again at once");
    assert!(cluster.set_view(down.clone(), None, at(1500)) && !cluster.set_view(down, None, at(2000)));
    let overview = cluster.overview();
    assert_eq!((overview.problems[0].since_ms, overview.problems[0].critical), (1000, false));
    assert_eq!(
        (overview.nodes[2].state, overview.nodes[0].leaders, &overview.shards[0].missing[..]),
        (NodeState::Down, 2, &[3][..])
    );
    cluster.set_view(Arc::new(three_shards()), None, at(9000));
    assert!(kinds(&cluster).is_empty());
    let texts: Vec<String> = cluster.overview().events.into_iter().rev().map(|event| event.text).collect();
    let what = "Node 3 does not answer, so a replica is missing in 3 shards.";
    let over = format!("Over after 8 s: {what}");
    assert_eq!(texts, ["New leaders: node 1 for 1 shard.", what, &over, "New leaders: node 3 for 1 shard."]);
}

#[test]
fn the_worst_problem_comes_first() {
    let (mut cluster, mut view) = (healthy(), without(&[2, 3]));
    view.shards[1].down = Some(Down { lost: true, reason: "gone".into() });
    for ms in [1000, 2000] {
        cluster.set_view(Arc::new(view.clone()), None, at(ms));
    }
    assert_eq!(kinds(&cluster), ["shards-lost", "no-majority", "node-down", "node-down"]);
    assert!(cluster.overview().problems[1].what.starts_with("Commands fail for 2 of 3 shards"));
    view.meta_down = view.shards[1].down.clone();
    cluster.set_view(Arc::new(view), None, at(3000));
    assert_eq!(kinds(&cluster), ["shards-lost", "no-majority"], "without a table, no one knows which nodes run");
}

#[test]
fn voters_without_a_disk_are_a_problem_only_beside_voters_with_one() {
    let problems = |disks: [bool; 3], third_is_voter| {
        let (mut cluster, mut view) = (healthy(), three_shards());
        view.nodes.get_mut(&NodeId(3)).unwrap().approved = third_is_voter;
        let report = |on_disk| Report { process: Process { on_disk, ..Process::default() }, ..Report::default() };
        cluster.set_reports((1..).map(NodeId).zip(disks.map(report)).collect(), 0, at(1000));
        cluster.set_view(Arc::new(view), None, at(1000));
        cluster.overview().problems.into_iter().map(|problem| problem.what).collect::<String>()
    };
    assert!(problems([true, true, false], true).starts_with("Node 3 is a voter without a data directory"));
    assert!(problems([false, true, false], true).starts_with("Nodes 1 and 3 are voters without"));
    for (disks, third_is_voter) in [([true; 3], true), ([false; 3], true), ([true, true, false], false)] {
        assert_eq!(problems(disks, third_is_voter), "", "{disks:?}");
    }
}

#[test]
fn an_incident_stays_for_a_minute() {
    let mut problems = Problems::default();
    assert_eq!(problems.update(vec![SLOW_DISK.found(NodeId(1), "slow".into())], at(0)).len(), 1);
    for (ms, count) in [(59_000, 1), (61_000, 0)] {
        problems.update(Vec::new(), at(ms));
        assert_eq!(problems.reported().count(), count);
    }
}

#[test]
fn reports_of_all_nodes_are_combined() {
    let report = |node: u64, commands: u64, micros: u64| {
        let mut report = Report {
            load: Point { commands_per_s: commands, data_limit_bytes: Some(100), ..Point::default() },
            problems: vec![SLOW_DISK.problem(0, format!("Node {node} is slow."))],
            // Only node 1 leads shard 0, and there is no shard 9.
            led: [0, 9].map(|shard| (shard, ShardLoad { keys: node, ..ShardLoad::default() })).to_vec(),
            receiving: vec![(node as u32, Some(40)), (9, None)],
            hot_keys: vec![HotKey { db: 0, key: "k".into(), slot: 1, commands_per_s: commands }],
            events: vec![Event { at_ms: node, kind: EventKind::Operator, text: "change".into() }],
            ..Report::default()
        };
        (0..commands).for_each(|_| report.latency.add(micros * 1000));
        (NodeId(node), Report::decode(&report.encode()).unwrap())
    };
    let mut cluster = healthy();
    for second in 0..3700 {
        cluster.set_reports([report(1, 95, 100), report(2, 5, 10_000)].into(), 0, at(second * 1000));
    }
    let Overview { total, problems, shards, moves, hot_keys, events, .. } = cluster.overview();
    assert_eq!((total.commands_per_s, total.data_limit_bytes, hot_keys[0].commands_per_s), (100, Some(200), 100));
    assert!(total.p50_us <= Some(100) && total.p99_us > Some(6000), "{total:?}");
    assert_eq!(problems[0].what, "Node 1 is slow. Also reported by 1 other node.");
    assert_eq!((shards[0].load.keys, &shards[2].missing[..], moves.len(), events.len()), (1, &[2][..], 2, 2));
    assert_eq!(cluster.history().len(), 3600);
}

#[test]
fn each_kind_of_problem_has_a_page_in_the_manual() {
    let pages = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/troubleshooting");
    let index = std::fs::read_to_string(pages.join("README.md")).unwrap();
    for page in KINDS.map(|kind| format!("{}.md", kind.name)) {
        assert!(pages.join(&page).exists() && index.contains(&page), "{page}");
    }
}

#[test]
fn types_are_added_up_and_reports_of_older_programs_still_count() {
    let old = Report::default();
    let new =
        Report { appendix: Some(Appendix { types: TypeTotals([(2, 100); 7]), blocked_clients: 7 }), ..old.clone() };
    assert_eq!(postcard::from_bytes(&new.encode()[1..]), Ok(old.clone()), "as an older program decodes it");
    let reports = (1..).map(NodeId).zip([&new, &new, &old].map(|report| Report::decode(&report.encode()).unwrap()));
    let mut cluster = healthy();
    cluster.set_reports(reports.collect(), 0, at(1000));
    let Overview { types, nodes, .. } = cluster.overview();
    assert_eq!(types[6], TypeRow { name: "ReJSON-RL".into(), keys: 4, bytes: 200 });
    assert_eq!(types[1], TypeRow { name: "list".into(), keys: 4, bytes: 200 });
    assert_eq!((nodes[1].blocked_clients, nodes[2].blocked_clients, nodes[2].load.is_some()), (Some(7), None, true));
}

#[test]
fn the_overview_names_each_commit_and_reminds_of_an_open_upgrade() {
    let reminder = |finalised, known: [u32; 3]| {
        let common_version = known.into_iter().min().unwrap();
        let mut view = RoutingView { cluster_version: finalised, common_version, ..three_shards() };
        view.nodes.values_mut().zip(known).for_each(|(node, known)| node.addrs.version = known);
        Cluster::new("test".into(), true, Arc::new(view)).overview().upgrade
    };
    assert_eq!(reminder(15, [15; 3]), None);
    assert!(reminder(15, [15, 16, 15]).unwrap().starts_with("Version 16 can be used when all nodes run"));
    assert!(reminder(15, [16; 3]).unwrap().starts_with("Version 16 can be used: run `crema upgrade finalize`"));
    assert_eq!(reminder(16, [16; 3]), None);

    let appendix = Some(Appendix { types: TypeTotals([(0, 0); 7]), blocked_clients: 0 });
    let new = Report { appendix, last_backup_ms: Some(7), commit: Some("abc".into()), ..Report::default() }.encode();
    // That of `b0eba44a` ends before the commit.
    let reports = [&new[..], &new[..new.len() - 5]].map(|bytes| Report::decode(bytes).unwrap());
    assert_eq!(reports[1].last_backup_ms, Some(7));
    let mut cluster = healthy();
    cluster.set_reports((1..).map(NodeId).zip(reports).collect(), 0, at(1000));
    let commits = Vec::from_iter(cluster.overview().nodes.into_iter().map(|node| node.commit));
    assert_eq!(commits, [Some("abc".to_owned()), None, None]);
}

#[test]
fn a_cluster_without_a_disk_is_a_problem_unless_that_is_intended() {
    for (is_ephemeral, on_disk, expected) in [(false, false, &["no-disk"][..]), (true, false, &[]), (false, true, &[])]
    {
        let mut cluster = Cluster::new("test".into(), is_ephemeral, Arc::new(three_shards()));
        let mut report = super::report::Report { ready: true, ..Default::default() };
        report.process.on_disk = on_disk;
        cluster.set_reports((1..=3).map(|node| (NodeId(node), report.clone())).collect(), 0, at(0));
        for ms in [0, 3_000] {
            cluster.set_view(Arc::new(three_shards()), None, at(ms));
        }
        assert_eq!(kinds(&cluster), expected);
    }
}

#[test]
fn rules_that_run_short_of_shard_ids_are_a_problem() {
    use crema_shard::shape::Goal;
    let what = |used, goal| Some(super::problems::few_shard_ids(NodeId(1), used, goal)?.problem(0).what);
    assert_eq!([what(8_191, Goal::Rules), what(9_000, Goal::Stay)], [None, None]);
    assert!(what(9_000, Goal::Rules).unwrap().contains("only 7384 further shards"));
}
