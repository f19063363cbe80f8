use super::*;
use crate::limits::{MAX_ADDR_BYTES, MAX_ZONE_BYTES};
use crate::message::shared::{MAX_SHARED_BYTES, MAX_SHARED_ENTRIES, Name};
use proptest::prelude::*;

fn addrs(n: u64) -> NodeAddrs {
    NodeAddrs { raft: format!("127.0.0.1:{}", 9000 + n), http: Some("h:1".into()), ..NodeAddrs::default() }
}

fn incarnation(n: u64) -> Incarnation {
    Incarnation(u128::from(n) << 100 | 7)
}

fn bootstrapped(members: u64, shards: u32, replication: u32) -> MetaState {
    let members: Vec<_> = (1..=members).map(|n| (NodeId(n), incarnation(n), addrs(n))).collect();
    MetaState::bootstrap(ClusterUuid(5), "test".into(), 6, WallTime(7), &members, shards, replication)
}

fn machine() -> MetaMachine {
    MetaMachine::new(Arc::new(bootstrapped(3, 4, 3)), LogIndex(1))
}

fn run(m: &mut MetaMachine, command: MetaCommand) -> bool {
    m.apply(LogIndex(m.applied().0 + 1), &command.encode()).unwrap()
}

fn register(node: u64, incarnation: Incarnation) -> MetaCommand {
    MetaCommand::Register { node: NodeId(node), incarnation, addrs: addrs(node), max_memory: 0 }
}

fn draining(node: u64, incarnation: Incarnation, draining: bool) -> MetaCommand {
    MetaCommand::SetDraining { node: NodeId(node), incarnation, draining }
}

#[test]
fn the_bootstrap_record_is_valid() {
    for (members, shards, replication) in [(1, 1, 1), (1, 16, 3), (2, 5, 3), (3, 16, 3), (5, 64, 3), (9, 100, 5)] {
        let s = bootstrapped(members, shards, replication);
        assert_eq!(s.check(), Ok(()), "{members} members");
        assert_eq!((s.generation, s.epoch, s.cluster_version), (1, Epoch(1), CLUSTER_VERSION));
        assert!(s.nodes.values().all(|n| n.approved && !n.draining && n.past.is_empty()));
        let meta: Vec<u64> = s.meta.iter().map(|r| r.node.0).collect();
        assert_eq!(meta, (1..=members.min(7)).collect::<Vec<_>>(), "lowest ids first");
        assert!(s.shards.iter().all(|p| p.replicas.len() as u64 == members.min(replication.into())));
        // Ids are counted from 1 without gaps.
        let all: Vec<u64> = s.meta.iter().chain(s.shards.iter().flat_map(|p| &p.replicas)).map(|r| r.id.0).collect();
        assert_eq!(all, (1..=all.len() as u64).map(|c| 1 << 32 | c).collect::<Vec<_>>());
        assert_eq!(s.next_replica as usize, all.len() + 1);
        assert!(s.shards.iter().flat_map(|p| &p.replicas).all(|r| s.replica_is_present(r)));
        assert_eq!(MetaState::decode(&s.encode()), Ok(s));
    }
}

#[test]
fn a_version_is_finalised_when_all_nodes_know_it() {
    let mut m = machine();
    // Versions are counted from the one that the cluster begins with.
    let first = CLUSTER_VERSION;
    let knows = |node, version| MetaCommand::Register {
        node: NodeId(node),
        incarnation: incarnation(node),
        addrs: NodeAddrs { version: first + version, ..addrs(node) },
        max_memory: 0,
    };
    let finalize = |version| MetaCommand::Finalize { version: first + version };
    assert!(run(&mut m, knows(1, 2)) && run(&mut m, knows(2, 2)));
    assert!(!run(&mut m, finalize(1)), "node 3 does not know it");
    assert!(run(&mut m, knows(3, 1)));
    assert_eq!(m.state().common_version(), first + 1);
    assert!(!run(&mut m, finalize(2)) && run(&mut m, finalize(1)) && !run(&mut m, finalize(1)));
    assert!(!run(&mut m, finalize(0)), "there is no way back");
    assert!(!run(&mut m, knows(3, 0)), "an old program cannot return");
    // A node that was declared stopped does not count. It cannot return with an old program either.
    assert!(run(&mut m, MetaCommand::Recreate { groups: vec![], stopped: vec![(NodeId(3), incarnation(3))] }));
    assert!(run(&mut m, finalize(2)));
    assert_eq!(m.state().cluster_version, first + 2);
}

#[test]
fn a_cluster_is_not_merged_after_a_cancelled_merge() {
    use crate::shape::{Change, Reason};
    for (cluster_version, is_merged) in [(17, true), (18, false)] {
        let state = MetaState { cluster_version, ..bootstrapped(3, 3, 3) }.with_rules(true);
        let (mut m, pair) = (machine(), [ShardId(0), ShardId(1)]);
        *m.change() = state;
        let (change, reason) = (Change::Merge(pair[0], pair[1]), Reason::CrossShard);
        assert!(run(&mut m, MetaCommand::Reshape { change, reason, now: WallTime(1) }) && m.state().shape.is_merged());
        assert!(run(&mut m, MetaCommand::CancelMerge(pair)));
        assert_eq!(m.state().shape.is_merged(), is_merged);
    }
}

#[test]
fn an_invalid_table_is_refused_with_the_reason() {
    type Break = fn(&mut MetaState);
    let cases: [(&str, Break); 26] = [
        ("name is longer", |s| s.cluster = "x".repeat(256)),
        ("generation is 0", |s| s.generation = 0),
        ("cluster version", |s| s.cluster_version = 0),
        ("epoch 0 is out", |s| s.epoch = Epoch(0)),
        ("is out of range", |s| s.epoch = Epoch(u64::MAX)),
        ("0 nodes", |s| s.nodes.clear()),
        ("1025 nodes", |s| {
            s.nodes.extend((10..1032).map(|n| (NodeId(n), s.nodes[&NodeId(1)].clone())).collect::<Vec<_>>())
        }),
        ("id 0", |s| _ = s.nodes.insert(NodeId(0), s.nodes[&NodeId(1)].clone())),
        ("raft address", |s| s.nodes.get_mut(&NodeId(2)).unwrap().addrs.raft = "x".repeat(261)),
        ("http address", |s| s.nodes.get_mut(&NodeId(2)).unwrap().addrs.http = Some("x".repeat(261))),
        ("65 earlier", |s| s.nodes.get_mut(&NodeId(2)).unwrap().past = (1000..1065).map(Incarnation).collect()),
        ("incarnation twice", |s| s.nodes.get_mut(&NodeId(2)).unwrap().past = vec![incarnation(2)]),
        ("0 shards", |s| s.shards.clear()),
        ("end at slot", |s| _ = s.shards.pop()),
        ("shard 1 owns", |s| s.shards[1].range.start += 1),
        ("shard 2 owns", |s| s.shards[1].range.end -= 1),
        ("shard 1 owns", |s| s.shards[1].range.end = s.shards[1].range.start),
        ("shard 1 has epoch 2", |s| s.shards[1].epoch = Epoch(2)),
        ("shard 3 has 0 replicas", |s| s.shards[3].replicas.clear()),
        ("meta group has 0", |s| s.meta.clear()),
        ("never assigned", |s| s.shards[0].replicas[0].id = ReplicaId::new(1, s.next_replica)),
        ("never assigned", |s| s.shards[0].replicas[0].id = ReplicaId::new(2, 1)),
        ("occurs twice", |s| s.shards[0].replicas[0].id = s.meta[2].id),
        ("does not exist", |s| s.shards[0].replicas[0].node = NodeId(4)),
        ("unknown incarnation", |s| s.meta[0].incarnation = incarnation(9)),
        ("two replicas on node", |s| {
            let other = s.shards[0].replicas[1];
            let r = &mut s.shards[0].replicas[0];
            (r.node, r.incarnation) = (other.node, other.incarnation);
        }),
    ];
    for (expected, break_it) in cases {
        let mut s = bootstrapped(3, 4, 3);
        break_it(&mut s);
        let error = s.check().expect_err(expected);
        assert!(error.contains(expected), "{error:?} should contain {expected:?}");
    }
}

#[test]
fn the_largest_table_is_within_its_size_limit() {
    let mut s = bootstrapped(7, MAX_SHARDS, 7);
    let long = || Some("a".repeat(MAX_ADDR_BYTES));
    let addrs = NodeAddrs {
        raft: long().unwrap(),
        redis: long(),
        redis_cluster: long(),
        http: long(),
        zone: Some("z".repeat(MAX_ZONE_BYTES)),
        version: u32::MAX,
    };
    for n in 0..MAX_NODES as u64 {
        let past = (0..MAX_PAST_INCARNATIONS as u128).map(|i| Incarnation(u128::MAX - i)).collect();
        let record = NodeRecord {
            incarnation: Incarnation(u128::MAX - 99),
            past,
            addrs: addrs.clone(),
            approved: true,
            declined: true,
            draining: true,
            max_memory: u64::MAX,
        };
        s.nodes.insert(NodeId(u64::MAX - n), record);
    }
    (1..=7).for_each(|n| _ = s.nodes.remove(&NodeId(n)));
    for n in 0..MAX_DEPARTED as u64 {
        let incarnations = (0..DEPARTED_INCARNATIONS as u128).map(|i| Incarnation(u128::MAX - i)).collect();
        s.departed.insert(NodeId(u64::MAX / 2 - n), Departed { epoch: MAX_EPOCH, incarnations });
    }
    s.cluster = "c".repeat(MAX_NAME_BYTES);
    (s.uuid, s.secret, s.created_at) = (ClusterUuid(u128::MAX), u64::MAX, WallTime(u64::MAX));
    (s.generation, s.next_replica, s.cluster_version, s.epoch) = (u32::MAX, u32::MAX, u32::MAX, MAX_EPOCH);
    let mut counter = u32::MAX;
    for shard in &mut s.shards {
        shard.epoch = MAX_EPOCH;
    }
    for r in s.meta.iter_mut().chain(s.shards.iter_mut().flat_map(|p| &mut p.replicas)) {
        counter -= 1;
        r.id = ReplicaId::new(u32::MAX, counter);
        r.node = NodeId(u64::MAX - r.node.0);
        r.incarnation = Incarnation(u128::MAX - 99);
    }
    let rules = bytes::Bytes::from(vec![0; MAX_SHARED_BYTES / MAX_SHARED_ENTRIES - 8]);
    let users = (0..MAX_SHARED_ENTRIES as u64).map(|n| (Name::User(n.to_le_bytes().to_vec().into()), rules.clone()));
    s.shared = Arc::new(Shared { revision: u64::MAX, entries: users.collect() });
    assert_eq!(s.check(), Ok(()));
    let bytes = s.encode();
    assert!(bytes.len() <= MAX_STATE_BYTES, "{} bytes", bytes.len());
    assert_eq!(MetaState::decode(&bytes), Ok(s));
}

#[test]
fn malformed_tables_are_refused() {
    let s = bootstrapped(3, 4, 3);
    let bytes = s.encode();
    assert_eq!(MetaState::decode(&[]), Err(CodecError::Malformed));
    assert_eq!(MetaState::decode(&vec![1; MAX_STATE_BYTES + 1]), Err(CodecError::TooLarge));
    assert_eq!(MetaState::decode(&[&[9], &bytes[1..]].concat()), Err(CodecError::UnknownVersion(9)));
    assert_eq!(MetaState::decode(&[&bytes[..], &[0]].concat()), Err(CodecError::Malformed), "trailing bytes");
    for cut in 1..bytes.len() {
        assert_eq!(MetaState::decode(&bytes[..cut]), Err(CodecError::Malformed), "cut at {cut}");
    }
    let mut long = s.clone();
    long.meta = vec![long.meta[0]; 8];
    assert_eq!(MetaState::decode(&long.encode()), Err(CodecError::Malformed), "more than a group can have");
}

#[test]
fn lists_and_maps_with_too_many_elements_are_refused() {
    #[derive(Debug, Deserialize)]
    struct List(#[serde(deserialize_with = "bounded_vec::<_, _, 3>")] Vec<u8>);
    #[derive(Debug, Deserialize)]
    struct Map(#[serde(deserialize_with = "bounded_map::<_, _, _, 2>")] BTreeMap<u8, u8>);
    assert_eq!(postcard::from_bytes::<List>(&[3, 1, 2, 3]).unwrap().0, vec![1, 2, 3]);
    assert!(postcard::from_bytes::<List>(&[4, 1, 2, 3, 4]).is_err());
    assert!(postcard::from_bytes::<List>(&[0xff, 0xff, 0xff, 0xff, 0x0f, 1]).is_err());
    assert_eq!(postcard::from_bytes::<Map>(&[2, 1, 0, 2, 0]).unwrap().0.len(), 2);
    assert!(postcard::from_bytes::<Map>(&[2, 2, 0, 1, 0]).is_err(), "descending");
    assert!(postcard::from_bytes::<Map>(&[2, 1, 0, 1, 0]).is_err(), "twice");
    assert!(postcard::from_bytes::<Map>(&[3, 1, 0, 2, 0, 3, 0]).is_err(), "too many");
}

#[test]
fn an_incarnation_that_was_replaced_stays_fenced() {
    let mut m = machine();
    assert!(run(&mut m, draining(2, incarnation(2), true)));
    assert!(run(&mut m, register(2, incarnation(20))));
    let node = &m.state().nodes[&NodeId(2)];
    assert_eq!(
        (node.incarnation, &node.past[..], node.draining, node.approved),
        (incarnation(20), &[incarnation(2)][..], false, true)
    );
    assert_eq!(m.state().epoch, Epoch(3));
    let before = m.state().clone();
    assert!(!run(&mut m, register(2, incarnation(2))), "a fenced incarnation never returns");
    assert!(!run(&mut m, draining(2, incarnation(2), true)), "its commands are ignored");
    assert_eq!(*m.state(), before);
    assert_eq!(m.applied(), LogIndex(5));
    assert_eq!(m.state().check(), Ok(()));
}

#[test]
fn a_new_incarnation_gets_new_replica_ids_in_the_old_places() {
    let mut m = machine();
    let before = m.state().clone();
    assert!(run(&mut m, register(2, incarnation(20))));
    let after = m.state().clone();
    let mut ids: BTreeSet<ReplicaId> =
        before.groups().flat_map(|g| before.replicas(g).to_vec()).map(|r| r.id).collect();
    for group in before.groups() {
        for (old, new) in before.replicas(group).iter().zip(after.replicas(group)) {
            if old.node == NodeId(2) {
                assert!(new.node == old.node && new.incarnation == incarnation(20));
                assert!(ids.insert(new.id), "{:?} was used before", new.id);
            } else {
                assert_eq!(old, new);
            }
        }
        assert!(group.is_meta() || after.epoch_of(group) == after.epoch, "its placement has changed");
    }
    assert_eq!(after.check(), Ok(()));
    // A change of addresses does not affect the replicas.
    let moved = NodeAddrs { raft: "elsewhere:1".into(), ..NodeAddrs::default() };
    run(&mut m, MetaCommand::Register { node: NodeId(2), incarnation: incarnation(20), addrs: moved, max_memory: 0 });
    assert!(after.groups().all(|g| m.state().replicas(g) == after.replicas(g)));
}

#[test]
fn only_damaged_replicas_get_new_ids_in_the_same_incarnation() {
    let mut m = machine();
    let before = m.state().clone();
    let on_two = |s: &MetaState, g: ShardId| *s.replicas(g).iter().find(|r| r.node == NodeId(2)).unwrap();
    let damaged = on_two(&before, ShardId(1)).id;
    let foreign = before.replicas(ShardId(2)).iter().find(|r| r.node == NodeId(3)).unwrap().id;
    let mut replicas = vec![damaged, foreign];
    replicas.sort_unstable();
    let replace = |incarnation| MetaCommand::Replace { node: NodeId(2), incarnation, replicas: replicas.clone() };
    assert!(!run(&mut m, replace(incarnation(20))), "another incarnation");
    assert!(run(&mut m, replace(incarnation(2))));
    let after = m.state().clone();
    for group in before.groups() {
        if group == ShardId(1) {
            let new = on_two(&after, group);
            assert!(new.id > damaged && new.incarnation == incarnation(2) && after.epoch_of(group) == after.epoch);
        } else {
            assert_eq!(after.replicas(group), before.replicas(group));
        }
    }
    assert_eq!((after.nodes == before.nodes, after.check()), (true, Ok(())));
    assert!(!run(&mut m, replace(incarnation(2))), "done already");
}

#[test]
fn registering_the_same_incarnation_changes_only_its_addresses() {
    let mut m = machine();
    assert!(!run(&mut m, register(1, incarnation(1))), "nothing new");
    assert_eq!(m.state().epoch, Epoch(1));
    run(&mut m, draining(1, incarnation(1), true));
    let moved = NodeAddrs { raft: "elsewhere:1".into(), ..NodeAddrs::default() };
    let command =
        MetaCommand::Register { node: NodeId(1), incarnation: incarnation(1), addrs: moved.clone(), max_memory: 0 };
    assert!(run(&mut m, command));
    let node = &m.state().nodes[&NodeId(1)];
    assert_eq!((&node.addrs, node.incarnation, node.draining, node.past.len()), (&moved, incarnation(1), true, 0));
    assert_eq!(m.state().epoch, Epoch(3));
    assert!(run(&mut m, draining(1, incarnation(1), false)));
    assert!(!run(&mut m, draining(1, incarnation(1), false)), "nothing new");
}

#[test]
fn new_nodes_become_gateways_until_the_table_is_full() {
    let mut m = machine();
    assert!(!run(&mut m, register(0, incarnation(8))), "ids count from 1");
    assert!(!run(&mut m, draining(8, incarnation(8), true)), "unknown");
    for n in 4..=MAX_NODES as u64 {
        assert!(run(&mut m, register(n, incarnation(n))));
        assert!(!m.state().nodes[&NodeId(n)].approved);
    }
    assert!(!run(&mut m, register(9999, incarnation(1))), "the table is full");
    assert!(run(&mut m, register(4, incarnation(2000))), "known nodes may restart");
    assert_eq!(m.state().check(), Ok(()));
    let long = NodeAddrs { raft: "x".repeat(MAX_ADDR_BYTES + 1), ..NodeAddrs::default() };
    assert!(long.check().is_err());
    let command = MetaCommand::Register { node: NodeId(1), incarnation: incarnation(3000), addrs: long, max_memory: 0 };
    assert!(!run(&mut m, command), "the address is too long");
}

#[test]
fn only_the_newest_earlier_incarnations_are_kept() {
    let mut m = machine();
    for n in 100..100 + MAX_PAST_INCARNATIONS as u64 + 5 {
        assert!(run(&mut m, register(3, incarnation(n))));
    }
    let node = &m.state().nodes[&NodeId(3)];
    assert_eq!(node.past.len(), MAX_PAST_INCARNATIONS);
    assert_eq!((node.past[0], node.past.last()), (incarnation(104), Some(&incarnation(167))));
    assert_eq!(node.incarnation, incarnation(168));
    // Its replicas name an incarnation that the list no longer has.
    assert_eq!(m.state().check(), Ok(()));
}

#[test]
fn entries_that_cannot_be_applied_change_nothing() {
    let mut m = machine();
    assert_eq!(m.apply(LogIndex(2), &[]), Ok(false));
    let (state, digest) = (m.state().clone(), m.digest());
    let good = register(7, incarnation(7)).encode();
    for (index, payload) in [(3, &[9, 0][..]), (3, &[1][..]), (3, &[&good[..], &[0]].concat()), (2, &good), (4, &good)]
    {
        let error = m.apply(LogIndex(index), payload).unwrap_err();
        assert_eq!(error.index, index);
        assert_eq!((m.applied(), m.state(), m.digest()), (LogIndex(2), &state, digest), "{error}");
    }
    assert_eq!(m.apply(LogIndex(3), &good), Ok(true));
}

#[test]
fn readers_keep_their_table_and_the_digest_follows_the_state() {
    let (mut a, mut b) = (machine(), machine());
    let held = a.state().clone();
    let first = a.digest();
    assert_eq!(first, b.digest());
    run(&mut a, register(2, incarnation(20)));
    assert_ne!(a.digest(), first, "the cached digest is dropped");
    assert_eq!(*held, bootstrapped(3, 4, 3));
    run(&mut b, register(2, incarnation(20)));
    assert_eq!(a.digest(), b.digest());
    // A command without effect does not copy the table.
    let held = a.state().clone();
    run(&mut a, register(2, incarnation(20)));
    assert!(Arc::ptr_eq(&held, a.state()));
}

fn any_command() -> impl Strategy<Value = MetaCommand> {
    let (node, incarnation) = (0u64..6, (0u64..5).prop_map(incarnation));
    prop_oneof![
        (node.clone(), incarnation.clone(), 0u64..3).prop_map(|(node, incarnation, a)| {
            MetaCommand::Register { node: NodeId(node), incarnation, addrs: addrs(a), max_memory: 0 }
        }),
        (node, incarnation, any::<bool>()).prop_map(|(node, incarnation, d)| draining(node, incarnation, d)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_commands_keep_the_table_valid(commands in prop::collection::vec(any_command(), 0..60)) {
        let mut m = machine();
        for command in commands {
            let before = m.state().clone();
            prop_assert_eq!(&MetaCommand::decode(&command.encode()), &Ok(command.clone()));
            let changed = run(&mut m, command);
            prop_assert_eq!(changed, *m.state() != before);
            prop_assert_eq!(m.state().epoch.0, before.epoch.0 + u64::from(changed));
            prop_assert_eq!(m.state().check(), Ok(()));
            for (id, node) in &before.nodes {
                let now = &m.state().nodes[id];
                prop_assert!(!node.past.contains(&now.incarnation), "a fenced incarnation returned");
                prop_assert!(node.past.iter().all(|p| now.past.contains(p)), "an incarnation is missing");
            }
        }
    }

    #[test]
    fn decoding_random_bytes_does_not_panic(
        mut bytes in prop::collection::vec(any::<u8>(), 0..400),
        version in any::<bool>(),
    ) {
        if let (Some(first), true) = (bytes.first_mut(), version) {
            *first = STATE_VERSION;
        }
        if let Ok(state) = MetaState::decode(&bytes) {
            let _ = state.check();
        }
        let mut m = machine();
        let _ = m.apply(LogIndex(2), &bytes);
        prop_assert_eq!(m.state().check(), Ok(()));
    }

    #[test]
    fn a_damaged_table_is_refused_or_usable(at in any::<prop::sample::Index>(), bit in 0u8..8, more in any::<u64>()) {
        let mut bytes = bootstrapped(3, 4, 3).encode();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(state) = MetaState::decode(&bytes) && state.check().is_ok() {
            // A table that passes the check must work like any other.
            let mut m = MetaMachine::new(Arc::new(state), LogIndex(1));
            run(&mut m, register(1 + more % 5, incarnation(50)));
            prop_assert_eq!(m.state().check(), Ok(()));
        }
    }
}

fn recreation(m: &MetaMachine, shard: u32, recreated_by: u64) -> Recreation {
    let epoch = m.state().epoch_of(ShardId(shard));
    Recreation { shard: ShardId(shard), epoch, recreated_by: NodeId(recreated_by), index: LogIndex(7), term: Term(3) }
}

#[test]
fn a_recreated_group_has_new_ids_on_the_same_nodes_and_a_higher_start() {
    let mut m = machine();
    let before = m.state().shards[1].clone();
    let recreated_by = before.replicas[1].node;
    let r = recreation(&m, 1, recreated_by.0);
    let command = MetaCommand::Recreate { groups: vec![r], stopped: vec![] };
    assert!(run(&mut m, command.clone()));
    let after = &m.state().shards[1];
    assert_eq!(m.state().check(), Ok(()));
    let nodes = |s: &ShardPlacement| s.replicas.iter().map(|r| r.node).collect::<Vec<_>>();
    assert_eq!(nodes(after), nodes(&before), "the order of preference stays");
    let begins = after.recreated.unwrap();
    assert_eq!((begins.index, begins.term), (LogIndex(1 << 44), Term(1 << 20)));
    let lowest = after.replicas.iter().map(|r| r.id).min();
    assert_eq!(lowest, Some(begins.recreated_by));
    assert_eq!(after.replicas.iter().find(|r| r.id == begins.recreated_by).map(|r| r.node), Some(recreated_by));
    assert!(before.replicas.iter().all(|r| r.id < begins.recreated_by));
    assert_eq!(after.epoch, m.state().epoch);
    assert!(!run(&mut m, command), "the placement has changed since the census");
    let again = Recreation { index: LogIndex(1 << 50), ..recreation(&m, 1, recreated_by.0) };
    assert!(run(&mut m, MetaCommand::Recreate { groups: vec![again], stopped: vec![] }));
    let later = m.state().shards[1].recreated.unwrap();
    assert_eq!((later.index, later.term), (LogIndex((1 << 50) + (1 << 44)), Term(2 << 20)));
    for made_up in [
        Recreation { index: LogIndex(u64::MAX), ..recreation(&m, 1, recreated_by.0) },
        Recreation { term: Term(u64::MAX), ..recreation(&m, 1, recreated_by.0) },
    ] {
        run(&mut m, MetaCommand::Recreate { groups: vec![made_up], stopped: vec![] });
        assert_eq!(m.state().check(), Ok(()));
        assert_eq!(m.state().shards[1].recreated, Some(later));
    }
    let meta = Recreation { shard: ShardId::META, ..again };
    assert!(
        !run(&mut m, MetaCommand::Recreate { groups: vec![meta], stopped: vec![] }),
        "its own log cannot re-create the meta group"
    );
}

#[test]
fn a_node_declared_stopped_is_fenced_and_recreates_no_group() {
    let mut m = machine();
    let stopped = vec![(NodeId(2), incarnation(2))];
    let groups = vec![recreation(&m, 0, 2), recreation(&m, 1, 1)];
    assert!(run(&mut m, MetaCommand::Recreate { groups, stopped: stopped.clone() }));
    let s = m.state().clone();
    assert_eq!(s.check(), Ok(()));
    assert_eq!(
        (s.nodes[&NodeId(2)].incarnation, &s.nodes[&NodeId(2)].past[..]),
        (NO_INCARNATION, &[incarnation(2)][..])
    );
    assert!(s.shards[0].recreated.is_none() && s.shards[1].recreated.is_some());
    assert!(!run(&mut m, register(2, incarnation(2))), "the stopped incarnation never returns");
    assert!(!run(&mut m, register(2, NO_INCARNATION)));
    assert!(!run(&mut m, MetaCommand::Recreate { groups: vec![], stopped }));
    assert!(run(&mut m, register(2, incarnation(20))));
    let s = m.state();
    assert_eq!(s.check(), Ok(()));
    assert_eq!(s.nodes[&NodeId(2)].past, [incarnation(2)], "NO_INCARNATION is not kept as an earlier one");
    assert!(s.shards[1].replicas.iter().any(|r| r.node == NodeId(2) && r.incarnation == incarnation(20)));
}

#[test]
fn a_recovered_table_is_newer_than_all_earlier_ones() {
    let m = machine();
    let base = m.state();
    let nodes = [(NodeId(1), incarnation(10), addrs(1), 5), (NodeId(3), incarnation(3), addrs(3), 0)];
    let groups = [Recreation { shard: ShardId::META, ..recreation(&m, 0, 3) }, recreation(&m, 2, 3)];
    let recovery = Recovery { at: WallTime(9), all_data_lost: false, mark: 4 };
    let s = base.recovered(&nodes, &[(NodeId(2), incarnation(2))], &groups, Epoch(500), recovery).unwrap();
    assert_eq!(s.check(), Ok(()));
    assert_eq!((s.uuid, s.generation, s.recovery), (base.uuid, 2, Some(recovery)));
    assert!(s.epoch > Epoch(500 + (1 << 32) - 1) && s.version() > (1, Epoch(u64::MAX)));
    assert_eq!((s.nodes[&NodeId(1)].incarnation, s.nodes[&NodeId(2)].incarnation), (incarnation(10), NO_INCARNATION));
    assert_eq!(s.meta_recreated.map(|r| (r.index, r.term)), Some((LogIndex(2 << 44), Term(2 << 20))));
    assert!(s.shards[0].recreated.is_none() && s.shards[2].recreated.is_some());
    // Groups that were not lost keep their present replicas.
    let kept = |n: u64| s.shards[0].replicas.iter().find(|r| r.node == NodeId(n)).map(|r| r.id.0 >> 32);
    assert_eq!((kept(1), kept(3)), (Some(2), Some(1)));
    assert_eq!(MetaState::decode(&s.encode()), Ok(s));
}

fn forget(node: u64, incarnation: Incarnation) -> MetaCommand {
    MetaCommand::Forget { nodes: vec![(NodeId(node), incarnation)] }
}

#[test]
fn a_removed_node_frees_its_place_and_its_incarnations_stay_fenced() {
    let mut m = machine();
    for n in 4..=MAX_NODES as u64 {
        assert!(run(&mut m, register(n, incarnation(n))));
    }
    assert!(run(&mut m, register(4, incarnation(5000))), "its second incarnation");
    assert!(!run(&mut m, register(9999, incarnation(9999))), "the table is full");
    assert!(!run(&mut m, forget(1, incarnation(1))), "it holds replicas");
    assert!(!run(&mut m, forget(4, incarnation(4))), "it has returned since");
    assert!(run(&mut m, approve(4, true)));
    assert!(!run(&mut m, forget(4, incarnation(5000))), "it may hold replicas");
    assert!(run(&mut m, approve(4, false)));
    assert!(run(&mut m, forget(4, incarnation(5000))));
    assert!(!run(&mut m, forget(4, incarnation(5000))));
    assert!(!m.state().nodes.contains_key(&NodeId(4)));
    for old in [4, 5000] {
        assert!(m.state().is_fenced(NodeId(4), incarnation(old)));
        assert!(!run(&mut m, register(4, incarnation(old))), "incarnation {old} is over");
    }
    assert!(run(&mut m, register(9999, incarnation(9999))), "there is room");
    // The earlier incarnations stay fenced.
    assert!(run(&mut m, forget(5, incarnation(5))));
    assert!(run(&mut m, register(4, incarnation(6000))));
    assert!(m.state().is_fenced(NodeId(4), incarnation(4)) && !m.state().is_fenced(NodeId(4), incarnation(6000)));
    assert_eq!(m.state().departed.keys().copied().collect::<Vec<_>>(), [NodeId(5)]);
    assert_eq!(m.state().check(), Ok(()));
    assert_eq!(MetaState::decode(&m.state().encode()).as_ref(), Ok(&**m.state()));
}

#[test]
fn no_node_is_removed_while_a_group_moves() {
    let mut m = machine();
    assert!(run(&mut m, register(4, incarnation(4))) && run(&mut m, register(5, incarnation(5))));
    assert!(run(&mut m, approve(4, true)) && run_place(&mut m, ShardId(0), &[1, 2, 4]));
    assert!(!run(&mut m, forget(5, incarnation(5))), "it may still be a member of the moving group");
    assert!(run_settled(&mut m, ShardId(0)));
    assert!(run(&mut m, forget(5, incarnation(5))));
}

#[test]
fn the_list_of_departed_nodes_is_bounded() {
    let mut m = machine();
    for n in 10..10 + 2 * MAX_DEPARTED as u64 {
        assert!(run(&mut m, register(n, incarnation(n))) && run(&mut m, forget(n, incarnation(n))));
    }
    let departed = &m.state().departed;
    assert_eq!(departed.len(), MAX_DEPARTED);
    assert_eq!(departed.keys().next(), Some(&NodeId(10 + MAX_DEPARTED as u64)), "the oldest ones are dropped first");
    assert_eq!(m.state().check(), Ok(()));
}

fn place(m: &MetaMachine, shard: ShardId, nodes: &[u64]) -> MetaCommand {
    let was = m.state().replicas(shard).iter().map(|r| r.id).collect();
    MetaCommand::Place { shard, was, nodes: nodes.iter().map(|n| NodeId(*n)).collect() }
}

fn run_place(m: &mut MetaMachine, shard: ShardId, nodes: &[u64]) -> bool {
    let command = place(m, shard, nodes);
    run(m, command)
}

fn run_settled(m: &mut MetaMachine, shard: ShardId) -> bool {
    let members = m.state().replicas(shard).iter().map(|r| r.id).collect();
    let epoch = m.state().moving(shard).map_or(Epoch(0), |m| m.epoch);
    run(m, MetaCommand::Settled { shard, epoch, members })
}

fn approve(node: u64, approved: bool) -> MetaCommand {
    MetaCommand::Approve { nodes: vec![NodeId(node)], approved, operator: true }
}

fn on(m: &MetaMachine, shard: ShardId) -> Vec<(u64, u32)> {
    m.state().replicas(shard).iter().map(|r| (r.node.0, r.id.0 as u32)).collect()
}

#[test]
fn the_last_approved_node_stays_approved() {
    let mut m = machine();
    assert!(!run(&mut m, approve(9, true)), "unknown");
    assert!(run(&mut m, register(4, incarnation(4))));
    assert!(!m.state().nodes[&NodeId(4)].approved);
    assert!(run(&mut m, approve(4, true)));
    assert!(!run(&mut m, approve(4, true)), "already");
    for node in 1..=3 {
        assert!(run(&mut m, approve(node, false)));
    }
    assert!(!run(&mut m, approve(4, false)), "the last one");
    assert!(m.state().nodes[&NodeId(1)].declined && !m.state().nodes[&NodeId(4)].declined);
    // Only an operator can approve such a node again.
    let auto = |approved| MetaCommand::Approve { nodes: vec![NodeId(2)], approved, operator: false };
    assert!(!run(&mut m, auto(false)) && m.state().nodes[&NodeId(2)].declined);
    assert!(run(&mut m, approve(2, true)) && !m.state().nodes[&NodeId(2)].declined);
    assert!(run(&mut m, auto(false)) && !m.state().nodes[&NodeId(2)].declined);
    assert_eq!(m.state().check(), Ok(()));
}

#[test]
fn a_list_of_nodes_is_approved_completely_or_not_at_all() {
    let mut m = machine();
    run(&mut m, register(4, incarnation(4)));
    let all = |nodes: &[u64], approved| {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        MetaCommand::Approve { nodes, approved, operator: true }
    };
    let approved = |m: &MetaMachine| m.state().approved().iter().map(|(n, _)| n.0).collect::<Vec<_>>();
    assert!(!run(&mut m, all(&[4, 9], true)), "node 9 is unknown");
    assert!(!run(&mut m, all(&[1, 2, 3], false)), "no voter would be left");
    assert_eq!(approved(&m), [1, 2, 3]);
    assert!(run(&mut m, all(&[1, 2, 4], false)));
    assert_eq!(approved(&m), [3]);
    assert!(run(&mut m, all(&[1, 3, 4], true)));
    assert_eq!(approved(&m), [1, 3, 4]);
}

#[test]
fn a_group_moves_to_other_nodes_and_back() {
    let mut m = machine();
    run(&mut m, register(4, incarnation(4)));
    let s = ShardId(0);
    let before = on(&m, s);
    let nodes: Vec<u64> = before.iter().map(|(n, _)| *n).collect();
    let next = m.state().next_replica;
    assert!(!run_place(&mut m, s, &[nodes[0], nodes[1], 4]), "not approved");
    run(&mut m, approve(4, true));
    for bad in [&[][..], &[1, 1, 2], &[1, 2, 9]] {
        assert!(!run_place(&mut m, s, bad), "{bad:?}");
    }
    let old = place(&m, s, &[nodes[0], nodes[1], 4]);
    assert!(run(&mut m, old.clone()));
    assert!(!run(&mut m, old), "the placement has changed since that decision");
    assert_eq!(on(&m, s), [before[0], before[1], (4, next)]);
    assert_eq!(m.state().leaving(s)[0].id.0 as u32, before[2].1);
    assert_eq!(m.state().check(), Ok(()));
    // The move is reverted: the leaving replica keeps its id.
    assert!(run_place(&mut m, s, &nodes));
    assert_eq!(on(&m, s), before);
    assert_eq!(m.state().leaving(s)[0].node, NodeId(4));
    assert_eq!(m.state().check(), Ok(()));
    let epoch = m.state().moving(s).unwrap().epoch;
    let other = MetaCommand::Settled { shard: s, epoch, members: vec![ReplicaId(1)] };
    assert!(!run(&mut m, other));
    assert!(run_settled(&mut m, s));
    assert!(m.state().moving(s).is_none() && !run_settled(&mut m, s));
    // Another order moves no replica.
    let turned: Vec<u64> = nodes.iter().rev().copied().collect();
    assert!(run_place(&mut m, s, &turned));
    assert!(m.state().moving(s).is_none());
    assert!(run_place(&mut m, ShardId::META, &[1, 2, 4]));
    assert_eq!(m.state().leaving(ShardId::META)[0].node, NodeId(3));
    assert!(run_settled(&mut m, ShardId::META));
    assert_eq!(MetaState::decode(&m.state().encode()).as_ref(), Ok(&**m.state()));
}

#[test]
fn a_leaving_replica_is_not_reused_after_its_node_restarted() {
    let mut m = machine();
    run(&mut m, register(4, incarnation(4)));
    run(&mut m, approve(4, true));
    let s = ShardId(0);
    let nodes: Vec<u64> = on(&m, s).iter().map(|(n, _)| *n).collect();
    run_place(&mut m, s, &[nodes[0], nodes[1], 4]);
    // The leaving replica was lost, so a new one gets another id.
    let gone = on(&m, s).len() as u64;
    assert_eq!(gone, 3);
    let leaves = m.state().leaving(s)[0];
    run(&mut m, register(leaves.node.0, incarnation(77)));
    assert!(run_place(&mut m, s, &nodes));
    assert!(m.state().replicas(s).iter().all(|r| r.id != leaves.id));
    assert!(m.state().leaving(s).iter().all(|r| r.id != leaves.id));
    assert_eq!(m.state().check(), Ok(()));
}

/// A group moves away, back, and away again.
#[test]
fn a_report_of_an_earlier_move_is_ignored() {
    let mut m = machine();
    run(&mut m, register(4, incarnation(4)));
    run(&mut m, approve(4, true));
    let s = ShardId(0);
    let there: Vec<u64> = on(&m, s).iter().map(|(n, _)| *n).collect();
    let away = [there[0], there[1], 4];
    run_place(&mut m, s, &away);
    let epoch = m.state().moving(s).unwrap().epoch;
    let members = m.state().replicas(s).iter().map(|r| r.id).collect();
    let first = MetaCommand::Settled { shard: s, epoch, members };
    run_place(&mut m, s, &there);
    run_place(&mut m, s, &away);
    assert!(!run(&mut m, first), "the report is of the first move");
    assert!(!m.state().leaving(s).is_empty());
    assert!(run_settled(&mut m, s));
}
