//! The task that answers the calls of nodes about the connections of this one. See `docs/design/connections.md`.

use crate::clock;
use crate::driver::client::{Client, OpenConn, Stopped};
use crate::resp::commands::client_filters::choose;
use crate::resp::commands::{clients, tracking};
use crate::resp::shared::FrontConfig;
use crate::resp::shared::scripts::sha1;
use bytes::Bytes;
use crema_core::reply::encode_outcome;
use crema_core::resp::encode::Proto;
use crema_core::{NodeId, OpError, Outcome, Reply};
use crema_shard::client::request::Request;
use crema_shard::message::{Call, MAX_CLIENT_LIST_BYTES};
use crema_shard::{Content, Delivery, NodeRequest, Token};
use std::sync::Arc;
use std::time::Duration;

/// Runs until the node stops.
pub(crate) async fn answer_calls(client: Client, front: Arc<FrontConfig>) {
    while attend(&client, &front).await.is_ok() {}
}

/// Ends if the memory for clients had no room for a call. The connection then gets no further ones.
async fn attend(client: &Client, front: &FrontConfig) -> Result<(), Stopped> {
    let conn = client.open().await?;
    report(client, &conn, NodeRequest::Attend.encode()).await?;
    while !conn.outbox().is_slow() {
        match conn.outbox().take_message(false) {
            Some((Delivery { content: Content::Call(ticket, request), .. }, _memory)) => {
                let Ok(NodeRequest::Call(call)) = NodeRequest::decode(&request) else { continue };
                let mut outcome = Vec::new();
                encode_outcome(&Outcome::Reply(execute(front, call, ticket.origin)), &mut outcome);
                report(client, &conn, NodeRequest::Return { ticket: *ticket, outcome: &outcome }.encode()).await?;
            }
            // Their caches would become outdated without a word.
            Some((Delivery { content: Content::NodeLost(node), .. }, _)) => {
                front.clients().iter().filter(|client| client.has_tracker(node)).for_each(|client| client.disconnect());
            }
            Some(_) => {}
            None => conn.outbox().ready().await,
        }
    }
    Ok(())
}

async fn report(client: &Client, conn: &OpenConn, request: Bytes) -> Result<(), Stopped> {
    client.submit(vec![Request::to_nodes(request).of(conn.id(), Token(0), 0, clock::mono())]).await
}

fn execute(front: &FrontConfig, call: Call<'_>, origin: NodeId) -> Reply {
    let now = clock::mono();
    // The caller's node has checked the filters. A user can still be unknown here.
    let chosen = |caller, filters, kills| choose(front, now, caller, filters, kills).map_or(Vec::new(), |c| c.clients);
    let present = |id| front.client(id).filter(|client| !client.has_ended.load(std::sync::atomic::Ordering::Relaxed));
    Reply::Int(match call {
        Call::List { caller, filters } => {
            let lines =
                Vec::from_iter(chosen(caller, filters, false).iter().flat_map(|client| clients::line(client, now)));
            let fits = lines.len() <= MAX_CLIENT_LIST_BYTES;
            return if fits { Reply::Bulk(lines.into()) } else { Reply::Error(OpError::ReplyTooLarge) };
        }
        Call::Kill { caller, filters } => {
            let chosen = chosen(caller, filters, true);
            chosen.iter().for_each(|client| client.disconnect());
            chosen.len() as i64
        }
        Call::Unblock { client, with_error } => {
            present(client).is_some_and(|client| clients::end_wait(&client, with_error)).into()
        }
        Call::Pause { ms, only_writes } => {
            front.pause.begin(now.after(Duration::from_millis(ms)), only_writes);
            return Reply::Ok;
        }
        Call::Unpause => {
            front.pause.end();
            return Reply::Ok;
        }
        // That node has done it already, and may have done more since.
        Call::AddScript { .. } | Call::ForgetScripts if origin == front.node => return Reply::Ok,
        Call::AddScript { source } => {
            let sha = sha1(source);
            front.evaluated.lock().add_evaluated(sha, source);
            return Reply::Ok;
        }
        Call::ForgetScripts => {
            *front.evaluated.lock() = Default::default();
            return Reply::Ok;
        }
        Call::RunningFunction { resp3 } => {
            return front.running_functions.oldest(if resp3 { Proto::Resp3 } else { Proto::Resp2 }, now);
        }
        // The host answers these.
        Call::Cursor { .. } | Call::Quiesce { .. } => return Reply::Nil,
        Call::Find { client, user } => match present(client) {
            Some(target) if tracking::sees_keys_of(front, &target, user) => {
                target.add_tracker(origin);
                Call::PRESENT
            }
            Some(_) => Call::OTHER_USER,
            None => Call::ABSENT,
        },
        Call::Invalidate { client, keys } => {
            let Some(target) = present(client) else { return Reply::Int(Call::ABSENT) };
            let each =
                keys.iter().flat_map(|keys| keys.iter()).map(|key| Content::Invalidate(Bytes::copy_from_slice(key)));
            let contents = each.chain(keys.is_none().then_some(Content::InvalidateAll));
            if let Some(outbox) = target.outbox.get() {
                outbox.deliver_messages(contents.map(|content| Delivery { conn: target.conn, content }));
            }
            Call::PRESENT
        }
    })
}
