//! Checks that `deploy/` and the documents match the program: variables, flags, ports and times to stop. Needs no
//! network.

use clap::Parser;
use crema_node::cli::config::{Config, ConfigLayer, Settings, sample};
use crema_node::cli::{Cli, Command};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use yaml_rust2::{Yaml, YamlLoader};

/// Longest stop after the grace period: last answers (3 s), goodbye (3.5 s), closing.
const REST_S: u64 = 10;
const MARGIN_S: u64 = 5;

type Environment = BTreeMap<String, String>;

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy")
}

fn text(name: &str) -> String {
    let path = deploy().join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn documents(name: &str) -> Vec<Yaml> {
    YamlLoader::load_from_str(&text(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// All files below `deploy/`, except secrets that a developer created there.
fn files() -> Vec<String> {
    let (mut found, mut open) = (Vec::new(), vec![deploy()]);
    while let Some(dir) = open.pop() {
        for entry in std::fs::read_dir(dir).expect("readable") {
            let path = entry.expect("readable").path();
            match path.is_dir() {
                true if path.ends_with("secrets") => {}
                true => open.push(path),
                false => found.push(path.strip_prefix(deploy()).expect("below").to_str().expect("UTF-8").to_owned()),
            }
        }
    }
    found.sort();
    found
}

fn names(text: &str, start: &str, allowed: fn(char) -> bool) -> BTreeSet<String> {
    let ends = |rest: &str| rest.find(|c| !allowed(c)).unwrap_or(rest.len());
    text.match_indices(start).map(|(at, _)| text[at..at + ends(&text[at..])].to_owned()).collect()
}

fn variables(text: &str) -> BTreeSet<String> {
    let mut found = names(text, "CREMA_", |c| c.is_ascii_uppercase() || c == '_');
    // `CREMA_*` in a sentence.
    found.remove("CREMA_");
    found
}

fn string(yaml: &Yaml) -> &str {
    yaml.as_str().unwrap_or_else(|| panic!("a text is expected, not {yaml:?}"))
}

fn number(yaml: &Yaml) -> u64 {
    yaml.as_i64().and_then(|n| n.try_into().ok()).unwrap_or_else(|| panic!("a number is expected, not {yaml:?}"))
}

fn list(yaml: &Yaml) -> &[Yaml] {
    yaml.as_vec().unwrap_or_else(|| panic!("a list is expected, not {yaml:?}"))
}

fn strings(yaml: &Yaml) -> Vec<&str> {
    list(yaml).iter().map(string).collect()
}

/// Uses each variable as a flag, and checks the result like `crema start`.
fn settings(environment: &Environment) -> (Config, Settings) {
    let secrets = tempfile::tempdir().expect("a temporary directory");
    let secret = secrets.path().join("secret");
    std::fs::write(&secret, "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n").expect("writable");
    let mut words = vec!["crema".to_owned(), "start".to_owned()];
    for (name, value) in environment {
        let flag = name.strip_prefix("CREMA_").expect("ours").to_ascii_lowercase().replace('_', "-");
        let value = if flag.ends_with("-file") { secret.display().to_string() } else { value.clone() };
        words.push(format!("--{flag}={value}"));
    }
    let cli = Cli::try_parse_from(&words).unwrap_or_else(|e| panic!("{words:?}: {e}"));
    let Command::Start(start) = cli.command else { panic!("it is `start`") };
    let config = start.load().expect("complete");
    let settings = config.resolve().unwrap_or_else(|e| panic!("{words:?}: {e}"));
    (config, settings)
}

/// `before_s` passes before the node starts to stop.
#[track_caller]
fn expect_time_to_stop(config: &Config, before_s: u64, killed_after_s: u64) {
    let needed = before_s + config.stop_grace_ms.div_ceil(1000) + REST_S + MARGIN_S;
    assert!(killed_after_s >= needed, "killed after {killed_after_s} s, but a stop may take {needed} s");
}

#[test]
fn every_file_parses_and_every_variable_exists_also_in_the_manual() {
    let known = variables(&sample());
    assert!(known.contains("CREMA_NODE_ID_FROM_HOSTNAME") && known.len() > 20);
    let files = files();
    assert!(files.iter().filter(|name| name.ends_with(".yaml")).count() >= 7, "{files:?}");
    for name in files {
        if name.ends_with(".yaml") && !name.contains("/templates/") {
            assert!(!documents(&name).is_empty(), "{name} is empty");
        }
        let of_build = match name.as_str() {
            "Dockerfile" => Some("CREMA_COMMIT"),
            "package.sh" | "release/make.sh" => Some("CREMA_BIN"),
            _ => None,
        };
        let named = variables(&text(&name));
        let unknown: Vec<_> = named.difference(&known).filter(|variable| of_build != Some(variable.as_str())).collect();
        assert!(unknown.is_empty(), "{name} names {unknown:?}");
    }
}

fn kind<'a>(documents: &'a [Yaml], kind: &str, name: &str) -> &'a Yaml {
    let found =
        documents.iter().find(|d| d["kind"].as_str() == Some(kind) && d["metadata"]["name"].as_str() == Some(name));
    found.unwrap_or_else(|| panic!("there is no {kind} {name}"))
}

/// Returns port and protocol by name.
fn ports(list_of: &Yaml, key: &str) -> BTreeMap<String, (u16, String)> {
    let port = |p: &Yaml| (u16::try_from(number(&p[key])).expect("a port"), string(&p["protocol"]).to_owned());
    list(list_of).iter().map(|p| (string(&p["name"]).to_owned(), port(p))).collect()
}

#[test]
fn pods_and_services_agree() {
    let workloads = documents("kubernetes/base/statefulset.yaml");
    let set = kind(&workloads, "StatefulSet", "crema");
    let pod = &set["spec"]["template"]["spec"];
    let container = &list(&pod["containers"])[0];
    let mut environment = Environment::new();
    for variable in list(&container["env"]).iter().filter(|v| string(&v["name"]).starts_with("CREMA_")) {
        let value = string(&variable["value"]).replace("$(POD_NAME)", "crema-0").replace("$(POD_NAMESPACE)", "default");
        environment.insert(string(&variable["name"]).to_owned(), value);
    }
    // This machine does not have the host name of a pod.
    assert_eq!(environment.remove("CREMA_NODE_ID_FROM_HOSTNAME").as_deref(), Some("true"));
    let replicas = number(&set["spec"]["replicas"]);
    for ordinal in 0..replicas + 1 {
        environment.insert("CREMA_NODE_ID".to_owned(), (ordinal + 1).to_string());
        let (config, settings) = settings(&environment);
        assert_eq!(config.initial_members, (1..=replicas).collect::<Vec<_>>(), "the first pods are initial members");
        assert!(settings.warnings.is_empty(), "{:?}", settings.warnings);
    }
    let (config, _) = settings(&environment);

    // A pod's address changes with each restart, so nodes find each other by name.
    let name = format!("crema-0.{}.default.svc.cluster.local", string(&set["spec"]["serviceName"]));
    assert_eq!(config.advertise_host.as_ref(), Some(&name));
    // Bootstrap needs all initial members, and they must find each other before they are ready.
    assert_eq!(string(&set["spec"]["podManagementPolicy"]), "Parallel");
    let services = documents("kubernetes/base/services.yaml");
    let headless = kind(&services, "Service", string(&set["spec"]["serviceName"]));
    assert_eq!(string(&headless["metadata"]["name"]), "crema-headless");
    assert_eq!(string(&headless["spec"]["clusterIP"]), "None");
    assert_eq!(headless["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
    assert_eq!(config.seeds, ["crema-headless:8001"]);

    let exposed = ports(&container["ports"], "containerPort");
    let addrs = [
        ("memberlist", config.gossip_addr, "TCP"),
        ("raft", config.raft_addr, "TCP"),
        ("redis", config.redis_addr, "TCP"),
        ("redis-cluster", config.redis_cluster_addr, "TCP"),
        ("http", config.http_addr, "TCP"),
    ];
    assert_eq!(exposed.len(), addrs.len());
    for (name, addr, protocol) in addrs {
        assert_eq!(exposed[name], (addr.port(), protocol.to_owned()), "{name}");
        assert!(name.len() <= 15, "Kubernetes allows at most 15 characters");
        assert!(addr.ip().is_unspecified(), "a pod must listen on all interfaces");
    }
    let inside: BTreeSet<_> = ports(&headless["spec"]["ports"], "port").into_values().collect();
    let wanted = [8001, 9001].map(|port| (port, "TCP".to_owned()));
    assert_eq!(inside, BTreeSet::from(wanted));
    let front = kind(&services, "Service", "crema");
    assert_eq!(ports(&front["spec"]["ports"], "port").into_keys().collect::<Vec<_>>(), ["redis", "redis-cluster"]);
    let labels = &set["spec"]["selector"]["matchLabels"];
    assert_eq!(labels, &YamlLoader::load_from_str("app: crema").unwrap()[0], "a released selector cannot change");
    assert_eq!(set["spec"]["template"]["metadata"]["labels"]["app"], labels["app"]);
    for service in [headless, front, kind(&services, "Service", "crema-http")] {
        assert_eq!(&service["spec"]["selector"], labels);
        for port in list(&service["spec"]["ports"]) {
            let (name, target) = (string(&port["name"]), string(&port["targetPort"]));
            assert_eq!((name, number(&port["port"])), (target, u64::from(exposed[target].0)));
            assert_eq!(string(&port["protocol"]), exposed[target].1);
        }
    }
    for (probe, path) in [("startupProbe", "/livez"), ("livenessProbe", "/livez"), ("readinessProbe", "/servez")] {
        let get = &container[probe]["httpGet"];
        assert_eq!((string(&get["path"]), string(&get["port"])), (path, "http"), "{probe}");
    }

    let service = string(&front["metadata"]["name"]);
    let names = ["", ".default", ".default.svc", ".default.svc.cluster.local", "-http.default.svc.cluster.local"]
        .map(|rest| format!("{service}{rest}"));
    assert_eq!(config.host_aliases, names, "TLS clients check the name of the Service");

    // With `Parallel`, an update deletes a pod while another one is down.
    let ["sh", "-c", hook] = strings(&container["lifecycle"]["preStop"]["exec"]["command"])[..] else {
        panic!("the hook is a shell command")
    };
    let (wait, pause) = hook.split_once("; sleep ").expect("a wait, then a pause");
    let wait = wait.lines().find_map(|line| line.trim().strip_prefix("timeout 45 ")).expect("a probe");
    assert_eq!(wait, "crema probe stop --wait");
    Cli::try_parse_from(wait.split(' ')).expect("a command");
    assert!(number(&pod["terminationGracePeriodSeconds"]) >= 3600, "an operator needs time for a repair");
    for probe in ["startupProbe", "livenessProbe"] {
        let killed_after_s = number(&container[probe]["terminationGracePeriodSeconds"]);
        expect_time_to_stop(&config, pause.parse().expect("seconds"), killed_after_s);
    }
    assert_eq!(number(&set["spec"]["updateStrategy"]["rollingUpdate"]["partition"]), 0);
    let budget = documents("kubernetes/base/poddisruptionbudget.yaml");
    let budget = &kind(&budget, "PodDisruptionBudget", "crema")["spec"];
    assert_eq!((number(&budget["maxUnavailable"]), &budget["selector"]["matchLabels"]), (1, labels));

    let mounts = list(&container["volumeMounts"]);
    let mount = |path: &Path| mounts.iter().find(|m| path.starts_with(string(&m["mountPath"]))).expect("mounted");
    let data = mount(config.data_dir.as_deref().expect("on disk"));
    assert_eq!(data["name"], list(&set["spec"]["volumeClaimTemplates"])[0]["metadata"]["name"]);
    let secret = &list(&pod["volumes"])[0];
    for variable in ["CREMA_CLUSTER_KEY_FILE", "CREMA_REQUIREPASS_FILE"] {
        let path = Path::new(&environment[variable]);
        let mount = mount(path);
        assert_eq!((&mount["name"], mount["readOnly"].as_bool()), (&secret["name"], Some(true)));
        assert!(mount["subPath"].is_badvalue(), "a file with a subPath does not change with the Secret");
    }
    assert!(mount(Path::new("/tmp"))["readOnly"].is_badvalue(), "an import writes there");
    assert_eq!(container["securityContext"]["readOnlyRootFilesystem"].as_bool(), Some(true));
    assert_eq!(pod["securityContext"]["runAsNonRoot"].as_bool(), Some(true));
    // Otherwise, a Service named `crema` adds variables that start with `CREMA_`.
    assert_eq!(pod["enableServiceLinks"].as_bool(), Some(false));

    let dockerfile = text("Dockerfile");
    let user = number(&pod["securityContext"]["runAsUser"]);
    assert!(dockerfile.contains(&format!("USER {user}:{user}\n")));
    for (port, protocol) in exposed.values() {
        assert!(dockerfile.contains(&format!("{port}/{}", protocol.to_ascii_lowercase())), "{port} {protocol}");
    }
    let rust = format!("RUST_VERSION={}\n", env!("CARGO_PKG_RUST_VERSION"));
    assert_eq!(string(&container["image"]), concat!("crema:", env!("CARGO_PKG_VERSION")));
    assert!(dockerfile.contains(&rust), "the image must use the oldest supported Rust version");
}

/// Applies merge keys (`<<`), which the parser does not do.
fn merged(yaml: &Yaml) -> BTreeMap<&str, &Yaml> {
    let own = yaml.as_hash().unwrap_or_else(|| panic!("a mapping is expected, not {yaml:?}"));
    let mut all: BTreeMap<&str, &Yaml> = match own.get(&Yaml::String("<<".to_owned())) {
        Some(base) => merged(base),
        None => BTreeMap::new(),
    };
    all.extend(own.iter().map(|(key, value)| (string(key), value)));
    all.remove("<<");
    all
}

#[test]
fn composed_nodes_agree() {
    let compose = &documents("compose/compose.yaml")[0];
    let services = compose["services"].as_hash().expect("services");
    assert_eq!(services.len(), 3);
    let volumes = merged(&compose["volumes"]);
    let mut published = BTreeSet::new();
    for (index, (name, service)) in services.iter().enumerate() {
        let (name, service) = (string(name), merged(service));
        assert_eq!(string(service["hostname"]), name);
        let mut environment = Environment::new();
        for (variable, value) in merged(service["environment"]) {
            environment.insert(variable.to_owned(), string(value).to_owned());
        }
        let (config, settings) = settings(&environment);
        assert!(settings.warnings.is_empty());
        assert_eq!((config.node_id, &config.initial_members[..]), (index as u64 + 1, &[1, 2, 3][..]));
        assert_eq!(config.advertise_host.as_deref(), Some(name));
        let seeds: Vec<_> = services.keys().map(|s| format!("{}:{}", string(s), config.gossip_addr.port())).collect();
        assert_eq!(config.seeds, seeds);

        let killed_after_s = string(service["stop_grace_period"]).strip_suffix('s').expect("seconds").parse();
        expect_time_to_stop(&config, 0, killed_after_s.expect("a number"));
        let given = strings(service["secrets"]);
        for variable in ["CREMA_CLUSTER_KEY_FILE", "CREMA_REQUIREPASS_FILE"] {
            let secret = environment[variable].strip_prefix("/run/secrets/").expect("where compose mounts them");
            assert!(given.contains(&secret) && !compose["secrets"][secret].is_badvalue(), "{secret}");
        }
        let (volume, path) = strings(service["volumes"])[0].split_once(':').expect("volume:path");
        assert!(config.data_dir.expect("on disk").starts_with(path) && volumes.contains_key(volume));
        for port in strings(service["ports"]) {
            let (host, container) = port.rsplit_once(':').expect("host:container");
            let open = [config.redis_addr.port(), config.http_addr.port()];
            assert!(open.contains(&container.parse().expect("a port")), "{port}");
            assert!(published.insert(host.to_owned()) && host.starts_with("127.0.0.1:"), "{port}");
        }
        let test = strings(&service["healthcheck"]["test"]);
        assert_eq!(test[0], "CMD");
        let check = Cli::try_parse_from(&test[1..]).expect("a command").command;
        assert!(matches!(check, Command::Probe(_)), "other commands fail with require_tls");
        assert_eq!(service.contains_key("build"), index == 0, "parallel builds of one tag can fail");
        assert_eq!(string(service["pull_policy"]), "never", "no registry has the image");
    }
}

#[test]
fn the_unit_and_its_configuration_agree() {
    let unit = text("systemd/crema.service");
    let value = |key: &str| {
        let found = unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        found.unwrap_or_else(|| panic!("the unit has no {key}"))
    };
    let command = value("ExecStart").strip_prefix("/usr/local/bin/").expect("where the README puts it");
    let cli = Cli::try_parse_from(command.split(' ')).expect(command);
    let Command::Start(start) = cli.command else { panic!("it is `start`") };
    assert_eq!(start.config.as_deref(), Some(Path::new("/etc/crema/crema.toml")));

    let layer: ConfigLayer = toml::from_str(&text("systemd/crema.toml")).expect("only known keys");
    let config = Config::load(layer, None).expect("complete");
    assert!(config.initial_members.contains(&config.node_id) && !config.insecure);
    assert_eq!(config.seeds.len(), config.initial_members.len());
    assert_eq!(config.seeds[0], config.gossip_addr.to_string());
    let state = Path::new("/var/lib").join(value("StateDirectory"));
    assert!(config.data_dir.as_ref().expect("on disk").starts_with(state), "systemd creates it");
    let killed_after_s = value("TimeoutStopSec").strip_suffix('s').expect("seconds").parse().expect("a number");
    expect_time_to_stop(&config, 0, killed_after_s);
    let files: usize = value("LimitNOFILE").parse().expect("a number");
    assert!(files > 2 * config.max_clients);
    let restart = ["Restart", "RestartPreventExitStatus", "StartLimitIntervalSec"].map(value);
    assert_eq!(restart, ["on-failure", "2", "0"], "only a wrong setting ends the restarts");
}

fn documents_for_users() -> Vec<(String, String)> {
    let root = deploy().join("..");
    let folders = ["docs", "docs/troubleshooting"].map(|name| std::fs::read_dir(root.join(name)).expect("readable"));
    let docs = folders.into_iter().flatten().map(|entry| entry.expect("readable").path());
    let pages = docs.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let pages = pages.chain([root.join("README.md"), root.join("deploy/README.md")]);
    pages.map(|path| (path.display().to_string(), std::fs::read_to_string(&path).expect("readable"))).collect()
}

#[test]
fn every_command_in_the_manual_exists() {
    let mut commands = 0;
    for (name, text) in documents_for_users() {
        for block in text.split("```").skip(1).step_by(2) {
            let Some(lines) = block.strip_prefix("sh\n") else { continue };
            for line in lines.replace("\\\n", " ").replace("cargo run --release --", "crema").lines() {
                let line = line.split(" #").next().unwrap_or_default();
                let words: Vec<_> = line.split(['|', '>']).next().unwrap_or_default().split_whitespace().collect();
                // The command is alone, or behind `kubectl exec … --` or `docker compose exec crema-1`.
                let begins = |at: &usize| *at == 0 || words[at - 1] == "--" || words[at - 1].starts_with("crema-");
                let Some(at) = (0..words.len()).filter(|at| words[*at] == "crema").find(begins) else { continue };
                if let Err(error) = Cli::try_parse_from(&words[at..]) {
                    panic!("{name}: {line}: {error}");
                }
                commands += 1;
            }
        }
    }
    assert!(commands >= 20, "only {commands} are found");
}

#[test]
fn the_manual_describes_every_file() {
    let readme = text("README.md");
    for name in files().iter().filter(|name| name.ends_with(".yaml") || name.contains("systemd/")) {
        let file = Path::new(name).file_name().and_then(|n| n.to_str()).expect("a name");
        let folder = Path::new(name).parent().and_then(Path::to_str).expect("a folder");
        let folder = folder.trim_end_matches("/templates");
        assert!(readme.contains(file) || readme.contains(folder), "the README does not describe {name}");
    }
}
