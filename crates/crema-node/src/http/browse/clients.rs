//! `GET /v1/clients`.

use super::query::Query;
use crate::import::client::Client;
use crate::key_text::readable;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::io;

const MAX_CLIENTS: usize = 200;
const MAX_NAME_BYTES: usize = 128;

#[derive(Serialize, Deserialize)]
pub(crate) struct ClientsBody {
    /// Of all nodes, those whose line in CLIENT LIST has the text `contains`.
    total: usize,
    /// Those with most memory.
    clients: Vec<ClientRow>,
}

#[derive(Serialize, Deserialize)]
struct ClientRow {
    id: String,
    addr: String,
    node_addr: String,
    name: String,
    user: String,
    library: String,
    command: String,
    age_s: u64,
    idle_s: u64,
    bytes: u64,
}

fn field<'a>(line: &'a str, name: &str) -> &'a str {
    line.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

pub(super) fn list(client: &mut Client, query: &Query) -> io::Result<ClientsBody> {
    let (all, wanted) =
        (client.call(&[b"CLIENT", b"LIST"])?.text()?, query.get::<String>("contains")?.unwrap_or_default());
    let (all, number) =
        (String::from_utf8_lossy(&all), |line: &str, name| field(line, name).parse::<u64>().unwrap_or(0));
    let is_page = |line: &str| field(line, "cmd") == "client|list" && field(line, "addr").ends_with(":0");
    let mut lines = Vec::from_iter(all.lines().filter(|line| line.contains(&wanted) && !is_page(line)));
    lines.sort_by_cached_key(|line| Reverse(number(line, "tot-mem")));
    let row = |line: &&str| {
        let [id, addr, node_addr, name, user, library, command] =
            ["id", "addr", "laddr", "name", "user", "lib-name", "cmd"]
                .map(|name| readable(field(line, name).as_bytes(), MAX_NAME_BYTES));
        let [age_s, idle_s, bytes] = ["age", "idle", "tot-mem"].map(|name| number(line, name));
        ClientRow { id, addr, node_addr, name, user, library, command, age_s, idle_s, bytes }
    };
    Ok(ClientsBody { total: lines.len(), clients: lines.iter().take(MAX_CLIENTS).map(row).collect() })
}
