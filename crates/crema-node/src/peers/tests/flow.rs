//! Tests of frames: order, limits and backpressure.

use super::super::pace::Pace;
use super::*;
use tokio::io::DuplexStream;
use tokio::time::Instant;

/// Sends numbered frames until the link refuses 50 in a row. Returns how many it took.
async fn fill(link: &PeerLink, channel: Channel, body: &[u8], mut after_each: impl FnMut()) -> u32 {
    let (mut taken, mut refused) = (0_u32, 0);
    let all = async {
        while refused < 50 {
            match link.send(channel, [&taken.to_le_bytes()[..], body].concat().into()) {
                Ok(()) => {
                    taken += 1;
                    refused = 0;
                }
                Err(error) => {
                    assert_eq!(error, SendError::Full);
                    refused += 1;
                    sleep(Duration::from_millis(2)).await;
                }
            }
            link.flush(channel);
            after_each();
        }
    };
    timeout(PATIENCE, all).await.expect("the queue fills");
    taken
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_arrive_in_order_on_all_channels() {
    let mut random = Random::seeded("frames_arrive_in_order_on_all_channels");
    let (mut one, mut two) = (Node::new(1, 11), Node::new(2, 22));
    one.dial(2, &two);
    let (peer, incarnation, link) = one.up().await;
    assert_eq!((peer, incarnation), (NodeId(2), Incarnation(22)));
    assert_eq!((link.peer(), link.incarnation()), (peer, incarnation));
    let mut expected: [VecDeque<Bytes>; Channel::ALL.len()] = Default::default();
    let mut left = 0;
    for i in 0..2000_u32 {
        // Some frames exceed the copy limit, a few the read buffer, and one is a large frame.
        let size = match i % 100 {
            99 if i == 999 => LARGE_FRAME_BYTES + 5,
            98 => CHUNK_BYTES + random.below(300_000),
            90..98 => COPY_BELOW_BYTES - 2 + random.below(4),
            _ => 4 + random.below(300),
        };
        let mut body = i.to_le_bytes().to_vec();
        body.resize(size, i as u8);
        let frame = Bytes::from(body);
        let channel = Channel::ALL[random.below(3)];
        link.send(channel, frame.clone()).unwrap();
        expected[channel as usize].push_back(frame);
        left += 1;
        if random.below(10) == 0 {
            link.flush(channel);
        }
    }
    Channel::ALL.into_iter().for_each(|channel| link.flush(channel));
    while left > 0 {
        let (peer, incarnation, channel, frame) = two.frame().await;
        assert_eq!((peer, incarnation), (NodeId(1), Incarnation(11)));
        assert_eq!(Some(frame), expected[channel as usize].pop_front());
        left -= 1;
    }
    assert_eq!(count(&two.peers.stats().frames_in), 2000);
    eventually("all written", || count(&one.peers.stats().frames_out) == 2000).await;
    assert_eq!(count(&one.peers.stats().bytes_out), count(&two.peers.stats().bytes_in));
    assert_eq!(count(&one.peers.stats().drops), 0);
    let of_snapshots = &one.peers.stats().snapshot_bytes_out;
    assert!(count(&one.peers.stats().snapshot_wire_bytes_out) < count(of_snapshots) / 4, "they are compressed");
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_rejects_frames_and_delivers_all_accepted_ones() {
    pace_clock();
    let small = PeerOptions { data_queue_bytes: 300_000, queue_frames: 1000, ..options() };
    let mut one = Node::start(config(1, 11, small));
    // The driver does not take events yet, and its queue is short.
    let (sender, inputs) = Inputs::bounded(1);
    let two = Peers::start(config(2, 22, options()), listener(), sender).unwrap();
    one.peers.set_reach(NodeId(2), Reach::at(two.local_addr().to_string()));
    let (_, _, link) = one.up().await;
    // Fill everything between the two drivers: our queue, the socket buffers and the reader's credit.
    let taken = fill(&link, Channel::Data, &vec![1; 100_000 - 4], || ()).await;
    link.send(Channel::Urgent, Bytes::from_static(b"heartbeat")).unwrap();
    link.flush(Channel::Urgent);
    assert!(count(&two.stats().driver_full) > 0);
    assert!(count(&two.stats().bytes_in) <= (CREDIT_BYTES + CHUNK_BYTES + 200_000) as u64);
    assert!(count(&one.peers.stats().drops) >= 50);

    let mut events = drain(inputs);
    let (mut next, mut heartbeats) = (0_u32, 0);
    while next < taken || heartbeats == 0 {
        match timeout(PATIENCE, events.recv()).await.unwrap().unwrap() {
            PeerEvent::Frame { channel: Channel::Urgent, frame, .. } => {
                assert_eq!(frame, b"heartbeat"[..]);
                heartbeats += 1;
            }
            PeerEvent::Frame { frame, .. } => {
                assert_eq!(frame[..4], next.to_le_bytes());
                assert_eq!(frame.len(), 100_000);
                next += 1;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((next, heartbeats), (taken, 1));
}

#[tokio::test(start_paused = true)]
async fn the_reader_stops_while_the_driver_keeps_its_batches() {
    pace_clock();
    let (sender, inputs) = Inputs::bounded(1024);
    let node = Peers::start(config(1, 11, options()), listener(), sender).unwrap();
    let mut one = Node::start(config(2, 22, PeerOptions { data_queue_bytes: 64 << 20, ..options() }));
    one.peers.set_reach(NodeId(1), Reach::at(node.local_addr().to_string()));
    let (_, _, link) = one.up().await;
    let frames = 4 * CREDIT_BYTES / 500_000;
    for _ in 0..frames {
        link.send(Channel::Data, Bytes::from(vec![3; 500_000])).unwrap();
    }
    link.flush(Channel::Data);
    let mut kept = Vec::new();
    let mut got = 0;
    while got < CREDIT_BYTES - 500_000 {
        let Input::Peers(batch) = next_input(&inputs).await else { panic!("a batch") };
        got += batch.events.len() * 500_000;
        kept.push(batch);
    }
    // The driver's queue has room, but no further batch arrives.
    sleep(Duration::from_millis(300)).await;
    assert!(inputs.is_empty());
    assert!(got <= CREDIT_BYTES);
    drop(kept);
    let mut events = drain(inputs);
    for _ in 0..frames - got / 500_000 {
        timeout(PATIENCE, events.recv()).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_oversize_frame_closes_the_stream() {
    pace_clock();
    let mut node = Node::new(1, 11);
    let (mut stream, _) = greet(&node, &hello(1)).await;
    let mut bytes = framed(b"fine");
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&framed(b"fine too"));
    bytes.extend_from_slice(&(MAX_FRAME_BYTES as u32 + 1).to_le_bytes());
    bytes.extend_from_slice(b"whatever follows");
    stream.write_all(&bytes).await.unwrap();
    assert_eq!(node.frame().await.3, b"fine"[..]);
    assert_eq!(node.frame().await.3, b"fine too"[..]);
    until_closed(&mut stream).await;
    assert_eq!(count(&node.peers.stats().oversize), 1);
    assert!(node.events.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_of_maximum_size_passes_a_smaller_queue() {
    let small = PeerOptions { urgent_queue_bytes: 1000, ..options() };
    let (mut one, mut two) = (Node::start(config(1, 11, small)), Node::new(2, 22));
    one.dial(2, &two);
    let (_, _, link) = one.up().await;
    let largest = Bytes::from(vec![5; MAX_FRAME_BYTES]);
    link.send(Channel::Urgent, largest.clone()).unwrap();
    link.flush(Channel::Urgent);
    assert!(two.frame().await.3 == largest);
    for wrong in [Bytes::new(), Bytes::from(vec![0; MAX_FRAME_BYTES + 1])] {
        assert_eq!(link.send(Channel::Urgent, wrong.clone()), Err(SendError::Size(wrong.len())));
    }
}

#[test]
fn frames_are_complete_however_the_stream_is_split() {
    let mut random = Random::seeded("frames_are_complete_however_the_stream_is_split");
    for _ in 0..200 {
        let mut wire = Vec::new();
        let mut sent = Vec::new();
        for _ in 0..=random.below(20) {
            let most = [4, 300, 200_000][random.below(3)];
            let body = vec![random.below(256) as u8; random.below(most)];
            wire.extend_from_slice(&framed(&body));
            sent.extend((!body.is_empty()).then_some(body));
        }
        let mut buffer = FrameBuffer::new(MAX_FRAME_BYTES);
        let mut got = Vec::new();
        let mut rest = &wire[..];
        while !rest.is_empty() {
            let room = buffer.room();
            let spare = room.capacity() - room.len();
            assert!(spare > 0);
            let n = (1 + random.below(100_000)).min(spare).min(rest.len());
            room.extend_from_slice(&rest[..n]);
            rest = &rest[n..];
            while let Some(frame) = buffer.next().unwrap() {
                got.push(frame);
            }
        }
        assert!(got == sent);
        assert!(buffer.buf.is_empty());
    }
}

#[test]
fn a_length_header_alone_allocates_nothing() {
    let mut buffer = FrameBuffer::new(MAX_FRAME_BYTES);
    let whole = MAX_FRAME_BYTES + 4;
    buffer.room().extend_from_slice(&(MAX_FRAME_BYTES as u32).to_le_bytes());
    let mut arrived = 4;
    loop {
        assert!(buffer.next().unwrap().is_none());
        let room = buffer.room();
        assert!(room.capacity() <= (2 * arrived).clamp(CHUNK_BYTES, whole), "{} at {arrived}", room.capacity());
        let n = (room.capacity() - room.len()).min(whole - arrived);
        room.resize(room.len() + n, 1);
        arrived += n;
        if arrived == whole {
            break;
        }
    }
    assert_eq!(buffer.next().unwrap().map(|f| f.len()), Some(MAX_FRAME_BYTES));
}

#[test]
fn a_flush_wakes_the_writer_once() {
    let queue = Queue::new(1000, 10);
    let wakes = || queue.lock().unflushed == 0;
    assert!(wakes());
    queue.push(Bytes::from_static(b"a")).unwrap();
    queue.push(Bytes::from_static(b"b")).unwrap();
    assert!(!wakes());
    queue.flush(&PeerStats::default());
    assert!(wakes());
    let mut out = Vec::new();
    assert_eq!(queue.take(&mut out, usize::MAX), Taken::Frames);
    let held = |q: &QueueInner| (q.count, q.bytes);
    assert_eq!(held(&queue.lock()), (2, 2));
    for _ in 0..8 {
        queue.push(Bytes::from_static(b"c")).unwrap();
    }
    assert_eq!(queue.push(Bytes::from_static(b"d")), Err(SendError::Full));
    queue.written(2, 2);
    queue.push(Bytes::from(vec![0; 900])).unwrap();
    assert_eq!(queue.push(Bytes::from(vec![0; 100])), Err(SendError::Full));
    assert_eq!(queue.close(), 9);
    assert_eq!(queue.push(Bytes::from_static(b"e")), Err(SendError::Down));
    out.clear();
    assert_eq!(queue.take(&mut out, usize::MAX), Taken::End);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_waits_for_the_driver_and_delays_no_other_channel() {
    pace_clock();
    let (sender, inputs) = Inputs::bounded(1024);
    let two = Peers::start(config(2, 22, options()), listener(), sender).unwrap();
    let unlimited = PeerOptions { snapshot_bytes_per_second: 0, ..options() };
    let mut one = Node::start(config(1, 11, unlimited));
    one.peers.set_reach(NodeId(2), Reach::at(two.local_addr().to_string()));
    let (_, _, link) = one.up().await;
    // The driver keeps all batches. Send until everything on the way is full.
    let chunk = noise(300_000);
    let mut kept = Vec::new();
    let taken = fill(&link, Channel::Snapshot, &chunk, || kept.extend(inputs.try_iter())).await;
    // Six frames of 300 kB fit. The seventh would exceed the credit.
    assert_eq!(kept.len(), SNAPSHOT_CREDIT_BYTES / 300_004);
    for i in 0..100_u8 {
        for channel in [Channel::Urgent, Channel::Data] {
            link.send(channel, Bytes::copy_from_slice(&[i])).unwrap();
            link.flush(channel);
            let Input::Peers(batch) = next_input(&inputs).await else { panic!("a batch") };
            let [PeerEvent::Frame { channel: on, frame, .. }] = &batch.events[..] else { panic!("{batch:?}") };
            assert_eq!((*on, &frame[..]), (channel, &[i][..]));
        }
    }
    let mut next = 0_u32;
    let mut batches = kept.into_iter();
    while next < taken {
        let input = match batches.next() {
            Some(kept) => kept,
            None => next_input(&inputs).await,
        };
        let Input::Peers(batch) = input else { panic!("a batch") };
        for event in &batch.events {
            let PeerEvent::Frame { channel: Channel::Snapshot, frame, .. } = event else { panic!("{event:?}") };
            assert_eq!(frame[..4], next.to_le_bytes());
            assert!(frame[4..] == chunk);
            next += 1;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn compressed_frames_count_with_their_unpacked_size() {
    pace_clock();
    let (sender, inputs) = Inputs::bounded(1024);
    let node = Peers::start(config(1, 11, options()), listener(), sender).unwrap();
    let mut one = Node::new(2, 22);
    one.peers.set_reach(NodeId(1), Reach::at(node.local_addr().to_string()));
    let (_, _, link) = one.up().await;
    // Each frame has 4 kB on the wire, so all fit into the reader's first buffer.
    let frames = 10 * SNAPSHOT_CREDIT_BYTES / LARGE_FRAME_BYTES;
    for _ in 0..frames {
        while link.send(Channel::Snapshot, vec![0; LARGE_FRAME_BYTES].into()) == Err(SendError::Full) {
            sleep(Duration::from_millis(1)).await;
        }
        link.flush(Channel::Snapshot);
    }
    let kept = [next_input(&inputs).await, next_input(&inputs).await];
    sleep(Duration::from_millis(300)).await;
    assert!(inputs.is_empty(), "no credit is left");
    drop(kept);
    let mut events = drain(inputs);
    for _ in 2..frames {
        timeout(PATIENCE, events.recv()).await.unwrap().unwrap();
    }
    assert_eq!(count(&node.stats().bytes_in), (frames * LARGE_FRAME_BYTES) as u64);
    assert!(count(&one.peers.stats().snapshot_wire_bytes_out) < 10_000 * frames as u64);
}

#[tokio::test(start_paused = true)]
async fn a_frame_that_cannot_be_unpacked_closes_the_stream() {
    pace_clock();
    let mut node = Node::new(1, 11);
    let lies = [
        // Five bytes that claim 16 MiB; more than the maximum frame; an unknown flag; an empty frame.
        [&[1][..], &(MAX_FRAME_BYTES as u32).to_le_bytes(), b"block"].concat(),
        [&[1][..], &(MAX_FRAME_BYTES as u32 + 1).to_le_bytes(), &[0; 100_000]].concat(),
        b"\x02body".to_vec(),
        vec![0],
    ];
    for (i, lie) in lies.iter().enumerate() {
        let snapshot = Hello { channel: 2, ..hello(i as u64 + 1) };
        let (mut stream, answer) = greet(&node, &snapshot).await;
        assert!(answer.is_ok());
        let mut bytes = framed(b"\0fine");
        bytes.extend_from_slice(&framed(lie));
        bytes.extend_from_slice(&framed(b"\0whatever follows"));
        stream.write_all(&bytes).await.unwrap();
        let (_, _, channel, frame) = node.frame().await;
        assert_eq!((channel, &frame[..]), (Channel::Snapshot, &b"fine"[..]));
        until_closed(&mut stream).await;
        eventually("counted", || count(&node.peers.stats().unpackable) == i as u64 + 1).await;
    }
    assert!(node.events.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_frame_of_maximum_size_arrives_compressible_or_not() {
    let (mut one, mut two) = (Node::new(1, 11), Node::new(2, 22));
    one.dial(2, &two);
    let (_, _, link) = one.up().await;
    for largest in [noise(MAX_FRAME_BYTES), Bytes::from(vec![5; MAX_FRAME_BYTES])] {
        link.send(Channel::Snapshot, largest.clone()).unwrap();
        link.flush(Channel::Snapshot);
        assert!(two.frame().await.3 == largest);
    }
}

/// The arrival time of each uncompressed frame in ms since `start`, and the number of empty frames before it.
async fn arrivals(mut from: DuplexStream, start: Instant) -> Vec<(u128, u32)> {
    let (mut all, mut empty) = (Vec::new(), 0);
    while let Ok(len) = from.read_u32_le().await {
        if len == 0 {
            empty += 1;
            continue;
        }
        let mut body = vec![0; len as usize];
        from.read_exact(&mut body).await.unwrap();
        assert_eq!(body[0], 0, "random data is not compressed");
        all.push((start.elapsed().as_millis(), std::mem::take(&mut empty)));
    }
    all
}

fn full_queue(frames: usize) -> Queue {
    let queue = Queue::new(usize::MAX, usize::MAX);
    let frame = noise(300_000 - 5);
    (0..frames).for_each(|_| queue.push(frame.clone()).unwrap());
    queue
}

#[tokio::test(start_paused = true)]
async fn snapshots_to_all_peers_share_one_rate_limit() {
    let pace = Pace::new(1_000_000);
    let options = PeerOptions { heartbeat_interval: Duration::from_millis(70), ..options() };
    let stats = PeerStats::default();
    let start = Instant::now();
    let queues = [full_queue(4), full_queue(4)];
    queues.iter().for_each(Queue::drain);
    let one = |queue| {
        let (mut to, from) = tokio::io::duplex(1000);
        let (pace, stats, options) = (&pace, &stats, &options);
        async move {
            let write = async { write_frames(&mut to, queue, Way::Paced(pace), options, stats).await };
            let (end, arrivals) = tokio::join!(write, arrivals(from, start));
            assert!(matches!(end, StreamEnd::Flushed), "{end}");
            arrivals
        }
    };
    // Other threads compress the frames, while the clock stands still. So only a later start gives a fixed order.
    let later = async {
        sleep(Duration::from_millis(1)).await;
        one(&queues[1]).await
    };
    let (first, second) = tokio::join!(one(&queues[0]), later);
    // Each frame takes 0.3 s, in turns. Between two frames, a heartbeat is sent every 70 ms.
    assert_eq!(first, [(0, 0), (300, 4), (900, 8), (1500, 8)]);
    assert_eq!(second, [(600, 8), (1200, 8), (1800, 8), (2100, 4)]);
    assert_eq!(count(&stats.snapshot_wire_bytes_out), 8 * 300_000);
    assert_eq!(start.elapsed(), Duration::from_millis(2100));
}

#[tokio::test(start_paused = true)]
async fn closing_a_link_ends_a_writer_that_waits_for_the_rate_limit() {
    let pace = Pace::new(1_000);
    let stats = PeerStats::default();
    let start = Instant::now();
    let queue = full_queue(3);
    let (mut to, from) = tokio::io::duplex(1000);
    let options = options();
    let close = async {
        sleep(Duration::from_secs(2)).await;
        // New frames wake the writer, but it must keep waiting.
        queue.push(noise(100)).unwrap();
        queue.flush(&PeerStats::default());
        sleep(Duration::from_secs(1)).await;
        assert_eq!(queue.close(), 3);
    };
    let write = async { write_frames(&mut to, &queue, Way::Paced(&pace), &options, &stats).await };
    let (end, arrivals, ()) = tokio::join!(write, arrivals(from, start), close);
    assert!(matches!(end, StreamEnd::Flushed), "{end}");
    assert_eq!(arrivals, [(0, 0)]);
    assert_eq!(start.elapsed(), Duration::from_secs(3));
    // The next link only waits for frames that were sent.
    assert_eq!(pace.turn(1).at() - start, Duration::from_secs(300));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_does_not_wait_for_snapshots() {
    pace_clock();
    let slow = PeerOptions { snapshot_bytes_per_second: 1, flush_timeout: NEVER, ..options() };
    let (mut one, mut two) = (Node::start(config(1, 11, slow)), Node::new(2, 22));
    one.dial(2, &two);
    let (_, _, link) = one.up().await;
    for _ in 0..3 {
        link.send(Channel::Snapshot, noise(300_000)).unwrap();
        link.flush(Channel::Snapshot);
    }
    assert_eq!(two.frame().await.2, Channel::Snapshot);
    // The frame can arrive before its sender counts it as sent.
    eventually("counted", || count(&one.peers.stats().frames_out) == 1).await;
    link.send(Channel::Data, Bytes::from_static(b"last")).unwrap();
    timeout(PATIENCE, one.peers.shutdown()).await.expect("no wait for the rate limit");
    assert_eq!(two.frame().await.3, b"last"[..]);
    assert_eq!(count(&one.peers.stats().drops), 2);
    eventually("closed", || count(&two.peers.stats().incoming) == 0).await;
    assert!(two.events.try_recv().is_err());
}
