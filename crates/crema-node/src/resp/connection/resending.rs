//! Keeps clients from sending a pipeline twice.
//!
//! After some errors, libraries send commands again by themselves, although other commands of their pipeline may have
//! run on other shards. A server cannot see where a pipeline begins. So these errors get another code where that is a
//! risk.
//!
//! | Library | Sends its whole pipeline again after | Gets another code |
//! |---|---|---|
//! | go-redis, and unknown ones | such a first reply | if further commands follow |
//! | `RedisCluster` of redis-py | `CLUSTERDOWN` in any reply, from any node | also for each `CLUSTERDOWN` |
//! | those in [`CAREFUL`] | never, or only if that is safe | never |

use crate::resp::shared::{ClientInfo, ListenerKind};
use bytes::BytesMut;

const CLUSTERDOWN: &[u8] = b"-CLUSTERDOWN ";
const RESENT_AFTER: [&[u8]; 4] = [CLUSTERDOWN, b"-TRYAGAIN ", b"-LOADING ", b"-MASTERDOWN "];
/// Our own errors contain such words. A script can return any error, and it was executed.
const NO_EFFECT: [&[u8]; 2] = [b"not executed", b"changed nothing"];
const CODE: &[u8] = b"-NOTEXECUTED ";

const CAREFUL: [&str; 7] = ["ioredis", "node-redis", "rueidis", "valkey", "jedis", "Lettuce", "SE.Redis"];
const PYTHON: [&str; 2] = ["redis-py", "valkey-py"];

/// `out` has one error from `start` on. `is_followed`: the client may have sent further commands.
pub(crate) fn prevent(out: &mut BytesMut, start: usize, client: &ClientInfo, kind: ListenerKind, is_followed: bool) {
    let reply = &out[start..];
    let has = |words: &[u8]| reply.windows(words.len()).any(|part| part == words);
    if !RESENT_AFTER.iter().any(|code| reply.starts_with(code)) || !NO_EFFECT.into_iter().any(has) {
        return;
    }
    let spans_nodes = kind == ListenerKind::Cluster && reply.starts_with(CLUSTERDOWN) && client.uses_one_of(&PYTHON);
    if spans_nodes || is_followed && !client.uses_one_of(&CAREFUL) {
        let text = reply[1..].to_vec();
        out.truncate(start);
        out.extend_from_slice(CODE);
        out.extend_from_slice(&text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::outage;
    use crema_core::command::Format;
    use crema_core::resp::encode::Proto;
    use crema_core::resp::format;
    use crema_core::{MonoTime, OpError, Reply, ShardId};
    use crema_shard::client::request::{Request, Shape};
    use crema_shard::view::Outage;
    use crema_shard::{ClientResult, Ledger, Refusal};

    fn is_hidden(reply: &[u8], library: &str, kind: ListenerKind, is_followed: bool) -> bool {
        let addr = ([127, 0, 0, 1], 1).into();
        let client = ClientInfo::new((1, crema_shard::ConnId(1)), addr, addr, MonoTime(0), Ledger::new(0).open());
        client.set_library(true, library.as_bytes());
        let mut out = BytesMut::from(&[b"+OK\r\n", reply].concat()[..]);
        prevent(&mut out, 5, &client, kind, is_followed);
        assert!(out[5..] == *reply || out[5..] == [CODE, &reply[1..]].concat());
        out[5..] != *reply
    }

    #[test]
    fn all_our_refusals_get_another_code_and_the_errors_of_scripts_do_not() {
        let shard = ShardId(2);
        let refusals = [Refusal::NoLeader, Refusal::NoMajority, Refusal::Lost, Refusal::Busy].map(|of| of(shard));
        let refusals = refusals.into_iter().chain([Refusal::NotReady, Refusal::ShuttingDown]);
        let others = [ClientResult::Unknown, ClientResult::Reply(Reply::Error(OpError::TooManyWaiters))];
        for result in refusals.map(ClientResult::NotApplied).chain(others) {
            let (request, mut out) = (Request::to_nodes(bytes::Bytes::new()), BytesMut::new());
            let mut reply = request.replying("get", Proto::Resp2, Shape::One(Format::Plain)).reply;
            reply.complete(result, 0);
            reply.write(&mut out, usize::MAX);
            assert!(is_hidden(&out, "", ListenerKind::Proxy, true), "{out:?}");
        }
        for text in [format::MOVING, outage::error(Outage::Joining), outage::error(Outage::NoMajority)] {
            assert!(is_hidden(format!("-{text}\r\n").as_bytes(), "", ListenerKind::Proxy, true), "{text}");
        }
        for same in ["-TRYAGAIN says a script\r\n", "-BUSY not executed\r\n"] {
            assert!(!is_hidden(same.as_bytes(), "", ListenerKind::Proxy, true));
        }
    }

    #[test]
    fn the_library_decides_when_the_code_is_a_risk() {
        use ListenerKind::{Cluster, Proxy};
        for (library, kind, is_followed, wanted) in [
            ("go-redis(,go1.24)", Cluster, true, true),
            ("go-redis(,go1.24)", Cluster, false, false),
            ("redis-py(django_v5)", Cluster, false, true),
            ("redis-py", Proxy, false, false),
            ("ioredis", Cluster, true, false),
        ] {
            assert_eq!(is_hidden(b"-CLUSTERDOWN not executed\r\n", library, kind, is_followed), wanted, "{library}");
        }
    }
}
