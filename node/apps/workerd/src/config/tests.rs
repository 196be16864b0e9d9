use std::net::IpAddr;

use super::*;

fn with_config(manifest: serde_json::Value, variables: &[(&str, &str)], check: impl FnOnce(Config<'_>)) {
    let modules = [("a.js", "export {};"), ("main.js", "export default {};")];
    let modules = modules.map(|(name, source)| (name.to_owned(), source.to_owned())).into();
    let input = Input {
        program: &Program { main: "main.js".into(), modules, map: None },
        main: "main.js",
        manifest: &serde_json::from_value(manifest).unwrap(),
        variables: &variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        egress_policy: EgressPolicy::default(),
        heap_bytes: 128 << 20,
        has_events: false,
        accepts_calls: true,
        is_direct: true,
    };
    check(generate(&input).unwrap());
}

#[test]
fn quotes_and_other_bytes_are_escaped() {
    assert_eq!(quote("a\"), (b\\\né"), r#""a\x22), (b\x5c\x0a\xc3\xa9""#);
}

#[test]
fn direct_clients_cannot_claim_an_address() {
    with_config(json!({}), &[], |config| {
        assert!(config.text.contains(r#"(name = "cf-connecting-ip")"#), "{}", config.text);
    });
}

#[test]
fn main_module_comes_first() {
    with_config(json!({}), &[], |config| {
        assert!(config.text.contains(r#"modules = [(name = "main.js", esModule = embed "file-0")"#), "{}", config.text);
        assert_eq!(config.files[0], Content::Text("export default {};"));
    });
}

#[test]
fn variables_override_the_manifest_and_stay_out_of_the_text() {
    let large = "x".repeat(ENVIRONMENT_BYTES_MAX);
    with_config(json!({ "vars": { "A": "public", "N": [1] } }), &[("A", "hunter2"), ("B", &large)], |config| {
        assert_eq!(config.environment, [("BINDING_0".to_owned(), "hunter2")]);
        assert!(config.files.contains(&Content::Text(&large)));
        assert!(!config.text.contains("hunter2") && !config.text.contains("public"));
        assert!(config.text.contains(r#"(name = "N", json = "[1]")"#));
    });
}

#[test]
fn bindings_lead_to_the_supervisor_to_peers_or_to_the_app_itself() {
    let bindings = json!({
        "A": { "type": "kv" },
        "B": { "type": "queue", "queue": "jobs", "delay_secs": 2, "consumer_app": "mailer" },
        "C": { "type": "service", "app": null, "entrypoint": "Admin" },
        "D": { "type": "service", "app": "mailer", "entrypoint": null },
    });
    with_config(json!({ "bindings": bindings, "entrypoints": ["Admin"] }), &[], |config| {
        let queue = Route::Queue { queue: "jobs".into(), delay_secs: 2 };
        assert_eq!(config.routes, [Route::Kv { binding: "A".into() }, queue, Route::Cache]);
        let target = Target::Entrypoint { name: None };
        assert_eq!(config.peers, [Peer { app: "mailer".into(), target }]);
        assert!(config.text.contains(r#"(name = "C", service = (name = "app", entrypoint = "Admin"))"#));
        assert_eq!(config.socket_count, 4);
    });
}

#[test]
fn service_worker_gets_modules_as_bindings() {
    let manifest = json!({
        "is_service_worker": true,
        "modules": { "add.wasm": { "kind": "wasm", "content": { "offset": 0, "bytes": 8 } } },
        "bindings": { "ADD": { "type": "module", "module": "add.wasm" } },
    });
    with_config(manifest, &[], |config| {
        assert!(config.text.contains("serviceWorkerScript = embed \"file-0\""));
        assert!(config.text.contains(r#"(name = "ADD", wasmModule = embed "file-1")"#));
    });
}

#[test]
fn denied_ranges_agree_with_the_embedded_engine() {
    let address = |range: &str| range.split('/').next().unwrap().parse::<IpAddr>().unwrap();
    let (cluster, local) = (EgressPolicy::default(), EgressPolicy { allow_loopback: true });
    assert!(BLOCKED.iter().all(|range| !local.allows(address(range))));
    assert!(LOOPBACK.iter().all(|range| local.allows(address(range)) && !cluster.allows(address(range))));
    with_config(json!({}), &[], |config| assert!(config.text.contains("\"127.0.0.0/8\"")));
}

#[test]
fn rate_limits_share_one_module() {
    let limit = json!({ "type": "rate-limit", "namespace": "7", "limit": 5, "period_secs": 10 });
    with_config(json!({ "bindings": { "A": limit, "B": limit } }), &[], |config| {
        let count = |text: &str| config.text.matches(text).count();
        assert_eq!(count(r#"moduleName = "smartnode:rate-limit""#), 2, "{}", config.text);
        assert_eq!(count(r#"(name = "smartnode:rate-limit", internal = true"#), 1, "{}", config.text);
    });
}

#[test]
fn connection_string_reaches_only_its_binding() {
    let bindings = json!({ "PG": { "type": "hyperdrive" }, "UNSET": { "type": "hyperdrive" } });
    let url = "postgres://ada:hunter2@db/shop";
    with_config(json!({ "bindings": bindings }), &[("HYPERDRIVE_PG_URL", url)], |config| {
        assert_eq!(config.environment, [("BINDING_0".to_owned(), url)]);
        assert!(config.text.contains(r#"[(name = "url", fromEnvironment = "BINDING_0"), "#), "{}", config.text);
        assert!(config.text.contains(r#"(name = "UNSET", json = "null")"#), "{}", config.text);
        assert!(!config.text.contains("hunter2") && !config.text.contains("HYPERDRIVE_PG_URL"));
    });
}

#[test]
fn hyperdrive_needs_tls_outside_the_cluster_unless_the_upgrade_is_held() {
    let url = ("HYPERDRIVE_PG_URL", "postgres://ada@db.example.org/shop");
    for (variables, needs_tls) in [(vec![url], true), (vec![url, (UPGRADE_HELD_VARIABLE, "1")], false)] {
        with_config(json!({ "bindings": { "PG": { "type": "hyperdrive" } } }), &variables, |config| {
            let expected = format!(r#"(name = "needsTls", json = "{needs_tls}")]"#);
            assert!(config.text.contains(&expected), "{}", config.text);
        });
    }
}
