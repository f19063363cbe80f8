//! The work that inputs have caused: requests go to the replicas, and answers come back, until nothing moves.

use super::{Host, quiescing};
use crate::client::copies::count_copies;
use crate::client::{STEP_ID, kept_replies};
use crate::effect::{Effects, Stage};
use crate::leader::Read;
use crate::links::link::{Message, Room};
use crate::members::Member;
use crate::message::request_ids::{is_same_request, is_short_read};
use crate::message::{Answer, Call, MAX_FRAME_BYTES, NO_SHARD, NodeRequest, Request, RequestBody, Ticket};
use crate::reshape::merge;
use bytes::Bytes;
use crema_core::limits::request_limits;
use crema_core::{NodeId, Now, Outcome, Process, Run, ShardId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// For the answers to this node's own reads in one poll. Copying many large values would delay all other work.
const OWN_ROOM: Room = Room { small: usize::MAX, large: 256 * 1024 };

impl Host {
    /// Does the work that the inputs caused. `effects` must be empty. Call it after every round of inputs, and again
    /// after [`crate::Input::Persisted`], until `effects` stays empty.
    pub fn poll(&mut self, now: Now, effects: &mut Effects) {
        let (this, mut lost) = (self.cx.config.node, BTreeSet::new());
        self.clients.begin_poll(&mut self.cx, now);
        self.cx.replicas.set_answer_room(this, OWN_ROOM);
        // Requests of this node to itself stay inside. Work that a group cannot finish waits for a message, so the loop
        // ends; the bound is a safety net.
        for _ in 0..64 {
            if !self.turn(now, &mut lost) && !self.clients.has_more_to_send(&self.cx) {
                break;
            }
        }
        self.cx.out.has_more |= self.cx.replicas.is_answer_room_full(this);
        self.clients.end_poll(&mut self.cx, now);
        self.with_backups(now, |backups, cx| backups.take_cut_results(cx, now));
        self.with_feeds(now, |feeds, cx| feeds.take_cut_results(cx, now));
        self.cx.links.flush(now.mono, &mut self.cx.out.sends);
        lost.into_iter().for_each(|node| self.clients.requests_dropped(node, now.mono));
        self.control.freshness.check(&mut self.cx.for_control(), now.mono);
        self.publish_view();
        self.observing.counters.count_notes(&self.cx.out.notes);
        debug_assert!(effects.is_empty(), "the effects of the last poll were not performed");
        std::mem::swap(effects, &mut self.cx.out);
        // New work of replicas waits for the next poll.
        std::mem::swap(&mut effects.host, &mut self.cx.out.host);
    }

    /// Requests go to the replicas, and their answers come back. Returns whether anything has moved.
    fn turn(&mut self, now: Now, lost: &mut BTreeSet<NodeId>) -> bool {
        let mut has_moved = self.send_requests(now, lost);
        for (ticket, write) in self.age_order.release(self.cx.config.node, now.mono) {
            self.execute(now, ticket, write);
        }
        let cx = &mut self.cx;
        cx.replicas.poll(now, cx.state.as_ref().map_or(0, |state| state.cluster_version), &mut cx.out);
        self.observing.measure_commits(cx, now);
        self.send_envelopes();
        // New ones wait for the next turn.
        let work = &mut self.cx.out.host;
        let roles = std::mem::take(&mut work.roles);
        let mut answers = std::mem::replace(&mut work.answers, std::mem::take(&mut self.answers));
        has_moved |= !roles.is_empty() || !answers.is_empty() || work.meta_changed;
        self.follow_meta_replica(now);
        has_moved |= self.indexing.hurry(std::mem::take(&mut self.cx.out.host.paced), &mut self.cx);
        if std::mem::take(&mut self.cx.out.host.has_split) {
            self.advance_reshaping(now);
            has_moved = true;
        }
        self.long_reads.take_confirmed(&mut self.cx.for_data(), &answers, now.mono);
        roles.into_iter().for_each(|shard| self.leadership_changed(shard, now));
        answers.drain(..).for_each(|(shard, ticket, answer)| self.return_answer(now, shard, ticket, answer));
        self.answers = answers;
        has_moved |= self.clients.advance(&mut self.cx, now);
        has_moved | self.transactions.advance(&mut self.cx, self.clients.slots(), now)
    }

    /// Returns whether there were any requests. Adds their nodes to `lost` if they have no link.
    fn send_requests(&mut self, now: Now, lost: &mut BTreeSet<NodeId>) -> bool {
        self.clients.collect_requests(&mut self.cx, now);
        let mut requests = std::mem::take(&mut self.cx.requests);
        let (any, allows_large) = (!requests.is_empty(), self.cx.allows_large());
        for (node, request) in requests.drain(..) {
            let (ticket, is_step) = (self.cx.config.ticket(request.id), matches!(request.body, RequestBody::Txn(_)));
            self.observing.tracer.begin(Stage::Gateway, request.shard, ticket, &request.body, now.mono);
            if node == ticket.origin {
                self.serve(now, node, ticket.process, request);
            } else if let Some(link) = self.cx.links.link_for_request(node, now.mono) {
                self.observing.counters.requests_forwarded += match &request.body {
                    RequestBody::Write { ops, .. } => Run::numbers_of(ops).into(),
                    _ => u64::from(!is_step),
                };
                match is_step && allows_large {
                    true => link.push_unordered(Message::Request(request)),
                    false => _ = link.push(Message::Request(request)),
                }
            } else {
                lost.insert(node);
            }
        }
        self.cx.requests = requests;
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
        self.age_order.detect_stall(self.due.tick, now.mono);
        if let Some(request) = self.age_order.pass(ticket, r, now) {
            self.execute(now, ticket, request);
        }
    }

    fn execute(&mut self, now: Now, ticket @ Ticket { origin, process, .. }: Ticket, r: Request) {
        if self.cx.lineage.end(r.shard).is_some() {
            let answer = self.cx.state.as_ref().and_then(|state| {
                let merge_target =
                    self.cx.replicas.get(state.merge_target_of(r.shard)).map(|merge_target| merge_target.group());
                merge::answer_for_absorbed(state, merge_target, r.shard, r.body)
            });
            return self.cx.out.host.answers.extend(answer.map(|answer| (r.shard, ticket, answer)));
        }
        match r.body {
            RequestBody::Write { tag, ops, unsettled, .. } => {
                let write = crate::message::IncomingWrite { tag, ops, splits: r.splits, unsettled };
                self.cx.replicas.write(r.shard, ticket, write, now, &mut self.cx.out)
            }
            RequestBody::Read { ops, room } => {
                self.cx.replicas.read(r.shard, ticket, ops, (room, r.splits), &mut self.cx.out)
            }
            RequestBody::LongRead { ops, room, most } => {
                let read = Read { ticket, ops, room, is_long: true, splits: r.splits, estimate: None };
                self.long_reads.serve(&mut self.cx.for_data(), now, r.shard, read, most)
            }
            RequestBody::OpenSession => {
                self.cx.replicas.open_session(r.shard, ticket, process.gateway(), &mut self.cx.out)
            }
            RequestBody::OpenCrossShardSession => {
                self.cx.replicas.open_session(r.shard, ticket, process.cross_shard_gateway(), &mut self.cx.out);
            }
            RequestBody::Txn(step) => {
                self.cx
                    .replicas
                    .request(r.shard, ticket, &mut self.cx.out, |r, out| r.transaction_step(*step, ticket, now, out));
            }
            RequestBody::ReadIndex => self.cx.replicas.read(r.shard, ticket, Bytes::new(), (0, 0), &mut self.cx.out),
            RequestBody::Copies { index, on_disk } => count_copies(&mut self.cx, r.shard, ticket, index, on_disk),
            RequestBody::PubSub { request } => match NodeRequest::decode(&request) {
                Ok(NodeRequest::Call(Call::Quiesce { epoch })) => {
                    self.control.placing.forget_silent(&mut self.cx.for_control(), now);
                    let reply = quiescing::answer(&self.cx, &self.clients, &self.age_order, epoch);
                    self.cx.out.host.answers.push((NO_SHARD, ticket, Answer::Outcome(Outcome::Reply(reply))));
                }
                _ => self.clients.take_node_request(&mut self.cx, now, ticket, request),
            },
            RequestBody::Cancel { ids } => {
                self.cx.links.link_to(origin).into_iter().for_each(|link| link.cancel(r.shard, &ids));
                let ids: BTreeSet<u64> = ids.into_iter().collect();
                let is_gone = |t: &Ticket| Ticket { id: 0, ..*t } == ticket && ids.contains(&t.id);
                self.long_reads.cancel(is_gone);
                self.cx.replicas.cancel(r.shard, is_gone, &mut self.cx.out);
            }
        }
    }

    fn send_envelopes(&mut self) {
        let mut envelopes = std::mem::take(&mut self.cx.out.host.envelopes);
        for (Member { node, .. }, envelope) in envelopes.drain(..) {
            let shard = envelope.shard;
            let taken = self.cx.links.push(node, Message::Raft(envelope));
            if !taken {
                self.cx.replicas.append_dropped(shard, node, &mut self.cx.out);
            }
        }
        self.cx.out.host.envelopes = envelopes;
    }

    fn return_answer(&mut self, now: Now, shard: ShardId, ticket: Ticket, answer: Answer) {
        self.cx.out.spans.extend(self.observing.tracer.end(Stage::Leader, shard, ticket, &answer, now.mono));
        self.age_order.answered(shard, ticket, now.mono);
        // The answers to short reads keep their order. Only a log of cluster version 13 has answers that fit no frame.
        let size = answer.size();
        let is_bulky = size > MAX_FRAME_BYTES / 4 * 3
            || request_limits().is_large(size) && self.cx.allows_large() && !is_short_read(ticket.id);
        let kept_answer = is_bulky.then(|| kept_replies::kept_answer(&self.cx, shard, ticket, &answer)).flatten();
        if ticket.origin == self.cx.config.node {
            if ticket.process == self.cx.config.process() {
                self.take_answer(now, ticket.origin, shard, ticket.id, answer);
            }
        } else if let Some(link) = self.cx.links.link_to_process(ticket.origin, ticket.process) {
            if let Some(answer) = kept_answer {
                link.push(Message::Answer { shard, id: ticket.id, answer });
                return;
            }
            let is_on_link = || link.bulky().any(|(of, id, _)| of == shard && is_same_request(id, ticket.id));
            match answer {
                // A session answers each copy of a write.
                Answer::Outcome(_) if is_bulky && is_on_link() => {}
                Answer::Outcome(Outcome::Reply(mut reply)) if is_bulky => {
                    // The large element of a waiter is the end of its array, and needs no copy.
                    let rest = reply.size() - reply.payload_mut().map_or(0, |payload| payload.len());
                    let reply =
                        if request_limits().is_large(rest) || rest > size / 2 { reply.packed(true) } else { reply };
                    let answer = Answer::Outcome(Outcome::Reply(reply));
                    link.push_unordered(Message::Answer { shard, id: ticket.id, answer });
                }
                answer if is_bulky => link.push_unordered(Message::Answer { shard, id: ticket.id, answer }),
                answer => _ = link.push(Message::Answer { shard, id: ticket.id, answer }),
            }
        }
    }

    /// Takes the answer to a request of this node.
    pub(super) fn take_answer(&mut self, now: Now, from: NodeId, shard: ShardId, id: u64, answer: Answer) {
        let cx = &mut self.cx;
        if shard == NO_SHARD {
            return self.clients.messages().take_answer(cx, from, id, answer);
        }
        cx.out.spans.extend(self.observing.tracer.end(Stage::Gateway, shard, cx.config.ticket(id), &answer, now.mono));
        let refusal = match answer {
            Answer::Txn(report) => {
                return self.transactions.take_report(cx, self.clients.slots(), now, shard, *report);
            }
            Answer::NotLeader { leader, term } if id == STEP_ID => Some((leader, term)),
            _ if id == STEP_ID => None,
            answer => self.clients.take_answer(cx, now, shard, id, answer),
        };
        if refusal.is_some_and(|(leader, term)| cx.learn_refusal(shard, from, leader, term)) {
            self.clients.route_changed(cx, shard);
        }
    }

    /// Puts the view into the effects if it has changed.
    fn publish_view(&mut self) {
        if std::mem::take(&mut self.cx.view_stale) {
            let mut view = self.report().view(self.clients.slots());
            view.shards.iter_mut().for_each(|route| route.has_unknown_write = self.clients.has_unknown_write(route));
            if !std::mem::replace(&mut self.is_view_sent, true) || view != *self.view {
                self.view = Arc::new(view);
                self.cx.out.view = Some(self.view.clone());
            }
        }
    }
}
