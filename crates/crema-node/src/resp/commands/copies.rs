//! WAIT and WAITAOF. See "Counting copies" in `docs/design/requests.md`.

use crate::resp::client::context::fail;
use crate::resp::client::{ClientState, Context, Plan};
use crate::resp::shared::FrontConfig;
use bytes::BytesMut;
use crema_core::command::{Args, Format, Row, parse_i64};
use crema_core::resp::encode;
use crema_core::version::COPIES_VERSION;
use crema_shard::client::request::{Request, Shape};
use crema_shard::message::AwaitCopies;
use crema_shard::{NodeRequest, RoutingView, ShardRoute, Standing};

struct Arguments {
    /// WAITAOF has one more argument.
    on_disk: bool,
    wanted: u32,
    timeout_ms: u64,
}

fn parse(front: &FrontConfig, args: Args<'_>) -> Result<Arguments, &'static str> {
    let (number, on_disk) = (|i| parse_i64(args.get(i)), args.len() > 3);
    let first = number(1).ok_or("value is not an integer or out of range")?;
    let wanted = match on_disk {
        true if !matches!(first, 0 | 1) => return Err("value is out of range, value must between 0 and 1"),
        true => number(2).filter(|others| *others >= 0).ok_or("value is out of range, must be positive")?,
        false => first,
    };
    let timeout = number(args.len() - 1).ok_or("timeout is not an integer or out of range")?;
    let timeout_ms = u64::try_from(timeout).map_err(|_| "timeout is negative")?;
    if on_disk && first == 1 && !front.durable {
        return Err("WAITAOF cannot be used when numlocal is set but appendonly is disabled.");
    }
    Ok(Arguments { on_disk, wanted: wanted.clamp(0, u32::MAX.into()) as u32, timeout_ms })
}

/// For a command that cannot wait, as in a transaction or a script. It counts only the copies that each write needs.
pub(crate) fn reply_now(
    front: &FrontConfig,
    view: &RoutingView,
    args: Args<'_>,
    out: &mut BytesMut,
) -> Result<(), &'static str> {
    let on_disk = parse(front, args)?.on_disk;
    if on_disk {
        encode::array(out, 2);
        encode::int(out, front.durable.into());
    }
    encode::int(out, if on_disk && !front.durable { 0 } else { others_in_majority(view) as i64 });
    Ok(())
}

/// The fewest running replicas that the leader of any shard needs beside itself.
fn others_in_majority(view: &RoutingView) -> usize {
    let of_shard = |shard: &ShardRoute| {
        let voters = || shard.replicas.iter().filter(|(.., is)| !matches!(is, Standing::Learner | Standing::Incoming));
        let running = voters().filter(|(node, ..)| view.nodes.get(node).is_some_and(|node| node.live)).count();
        (voters().count() / 2).min(running.saturating_sub(1))
    };
    view.shards.iter().map(of_shard).min().unwrap_or(0)
}

/// Outside of a transaction. `None` if the command cannot wait.
pub(crate) fn plan(
    ctx: &Context<'_>,
    state: &mut ClientState,
    row: &'static Row,
    args: Args<'_>,
    out: &mut BytesMut,
) -> Option<Plan> {
    let arguments = match parse(ctx.front, args) {
        Ok(arguments) => arguments,
        Err(text) => return Some(fail(text.as_bytes(), out)),
    };
    if ctx.view.cluster_version < COPIES_VERSION || arguments.on_disk && !ctx.front.durable {
        return None;
    }
    if ctx.sequencer.open() > 0 {
        return Some(Plan::Barrier);
    }
    let Arguments { on_disk, wanted, timeout_ms } = arguments;
    let (shards, most) = state.written.unconfirmed(if on_disk { u32::MAX } else { wanted }, ctx.view.epoch);
    let copies = AwaitCopies { shards, epoch: ctx.view.epoch, wanted, most, on_disk, timeout_ms };
    let mut request = Request::to_nodes(NodeRequest::AwaitCopies(copies).encode());
    request.load.awaits_copies = true;
    Some(Plan::Send(request.replying(row.name, state.proto, Shape::One(Format::Plain))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::testing::three_shards;

    #[test]
    fn a_command_that_cannot_wait_counts_no_learner() {
        let mut view = three_shards();
        assert_eq!((others_in_majority(&view), others_in_majority(&RoutingView::default())), (1, 0));
        view.shards[0].replicas[1..].iter_mut().for_each(|(.., standing)| *standing = Standing::Learner);
        assert_eq!(others_in_majority(&view), 0);
    }
}
