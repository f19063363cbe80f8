//! Memory that a leader uses for a silent member (tikv 15800, 19593).

use super::raft_alone::{C, F, L, l_leads};
use super::replica::{MAX_LOG_BYTES, OurReplica};
use super::stage::Schedule;

const WIDTH: usize = 4 * 1024;

fn log_bytes(s: &Schedule<OurReplica>, id: u64) -> usize {
    s.member(id).replica().group().raft().log_from(0).iter().map(|(_, _, data)| data.len()).sum()
}

#[test]
fn a_stuck_follower_does_not_exhaust_the_leaders_memory() {
    let mut s = l_leads::<OurReplica>();
    s.release();
    s.cut(C);
    s.member_mut(L).width = WIDTH;
    let mut most = [0, 0];
    for n in 2..4_000 {
        s.write(L, n);
        if n % 10 == 0 {
            s.tick();
        }
        for (most, id) in most.iter_mut().zip([L, F]) {
            *most = log_bytes(&s, id).max(*most);
        }
    }
    assert_eq!(s.acknowledged, 3_999);
    let written = 4_000 * WIDTH;
    // The log is cut in steps (`LOG_CUT`, `LOG_MARGIN`).
    let bound = MAX_LOG_BYTES + 400 * WIDTH;
    assert!(most[0] > MAX_LOG_BYTES / 2, "the leader keeps entries for the follower: {most:?}");
    assert!(most.iter().all(|m| *m < bound) && bound * 4 < written, "{most:?}");
    // It cannot catch up without snapshots, but does no harm.
    s.remove_all_rules();
    s.ticks(30);
    s.write(L, 5_000);
    assert_eq!((s.acknowledged, s.leader(F), s.leader(C)), (5_000, L, L));
    assert!(s.member(C).replica().applied() < s.member(F).replica().applied());
    assert!(s.stale.is_empty() && s.overlaps.is_empty());
}

#[test]
fn waiting_cross_shard_requests_are_bounded_and_leave_room_for_other_writes() {
    let mut s = l_leads::<OurReplica>();
    s.release();
    s.write(L, 2);
    let taken = (0..100_000).take_while(|_| s.member_mut(L).offer_cross_shard_request()).count();
    assert_eq!(taken, 16 * 1024);
    s.write(L, 3);
    assert_eq!(s.acknowledged, 3);
}
