//! Scripts with many commands for shards of which their node has no replica. Those on three nodes show what is right.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::*;
use crema_core::mutant::Mutant;

/// Entries with different tags, a chain of keys, and a list.
const FILL: &str = "for i=1,600 do r('hset','e'..i,'tag','t'..i%7) r('sadd','t'..i%7,i) r('rpush','a',i) \
                    if i<=200 then r('set','n'..i,i*3%199+1) end end";
const STATE: &str =
    "local all={r('dbsize'),r('llen','a'),r('get','d')} for i=0,6 do all[i+4]=r('scard','t'..i) end return all";
/// The next command depends on each reply.
const CLEAR_TAGS: &str =
    "local n=0 for i=1,500 do n=n+r('srem',r('hget','e'..i,'tag'),i)+r('unlink','e'..i) end return n";

fn line(script: &str) -> String {
    format!("eval {} 0", format!("local r=redis.call {script}").replace(' ', "--[[]]"))
}

fn filled(nodes: u64, replication: u32) -> Scenario {
    let mut s = four_shards(nodes, replication);
    s.world.conditions.has_quick_jobs = true;
    s.reply_to(NodeId(1), &line(FILL));
    s
}

fn round_trips(s: &Scenario) -> u64 {
    s.world.ids().iter().filter_map(|node| s.world.host(*node)).map(|host| host.status().cross_shard.round_trips).sum()
}

/// The script's round trips, if its reply and the data are those of three nodes.
fn compare(script: &str) -> Option<u64> {
    let [(expected, _), (found, trips)] = [filled(3, 3), filled(4, 1)].map(|mut s| {
        let (before, reply) = (round_trips(&s), s.reply_to(NodeId(2), &line(script)));
        let trips = round_trips(&s) - before;
        ([reply, s.reply_to(NodeId(2), &line(STATE))], trips)
    });
    assert!(!expected[0].contains("compiling") && expected[1].starts_with("*10"), "{expected:?}");
    (found == expected).then_some(trips)
}

#[test]
fn many_commands_need_few_round_trips() {
    for script in [
        CLEAR_TAGS,
        "local n=0 for i=1,3000 do n=n+r('unlink','e'..i) end return n",
        "local n=0 while r('lpop','a') do n=n+1 end return n",
        "for i=1,500 do r('set','k'..i,r('time')[2]) end return r('get','k1')==r('get','k500')",
        "for i=1,500 do r('incr','d') end r('incr','a') r('incr','d')",
        // Only a guess can enter the endless loop.
        "for i=1,500 do local n=r('incr','d') if i==500 then while n~=i do end end end",
    ] {
        let trips = compare(script);
        assert!(trips.is_some_and(|trips| trips < 48), "{trips:?}: {script}");
    }
}

#[test]
fn a_script_whose_guesses_are_all_wrong_asks_for_each_reply() {
    let trips = compare("local at=1 for i=1,100 do at=r('get','n'..at) r('incrby','d',at) end return r('get','d')");
    assert!(trips.is_some_and(|trips| (150..600).contains(&trips)), "{trips:?}");
}

#[test]
fn a_scan_is_not_guessed() {
    let scan = "local c,n='0',0 repeat local p=r('scan',c,'count',10) c=p[1] n=n+#p[2] until c=='0' return n";
    let [alone, after_guesses] =
        [scan, &format!("for i=1,40 do r('incr','d') end {scan}")].map(|script| compare(script).unwrap());
    // A job may begin again after 250 ms. One attempt with guessed steps would need a thousand round trips.
    assert!(alone < 100 && after_guesses < 2 * (alone + 80), "{alone}, {after_guesses}");
}

#[test]
fn no_guess_reaches_a_reply_or_a_key() {
    finds(Mutant::GuessCounts, |_| compare(CLEAR_TAGS).is_some());
}

#[test]
fn a_leader_forgets_the_commands_of_a_wrong_guess() {
    finds(Mutant::GuessStaysAtLeader, |_| compare(CLEAR_TAGS).is_some());
}

#[test]
fn a_script_that_loses_a_shard_after_its_guesses_changes_nothing() {
    let mut s = filled(4, 1);
    let (node, before) = (s.leader(), round_trips(&s));
    let script = s.begin(node, &line(&format!("r('set','b',1) r('set','d',1) {CLEAR_TAGS}")));
    while round_trips(&s) <= before + 32 {
        s.run(1);
    }
    s.world.kill(s.world.leader(ShardId(3)).unwrap());
    assert!(s.text_of(script).contains("not executed"));
    assert_eq!(s.reply_to(node, "exists b d"), ":0");
}
