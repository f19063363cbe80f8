//! The commands for operators, and the delay of logins.

use super::*;
use crate::resp::client::Plan;
use crate::resp::testing::Planner;
use tokio::io::{AsyncBufReadExt, BufReader};

#[tokio::test(start_paused = true)]
async fn the_slow_log_has_names_and_keys_but_no_secrets() {
    pace_clock();
    let rig = leased(|_| Verdict::Execute).await;
    rig.says(&lines(&["CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 6"])).await;
    rig.says(&lines(&["AUTH default secret", "MULTI", "INCR t", "EXEC", "SET a secret", "MSET b 1 c 2"])).await;
    rig.says(&lines(&["GET a", "GET b", "CONFIG SET slowlog-log-slower-than -1"])).await;
    let commands: Vec<_> = rig.front.slow_commands().into_iter().map(|slow| slow.command).collect();
    assert_eq!(commands, ["GET b", "GET a", "MSET b", "SET a", "EXEC t", "AUTH"]);
    assert_eq!(rig.front.stats.slow.load(Ordering::Relaxed), 7);
    let log = rig.says(&lines(&["SLOWLOG GET -1"])).await;
    assert!(log.starts_with("*6\r\n*6\r\n:6\r\n") && !log.contains("secret"), "{log}");
    assert!(log.contains("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$22\r\n... (1 more arguments)\r\n"), "{log}");
    assert_eq!(rig.says(&lines(&["SLOWLOG LEN", "SLOWLOG RESET", "SLOWLOG GET"])).await, ":6\r\n+OK\r\n*0\r\n");
}

#[tokio::test(start_paused = true)]
async fn each_command_counts_once_in_its_family_also_after_a_reset() {
    pace_clock();
    let rig = leased(|_| Verdict::Execute).await;
    rig.says(&lines(&["GET a", "GET a", "SET a 1", "GET a", "SET b 1", "PING"]).repeat(50)).await;
    let histogram = lines(&["LATENCY HISTOGRAM set"]);
    assert!(rig.says(&histogram).await.starts_with("*2\r\n$3\r\nset\r\n*4\r\n$5\r\ncalls\r\n:100\r\n"));
    rig.front.stats.reset();
    assert_eq!(rig.says(&histogram).await, "*0\r\n");
    let counts: Vec<_> = rig.front.stats.latency().iter().map(|(_, latency)| latency.count()).collect();
    assert_eq!(counts, [150, 100, 0, 0, 0, 52]);
    assert!(rig.says(&lines(&["HOTKEYS 1"])).await.starts_with("*1\r\n*8\r\n$3\r\nkey\r\n$1\r\na\r\n"));
}

#[tokio::test(start_paused = true)]
async fn a_monitor_gets_commands_without_passwords_until_reset() {
    pace_clock();
    let rig = proxy().await;
    let mut monitor = BufReader::new(rig.connect().await);
    say(monitor.get_mut(), b"MONITOR\r\n", "+OK\r\n").await;
    rig.says(&lines(&["AUTH pw", "CONFIG SET requirepass pw", "HELLO 3 AUTH default pw", "SET a \"'\r\n"])).await;
    let hello = r#""HELLO" "3" "(redacted)" "(redacted)" "(redacted)""#;
    for wanted in [r#""AUTH" "(redacted)""#, hello, r#""SET" "a" "\"'\r\n""#] {
        let mut line = String::new();
        in_time(monitor.read_line(&mut line)).await.unwrap();
        assert_eq!(line.trim_end().split_once("] ").unwrap().1, wanted);
    }
    say(monitor.get_mut(), b"RESET\r\n", "+RESET\r\n").await;
    rig.pings().await;
    say(monitor.get_mut(), b"PING\r\n", "+PONG\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_monitor_that_does_not_read_is_disconnected() {
    pace_clock();
    let rig = proxy().await;
    let mut monitor = rig.connect().await;
    say(&mut monitor, b"MONITOR\r\n", "+OK\r\n").await;
    let commands = lines(&[&format!("PING{}", format!(" {}", "\0".repeat(256)).repeat(60))]).repeat(20);
    in_time(async {
        while rig.says(&lines(&["CLIENT LIST"])).await.contains("flags=O") {
            rig.says(&commands).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn changes_are_logged_and_only_flushall_has_no_limit() {
    pace_clock();
    let rig = proxy().await;
    let logged = async |commands: &[&str]| -> Vec<String> {
        rig.says(&lines(commands)).await;
        rig.front.telemetry.take_events().iter().map(|e| e.text.split_once(" sent ").unwrap().1.to_owned()).collect()
    };
    assert!(logged(&["CONFIG SET requirepass pw", "SELECT 1", "MULTI", "FLUSHDB", "DISCARD"]).await.is_empty());
    assert_eq!(
        logged(&["MULTI", "SELECT 1", "FLUSHDB", "CONFIG SET requirepass pw", "CONFIG SET maxclients 9", "EXEC"]).await,
        ["FLUSHDB for database 1 to node 1.", "CONFIG SET maxclients 9 to node 1."]
    );
    for before in 1..15 {
        assert_eq!(logged(&["FLUSHDB"]).await.len(), usize::from(before < 10));
        assert_eq!(logged(&["FLUSHALL"; 3]).await.len(), 1, "equal lines give one event");
    }
}

#[test]
fn after_wrong_passwords_only_the_right_one_is_answered_at_once() {
    let mut p = Planner::proxy().with_password("secret");
    (0..4).for_each(|i| assert!(p.local(&format!("auth {i}")).starts_with("-WRONGPASS")));
    for line in ["auth 5", "hello 3 auth default 6"] {
        assert!(matches!(p.plan(line), (Plan::Paused, reply) if reply.is_empty()), "{line}");
    }
    assert!(!p.state.authenticated);
    assert_eq!(p.local("auth secret"), "+OK\r\n");
}

#[test]
fn latency_shows_long_delays_until_their_reset() {
    let mut p = Planner::proxy();
    p.front.telemetry.record_delay("disk-sync", Duration::from_secs(7));
    assert!(p.local("latency latest").ends_with(":7000\r\n:7000\r\n"));
    assert!(p.local("latency history disk-sync").ends_with(":7000\r\n"));
    assert!(p.local("latency doctor").contains("Writes wait for the disk"));
    let replies = ["latency reset pause", "latency reset", "latency latest"].map(|line| p.local(line));
    assert_eq!(replies, [":0\r\n", ":1\r\n", "*0\r\n"]);
}

#[test]
fn memory_doctor_reports_only_what_is_wrong() {
    let mut p = Planner::proxy();
    assert!(p.local("memory doctor").contains("no memory limit"));
    p.front.memory.max_memory = 400 * MB;
    assert!(p.local("memory doctor").contains("No problem"));
    p.front.stats.data.bytes.store(285 * MB, Ordering::Relaxed);
    assert!(p.local("memory doctor").contains("Data fills 95 %"));
}
