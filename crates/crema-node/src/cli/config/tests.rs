use super::*;
use clap::Parser;

mod forms;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    start: StartArgs,
}

/// Without the environment, which all tests of this process share.
fn config(flags: &[&str]) -> Config {
    let cli = Cli::try_parse_from(std::iter::once(&"crema").chain(flags)).expect("flags parse");
    Config::from_layer(cli.start.settings.with_fallback(ConfigLayer::default_values())).expect("complete")
}

fn resolve_error(flags: &[&str]) -> String {
    config(flags).resolve().expect_err("must be refused").0
}

const THREE: [&str; 6] = ["--node-id", "1", "--initial-members", "1,2,3", "--seeds", "127.0.0.1:8001,b:8001"];

#[test]
fn a_file_that_can_be_read_only_once_is_refused() {
    let error = read_file(Path::new("/dev/null")).expect_err("it is no regular file").0;
    assert!(error.contains("not a regular file"), "{error}");
}

#[test]
fn the_committed_sample_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crema.sample.toml");
    let committed = std::fs::read_to_string(&path).expect("the sample is committed");
    if std::env::var_os("CREMA_UPDATE_SAMPLE").is_some() {
        std::fs::write(&path, sample()).expect("writable");
        return;
    }
    assert!(committed == sample(), "run this test with CREMA_UPDATE_SAMPLE=1 to write the sample again");
}

#[test]
fn the_sample_with_every_key_uncommented_loads_and_equals_the_defaults() {
    let mut text = String::new();
    for line in sample().lines() {
        let key_line = line.strip_prefix('#').filter(|rest| rest.contains('=') && !rest.starts_with(' '));
        match key_line {
            Some(key) if key.trim_end().ends_with('=') && key.starts_with("node_id") => text.push_str("node_id = 1\n"),
            Some(key) if key.trim_end().ends_with('=') => assert!(
                [
                    "advertise_host",
                    "auto_shards",
                    "node_host",
                    "max_memory",
                    "min_replicas_to_write",
                    "data_dir",
                    "state_dir",
                    "backup_dir",
                    "restore_from",
                    "otlp_addr",
                    "copy_of",
                    "tls_auth_clients",
                    "sentinel_addr",
                    "unix_socket"
                ]
                .iter()
                .any(|k| key.starts_with(k))
                    || key.trim_end_matches([' ', '=']).ends_with("_file"),
                "only these are optional: {key}"
            ),
            Some(key) => {
                text.push_str(key);
                text.push('\n');
            }
            None => {}
        }
    }
    let layer: ConfigLayer = toml::from_str(&text).expect("the sample's keys and values are valid");
    let from_sample = Config::from_layer(layer).expect("complete without defaults");
    let defaults = config(&["--node-id", "1"]);
    assert_eq!(format!("{from_sample:?}"), format!("{defaults:?}"));
    defaults.resolve().expect("the defaults are usable");
}

#[test]
fn flags_override_the_file_and_unknown_keys_are_refused() {
    let dir = tempdir("layers");
    let file = dir.join("c.toml");
    std::fs::write(&file, "node_id = 7\nshards = 4\nmax_log_bytes = \"1gb\"\nmetadata = { zone = \"a\" }\n").unwrap();
    let layer = read_file(&file).unwrap();
    let cli = Cli::try_parse_from(["crema", "--shards", "8"]).unwrap();
    let merged = cli.start.settings.with_fallback(layer).with_fallback(ConfigLayer::default_values());
    let config = Config::from_layer(merged).unwrap();
    assert_eq!((config.node_id, config.shards, config.max_log_bytes), (7, 8, ByteSize(1 << 30)));
    assert_eq!(config.metadata["zone"], "a");

    std::fs::write(&file, "node_id = 7\nmin_memory = \"1gb\"\n").unwrap();
    let error = read_file(&file).unwrap_err().0;
    assert!(error.contains("min_memory") && error.contains("c.toml"), "{error}");
    std::fs::write(&file, vec![b'#'; MAX_CONFIG_FILE_BYTES as usize + 1]).unwrap();
    assert!(read_file(&file).unwrap_err().0.contains("longer than"));
    assert!(read_file(&dir.join("absent.toml")).unwrap_err().0.contains("cannot be opened"));
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn the_node_id_comes_from_the_setting_or_from_the_host_name() {
    let node_id = |flags: &[&str], hostname: &str| {
        let cli = Cli::try_parse_from(std::iter::once(&"crema").chain(flags)).expect("flags parse");
        let mut layer = cli.start.settings.with_fallback(ConfigLayer::default_values());
        set_node_id(&mut layer, hostname).map(|()| layer.node_id.expect("set"))
    };
    let host = ["--node-id-from-hostname"];
    assert_eq!(node_id(&host, "crema-0"), Ok(1));
    assert_eq!(node_id(&host, "my-cache-11"), Ok(12));
    assert_eq!(node_id(&host, "crema-3.crema-headless.default.svc.cluster.local"), Ok(4));
    for name in ["", "crema", "-", "crema-", "3", "crema3", "5f2a9c1b7d04", "crema-+1", "crema-1a", "crema.svc-1"] {
        let error = node_id(&host, name).unwrap_err().0;
        assert!(error.contains("node_id_from_hostname") && error.contains(&format!("{name:?}")), "{error}");
    }
    assert!(node_id(&host, "crema-18446744073709551615").is_err(), "the id would overflow");
    let both = ["--node-id", "1", "--node-id-from-hostname"];
    assert!(node_id(&both, "crema-0").unwrap_err().0.contains("only one"));
    assert_eq!(node_id(&["--node-id", "7", "--node-id-from-hostname=false"], "crema-0"), Ok(7));
    assert_eq!(node_id(&[], "crema-3"), Ok(1), "the host name is not the default");
    for flags in [["--seeds", "a:1"], ["--initial-members", "1,2"]] {
        assert!(node_id(&flags, "crema-0").unwrap_err().0.contains("node_id is required"));
    }
}

#[test]
fn a_three_node_member_resolves() {
    let settings = config(&THREE).resolve().unwrap();
    assert_eq!(settings.node.initial_members, [NodeId(1), NodeId(2), NodeId(3)]);
    assert!(settings.warnings.is_empty());
    assert_eq!(settings.node.bind.redis, Some("127.0.0.1:6379".parse().unwrap()));
}

#[test]
fn a_single_node_creates_a_cluster_and_a_joining_node_does_not() {
    let single = config(&["--node-id", "4"]).resolve().unwrap();
    assert_eq!(single.node.initial_members, [NodeId(4)]);
    let flags = ["--node-id", "4", "--join", "--seeds", "127.0.0.1:8001", "--initial-members", "4"];
    assert!(config(&flags).resolve().unwrap().node.initial_members.is_empty());
}

#[test]
fn every_mistake_is_one_sentence_that_names_its_key() {
    let cases: &[(&[&str], &str)] = &[
        (&["--node-id", "0"], "node_id"),
        (&["--node-id", "1", "--cluster", ""], "cluster"),
        (&["--node-id", "1", "--cluster", "a b"], "cluster"),
        (&["--node-id", "1", "--shards", "0"], "shards"),
        (&["--node-id", "1", "--shards", "16385"], "shards"),
        (&["--node-id", "1", "--replicas", "8"], "replicas"),
        (&["--node-id", "1", "--initial-members", "1,1", "--seeds", "a:1"], "node 1 twice"),
        (&["--node-id", "1", "--initial-members", "0,1", "--seeds", "a:1"], "node 0"),
        (&["--node-id", "1", "--initial-members", "1,2"], "without seeds"),
        (&["--node-id", "1", "--seeds", "a:1"], "no initial_members"),
        (&["--node-id", "1", "--join"], "join needs seeds"),
        (&["--node-id", "1", "--initial-members", "1,2", "--seeds", "host"], "host:port"),
        (&["--node-id", "1", "--initial-members", "1,2", "--seeds", ":8001"], "the host must be"),
        (&["--node-id", "1", "--redis-addr", "127.0.0.1:9001"], "raft_addr and redis_addr"),
        (&["--node-id", "1", "--insecure", "--raft-addr", "0.0.0.0:9001"], "advertise_host"),
        (&["--node-id", "1", "--advertise-host", "host:80"], "advertise_host"),
        (&["--node-id", "1", "--advertise-host", "0.0.0.0"], "advertise_host"),
        (&["--node-id", "1", "--request-deadline-ms", "1"], "request_deadline_ms"),
        (&["--node-id", "1", "--max-clients", "0"], "max_clients"),
        (&["--node-id", "1", "--stop-grace-ms", "600001"], "stop_grace_ms"),
        (&["--node-id", "1", "--max-log-bytes", "1kb"], "max_log_bytes"),
        (&["--node-id", "1", "--checkpoint-log-bytes", "1mb"], "checkpoint_log_bytes"),
        (&["--node-id", "1", "--snapshot-rate", "1mb"], "snapshot_rate"),
        (&["--node-id", "1", "--max-memory", "1mb"], "max_memory"),
        (&["--node-id", "1", "--requirepass-file", "/nonexistent/p"], "requirepass_file"),
        (&["--node-id", "1", "--tls-cert-file", "/nonexistent/c"], "tls_key_file"),
        (&["--node-id", "1", "--otlp-addr", "collector"], "otlp_addr"),
        (&["--node-id", "1", "--otlp-addr", "http://collector:4318"], "otlp_addr"),
        (&["--node-id", "1", "--trace-one-in", "0"], "trace_one_in"),
        (&["--node-id", "1", "--log", "debgu"], "log level"),
        (&["--node-id", "1", "--require-tls"], "no certificate for clients"),
    ];
    for (flags, expected) in cases {
        let text = resolve_error(flags);
        assert!(text.contains(expected), "{flags:?}: {text}");
        assert!(!text.contains('\n') && !text.ends_with('.'), "{text:?}");
    }
}

#[test]
fn addresses_that_are_not_loopback_need_credentials_or_insecure() {
    let host = ["--node-id", "1", "--advertise-host", "10.0.0.1"];
    let with =
        |more: &[&'static str]| -> Vec<&'static str> { host.iter().copied().chain(more.iter().copied()).collect() };
    for key in ["--gossip-addr", "--raft-addr", "--http-addr", "--redis-addr", "--redis-cluster-addr"] {
        let flags = with(&[key, "0.0.0.0:5000"]);
        let text = resolve_error(&flags);
        assert!(text.contains("--insecure") && text.contains(&key[2..].replace('-', "_")), "{text}");
        let insecure = with(&[key, "0.0.0.0:5000", "--insecure"]);
        assert_eq!(config(&insecure).resolve().unwrap().warnings.len(), 1);
    }
    let dir = tempdir("pass");
    let file = dir.join("p");
    std::fs::write(&file, "s3cret\n").unwrap();
    let mut c = config(&with(&["--redis-addr", "0.0.0.0:5000"]));
    c.requirepass_file = Some(file.clone());
    let settings = c.resolve().unwrap();
    assert_eq!(settings.node.requirepass.as_ref().unwrap().expose(), "s3cret");
    assert!(!format!("{settings:?}").contains("s3cret"), "secrets are never shown");
    c.http_addr = "0.0.0.0:8080".parse().unwrap();
    c.resolve().unwrap();
    (c.raft_addr, c.gossip_addr) = ("0.0.0.0:9001".parse().unwrap(), "0.0.0.0:8001".parse().unwrap());
    assert!(c.resolve().unwrap_err().0.contains("cluster_key_file"));
    let keys = dir.join("k");
    c.cluster_key_file = Some(keys.clone());
    assert!(c.resolve().unwrap_err().0.contains("cannot be opened"));
    std::fs::write(&keys, "zz\n").unwrap();
    assert!(c.resolve().unwrap_err().0.starts_with("cluster_key_file: "));
    let secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
    std::fs::write(&keys, format!("{secret}\n")).unwrap();
    let settings = c.resolve().unwrap();
    assert!(settings.warnings.is_empty() && settings.node.secret.is_some());
    assert!(!format!("{settings:?}").contains(&secret[..16]), "keys are never shown");
    std::fs::write(&file, "\nx").unwrap();
    assert!(c.resolve().unwrap_err().0.contains("empty"));
    std::fs::remove_dir_all(dir).unwrap();
    assert!(is_loopback("[::ffff:127.0.0.1]:1".parse().unwrap()));
    assert!(!is_loopback("[::]:1".parse().unwrap()));
}

#[test]
fn sizes_are_parsed_with_and_without_units() {
    for (text, bytes) in [
        ("0", 0),
        ("4096", 4096),
        ("1b", 1),
        ("64kb", 65536),
        ("256MB", 256 << 20),
        ("2 gb", 2 << 30),
        ("1tb", 1 << 40),
        ("1g", 1_000_000_000),
        ("512M", 512_000_000),
        ("1 GiB", 1 << 30),
        ("512Mi", 512 << 20),
        ("1.5gb", 3 << 29),
        ("1_000", 1000),
    ] {
        assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        assert_eq!(ByteSize(bytes).to_string().parse(), Ok(ByteSize(bytes)));
    }
    for text in [
        "",
        "mb",
        "-1",
        "+1",
        "1,5gb",
        "1.000mb",
        "1.5",
        "1..5gb",
        "1gbit",
        "1pb",
        "99999999999999999999",
        "18446744073709551615kb",
    ] {
        assert!(text.parse::<ByteSize>().is_err(), "{text}");
    }
}

#[test]
fn traces_are_off_without_a_collector() {
    let traces = |flags: &[&str]| config(flags).resolve().unwrap().node.traces;
    assert_eq!(traces(&["--node-id", "1"]), None);
    let expected = TraceOptions { addr: "c:4318".to_owned(), one_in: 5 };
    assert_eq!(traces(&["--node-id", "1", "--otlp-addr", "c:4318", "--trace-one-in", "5"]), Some(expected));
}

#[test]
fn the_reads_setting_selects_the_read_mode() {
    let mode = |flags: &[&str]| config(flags).resolve().unwrap().node.reads;
    assert_eq!(mode(&["--node-id", "1"]), ReadMode::Lease);
    assert_eq!(mode(&["--node-id", "1", "--reads", "read_index"]), ReadMode::ReadIndex);
    assert!(Cli::try_parse_from(["crema", "--reads", "stale"]).is_err());
    let file: ConfigLayer = toml::from_str("reads = \"read_index\"").unwrap();
    assert_eq!(file.reads, Some(Reads::ReadIndex));
    // `crema dev` passes this text to its processes.
    for reads in [Reads::Lease, Reads::ReadIndex] {
        assert_eq!(mode(&["--node-id", "1", "--reads", &reads.to_string()]), reads.into());
    }
}

#[test]
fn environment_variables_can_hold_lists_and_pairs() {
    assert_eq!(list::<u64>("1, 2,3").unwrap(), [1, 2, 3]);
    assert!(list::<u64>("").unwrap().is_empty());
    assert!(list::<u64>("1,x").is_err());
    assert_eq!(key_values("zone=a, rack=b=c").unwrap()["rack"], "b=c");
    assert!(key_values("zone").is_err());
}

#[test]
fn flags_file_and_environment_accept_the_same_metadata() {
    let flags = |flags: &[&str]| {
        let cli = Cli::try_parse_from(std::iter::once(&"crema").chain(flags)).map_err(|e| e.to_string())?;
        metadata_of_flags(&cli.start.metadata).map_err(|e| e.to_string())
    };
    let file = |text: &str| {
        let layer: ConfigLayer = toml::from_str(text).map_err(|e| e.to_string())?;
        let metadata = layer.metadata.expect("given");
        check_metadata(&metadata).map(|()| metadata).map_err(|e| e.to_string())
    };
    let both = BTreeMap::from([("zone", "a"), ("rack", "b")].map(|(k, v)| (k.to_owned(), v.to_owned())));
    for given in [
        flags(&["--metadata", "zone=a,rack=b"]),
        flags(&["--metadata", "zone=a", "--metadata", "rack=b"]),
        flags(&["--metadata", "zone=a, rack=b", "--metadata=zone=a"]),
        key_values("zone=a,rack=b").map_err(|e| e.to_string()),
        file("metadata = { zone = \"a\", rack = \"b\" }"),
        file("metadata = \"zone=a,rack=b\""),
    ] {
        assert_eq!(given.as_ref(), Ok(&both));
    }
    for (given, why) in [
        (flags(&["--metadata", "zone=a,b"]), "\"b\" is not of the form key=value"),
        (flags(&["--metadata", "zone=a,zone=b"]), "\"zone\" is given twice"),
        (flags(&["--metadata", "zone=a", "--metadata", "zone=b"]), "\"zone\" is given twice"),
        (key_values("zone=a,zone=b").map_err(|e| e.to_string()), "\"zone\" is given twice"),
        (file("metadata = \"zone=a,b\""), "\"b\" is not of the form key=value"),
        (file("metadata = { zone = \"a,rack=b\" }"), "looks like several pairs"),
        (file("metadata = \"zone=a rack=b\""), "looks like several pairs"),
        (file("metadata = \"rack=b zone=a\""), "looks like several pairs"),
        (file("metadata = { zone = 1 }"), "a table of texts"),
    ] {
        let error = given.expect_err(why);
        assert!(error.contains(why), "{error}");
    }
    assert_eq!(file("metadata = { tags = \"a,b\" }").unwrap()["tags"], "a,b", "a value may contain commas");
    assert_eq!(flags(&["--metadata", "tags=a,b"]).unwrap()["tags"], "a,b");
    assert_eq!(flags(&["--metadata", "rack=a", "--metadata", "rack=b"]).unwrap()["rack"], "b");
    assert_eq!(file("metadata = { owner = \"o=a, cn=b\" }").unwrap()["owner"], "o=a, cn=b");
}

fn tempdir(name: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("crema-config-{name}-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("writable temporary directory");
    dir
}

#[test]
fn one_host_gives_each_address_that_is_not_set() {
    let addresses = |host: &str| {
        let cli = Cli::parse_from(["crema", "--node-id=1", "--node-host", host, "--http-addr=127.0.0.1:1"]);
        let config = Config::from_layer(with_defaults(cli.start.settings).map_err(|error| error.0)?).unwrap();
        let all = config.addrs().map(|(_, addr)| addr.to_string()).chain(config.advertise_host.clone());
        Ok::<_, String>(Vec::from_iter(all).join(" "))
    };
    for (host, ip, name) in [
        ("10.0.0.1", "10.0.0.1", ""),
        ("[fd00::1]", "[fd00::1]", ""),
        ("localhost", "127.0.0.1", ""),
        ("a.b", "0.0.0.0", " a.b"),
    ] {
        assert_eq!(addresses(host), Ok(format!("{ip}:8001 {ip}:9001 {ip}:6379 {ip}:7379 127.0.0.1:1{name}")));
    }
    assert!(addresses("10.0.0.1:6379").unwrap_err().contains("without a port"));
}
