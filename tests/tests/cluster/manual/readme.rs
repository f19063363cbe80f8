//! Checks the commands and outputs in the README.

use crate::{REPLY, ready_dev};
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Scratch, turn};

const README: &str = include_str!("../../../../README.md");

/// Formats a reply like `redis-cli`.
fn printed(reply: &Value) -> String {
    match reply {
        Value::Simple(text) => text.clone(),
        Value::Error(text) => format!("(error) {text}"),
        Value::Int(n) => format!("(integer) {n}"),
        Value::Bulk(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
        Value::Nil => "(nil)".to_owned(),
        Value::Array(items) => {
            let lines = items.iter().enumerate().map(|(i, item)| format!("{}) {}", i + 1, printed(item)));
            lines.collect::<Vec<_>>().join("\n")
        }
    }
}

#[test]
fn commands_in_the_readme_return_what_it_shows() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let block = ports::reserve().unwrap();
    let _dev = ready_dev(&scratch, &block, &[]);
    let mut commands = 0;
    let sessions = README.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    for step in sessions.flat_map(|session| session.split("$ ").skip(1)) {
        let (line, shown) = step.split_once('\n').expect("a command, then its output");
        let line = line.split(" #").next().unwrap_or_default().trim();
        let (program, rest) = line.split_once("-p ").expect("redis-cli -p PORT COMMAND");
        let (port, command) = rest.split_once(' ').expect("a port and a command");
        assert!(program.starts_with("redis-cli"), "{line}");
        let port: u16 = port.parse().expect("a port");
        let (purpose, first) = if port < 7379 { (Use::Redis, 6379) } else { (Use::RedisCluster, 7379) };
        let ask = |addr| Client::connect(addr, REPLY).and_then(|mut client| client.call(command)).expect(line);
        let reply = match ask(block.addr(u64::from(port - first) + 1, purpose)) {
            // `redis-cli -c` follows the redirect.
            Value::Error(text) if program.contains("-c") && text.starts_with("MOVED ") => {
                ask(text.rsplit(' ').next().and_then(|addr| addr.parse().ok()).expect("an address"))
            }
            reply => reply,
        };
        assert_eq!(printed(&reply), shown.trim_end(), "{line}");
        commands += 1;
    }
    assert!(commands >= 6, "only {commands} are found");
}
