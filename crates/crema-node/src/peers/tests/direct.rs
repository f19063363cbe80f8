//! The driver reads and writes the sockets itself.

use super::*;
use tokio::sync::Notify;

#[derive(Debug)]
struct Borrower(mpsc::UnboundedSender<PeerBatch>);

impl Inbox for Borrower {
    fn offer(&self, batch: PeerBatch) -> Result<(), Refused> {
        self.0.send(batch).map_err(|_| Refused::Stopped)
    }

    fn takes_loans(&self) -> bool {
        true
    }
}

/// A node whose driver reads only while the test asks for frames.
struct Reading {
    peers: PeersHandle,
    batches: mpsc::UnboundedReceiver<PeerBatch>,
    loans: Loans,
    wake: Arc<Notify>,
    read_itself: usize,
}

impl Reading {
    fn start(options: PeerOptions) -> Reading {
        let ((sender, batches), wake) = (mpsc::unbounded_channel(), Arc::new(Notify::new()));
        let peers = Peers::start(config(2, 22, options), listener(), Borrower(sender)).unwrap();
        Reading { peers, batches, loans: Loans::new(wake.clone()), wake, read_itself: 0 }
    }

    async fn frames(&mut self, count: usize) -> Vec<Bytes> {
        let mut frames = Vec::new();
        while frames.len() < count {
            let mut events = Vec::new();
            tokio::select! {
                batch = self.batches.recv() => events = batch.unwrap().events,
                () = self.wake.notified() => {}
                () = sleep(PATIENCE) => panic!("{} of {count} frames", frames.len()),
            }
            for event in events.drain(..) {
                match event {
                    PeerEvent::Lent(loan) => self.loans.add(loan),
                    PeerEvent::Frame { frame, .. } => frames.push(frame),
                    _ => {}
                }
            }
            self.loans.read(&mut events);
            self.read_itself += events.len();
            frames.extend(events.into_iter().map(|event| match event {
                PeerEvent::Frame { frame, .. } => frame,
                other => panic!("{other:?}"),
            }));
        }
        frames
    }
}

async fn linked(one: &mut Node, two: &Reading) -> PeerLink {
    one.peers.set_reach(NodeId(2), Reach::at(two.peers.local_addr().to_string()));
    one.up().await.2
}

fn numbered(number: u32, size: usize) -> Bytes {
    [&number.to_le_bytes()[..], &vec![number as u8; size]].concat().into()
}

#[tokio::test]
async fn frames_keep_their_order_between_the_driver_and_the_tasks() {
    let mut random = Random::seeded("frames_keep_their_order_between_the_driver_and_the_tasks");
    let (mut one, mut two) = (Node::new(1, 11), Reading::start(options()));
    let link = linked(&mut one, &two).await;
    for round in 0..300_u32 {
        let frame = |i: u32| {
            let size = if random.below(10) == 0 { CHUNK_BYTES - 10 + random.below(20_000) } else { random.below(300) };
            numbered(10 * round + i, size)
        };
        let sent = Vec::from_iter((0..=round % 5).map(frame));
        for frame in &sent {
            link.send(Channel::Data, frame.clone()).unwrap();
            link.flush(Channel::Data);
        }
        assert!(two.frames(sent.len()).await == sent, "round {round}");
    }
    assert!((100..900).contains(&two.read_itself), "the driver has read {} of 900 frames", two.read_itself);
}

#[tokio::test]
async fn the_task_writes_what_a_full_socket_has_not_taken() {
    let (mut one, mut two) = (Node::new(1, 11), Reading::start(options()));
    let (link, mut sent) = (linked(&mut one, &two).await, Vec::new());
    let written = || count(&one.peers.stats().frames_out) as usize;
    // The task does not run meanwhile. So only the driver writes, until the socket is full.
    while sent.len() < written() + 3 {
        sent.push(numbered(sent.len() as u32, 20_001));
        link.send(Channel::Data, sent[sent.len() - 1].clone()).unwrap();
        link.flush(Channel::Data);
    }
    assert!(written() > 0);
    assert!(two.frames(sent.len()).await == sent);
}

#[tokio::test(start_paused = true)]
async fn a_silent_stream_is_closed_although_the_driver_has_it() {
    pace_clock();
    let quiet = PeerOptions { heartbeat_interval: NEVER, ..options() };
    let mut two = Reading::start(PeerOptions { idle_timeout: Duration::from_secs(2), ..options() });
    let mut one = Node::start(config(1, 11, quiet));
    let link = linked(&mut one, &two).await;
    for channel in [Channel::Urgent, Channel::Data] {
        link.send(channel, numbered(1, 1)).unwrap();
        link.flush(channel);
    }
    two.frames(2).await;
    assert_eq!(one.down().await, NodeId(2));
}
