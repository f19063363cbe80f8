//! Settings as people type them, and as Redis names them.

use super::*;
use crate::users::tests::Seeded;

fn of_flag(name: &str, value: &str) -> Result<String, String> {
    let flag = format!("--{}={value}", name.replace('_', "-"));
    Cli::try_parse_from(["crema", &flag]).map(|cli| format!("{:?}", cli.start.settings)).map_err(|e| e.to_string())
}

fn of_file(text: &str) -> Result<String, String> {
    toml::from_str::<ConfigLayer>(text).map(|layer| format!("{layer:?}")).map_err(|error| names::in_file(text, &error))
}

/// A variable takes the same path as a text in the file.
fn of_text(name: &str, value: &str) -> Result<String, String> {
    of_file(&format!("{name} = {}", json!(value)))
}

const FORMS: [(&str, &str, &[&str]); 12] = [
    ("max_memory", "1073741824", &["1gb", "1GB", "1 GiB", "1Gi", "1024mb"]),
    ("max_memory", "512000000", &["512M", "512m"]),
    ("eviction", "allkeys-lru", &["ALLKEYS-LRU", "allkeys_lru"]),
    ("redis_addr", "127.0.0.1:6379", &["localhost:6379", "LOCALHOST:6379"]),
    ("require_tls", "true", &["yes", "Yes", "ON", "1", "True"]),
    ("login_delay", "false", &["no", "off", "0"]),
    ("max_clients", "20000", &["20_000"]),
    ("reads", "read_index", &["read-index", "READ_INDEX"]),
    ("log_format", "json", &["JSON"]),
    ("pipeline_order", "strict", &["Strict"]),
    ("cluster", "a", &[]),
    ("data_dir", "/absent/a b", &[]),
];

#[test]
fn each_form_has_the_result_of_the_clean_one_in_each_source() {
    let mut random = Seeded(1);
    for (name, clean, forms) in FORMS {
        let wanted = Ok(of_flag(name, clean).unwrap());
        for form in forms.iter().chain([&clean]).cycle().take(60) {
            let (quote, blanks) = (random.pick(&["", "", "\"", "'"]), ["", "", " ", "\t", "\r"]);
            let typed = [random.pick(&blanks), quote, form, quote, random.pick(&blanks)].concat();
            assert_eq!(
                [of_flag(name, &typed), of_text(name, &typed)],
                [wanted.clone(), wanted.clone()],
                "{name} {typed:?}"
            );
        }
    }
    let members = of_flag("initial_members", "1,2,3");
    assert_eq!(of_flag("initial_members", "1, 2, 3"), members);
    for value in ["\"1, 2, 3,\"", "[1, \"2\", 3]", "\"[1, 2, 3]\"", "\"'1,2,3'\"", "\"'1','2','3'\""] {
        assert_eq!(of_file(&format!("initial_members = {value}")), members, "{value}");
    }
    assert!(config(&["--node-id", "1", "--require-tls", "yes"]).require_tls);
}

#[test]
fn flags_and_the_file_agree_on_random_text() {
    let mut random = Seeded(2);
    let parts = [
        "1",
        "0",
        "99999999999",
        ".",
        "g",
        "B",
        "i",
        " ",
        "-",
        "_",
        ":",
        "localhost",
        "no",
        "é",
        "\"",
        "[",
        "::1",
        "]",
    ];
    let singles = Vec::from_iter(
        ROWS.iter()
            .map(|row| row.name)
            .filter(|n| !["initial_members", "seeds", "host_aliases", "metadata"].contains(n)),
    );
    let mut accepted = 0;
    for _ in 0..1_000 {
        let (name, text) =
            (random.pick(&singles), String::from_iter((0..1 + random.below(3)).map(|_| random.pick(&parts))));
        let result = of_flag(name, &text).ok();
        assert_eq!(result, of_text(name, &text).ok(), "{name} {text:?}");
        accepted += usize::from(result.is_some());
    }
    assert!((200..800).contains(&accepted), "{accepted}");
}

#[test]
fn a_path_with_a_tilde_is_in_the_home_directory() {
    let home = std::env::home_dir().unwrap();
    assert_eq!(config(&["--node-id", "1", "--data-dir", "~/data"]).data_dir, Some(home.join("data")));
    let odd = tempfile::Builder::new().suffix(" ").tempdir().unwrap();
    let existing = config(&["--node-id", "1", "--data-dir", odd.path().to_str().unwrap()]);
    assert_eq!(existing.data_dir.as_deref(), Some(odd.path()), "a directory that exists keeps its name");
}

#[test]
fn an_error_in_the_file_names_its_line_and_its_cause() {
    for (text, wanted) in [
        ("shards = 4\nmaxmemory = \"1gb\"", "line 2: maxmemory is no setting: use max_memory"),
        ("max-memory = \"1gb\"", "use max_memory"),
        ("requirepass = \"s3cret\"", "use requirepass_file"),
        ("max_memory = 1gb", "straight double quotes"),
        ("cluster = “a”", "straight double quotes"),
        ("max_memory: 1gb", "write max_memory = VALUE"),
        ("maxmemory 1gb", "from-redis"),
        ("[crema]\nshards = 4", "line 1: [crema] is a section"),
        ("data_dir = \"C:\\data\"", "single quotes"),
        ("shards = 4\nshards = 5", "line 2: shards: duplicate"),
        ("\n\nmax_memory = \"1,5gb\"", "line 3: max_memory: \"1,5gb\" is not a size"),
        ("redis_addr = \"cache:6379\"", "advertise_host"),
        ("request_deadline_ms = \"5s\"", "without a unit"),
    ] {
        let error = of_file(text).unwrap_err();
        assert!(error.contains(wanted) && !error.contains("s3cret"), "{text}: {error}");
    }
}

#[test]
fn variables_and_flags_with_almost_the_right_name_get_advice() {
    for (name, meant) in [
        ("CREMA_MAXMEMORY", "CREMA_MAX_MEMORY"),
        ("crema_max_memory", "CREMA_MAX_MEMORY"),
        ("CREMA_MAX_MEMROY", "CREMA_MAX_MEMORY"),
        ("CREMA_MAXMEMORY_POLICY", "CREMA_EVICTION"),
        ("CREMA_PASSWORD", "CREMA_REQUIREPASS_FILE"),
        ("CREMA_CLUSTER_KEY", "CREMA_CLUSTER_KEY_FILE"),
        ("CREMA_LOG_LEVEL", "CREMA_LOG"),
    ] {
        let warning = names::of_variable(name, "s3cret").unwrap();
        assert!(warning.ends_with(meant) && !warning.contains("s3cret"), "{warning}");
    }
    let settings = ROWS.iter().map(|row| format!("CREMA_{}", row.name.to_uppercase()));
    for name in settings.chain(["CREMA_CONFIG", "CREMA_SERVICE_HOST", "CREMA_BIN", "MAXMEMORY"].map(String::from)) {
        assert_eq!(names::of_variable(&name, "1"), None);
    }
    assert_eq!(names::of_variable("CREMA_PORT", "tcp://10.0.0.1:6379"), None);
    for (flag, ours) in [
        ("--port", "--redis-addr 127.0.0.1:7000"),
        ("--bind", "--redis-addr"),
        ("--dir", "--data-dir"),
        ("--maxmemory", "--max-memory"),
        ("--requirepass", "--requirepass-file"),
        ("--appendonly", "data_dir"),
    ] {
        assert!(names::of_flag(flag, "7000").unwrap().contains(ours), "{flag}");
    }
}

#[test]
fn a_file_of_redis_becomes_a_valid_file_that_explains_the_rest() {
    let conf = "# comment\nbind 127.0.0.1 -::1\nPORT 6400\nmaxmemory 1gb\nmaxmemory 2g\nmaxmemory-policy allkeys-lfu\n\
        dir \"/var/lib/my redis\"\nsave 60 1\nrequirepass 's3cret'\nmasterauth s3cret\ntimeout 30\nloglevel warning\n\
        unixsocket /run/r.sock\nunixsocketperm 770\nhash-max-listpack-entries 9\nrename-command FLUSHALL s3cret\nnew-thing 1\n";
    let file = redis::convert(conf).unwrap();
    let flags = "--node-id=1|--redis-addr=127.0.0.1:6400|--max-memory=4000000000|--eviction=allkeys-lfu|--idle-timeout-s=30|\
        --data-dir=/var/lib/my redis/crema|--log=warn|--unix-socket=/run/r.sock|--unix-socket-mode=770|\
        --redis-mode=standalone|--cluster-notifications=own";
    let layer = ConfigLayer { node_id: Some(1), ..toml::from_str(&file).unwrap() };
    let converted = Config::from_layer(layer.with_fallback(ConfigLayer::default_values())).unwrap();
    assert_eq!(converted.values(), config(&Vec::from_iter(flags.split('|'))).values());
    converted.resolve().unwrap();
    let explained = file.lines().filter_map(|line| line.strip_prefix("# Line ")?.split(',').next());
    assert_eq!(Vec::from_iter(explained), ["4", "8", "9", "10", "15", "16", "17"]);
    assert!(file.contains("# max_memory is twice maxmemory"), "{file}");
    assert!(file.contains("starts EMPTY") && file.contains("`crema import`"), "{file}");
    assert!(redis::convert("dir /var/lib/redis").unwrap().contains("data_dir = \"/var/lib/crema/data\""));
    assert!(file.contains("NO PASSWORD") && !file.contains("s3cret"), "{file}");

    let in_memory = redis::convert("dir /data\nsave \"\"\nport 0\ntls-port 6380\nbind *").unwrap();
    assert!(
        in_memory.contains("redis_addr = \"0.0.0.0:6380\"\nrequire_tls = true\n") && !in_memory.contains("\ndata_dir"),
        "{in_memory}"
    );
    assert!(redis::convert("port 1\ndir \"open").unwrap_err().starts_with("line 2"));
    assert!(!redis::convert("maxmemory 0mb").unwrap().contains("max_memory"));
    assert!(redis::convert("max_memory = \"1gb\"").is_err());
}

#[test]
fn a_password_file_admits_its_exact_line_and_the_typed_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (saved, exact) in [("\u{feff}s3 cret\r\n", "\u{feff}s3 cret"), ("s3 cret \n", "s3 cret ")] {
        std::fs::write(&file, saved).unwrap();
        assert_eq!(Vec::from_iter(read_password(file.path()).unwrap().forms()), ["s3 cret", exact]);
    }
}

#[test]
fn a_setting_below_the_metadata_gets_a_warning_with_its_name() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("crema.toml");
    std::fs::write(&file, "node_id = 1\n[metadata]\nzone = \"a\"\ndata_dir = \"/data\"\n").unwrap();
    let config = Config::load(confique::Layer::empty(), Some(&file)).unwrap();
    let expected = "data_dir is in metadata, so it does not set data_dir: in the file, move it above [metadata]";
    assert_eq!(config.resolve().unwrap().warnings, [expected]);
}
