//! Messages of any size: large replies, and the operations of cross-shard transactions. They have no order, and delay
//! no other message. Several take turns, and the sender does not copy their payloads.
//!
//! | part | |
//! |---|---|
//! | place, kind of the message | a byte each |
//! | number of the message, bytes of its payload, offset of this part, bytes of the head | `u32` each |
//! | head: the message without its payload | only in the first part |
//! | bytes of the payload | |

use super::{Message, PART_BYTES, PAUSE_TICKS};
use crate::message::{Request, RequestBody};
use bytes::Bytes;
use crema_core::limits::{MAX_UPLOAD_BYTES, request_limits};
use crema_core::{CodecError, ShardId};

/// So many messages travel at once. Each has a *place* at both nodes.
const PLACES: usize = 8;
const HEADER_BYTES: usize = 2 + 4 * 4;
/// The receiver drops a message after so many ticks without a part.
const IDLE_TICKS: u32 = 100;

#[derive(Debug)]
struct Outgoing {
    shard: ShardId,
    id: u64,
    kind: u8,
    head: Vec<u8>,
    payload: Bytes,
    number: u32,
    sent: usize,
}

/// The sending side.
#[derive(Debug, Default)]
pub(super) struct Sender {
    places: [Option<Outgoing>; PLACES],
    waiting: Vec<Outgoing>,
    next_place: usize,
    last_number: u32,
}

impl Sender {
    /// Returns the message if it has no large payload.
    pub(super) fn push(&mut self, mut message: Message) -> Option<Message> {
        let (id, payload) = match &mut message {
            Message::Answer { id, answer, .. } => (*id, answer.payload_mut()),
            Message::Request(Request { id, body: RequestBody::Txn(step), .. }) => (*id, step.1.payload_mut()),
            _ => (0, None),
        };
        let Some(payload) = payload.filter(|payload| request_limits().is_large(payload.len())).map(std::mem::take)
        else {
            return Some(message);
        };
        // A cross-shard transaction repeats its steps, and all of them have one id.
        if self.all().all(|other| other.id != id || !std::ptr::eq(&other.payload[..], &payload[..])) {
            let (shard, kind, mut head) = (message.shard(), message.order().kind(), Vec::new());
            message.encode(&mut head);
            self.waiting.push(Outgoing { shard, id, kind, head, payload, number: 0, sent: 0 });
        }
        None
    }

    fn all(&self) -> impl Iterator<Item = &Outgoing> {
        self.places.iter().flatten().chain(&self.waiting)
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    /// The shard, the id and the bytes of each message.
    pub(super) fn messages(&self) -> impl Iterator<Item = (ShardId, u64, usize)> {
        self.all().map(|message| (message.shard, message.id, message.payload.len()))
    }

    pub(super) fn cancel(&mut self, shard: ShardId, ids: &[u64]) {
        let is_gone = |message: &Outgoing| message.shard == shard && ids.contains(&message.id);
        self.waiting.retain(|message| !is_gone(message));
        self.places.iter_mut().for_each(|place| _ = place.take_if(|message| is_gone(message)));
    }

    /// Frames were dropped.
    pub(super) fn restart(&mut self) {
        self.places.iter_mut().flatten().for_each(|message| message.sent = 0);
    }

    /// Appends the next part. A free place goes to the smallest message.
    pub(super) fn write_part(&mut self, frame: &mut Vec<u8>) {
        for place in self.places.iter_mut().filter(|place| place.is_none()) {
            let smallest = (0..self.waiting.len()).min_by_key(|i| self.waiting[*i].payload.len());
            *place = smallest.map(|i| self.waiting.remove(i));
        }
        let Some(place) = (0..PLACES).map(|i| (self.next_place + i) % PLACES).find(|i| self.places[*i].is_some())
        else {
            return;
        };
        let Some(Outgoing { kind, head, payload, number, sent, .. }) = &mut self.places[place] else { return };
        if *sent == 0 {
            self.last_number = self.last_number.wrapping_add(1);
            *number = self.last_number;
        }
        let head = if *sent == 0 { &head[..] } else { &[] };
        let part = &payload[*sent..payload.len().min(*sent + PART_BYTES.min(4 * request_limits().chunk_bytes))];
        frame.reserve_exact(HEADER_BYTES + head.len() + part.len());
        frame.extend([place as u8, *kind]);
        frame.extend(
            [*number, payload.len() as u32, *sent as u32, head.len() as u32].into_iter().flat_map(u32::to_le_bytes),
        );
        frame.extend_from_slice(head);
        frame.extend_from_slice(part);
        *sent += part.len();
        self.places[place].take_if(|message| message.sent == message.payload.len());
        self.next_place = place + 1;
    }
}

#[derive(Debug)]
struct Partial {
    number: u32,
    head: Bytes,
    payload: Vec<u8>,
    idle_ticks: u32,
}

/// The receiving side.
#[derive(Debug, Default)]
pub(super) struct Receiver {
    places: [Option<Partial>; PLACES],
}

impl Receiver {
    /// Returns the kind, the head and the payload of the message that the part completes. Drops a message whose earlier
    /// part is missing.
    pub(super) fn take(&mut self, part: &[u8]) -> Result<Option<(u8, Bytes, Bytes)>, CodecError> {
        let ([place, kind, numbers @ ..], rest) =
            part.split_first_chunk::<HEADER_BYTES>().ok_or(CodecError::Malformed)?;
        let [number, total, offset, head] = std::array::from_fn(|i| u32::from_le_bytes(numbers.as_chunks().0[i]));
        let (head, part) = rest.split_at_checked(head as usize).ok_or(CodecError::Malformed)?;
        let (total, offset) = (total as usize, offset as usize);
        let fits = total <= MAX_UPLOAD_BYTES && !part.is_empty() && offset + part.len() <= total;
        let place = self.places.get_mut(usize::from(*place)).filter(|_| fits).ok_or(CodecError::Malformed)?;
        if place.as_ref().is_some_and(|begun| begun.number == number && offset < begun.payload.len()) {
            return Ok(None);
        }
        if offset == 0 {
            // The memory becomes resident only as the parts arrive.
            let mut payload = Vec::new();
            let has_memory = payload.try_reserve_exact(total).is_ok();
            *place = has_memory.then(|| Partial { number, head: Bytes::copy_from_slice(head), payload, idle_ticks: 0 });
        }
        place.take_if(|begun| (begun.number, begun.payload.len()) != (number, offset));
        let Some(begun) = place else { return Ok(None) };
        begun.payload.extend_from_slice(part);
        begun.idle_ticks = 0;
        Ok(place.take_if(|begun| begun.payload.len() == total).map(|whole| (*kind, whole.head, whole.payload.into())))
    }

    pub(super) fn tick(&mut self) {
        for place in &mut self.places {
            place.take_if(|begun| {
                begun.idle_ticks += 1;
                begun.idle_ticks > IDLE_TICKS
            });
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.places.iter().flatten().any(|begun| begun.idle_ticks <= PAUSE_TICKS)
    }

    pub(super) fn bytes(&self) -> usize {
        self.places.iter().flatten().map(|begun| begun.payload.capacity()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Answer, decode_bulky_answer};
    use crema_core::{Outcome, Reply};

    #[test]
    fn two_answers_with_one_payload_both_arrive() -> Result<(), CodecError> {
        let answer = Answer::Outcome(Outcome::Reply(Reply::Bulk(vec![7; 1 << 20].into())));
        let (mut sender, mut receiver, mut ids) = (Sender::default(), Receiver::default(), Vec::new());
        for id in [1, 2, 1] {
            assert!(sender.push(Message::Answer { shard: ShardId(0), id, answer: answer.clone() }).is_none());
        }
        while !sender.is_empty() {
            let mut part = Vec::new();
            sender.write_part(&mut part);
            if let Some((_, head, payload)) = receiver.take(&part)? {
                let (_, id, received) = decode_bulky_answer(&head, payload)?;
                assert!(received == answer);
                ids.push(id);
            }
        }
        assert_eq!(ids, [1, 2]);
        Ok(())
    }
}
