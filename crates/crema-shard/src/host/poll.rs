//! The work that inputs have caused: requests go to the replicas, and answers come back, until nothing moves.

use super::Host;
use super::messages::Messages;
use crate::client::gateway::{is_same_request, is_short_read};
use crate::effect::{Effects, Send, Stage};
use crate::links::link::{Incoming, Message, Order, Room};
use crate::members::Member;
use crate::message::{Answer, Channel, Control, MAX_FRAME_BYTES, Request, RequestBody, Ticket, encode_control};
use bytes::Bytes;
use crema_core::limits::request_limits;
use crema_core::{NodeId, Now, Outcome, Process, ShardId};
use std::collections::BTreeSet;

/// For the answers to this node's own reads in one poll. Copying many large values would delay all other work.
const OWN_ROOM: Room = Room { small: usize::MAX, large: 256 * 1024 };

impl Host {
    /// Does the work that the inputs caused. `effects` must be empty. Call it after every round of inputs, and again
    /// after [`crate::Input::Persisted`], until `effects` stays empty.
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        let mut lost = BTreeSet::new();
        self.handle_delayed_messages(now);
        self.replicas.set_answer_room(self.config.node, OWN_ROOM);
        // Requests of this node to itself stay inside. Work that a group cannot finish waits for a message, so the loop
        // ends; the bound is a safety net.
        for _ in 0..64 {
            self.relaxed_reads(now);
            self.feed_clients(now);
            let mut quiet = !self.send_requests(now, &mut lost);
            self.replicas.poll(now, self.state.as_ref().map_or(0, |state| state.cluster_version), &mut self.out);
            self.measure_commits(now);
            self.send_envelopes();
            // New ones wait for the next turn.
            let roles = std::mem::take(&mut self.out.host.roles);
            let mut answers = std::mem::replace(&mut self.out.host.answers, std::mem::take(&mut self.answers));
            quiet &= roles.is_empty() && answers.is_empty();
            quiet &= !self.out.host.meta_changed;
            self.follow_meta_replica(now);
            if std::mem::take(&mut self.out.host.has_split) {
                self.advance_split(now);
                quiet = false;
            }
            self.take_long_reads(&answers);
            for shard in roles {
                self.leadership_changed(shard, now);
            }
            for (shard, ticket, answer) in answers.drain(..) {
                self.return_answer(now, shard, ticket, answer);
            }
            self.answers = answers;
            quiet &= !self.advance_changes(now);
            quiet &= !self.take_results(now);
            quiet &= !self.advance_wide_jobs(now);
            if quiet && !self.pubsub.has_feed_results(&self.out.completions) {
                break;
            }
        }
        self.out.has_more |= self.replicas.is_answer_room_full(self.config.node);
        self.dispatcher.take_done(&mut self.out.completions);
        self.take_cut_results(now);
        self.send_on_links(now);
        self.route_sends();
        for node in lost {
            self.gateway.peer_lost(node, now.mono);
        }
        self.check_table(now.mono);
        self.publish_view();
        self.observing.counters.count_notes(&self.out.notes);
        debug_assert!(effects.is_empty(), "the effects of the last poll were not performed");
        std::mem::swap(effects, &mut self.out);
        // New work of replicas waits for the next poll.
        std::mem::swap(&mut effects.host, &mut self.out.host);
    }

    /// Returns whether there were any requests. Adds their nodes to `lost` if they have no link.
    fn send_requests(&mut self, now: Now, lost: &mut BTreeSet<NodeId>) -> bool {
        let mut requests = std::mem::take(&mut self.requests);
        let mut rooms = std::mem::take(&mut self.rooms);
        for (node, peer) in self.used_links.iter().filter_map(|node| self.peers.get_key_value(node)) {
            rooms.insert(*node, peer.link.room(Order::Requests));
            self.replicas.set_answer_room(*node, peer.link.room(Order::Answers));
        }
        self.gateway.poll(now.mono, &mut rooms, &mut requests, &mut self.out.completions);
        if let Some(request) = self.pubsub.next_list() {
            self.submit_pubsub(now, request);
        }
        self.pubsub.poll(&mut rooms, &mut requests);
        self.rooms = rooms;
        let (any, allows_large) = (!requests.is_empty(), self.allows_large());
        for (node, request) in requests.drain(..) {
            let ticket = self.config.ticket(request.id);
            self.observing.tracer.begin(Stage::Gateway, request.shard, ticket, &request.body, now.mono);
            if node == self.config.node {
                self.serve(now, node, self.config.process(), request);
            } else if let Some(peer) = self.peers.get_mut(&node) {
                self.used_links.insert(node);
                peer.attention.watch(now.mono);
                self.observing.counters.requests_forwarded += u64::from(!matches!(request.body, RequestBody::Wide(_)));
                match request.body {
                    RequestBody::Wide(_) if allows_large => peer.link.push_unordered(Message::Request(request)),
                    _ => _ = peer.link.push(Message::Request(request)),
                }
            } else {
                lost.insert(node);
            }
        }
        self.requests = requests;
        any
    }

    /// Takes a request of a gateway, also of our own.
    pub(super) fn serve(&mut self, now: Now, origin: NodeId, process: Process, r: Request) {
        let ticket = Ticket { origin, process, id: r.id };
        // Any other command would corrupt the meta group's log.
        if r.shard.is_meta() {
            return;
        }
        self.observing.tracer.begin(Stage::Leader, r.shard, ticket, &r.body, now.mono);
        if self.lineage.end(r.shard).is_some() {
            let answer = self.answer_for_absorbed(r.shard, r.body);
            return self.out.host.answers.extend(answer.map(|answer| (r.shard, ticket, answer)));
        }
        match r.body {
            RequestBody::Write { tag, ops } => {
                self.replicas.write(r.shard, ticket, (tag, r.splits), ops, now, &mut self.out)
            }
            RequestBody::Read { ops, room } => {
                self.replicas.read(r.shard, ticket, ops, (room, r.splits), &mut self.out)
            }
            RequestBody::LongRead { ops, room, most } => {
                self.serve_long_read(now, r.shard, ticket, ops, (room, most, r.splits))
            }
            RequestBody::OpenSession => self.replicas.open_session(r.shard, ticket, process.gateway(), &mut self.out),
            RequestBody::OpenWideSession => {
                self.replicas.open_session(r.shard, ticket, process.wide_gateway(), &mut self.out);
            }
            RequestBody::Wide(step) => {
                self.replicas
                    .request(r.shard, ticket, &mut self.out, |r, out| r.transaction_step(*step, ticket, now, out));
            }
            RequestBody::ReadIndex => self.replicas.read(r.shard, ticket, Bytes::new(), (0, 0), &mut self.out),
            RequestBody::PubSub { request } => self.take_messages(now, Messages::OfNode(ticket, request)),
            RequestBody::Cancel { ids } => {
                self.peers.get_mut(&origin).into_iter().for_each(|peer| peer.link.cancel(r.shard, &ids));
                let ids: BTreeSet<u64> = ids.into_iter().collect();
                let is_gone = |t: &Ticket| Ticket { id: 0, ..*t } == ticket && ids.contains(&t.id);
                self.long_reads.cancel(is_gone);
                self.replicas.cancel(r.shard, is_gone, &mut self.out);
            }
        }
    }

    fn send_envelopes(&mut self) {
        let mut envelopes = std::mem::take(&mut self.out.host.envelopes);
        for (Member { node, .. }, envelope) in envelopes.drain(..) {
            let shard = envelope.shard;
            self.used_links.insert(node);
            let taken = self.peers.get_mut(&node).is_some_and(|p| p.link.push(Message::Raft(envelope)));
            if !taken {
                self.replicas.append_dropped(shard, node, &mut self.out);
            }
        }
        self.out.host.envelopes = envelopes;
    }

    fn follow_meta_replica(&mut self, now: Now) {
        if std::mem::take(&mut self.out.host.meta_changed)
                && let Some(state) = self.replicas.meta_state()
            // A replica that installed a snapshot may know less than this node.
                && self.state.as_ref().is_none_or(|mine| state.version() >= mine.version())
        {
            if self.state.is_none() {
                // The disk had the replica, but not the table.
                self.join(state, false, false, now);
            } else {
                self.adopt(state, self.replicas.keeps_meta(), now);
            }
            let peers: Vec<NodeId> = self.peers.keys().copied().collect();
            peers.into_iter().for_each(|p| self.push_placement(p));
            self.retarget_all(now);
        }
    }

    fn return_answer(&mut self, now: Now, shard: ShardId, ticket: Ticket, answer: Answer) {
        self.out.spans.extend(self.observing.tracer.end(Stage::Leader, shard, ticket, &answer, now.mono));
        // The answers to short reads keep their order. Only a log of cluster version 13 has answers that fit no frame.
        let size = answer.size();
        let is_bulky = size > MAX_FRAME_BYTES / 4 * 3
            || request_limits().is_large(size) && self.allows_large() && !is_short_read(ticket.id);
        if ticket.origin == self.config.node {
            if ticket.process == self.config.process() {
                self.take_answer(now, ticket.origin, shard, ticket.id, answer);
            }
        } else if let Some(peer) = self.peers.get_mut(&ticket.origin)
            && peer.process == ticket.process
        {
            self.used_links.insert(ticket.origin);
            let is_on_link = || peer.link.bulky().any(|(of, id, _)| of == shard && is_same_request(id, ticket.id));
            match answer {
                // A session answers each copy of a write.
                Answer::Outcome(_) if is_bulky && is_on_link() => {}
                Answer::Outcome(Outcome::Reply(mut reply)) if is_bulky => {
                    // The large element of a waiter is the end of its array, and needs no copy.
                    let rest = reply.size() - reply.payload_mut().map_or(0, |payload| payload.len());
                    let reply =
                        if request_limits().is_large(rest) || rest > size / 2 { reply.packed(true) } else { reply };
                    let answer = Answer::Outcome(Outcome::Reply(reply));
                    peer.link.push_unordered(Message::Answer { shard, id: ticket.id, answer });
                }
                answer if is_bulky => peer.link.push_unordered(Message::Answer { shard, id: ticket.id, answer }),
                answer => _ = peer.link.push(Message::Answer { shard, id: ticket.id, answer }),
            }
        }
    }

    fn send_on_links(&mut self, now: Now) {
        self.used_links.retain(|node| {
            let Some(peer) = self.peers.get_mut(node) else { return false };
            if let Some((link, taken)) = self.incoming.get_mut(node).and_then(Incoming::report) {
                let frame = encode_control(&Control::Credit { link, taken });
                self.out.sends.push(Send { to: *node, channel: Channel::Urgent, frame });
            }
            // Sending makes room, which the next poll must see.
            let stays = !peer.link.is_empty();
            peer.link.send(*node, now.mono, &mut self.out.sends);
            stays
        });
        debug_assert!(self.peers.iter().all(|(node, peer)| self.used_links.contains(node) || peer.link.is_empty()));
    }
}
