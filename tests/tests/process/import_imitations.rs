//! `crema import` from imitations of the servers that tests cannot install: managed services, and Redis 8.10.

use super::import::{import, spawn_import};
use super::{client, dialogue};
use crema_tests::process::{Cluster, Keeps, turn};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

/// Starts a server, and returns its address. `answer` gets the words of a command, in one line. Without an answer, the
/// command is refused.
fn imitate(answer: impl Fn(&str) -> Option<Vec<u8>> + Send + Sync + 'static) -> String {
    let (listener, answer) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(answer));
    let source = format!("redis://{}", listener.local_addr().unwrap());
    let serve = move |socket: TcpStream| {
        // The import sends a source no word with a line end.
        let mut lines = BufReader::new(&socket).lines().map_while(Result::ok);
        while let Some(head) = lines.next() {
            let words = lines.by_ref().take(2 * head[1..].parse::<usize>().unwrap()).skip(1).step_by(2);
            let reply = answer(&Vec::from_iter(words).join(" "));
            if (&socket).write_all(&reply.unwrap_or(b"-ERR Command is not available\r\n".to_vec())).is_err() {
                return;
            }
        }
    };
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(socket));
        }
    });
    source
}

fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

/// With RDB version 15, and without a checksum.
fn payload(body: &[u8]) -> Vec<u8> {
    [body, &[15, 0], &[0; 8]].concat()
}

/// The answers for a scan of one key, `k`.
fn answer_of_scan(command: &str, version: &str, body: &[u8]) -> Option<Vec<u8>> {
    Some(match command {
        "INFO server" | "INFO keyspace" => bulk(format!("redis_version:{version}\r\ndb0:keys=1\r\n").as_bytes()),
        "SCAN 0 COUNT 500" => b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\nk\r\n".to_vec(),
        "PTTL k" => b":-1\r\n".to_vec(),
        "DUMP k" => bulk(&payload(body)),
        _ => return None,
    })
}

#[test]
fn each_refusal_of_function_dump_is_a_warning_unless_the_server_is_too_old_for_functions() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[]).unwrap();
    let service = |version: &'static str, refusal: &'static str| {
        imitate(move |command| match command {
            "FUNCTION DUMP" => Some(format!("{refusal}\r\n").into_bytes()),
            _ => answer_of_scan(command, version, b"\0\x01v"),
        })
    };
    for (version, refusal, why) in [
        ("6.2.6", "-ERR Command is not available: 'FUNCTION'", "ERR Command is not available"),
        ("8.10.0", "-ERR unknown command 'FUNCTION'", "ERR unknown command"),
        ("8.10.0", "$-1", "a reply is no string"),
        ("8.10.0", "+OK", "the reply of FUNCTION DUMP is damaged"),
    ] {
        import(&cluster, &[&service(version, refusal), "--flush"], 0, &format!("are left out, if it has any ({why}"));
        dialogue(&mut client(&cluster, 1), "GET k -> v");
    }
    let mut old = spawn_import(&cluster, &[&service("6.2.6", "-ERR unknown command `FUNCTION`")]);
    assert!(old.wait(super::REPLY).unwrap().success() && !old.stdout().contains("warning"), "{}", old.stdout());
}
