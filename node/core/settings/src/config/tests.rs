use super::*;
use proptest::prelude::*;

fn merge(flags: NodeArgs, text: &str) -> Result<NodeOptions, ConfigError> {
    merge_saved(flags, text, SavedOptions::default())
}

fn merge_saved(flags: NodeArgs, text: &str, previous: SavedOptions) -> Result<NodeOptions, ConfigError> {
    let file = ConfigFile::parse(text).unwrap();
    let data_dir = PathArgs::default().data_dir(&file)?;
    NodeOptions::merge(data_dir, flags, file, previous)
}

#[test]
fn flags_override_file_and_file_overrides_defaults() {
    let flags = NodeArgs { zone: Some("b".into()), ..NodeArgs::default() };
    let options = merge(flags, "zone = \"a\"\nlisten = \"127.0.0.1:7000\"\nlabels = { disk = \"ssd\" }").unwrap();
    assert_eq!(options.zone.as_deref(), Some("b"));
    assert_eq!(options.listen.to_string(), "127.0.0.1:7000");
    assert_eq!(options.admin_listen.to_string(), "127.0.0.1:7421");
    assert_eq!(options.admin_socket, Path::new(ADMIN_SOCKET));
    assert_eq!(options.labels.unwrap()["disk"], "ssd");
}

#[test]
fn another_data_directory_has_its_own_socket() {
    let options = merge(NodeArgs::default(), "data_dir = \"/srv/n1\"").unwrap();
    assert_eq!(options.admin_socket, Path::new("/srv/n1/admin.sock"));
}

#[test]
fn options_persist_until_overridden() {
    let flags = NodeArgs { listen: Some(([0, 0, 0, 0], 30_500).into()), ..NodeArgs::default() };
    let text = "admin_listen = \"127.0.0.1:30501\"\nadmin_names = [\"n1\"]\nadmin_socket = \"/run/n1.sock\"";
    let first = merge(flags, text).unwrap();

    let again = merge_saved(NodeArgs::default(), "", first.saved.clone()).unwrap();
    assert_eq!(again, first);
    assert_eq!(again.listen.to_string(), "0.0.0.0:30500");
    assert_eq!(again.admin_listen.to_string(), "127.0.0.1:30501");
    assert_eq!((again.admin_socket.to_str(), &*again.admin_names), (Some("/run/n1.sock"), &["n1".to_owned()][..]));

    let proxies = |named: &str| NodeArgs { trusted_proxies: vec![named.to_owned()], ..NodeArgs::default() };
    let proxied = merge_saved(proxies("10.0.0.0/8"), "", again.saved.clone()).unwrap();
    assert_eq!(merge_saved(NodeArgs::default(), "", proxied.saved.clone()).unwrap(), proxied);
    assert!(merge_saved(proxies("off"), "", proxied.saved).unwrap().trusted_proxies.is_empty());

    let flags = NodeArgs { log_format: Some(LogFormat::Json), ..NodeArgs::default() };
    let text = "listen = \"0.0.0.0:30600\"\nreboot_absence = \"20m\"\novercommit_cpu = 2.5";
    let other = merge_saved(flags, text, again.saved).unwrap();
    assert_eq!(merge_saved(NodeArgs::default(), "", other.saved.clone()).unwrap().core_millis, 2_500);
    assert_eq!(
        merge_saved(NodeArgs::default(), "", other.saved.clone()).unwrap().reboot_absence,
        Duration::from_secs(1200)
    );
    assert_eq!((other.listen.port(), other.admin_listen.port(), other.log_format), (30_600, 30_501, LogFormat::Json));
}

#[test]
fn clients_use_the_saved_socket_path() {
    let data = tempfile::tempdir().unwrap();
    let paths = PathArgs { data_dir: Some(data.path().into()), config: None };
    assert_eq!(paths.resolve().unwrap().1, data.path().join(SOCKET_FILE));
    let saved = SavedOptions { admin_socket: Some("/run/n1.sock".into()), ..SavedOptions::default() };
    let file = ClusterFile { saved, ..crate::cluster_file::tests::sample_file() };
    std::fs::write(data.path().join(cluster_file::CLUSTER_FILE), extension::encode(&file)).unwrap();
    assert_eq!(paths.resolve().unwrap().1, Path::new("/run/n1.sock"));
    let options = NodeOptions::resolve(&paths, NodeArgs::default()).unwrap();
    assert_eq!(options.admin_socket, Path::new("/run/n1.sock"));
}

#[test]
fn a_relative_data_directory_is_made_absolute() {
    let cwd = std::env::current_dir().unwrap();
    let paths = PathArgs { data_dir: Some("n1".into()), config: None };
    let (data_dir, socket) = paths.resolve().unwrap();
    assert_eq!((&data_dir, &socket), (&cwd.join("n1"), &cwd.join("n1/admin.sock")));
    let flags = NodeArgs { admin_socket: Some("a.sock".into()), ..NodeArgs::default() };
    let options = NodeOptions::merge(data_dir, flags, ConfigFile::default(), SavedOptions::default()).unwrap();
    assert_eq!((options.data_dir, options.admin_socket), (cwd.join("n1"), cwd.join("a.sock")));
    assert!(PathArgs { data_dir: Some("".into()), config: None }.resolve().is_err());
}

#[test]
fn unknown_key_error_has_line_and_suggestion() {
    let message = ConfigFile::parse("name = \"n1\"\nlissten = \"x\"").unwrap_err().to_string();
    assert!(message.contains("lissten") && message.contains("line 2"), "{message}");
    assert!(message.ends_with("did you mean `listen`?"), "{message}");
    for (typed, key) in [("admin-name", "admin_names"), ("label", "labels"), ("datadir", "data_dir")] {
        let message = ConfigFile::parse(&format!("{typed} = 1")).unwrap_err().to_string();
        assert!(message.ends_with(&format!("did you mean `{key}`?")), "{message}");
    }
}

#[test]
fn file_may_have_bom_crlf_and_dashed_keys() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("smartnode.toml");
    let lines = ["\tdata-dir = \"n1\"", "admin-listen\t= \"127.0.0.1:7431\"", "admin-socket = \"/run/n1.sock\"", ""];
    for (bom, newline) in [("", "\n"), ("\u{feff}", "\r\n")] {
        std::fs::write(&path, format!("{bom}{}", lines.join(newline))).unwrap();
        let file = ConfigFile::load(Some(&path)).unwrap();
        assert_eq!(file.data_dir, Some(directory.path().join("n1")), "it begins at the file");
        assert_eq!(file.admin_listen.unwrap().port(), 7431);
        assert_eq!(file.admin_socket, Some("/run/n1.sock".into()));
    }
    std::fs::write(&path, b"n\0").unwrap();
    let error = crate::error::CliError::from(ConfigFile::load(Some(&path)).unwrap_err());
    assert!(error.cause.contains("smartnode.toml") && error.cause.contains("save the file as UTF-8"), "{error}");
}

#[test]
fn lets_encrypt_is_saved_as_its_url() {
    let options = merge(NodeArgs::default(), "acme_directory = 'letsencrypt'").unwrap();
    assert_eq!(options.saved.extension.acme_directory.as_deref(), Some(crate::ingress::LETS_ENCRYPT));
}

#[test]
fn traffic_and_acme_options_persist_until_reset() {
    let text = "ingress_default_domain = 'A.example'\ningress_idle_timeout = '2m'\ningress_threads = 3\n\
        dnat = false\ntcp_tunnels = false\nacme_directory = 'https://acme.example'\nacme_config = 'acme.toml'";
    let again = merge_saved(NodeArgs::default(), "", merge(NodeArgs::default(), text).unwrap().saved).unwrap();
    let (default_host, client_idle_timeout) = (Some("a.example".into()), Some(Duration::from_secs(120)));
    let expected = TrafficOptions {
        default_host,
        client_idle_timeout,
        threads: Some(3),
        uses_dnat: false,
        uses_tcp_tunnels: false,
        forward_interfaces: Vec::new(),
    };
    assert_eq!(again.traffic, expected);
    assert!(again.acme.config.unwrap().is_absolute());

    let text = "ingress_default_domain = 'off'\ningress_idle_timeout = 'auto'\ningress_threads = 0\n\
        dnat = true\ntcp_tunnels = true\nacme_config = 'off'";
    let reset = merge_saved(NodeArgs::default(), text, again.saved).unwrap();
    assert_eq!(reset.traffic, merge(NodeArgs::default(), "").unwrap().traffic);
    assert_eq!(reset.acme.config, None);
}

#[test]
fn sync_volume_waiver_persists_until_reset() {
    let waived = merge(NodeArgs::default(), "unprotected_sync_volumes = true").unwrap();
    assert!(merge_saved(NodeArgs::default(), "", waived.saved.clone()).unwrap().unprotected_sync_volumes);
    let flags = NodeArgs { unprotected_sync_volumes: Some(false), ..NodeArgs::default() };
    assert!(!merge_saved(flags, "unprotected-sync-volumes = true", waived.saved).unwrap().unprotected_sync_volumes);
}

#[test]
fn invalid_options_are_rejected() {
    for bad in [
        "advertise = \"0.0.0.0:7420\"",
        "labels = { \"a b\" = \"c\" }",
        "zone = \"rack 1\"",
        "reboot_absence = \"2h\"",
        "reboot_absence = \"0s\"",
        "overcommit_cpu = 0.5",
        "overcommit_cpu = 17",
        "ingress_threads = 257",
        "ingress_idle_timeout = \"0s\"",
        "ingress_default_domain = \"example.org/path\"",
        "acme_directory = \"http://acme.example/directory\"",
        "trusted_proxies = [\"10.0.0.1/8\"]",
    ] {
        assert!(merge(NodeArgs::default(), bad).is_err(), "{bad}");
    }
    let long = format!("data_dir = \"/{}\"", "x".repeat(120));
    assert!(merge(NodeArgs::default(), &long).unwrap_err().to_string().contains("admin_socket"));
}

#[test]
fn former_keys_mean_the_same_as_the_standard_keys() {
    let standard = ConfigFile::parse("ingress = true\nreserved_memory = '1GiB'").unwrap();
    for former in ["front_door = true\nkeep_memory = '1GiB'", "front-door = true\nkeep-memory = '1GiB'"] {
        assert_eq!(ConfigFile::parse(former).unwrap(), standard);
    }
    assert!(ConfigFile::parse("ingress = true\nfront_door = false").is_err());
}

const SAMPLE: &str = include_str!("../../../../../contrib/smartnode.toml");

/// The sample file's settings, without the leading `#`.
fn sample_settings() -> Vec<(&'static str, &'static str)> {
    let settings = SAMPLE.lines().filter_map(|line| line.strip_prefix('#').filter(|line| !line.starts_with(' ')));
    settings.filter_map(|setting| Some((setting.split_once(" = ")?.0, setting))).collect()
}

#[test]
fn the_sample_has_every_key_and_sets_none() {
    assert_eq!(ConfigFile::parse(SAMPLE).unwrap(), ConfigFile::default());
    let unknown = ConfigFile::parse("no_such_key = 1").unwrap_err().to_string();
    let (_, expected) = unknown.split_once("expected one of ").expect("the keys");
    let keys: Vec<_> = expected.split('`').skip(1).step_by(2).collect();
    assert_eq!(
        sample_settings().into_iter().map(|(key, _)| key).collect::<Vec<_>>(),
        keys,
        "in the order of ConfigFile"
    );
}

#[test]
fn the_sample_shows_defaults_and_examples_that_work() {
    // These have no fixed default: the sample shows an example.
    const EXAMPLES: [&str; 5] = ["name", "advertise", "zone", "labels", "acme_directory"];
    let default = merge(NodeArgs::default(), "").unwrap();
    for (key, setting) in sample_settings() {
        let options = merge(NodeArgs::default(), setting).unwrap();
        let shown = NodeOptions { saved: default.saved.clone(), ..options };
        assert_eq!(shown == default, !EXAMPLES.contains(&key), "{setting}");
    }
}

proptest! {
    #[test]
    fn any_file_is_read_without_a_panic(text in "(?s).{0,200}") {
        let _ = ConfigFile::parse(&text);
    }
}
