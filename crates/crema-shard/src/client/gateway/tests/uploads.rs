//! Uploads that wait for the memory of others.

use super::*;
use crema_core::{UploadId, UploadProgress};

const BYTES: u64 = 1 << 20;
const OWN: u128 = 5;

fn upload_of(gateway: u128, arrived: u64) -> UploadProgress {
    UploadProgress { id: UploadId { gateway: Incarnation(gateway), number: 1 }, total: BYTES, arrived }
}

/// The first chunk of its upload has got this reply.
fn after_first_chunk(max_memory: u64, reply: Reply) -> Rig {
    let mut r = Rig::new();
    r.g.allow_large(Incarnation(OWN));
    see(&mut r, &[], max_memory);
    r.g.submit(r.request(S.into(), 9, 1, true, vec![1; BYTES as usize].into()), &mut r.done);
    r.open();
    let chunk = r.sent()[0].1.id;
    r.answer(chunk, Answer::Outcome(Outcome::Reply(reply)));
    r
}

fn see(r: &mut Rig, uploads: &[UploadProgress], max_memory: u64) {
    r.g.tick_uploads(&KnownUploads { all: uploads.into(), max_memory, ..KnownUploads::default() });
}

/// For each request that it sends now, whether it has bytes of the upload.
fn sent_chunks(r: &mut Rig) -> Vec<bool> {
    r.sent().iter().map(|(_, request)| request.size() > SMALL_BYTES).collect()
}

#[test]
fn an_upload_waits_for_the_memory_of_other_uploads_and_for_no_other() {
    let oom = || Reply::Error(OpError::OutOfMemory);
    for (total, waits) in [(BYTES, true), (1 << 10, false)] {
        let mut r = after_first_chunk(0, oom());
        see(&mut r, &[UploadProgress { total, ..upload_of(1, 1) }], 0);
        let expected = Vec::from_iter((!waits).then(|| (1, ClientResult::Reply(oom()))));
        assert_eq!((sent_chunks(&mut r).contains(&true), r.finished()), (waits, expected));
    }
}

#[test]
fn one_huge_upload_goes_on_and_the_others_bid_again_after_it() {
    for (other, wins, what) in [
        (upload_of(OWN + 1, BYTES / 2), false, "a running upload"),
        (UploadProgress { total: BYTES / 8, ..upload_of(OWN - 1, 1) }, true, "a smaller upload"),
    ] {
        let mut r = after_first_chunk(8 * BYTES, Reply::Ok);
        assert!(r.sent().is_empty(), "it waits for the other bids");
        see(&mut r, &[upload_of(OWN, 1), other], 8 * BYTES);
        let sent = sent_chunks(&mut r);
        assert!(!sent.is_empty() && sent.iter().all(|is_chunk| *is_chunk == wins), "{what}: {sent:?}");
        see(&mut r, &[], 8 * BYTES);
        assert_eq!(sent_chunks(&mut r), if wins { vec![] } else { vec![true] }, "{what}");
    }
}

#[test]
fn a_huge_upload_waits_briefly_for_a_stalled_one_and_for_none_for_ever() {
    for (bytes_per_tick, ticks) in [(0, 61), (1, 1200)] {
        let mut r = after_first_chunk(8 * BYTES, Reply::Ok);
        let goes_on = |tick: &u64| {
            see(&mut r, &[upload_of(1, BYTES / 2 + tick * bytes_per_tick)], 8 * BYTES);
            sent_chunks(&mut r).contains(&true)
        };
        assert_eq!((1..2_000).find(goes_on), Some(ticks));
    }
}

#[test]
fn an_upload_asks_again_while_a_worker_may_have_its_rival() {
    for (working_ticks, asks) in [(0, 22), (100, 122), (u32::MAX, 200)] {
        let oom = || Reply::Error(OpError::OutOfMemory);
        let mut r = after_first_chunk(0, oom());
        see(&mut r, &[upload_of(1, BYTES)], 0);
        let gives_up = |tick: &u32| {
            let Some((_, chunk)) = r.sent().into_iter().find(|(_, sent)| sent.size() > SMALL_BYTES) else {
                return true;
            };
            r.answer(chunk.id, Answer::Outcome(Outcome::Reply(oom())));
            r.g.tick_uploads(&KnownUploads { has_long_work: *tick < working_ticks, ..KnownUploads::default() });
            false
        };
        assert_eq!((0..1_000).find(gives_up), Some(asks));
        assert_eq!(r.finished(), [(1, ClientResult::Reply(oom()))]);
    }
}

#[test]
fn a_complete_upload_has_not_stalled_while_its_request_may_run() {
    for (arrived, ticks) in [(BYTES / 2, 61), (BYTES, 260)] {
        let mut r = after_first_chunk(8 * BYTES, Reply::Ok);
        let goes_on = |tick: &u64| {
            let (all, has_long_work) = (vec![upload_of(1, arrived)], *tick <= 200);
            r.g.tick_uploads(&KnownUploads { all, max_memory: 8 * BYTES, needs_reports: false, has_long_work });
            sent_chunks(&mut r).contains(&true)
        };
        assert_eq!((1..2_000).find(goes_on), Some(ticks));
    }
}

#[test]
fn late_ticks_do_not_use_up_the_time_of_an_upload_that_waits() {
    let (mut r, mut postponed) = (after_first_chunk(8 * BYTES, Reply::Ok), Vec::new());
    for _ in 0..1_000 {
        r.later(60);
        r.g.postpone(&Default::default(), Duration::from_millis(50), r.now, &mut postponed);
    }
    let left = postponed.last().map(|(_, deadline)| deadline.since(r.now).as_secs());
    assert_eq!((r.finished(), left), (vec![], Some(5)));
}
