use super::*;

const PEER: NodeId = NodeId(2);

fn at(ms: u64) -> MonoTime {
    MonoTime(ms * 1_000_000)
}

fn direct(boot: u64) -> Path {
    Path { process: Process { incarnation: Incarnation(7), boot }, relay: None }
}

fn connected() -> Links {
    let mut links = Links::new((NodeId(1), Process::default()), Timing::default(), 0, at(0));
    assert_eq!(links.set_connection(PEER, Some(direct(1).process), at(0)), PathChange::Reconnected(direct(1)));
    links.add(PEER, direct(1), at(0));
    links
}

#[test]
fn a_silent_peer_is_reported_once_and_is_back_with_its_next_frame() {
    let mut links = connected();
    let mut lost_at = |ms| links.check_heartbeats(|_, _| false, at(ms));
    assert_eq!([lost_at(599), lost_at(600), lost_at(700)], [vec![], vec![PEER], vec![]]);
    assert!(!links.is_live(PEER));
    assert_eq!(links.record_contact(PEER, direct(2), at(800)), Contact::Usual, "another process");
    assert_eq!(links.record_contact(PEER, direct(1), at(800)), Contact::Back);
    assert!(links.is_live(PEER));
}

#[test]
fn an_ended_process_never_returns() {
    let mut links = connected();
    links.record_contact(PEER, direct(1), at(1));
    assert_eq!(links.process_ended(PEER, direct(1).process, at(2)), Some(PathChange::Replaced(None)));
    assert!(links.remove(PEER));
    assert_eq!(links.process_ended(PEER, direct(1).process, at(3)), None);
    assert_eq!(links.record_contact(PEER, direct(1), at(3)), Contact::Ignored);
    assert_eq!(links.set_connection(PEER, Some(direct(1).process), at(3)), PathChange::None);
}
