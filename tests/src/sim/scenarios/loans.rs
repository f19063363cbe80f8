//! Apply threads have the state machines, for as long as the simulator likes.

use super::merge_mutants::finds;
use super::*;
use crema_core::mutant::Mutant;

fn lending(seed: u64) -> Scenario {
    let mut s = Scenario::with_options(Options { seed, least_lent_work: Some(0), ..Options::default() }, |_| ());
    s.expect(s.leader(), "k", set("old"), Reply::Ok);
    s.run(100);
    s
}

fn is_lent(world: &World, node: NodeId) -> bool {
    replica(world, node).unwrap().group().state().is_lent()
}

#[test]
fn entries_commit_while_the_machine_is_lent_and_a_stuck_thread_delays_them_by_a_tick() {
    let mut s = lending(1);
    let leader = s.leader();
    s.world.conditions.task_time = 60_000 * MS;
    let (mut sent, mut most_ahead) = (Vec::new(), 0);
    for _ in 0..40 {
        sent.push(s.begin(leader, "incr n"));
        s.run(3);
        let own = s.replica(leader).filter(|_| is_lent(&s.world, leader));
        most_ahead = most_ahead.max(own.map_or(0, |own| own.group().raft().committed().0 - own.applied().0));
    }
    assert!(most_ahead > 5, "{most_ahead}");
    s.run(110);
    assert!(sent.iter().all(|sent| s.answers.contains_key(&sent.1)));
    sent.into_iter().zip(1..).for_each(|(sent, n)| assert_eq!(s.text_of(sent), format!(":{n}")));
}

#[test]
fn a_holder_marks_each_entry_that_it_acknowledges() {
    finds(Mutant::HolderLends, |seed| {
        let mut s = lending(seed);
        let (leader, holder) = (s.leader(), s.others(s.leader())[0]);
        let has_lease = (0..300).any(|_| {
            s.run(5);
            s.read_at(holder, "k").is_some()
        });
        assert!(has_lease);
        (0..40).all(|n| {
            s.begin(leader, "set other v");
            s.run(3 + n % 3);
            s.world.conditions.task_time = 0;
            let sent = s.begin(leader, &format!("set k {n}"));
            s.wait(200, "the reply", |w| w.finished.iter().any(|done| (done.conn, done.token) == sent.1));
            s.world.conditions.task_time = n % 2 * 8 * MS;
            (0..20).all(|_| s.read_at(holder, "k").is_none_or(|value| value == bulk(&n.to_string())))
        })
    });
}
