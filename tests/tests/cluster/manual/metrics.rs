//! Checks the metrics that the manual, the dashboard and the alerts name.

use crema_tests::process::expectations::client;
use crema_tests::process::ports::Use;
use crema_tests::process::{Cluster, Failure, Keeps, eventually, http, turn};
use crema_tests::skip::skip;
use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

const MONITORING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/monitoring");

#[test]
fn dashboard_alerts_and_documents_name_only_metrics_that_exist() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Disk, 1, 2, &[]).unwrap();
    client(&cluster, 1).words(&["EVAL", "redis.call(\"mget\", 'a', 'b')\n", "0"]).unwrap();
    let page = eventually("the metrics of the script", Duration::from_secs(30), || {
        let page = http::get(cluster.addr(1, Use::Http), "/metrics")?.1;
        let is_whole = ["crema_wide_script_calls_total{", "\ncrema_keys "].iter().all(|metric| page.contains(metric));
        if is_whole { Ok(page) } else { Err(Failure::new(page)) }
    })
    .unwrap();
    let words = |text: &str| -> BTreeSet<String> {
        let all = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        all.filter(|word| word.starts_with("crema_") && *word != "crema_node").map(str::to_owned).collect()
    };
    let (existing, mut named) = (words(&page), 0);
    let folders =
        ["", "/../../docs/troubleshooting"].map(|rest| std::fs::read_dir(format!("{MONITORING}{rest}")).unwrap());
    let files = folders.into_iter().flatten().map(|entry| entry.unwrap().path());
    for file in files.chain([format!("{MONITORING}/../../docs/observing.md").into()]) {
        let text = std::fs::read_to_string(&file).unwrap();
        for name in words(&text) {
            let fits = |metric: &String| *metric == name || name.ends_with('_') && metric.starts_with(&name);
            let lacks_source = name.starts_with("crema_process_") && !crema_tests::process::has_proc();
            assert!(lacks_source || existing.iter().any(fits), "{name} in {}", file.display());
            named += 1;
        }
        for (kind, _) in text.split("kind=\"").skip(1).filter_map(|rest| rest.split_once('"')) {
            assert!(page.contains(&format!("kind=\"{kind}\"")), "{kind} in {}", file.display());
        }
    }
    assert!(named > 50, "only {named} names were found");

    let saved = cluster.scratch().path().join("metrics");
    std::fs::write(&saved, page).unwrap();
    for check in ["check metrics", "check rules alerts.yaml", "test rules alerts_test.yaml"] {
        let page = std::fs::File::open(&saved).unwrap();
        match Command::new("promtool").args(check.split(' ')).current_dir(MONITORING).stdin(page).output() {
            Ok(output) => assert!(output.status.success(), "promtool {check}: {output:?}"),
            Err(reason) => skip(&format!("promtool {check}"), reason),
        }
    }
}
