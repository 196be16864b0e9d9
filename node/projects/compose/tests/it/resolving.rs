//! Resolves small in-memory projects, and checks the output of `smartnode config`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use smartnode_compose::{Files, Level, LoadOptions, Project, Result, find_sources, load};

/// Resolves a project from in-memory files in the folder `/p`. `change` adjusts the load options.
fn resolve_files(files: &[(&str, &str)], change: impl FnOnce(&mut LoadOptions)) -> Result<Project> {
    let disk: BTreeMap<String, String> =
        files.iter().map(|(path, text)| (format!("/p/{path}"), (*text).to_owned())).collect();
    let mut options = LoadOptions { cwd: "/p".into(), name: Some("shop".into()), ..LoadOptions::default() };
    change(&mut options);
    let disk: &dyn Files = &disk;
    load(disk, find_sources(disk, options)?)
}

fn config_json(files: &[(&str, &str)]) -> Value {
    serde_json::to_value(resolve_files(files, |_| {}).unwrap().to_printable()).unwrap()
}

/// Loads an invalid compose file and returns the error message.
fn error_for(text: &str) -> String {
    resolve_files(&[("compose.yaml", text)], |_| {}).unwrap_err().to_string()
}

#[test]
fn short_forms_become_long_ones() {
    let text = r#"
x-env: &env {LEVEL: info, DEBUG: yes}
services:
  web:
    image: "nginx:${TAG:-1.10}"
    command: nginx -g 'daemon off;'
    environment:
      <<: *env
      PORT: 80
      HOME:
    ports: [8080:80, "53:53/udp"]
    volumes: ["data:/data:ro", ./site:/srv]
    depends_on: [db]
    mem_limit: 1.5g
    stop_grace_period: 90s
    healthcheck: {test: curl -f localhost, interval: 1m}
    labels: [a.b=c]
    extra_hosts: ["other:10.0.0.1"]
  db:
    build: db
    ulimits: {nofile: {soft: 1, hard: 2}, nproc: 3}
volumes:
  data:
"#;
    let port = |published: &str, target: u16, protocol: &str| json!({"mode": "ingress", "published": published, "target": target, "protocol": protocol});
    let expected = json!({
        "name": "shop",
        "services": {
            "db": {
                "build": {"context": "/p/db", "dockerfile": "Dockerfile"},
                "networks": {"default": null},
                "ulimits": {"nofile": {"soft": 1, "hard": 2}, "nproc": 3},
            },
            "web": {
                "image": "nginx:1.10",
                "command": ["nginx", "-g", "daemon off;"],
                "environment": {"LEVEL": "info", "DEBUG": "yes", "PORT": "80", "HOME": null},
                "ports": [port("8080", 80, "tcp"), port("53", 53, "udp")],
                "volumes": [
                    {"type": "volume", "source": "data", "target": "/data", "read_only": true, "volume": {}},
                    {"type": "bind", "source": "/p/site", "target": "/srv", "bind": {}},
                ],
                "depends_on": {"db": {"condition": "service_started", "required": true}},
                "mem_limit": "1610612736",
                "stop_grace_period": "1m30s",
                "healthcheck": {"test": ["CMD-SHELL", "curl -f localhost"], "interval": "1m0s"},
                "labels": {"a.b": "c"},
                "extra_hosts": ["other=10.0.0.1"],
                "networks": {"default": null},
            },
        },
        "networks": {"default": {"name": "shop_default"}},
        "volumes": {"data": {"name": "shop_data"}},
        "x-env": {"LEVEL": "info", "DEBUG": "yes"},
    });
    assert_eq!(config_json(&[("compose.yaml", text)]), expected);
}

#[test]
fn override_file_adds_replaces_and_resets() {
    let main = "
services:
  web:
    image: a
    command: [one, two]
    environment: [A=1, B=1]
    ports: ['80:80', '81:81']
    volumes: ['x:/data']
    cap_add: [CHOWN]
    tmpfs: /run
volumes: {x: , y: }
";
    let overlay = "
services:
  web:
    command: three
    environment: {B: 2}
    ports: !override ['90:90']
    volumes: ['y:/data']
    cap_add: [CHOWN, KILL]
    tmpfs: !reset
";
    let printed = config_json(&[("compose.yaml", main), ("compose.override.yaml", overlay)]);
    let web = &printed["services"]["web"];
    assert_eq!((&web["command"], &web["environment"]), (&json!(["three"]), &json!({"A": "1", "B": "2"})));
    assert_eq!((&web["ports"][0]["target"], &web["ports"][1]), (&json!(90), &Value::Null));
    assert_eq!((&web["volumes"][0]["source"], &web["volumes"][1]), (&json!("y"), &Value::Null));
    assert_eq!((&web["cap_add"], &web["tmpfs"]), (&json!(["CHOWN", "KILL"]), &Value::Null));
}

#[test]
fn extended_service_paths_are_relative_to_its_file() {
    let main = "
services:
  web:
    extends: {file: base/base.yaml, service: web}
    environment: {A: 2}
  worker:
    extends: web
    command: work
";
    let base = "
services:
  common: {build: ., env_file: base.env, environment: {A: 1, B: 1}}
  web: {extends: common, volumes: ['./files:/files']}
";
    let files = [("compose.yaml", main), ("base/base.yaml", base), ("base/base.env", "A=0\nC=${B}${NAME:-x}")];
    let printed = config_json(&files);
    let worker = &printed["services"]["worker"];
    assert_eq!(worker["environment"], json!({"A": "2", "B": "1", "C": "1x"}));
    assert_eq!(
        (&worker["build"]["context"], &worker["volumes"][0]["source"]),
        (&json!("/p/base"), &json!("/p/base/files"))
    );
    assert_eq!((&worker["command"], &worker["extends"]), (&json!(["work"]), &Value::Null));
}

#[test]
fn included_files_have_their_own_folder_and_variables() {
    let main = "
include: [part/compose.yaml]
services:
  web: {image: 'web:${TAG:-none}', depends_on: [db]}
  db: {labels: {a: b}}
";
    let files = [
        ("compose.yaml", main),
        ("part/compose.yaml", "services: {db: {image: 'db:${TAG}', build: .}}\nvolumes: {data: {}}\n"),
        ("part/.env", "TAG=part"),
    ];
    let printed = config_json(&files);
    let services = &printed["services"];
    assert_eq!((&services["web"]["image"], &services["db"]["image"]), (&json!("web:none"), &json!("db:part")));
    assert_eq!((&services["db"]["build"]["context"], &services["db"]["labels"]["a"]), (&json!("/p/part"), &json!("b")));
    assert_eq!(printed["volumes"]["data"]["name"], "shop_data");
}

#[test]
fn long_files_load_in_linear_time() {
    let hosts: String = (0..10_000).map(|number| format!("      - 'host{number}:10.0.0.1'\n")).collect();
    let text = format!("services:\n  web:\n    image: a$LAST\n    extra_hosts:\n{hosts}");
    let variables = "A=1\n".repeat(100_000) + "LAST=z\n";
    let project = resolve_files(&[("compose.yaml", &text), (".env", &variables)], |_| {}).unwrap();
    let (_, web) = project.services().next().unwrap();
    assert_eq!((web.text_of("image"), web.items("extra_hosts").len()), (Some("az"), 10_000));
}

#[test]
fn profiles_choose_services() {
    let text = "services: {web: {image: a}, debug: {image: b, profiles: [debug]}}";
    let names = |profiles: &[&str]| {
        let wanted = profiles.iter().map(|profile| (*profile).to_owned()).collect();
        let project = resolve_files(&[("compose.yaml", text)], |options| options.profiles = wanted).unwrap();
        project.services().map(|(name, _)| name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(
        (names(&[]), names(&["debug"]), names(&["*"])),
        (
            vec!["web".to_owned()],
            vec!["debug".to_owned(), "web".to_owned()],
            vec!["debug".to_owned(), "web".to_owned()],
        )
    );
    let needs = "services: {web: {image: a, depends_on: [db]}, db: {image: b, profiles: [data]}}";
    assert!(error_for(needs).contains("db belongs to an inactive profile"), "{}", error_for(needs));
}

#[test]
fn errors_include_their_location() {
    for (text, expected) in [
        ("services:\n  web:\n    imagee: a\n", "compose.yaml:3:5: services.web: unknown key `imagee`"),
        ("services:\n  web:\n    image: a\n    ports: 80\n", "compose.yaml:4:5: services.web.ports: expected a list"),
        (
            "services:\n  web:\n    image: a\n    ports: [a:b]\n",
            "compose.yaml:4:13: services.web.ports[0]: invalid port \"a:b\"",
        ),
        ("services:\n  web:\n    image: a\n    privileged: maybe\n", "expected true or false, found \"maybe\""),
        ("services:\n  web:\n    image: a\n    environment:\n      - A: 1\n", "expected NAME=VALUE, found a mapping"),
        (
            "services:\n  web:\n    image: a\n    volumes: [data:/data]\n",
            "\"data\" is not declared in the top-level `volumes` section",
        ),
        ("services:\n  web:\n    command: a\n", "web has neither `image` nor `build`"),
        ("services:\n  web:\n    image: ${IMAGE?which one}\n", "required variable IMAGE is not set: which one"),
        ("services:\n  web:\n    image: a\n    env_file: none.env\n", "file /p/none.env not found"),
        ("services:\n  a: {image: a, depends_on: [b]}\n  b: {image: b, depends_on: [a]}\n", "a -> b -> a"),
        ("services: {a: {extends: b}, b: {extends: a}}\n", "circular reference between services: a -> b -> a"),
        ("services: {a: {image: a, network_mode: 'service:x'}}\n", "service x not found"),
        ("- a\n", "expected a mapping"),
    ] {
        assert!(error_for(text).contains(expected), "{}", error_for(text));
    }
}

#[test]
fn cluster_errors_map_to_a_file_location() {
    let text = "
services:
  web: {image: a, ports: ['80:80', '81:80'], networks: [front_end]}
networks:
  front_end: {ipam: {config: [{subnet: 10.5.0.0/24}]}}
";
    let project = resolve_files(&[("compose.yaml", text)], |_| {}).unwrap();
    for (keys, item, expected) in [
        ("services web ports", "81", "compose.yaml:3:36: services.web.ports: no"),
        ("services web user", "", "compose.yaml:3:3: services.web: no"),
        ("networks shop-front-end ipam config", "10.5.0.0/24", "compose.yaml:5:31: networks.front_end.ipam.config: no"),
    ] {
        let keys: Vec<&str> = keys.split(' ').collect();
        assert_eq!(project.error_at(&keys, item, "no").to_string(), expected);
    }
}

#[test]
fn unset_variable_is_reported_once() {
    let text = "services: {web: {image: 'a$TAG', command: 'b $TAG $COMPOSE_PROJECT_NAME', environment: ['C=$$d']}}";
    let project = resolve_files(&[("compose.yaml", text)], |_| {}).unwrap();
    let warnings: Vec<String> = project.diagnostics.iter().map(ToString::to_string).collect();
    assert_eq!(warnings, ["compose.yaml:1:18: variable TAG is not set; defaulting to an empty string"]);
    assert_eq!(project.diagnostics[0].level, Level::Warning);
    let printed = serde_json::to_value(project.to_printable()).unwrap();
    let web = &printed["services"]["web"];
    assert_eq!(
        (&web["command"], &web["environment"]["C"]),
        (&json!(["b", "shop"]), &json!("$$d")),
        "read again, it says the same"
    );
}
