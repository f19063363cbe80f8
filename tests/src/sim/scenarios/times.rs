//! The times of requests over several shards. Of four shards, b is in shard 0, c in 1, d in 2, and a in 3.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::*;
use crema_core::mutant::Mutant;

#[test]
fn a_lifetime_that_moves_to_a_shard_with_an_earlier_lock_does_not_end_early() {
    finds(Mutant::CopyIgnoresLag, |seed| {
        let mut s = four_shards(4, 1);
        let (coordinator, source) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
        let began = s.world.now();
        assert_eq!(s.reply_to(source, "set a 1 px 1000"), "+OK");
        s.world.conditions.lags.insert((coordinator, source), 10 * MS * seed);
        let reply = s.reply_to(coordinator, ["rename a b", "copy a b"][seed as usize % 2]);
        assert!(["+OK", ":1"].contains(&&reply[..]), "{reply}");
        s.run(998 - (s.world.now() - began) / MS);
        let is_alive = s.reply_to(coordinator, "exists b") == ":1";
        assert_eq!(s.reply_to(coordinator, "exists b"), ":0", "it lives at most 10 ms longer");
        is_alive
    });
}

#[test]
fn each_script_of_a_shard_gets_a_later_time_whichever_shard_runs_it() {
    const PUSH: &str = "eval t=redis.call('time')return(redis.call('rpush','d',t[1]*1000000+t[2]-1.7e15))";
    finds(Mutant::ScriptsShareTime, |seed| {
        let mut s = if seed % 2 == 0 { four_shards(3, 3) } else { four_shards(4, 1) };
        // The other shards have clocks that are behind.
        s.world.jump_wall(s.world.leader(ShardId(2)).unwrap(), 300);
        let script = PUSH.replace("t=", "local\tt=");
        for _ in 0..3 {
            let lines = ["1 d", "1 d", "1 c", "2 a d", "1 a", "1 d"].map(|keys| format!("{script} {keys}"));
            for sent in lines.map(|line| s.begin(NodeId(1 + seed % 3), &line)) {
                let reply = s.text_of(sent);
                assert!(reply.starts_with(':'), "{reply}");
            }
        }
        let list = s.reply_to(NodeId(1), "lrange d 0 -1");
        let times = Vec::from_iter(list.split(' ').filter_map(|word| word.parse::<f64>().ok()));
        assert_eq!(times.len(), 18, "{list}");
        times.is_sorted_by(|a, b| a < b)
    });
}

#[test]
fn the_keys_of_one_request_expire_within_its_duration_of_each_other() {
    let mut s = four_shards(4, 1);
    let (coordinator, other) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
    s.world.conditions.lags.insert((coordinator, other), 30 * MS);
    let began = s.world.now();
    assert_eq!(s.reply_to(coordinator, "msetex 2 a 1 b 1 px 1000"), ":1");
    let took = (s.world.now() - began) / MS;
    s.run(980 - took);
    let before = [(other, "exists a"), (coordinator, "exists b")].map(|(node, line)| s.reply_to(node, line));
    s.run(1_001 + took - (s.world.now() - began) / MS);
    let after = [(other, "exists a"), (coordinator, "exists b")].map(|(node, line)| s.reply_to(node, line));
    assert_eq!((before, after), ([":1", ":1"].map(String::from), [":0", ":0"].map(String::from)));
}
