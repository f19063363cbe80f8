//! The routes of the HTTP API, with the fields of their requests and responses.

use super::fields::{accepted, returned};
use super::pin::pin;
use crate::http::auth::{Auth, LoginBody};
use crate::http::bodies::*;
use crate::http::browse::{clients, keys, value};
use crate::http::handlers::router;
use crate::http::log_level::{LOG_LEVEL, LogBody, LogLevel, LogRequestBody};
use crate::http::reshape::*;
use crate::http::server::tests::{fake, request, serve};
use crate::observe::overview::{Overview, Point};
use crate::testing::pace_clock;
use std::collections::BTreeSet;
use std::sync::Arc;

#[tokio::test(start_paused = true)]
async fn routes_and_their_fields_only_grow() {
    pace_clock();
    LOG_LEVEL.get_or_init(|| Arc::new(FixedLevel));
    let mut node = fake();
    (node.view.cluster_version, node.view.common_version) = (1, 1);
    node.view.nodes.values_mut().for_each(|route| route.addrs.version = 1);
    let (_server, addr) = serve(node).await;
    let mut lines = Vec::new();
    for path in paths() {
        for route in ["GET", "POST", "PUT", "PATCH", "DELETE"].map(|method| format!("{method} {path}")) {
            if request(addr, &route, "").await.0 == 405 {
                continue;
            }
            let (fields, examples) = requests(&route);
            lines.extend(fields.iter().map(|field| format!("{route} request{field}")));
            for example in examples {
                let (status, body) = request(addr, &route, example).await;
                lines.push(format!("{} returns {status}", format!("{route} {example}").trim_end()));
                lines.extend(response(&route, status, &body).iter().map(|field| format!("{route} {status}{field}")));
            }
        }
    }
    // They need a real node.
    let of_page = [
        ("keys", accepted::<keys::KeysBody>()),
        ("keys/prefixes", accepted::<keys::PrefixesBody>()),
        ("keys/value", accepted::<value::ValueBody>()),
        ("clients", accepted::<clients::ClientsBody>()),
    ];
    lines.extend(
        of_page.iter().flat_map(|(path, fields)| fields.iter().map(move |field| format!("GET /v1/{path} 200{field}"))),
    );
    pin("routes", lines).unwrap();
}

/// axum shows the paths of a router only in its debug output.
fn paths() -> BTreeSet<String> {
    let text = format!("{:?}", router(Arc::new(fake()), Auth::default()));
    text.split('"').filter(|path| path.starts_with('/') && !path.contains("__private")).map(str::to_owned).collect()
}

/// The fields of a request, and bodies to send. The shortest bodies show that no further field is required.
fn requests(route: &str) -> (Vec<String>, &'static [&'static str]) {
    match route {
        "POST /v1/log" => (accepted::<LogRequestBody>(), &[r#"{"level":"info"}"#]),
        "POST /v1/login" => (accepted::<LoginBody>(), &[r#"{"password":"a"}"#]),
        "POST /v1/recover" => {
            (accepted::<RecoverRequestBody>(), &["{}", r#"{"stopped":[2]}"#, r#"{"accept_data_loss":true}"#])
        }
        "POST /v1/redis" => (Vec::new(), &[""]),
        "POST /v1/shards/split" => (accepted::<SplitRequestBody>(), &[r#"{"shard":0}"#, r#"{"shard":0,"at":0}"#]),
        "POST /v1/shards/merge" => (accepted::<MergeRequestBody>(), &[r#"{"shards":[0,1]}"#]),
        "POST /v1/shards/count" => (accepted::<CountRequestBody>(), &[r#"{"count":3}"#, r#"{"auto":true}"#]),
        "POST /v1/upgrade" => (accepted::<FinalizeBody>(), &["{}"]),
        "POST /v1/voters" => (
            accepted::<ChangeBody>(),
            &[
                r#"{"nodes":[2],"approved":true}"#,
                r#"{"node_id":2,"approved":true}"#,
                r#"{"nodes":[1],"approved":false}"#,
            ],
        ),
        _ if route.starts_with("GET ") => (Vec::new(), &[""]),
        _ => panic!("{route} is new: add its request here"),
    }
}

fn response(route: &str, status: u16, body: &str) -> Vec<String> {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Refusal {
        reason: String,
    }
    let body = body.lines().find_map(|line| line.strip_prefix("data: ")).unwrap_or(body);
    match route {
        _ if !body.starts_with(['{', '[']) => Vec::new(),
        _ if status >= 400 => returned::<Refusal>(body),
        "GET /v1/history" => returned::<Vec<Point>>(body),
        "GET /v1/live" | "GET /v1/overview" => returned::<Overview>(body),
        "GET /v1/log" | "POST /v1/log" => returned::<LogBody>(body),
        "GET /v1/members" => returned::<Vec<MemberBody>>(body),
        "GET /v1/moves" => returned::<MovesBody>(body),
        "GET /v1/shards" => returned::<Vec<ShardBody>>(body),
        "GET /v1/status" => returned::<StatusBody>(body),
        "GET /v1/upgrade" | "POST /v1/upgrade" => returned::<UpgradeBody>(body),
        "GET /v1/voters" => returned::<Vec<VoterBody>>(body),
        "POST /v1/shards/split" => returned::<SplitBody>(body),
        "POST /v1/shards/merge" => returned::<MergeBody>(body),
        "POST /v1/shards/count" => returned::<CountBody>(body),
        "POST /v1/recover" => returned::<RecoverBody>(body),
        "POST /v1/voters" => returned::<ChangeBody>(body),
        _ => panic!("{route} is new: add the type of its response here"),
    }
}

/// A real log would print the lines of all tests in this process.
struct FixedLevel;

impl LogLevel for FixedLevel {
    fn get(&self) -> String {
        "info".to_owned()
    }

    fn set(&self, _: &str, _: &dyn Fn(&str)) -> Result<(), String> {
        Ok(())
    }
}
