//! Fuzzes the division of a stream into frames, and their unpacking. `crema-tests` fuzzes their content.

use crate::peers::frames::{CHUNK_BYTES, FrameBuffer};
use crate::peers::packing::{MAX_PACKED_BYTES, pack, unpack, unpacked_len};
use crate::testing::fuzz;
use bytes::Bytes;

/// Also returns whether the stream can go on.
fn frames(stream: &[u8], step: usize) -> (Vec<Bytes>, bool) {
    let (mut buffer, mut frames) = (FrameBuffer::new(MAX_PACKED_BYTES), Vec::new());
    for chunk in stream.chunks(step) {
        buffer.room().extend_from_slice(chunk);
        assert!(buffer.buf.capacity() <= 2 * CHUNK_BYTES, "an announced length reserves no memory");
        while let Some(frame) = buffer.next().transpose() {
            let Ok(frame) = frame else { return (frames, false) };
            frames.push(frame);
        }
    }
    (frames, true)
}

#[test]
fn fuzzed_streams_give_the_same_frames_however_they_arrive() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let valid = [1, 6, 40].map(|keys| {
        let packed = runtime.block_on(pack(Bytes::from_iter((0..keys).flat_map(|key| [key; 16]))));
        let len = (packed.prefix.len() + packed.body.len()) as u32;
        let heartbeat = [0; 4];
        [&len.to_le_bytes()[..], packed.prefix, &packed.body, &heartbeat].concat()
    });
    fuzz::run(1000, move |case| {
        let stream = [(); 2].map(|()| &case.pick(&valid)[..]).concat();
        let (input, step) = (case.mutate(&stream, &valid), 1 + case.below(8));
        case.read(&input, |stream| {
            let (whole, goes_on) = frames(stream, usize::MAX);
            assert_eq!(frames(stream, step), (whole.clone(), goes_on), "in steps of {step}");
            for packed in whole {
                let frame = runtime.block_on(unpack(packed.clone()))?;
                assert_eq!(Some(frame.len()), unpacked_len(&packed));
            }
            goes_on.then_some(())
        });
    });
}
