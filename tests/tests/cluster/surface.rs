//! Pins what a running node offers: metrics, Redis commands and the output of `--json`.

use super::{SHARDS, client, expect};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Failure, Keeps, cluster, eventually, has_proc, http, turn};
use crema_tests::surface::pin::{file, pin};
use serde_json::Value as Json;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);

#[test]
fn metrics_redis_commands_and_json_output_only_grow() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Disk, 1, SHARDS, &[]).unwrap();
    let results = [
        pin("redis", redis(&mut client(&cluster, 1))),
        pin("metrics", metrics(&cluster)),
        pin("json-output", json_output(&cluster)),
    ];
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

fn metrics(cluster: &Cluster) -> Vec<String> {
    // A node leaves out the metrics of its driver if that answers late.
    let page = containing("\ncrema_keys ", || http::get(cluster.addr(1, Use::Http), "/metrics").unwrap().1);
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let mut lines: Vec<String> = types.map(|line| line.replace(' ', ": ")).collect();
    if cfg!(target_os = "linux") && !has_proc() {
        lines.extend(
            ["open_fds", "resident_memory_bytes", "threads"].map(|name| format!("crema_process_{name}: gauge")),
        );
    }
    for (name, rest) in page.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('{')) {
        let labels = rest.split_once('}').expect("labels end").0.split(',');
        let labels = labels.map(|label| if label.starts_with("version=") { "version" } else { label });
        lines.extend(labels.map(|label| format!("{name}: label {label}")));
    }
    lines
}

fn redis(client: &mut Client) -> Vec<String> {
    // INFO lists only databases, commands and errors that have occurred.
    expect(client, "SET a 1", Value::ok());
    assert!(matches!(client.call("SELECT a").unwrap(), Value::Error(_)));
    let mut call = |command| client.call(command).expect(command);
    let mut lines = Vec::new();
    let mut section = "";
    let info = containing("cmdstat_", || text(&call("INFO ALL")));
    for line in info.lines() {
        section = line.strip_prefix("# ").unwrap_or(section);
        let Some((name, value)) = line.split_once(':') else { continue };
        let name = name.split_once("stat_").map_or(name.to_owned(), |(kind, _)| format!("{kind}stat_*"));
        let name = if section == "Latencystats" { "latency_percentiles_usec_*".to_owned() } else { name };
        lines.push(format!("INFO {section}: {name}"));
        lines.extend(keys(value, ',', '=').map(|key| format!("INFO {section}: {name} {key}")));
    }
    for command in items(&call("COMMAND")) {
        let rows = items(&items(command)[9]).iter().chain([command]);
        lines.extend(rows.map(|row| format!("COMMAND: {}", text(&items(row)[0]))));
    }
    for command in ["CONFIG GET *", "HELLO"] {
        lines.extend(items(&call(command)).iter().step_by(2).map(|name| format!("{command}: {}", text(name))));
    }
    for (command, separator, sign) in [("CLIENT INFO", ' ', '='), ("CLUSTER INFO", '\n', ':')] {
        lines.extend(keys(&text(&call(command)), separator, sign).map(|key| format!("{command}: {key}")));
    }
    lines
}

fn containing(wanted: &str, mut read: impl FnMut() -> String) -> String {
    let complete = || Some(read()).filter(|text| text.contains(wanted)).ok_or_else(|| Failure::new("it is missing"));
    eventually(wanted, SOON, complete).unwrap()
}

fn keys(pairs: &str, separator: char, sign: char) -> impl Iterator<Item = &str> {
    pairs.split(separator).filter_map(move |pair| Some(pair.split_once(sign)?.0))
}

fn items(reply: &Value) -> &[Value] {
    let Value::Array(items) = reply else { panic!("{reply:?} is not an array") };
    items
}

fn text(reply: &Value) -> String {
    let Value::Bulk(bytes) = reply else { panic!("{reply:?} is not a string") };
    String::from_utf8_lossy(bytes).into_owned()
}

fn json_output(cluster: &Cluster) -> Vec<String> {
    let flags = std::fs::read_to_string(file("flags")).unwrap();
    let commands =
        flags.lines().filter_map(|line| line.strip_prefix("crema ")?.strip_suffix(" --json: without a value"));
    let mut lines = Vec::new();
    for command in commands.chain(["shards --moves"]) {
        // The other commands print the response of a route. `routes.txt` has its inner fields, which are not always there.
        let (arguments, depth) = match command {
            "where" => ("KEY", usize::MAX),
            "shards merge" => ("1 2", 1),
            "shards set-count" => ("auto", 1),
            "shards split" => ("0", 1),
            "doctor" => ("", usize::MAX),
            _ => ("", 1),
        };
        let args = format!("{command} {arguments} --json --http-addr {}", cluster.addr(1, Use::Http));
        let args: Vec<String> = args.split_whitespace().map(str::to_owned).collect();
        // A node on a busy machine can refuse its overview for a moment.
        let json = eventually(command, SOON, || {
            let (_, out, err) = cluster::run(command, cluster.scratch(), &args)?;
            serde_json::from_str(&out).map_err(|e| Failure::new(format!("{e}: {out}{err}")))
        });
        fields(&format!("crema {command}: "), &json.unwrap(), depth, &mut lines);
    }
    lines
}

fn fields(path: &str, json: &Json, depth: usize, lines: &mut Vec<String>) {
    match json {
        Json::Array(items) => items.iter().for_each(|item| fields(&format!("{path}[]"), item, depth, lines)),
        Json::Object(object) if depth > 0 => {
            for (name, value) in object {
                let path = format!("{path}.{name}");
                fields(&path, value, depth - 1, lines);
                lines.push(path);
            }
        }
        _ => {}
    }
}
