//! Imports a key that is too large for one command, element by element. Clients can see it half built.

use super::client::{Pipeline, Value};
use super::cluster::{Cluster, unless_temporary};
use super::input::shown;
use super::rdb::Key;
use super::{Done, now_ms};
use crema_core::WallTime;
use crema_core::operation::collections::pieces::as_commands;
use std::io::{self, ErrorKind};

const PIPELINE_BYTES: usize = 256 * 1024;

/// Returns whether it has written the key. Otherwise the key exists.
pub(super) fn restore(cluster: &mut Cluster, key: &Key, replaces: bool) -> Done<bool> {
    if !replaces && cluster.call(key.db, &[b"EXISTS", &key.name], |reply| Ok(reply == Value::Int(1)))? {
        return Ok(false);
    }
    // Not each piece can be repeated, so each attempt begins with an absent key.
    cluster.attempt(|client| {
        let mut send = |pipeline: Pipeline| {
            let replies = client.run(&[&pipeline])?;
            replies.iter().try_for_each(unless_temporary)?;
            replies.into_iter().try_for_each(|reply| reply.checked().map(drop))
        };
        let (mut pipeline, mut sent) = (Pipeline::default(), Ok(()));
        pipeline.select(key.db);
        pipeline.push(&[&b"DEL"[..], &key.name]);
        let length = as_commands(&key.name, &key.body, WallTime(now_ms()), &mut |words| {
            if sent.is_ok() {
                pipeline.push(words);
            }
            if pipeline.bytes.len() >= PIPELINE_BYTES {
                sent = send(std::mem::take(&mut pipeline));
            }
        });
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", shown(&key.name)));
        sent.and_then(|()| send(pipeline)).map_err(named)?;
        let (command, count) = length.ok_or_else(|| named(io::Error::new(ErrorKind::Unsupported, "it is damaged")))?;
        // A push of an earlier attempt may have arrived late.
        if command == "LLEN" && client.call(&[b"LLEN", &key.name])? != Value::Int(count as i64) {
            return Err(named(io::Error::other("the list has another length")));
        }
        Ok(())
    })?;
    let expire = |at: u64| cluster.call(key.db, &[b"PEXPIREAT", &key.name, at.to_string().as_bytes()], |_| Ok(()));
    key.expire_at.map_or(Ok(()), expire).map(|()| true)
}

/// The expiry of the key in the cluster, if it has as many elements. The cluster may be unable to return the whole value.
pub(super) fn expiry_if_same_length(cluster: &mut Cluster, key: &Key) -> Done<Option<i64>> {
    let Some((command, count)) = as_commands(&key.name, &key.body, WallTime(now_ms()), &mut |_| {}) else {
        return Ok(None);
    };
    let mut pipeline = Pipeline::default();
    pipeline.select(key.db);
    pipeline.push(&[command.as_bytes(), &key.name]);
    pipeline.push(&[&b"PEXPIRETIME"[..], &key.name]);
    Ok(match cluster.run(&pipeline)?[..] {
        [_, Value::Int(len), Value::Int(expiry)] if len == count as i64 => Some(expiry),
        _ => None,
    })
}
