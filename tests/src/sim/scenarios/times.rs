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
