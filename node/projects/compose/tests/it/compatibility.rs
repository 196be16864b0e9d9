//! Docker Compose compatibility: each test has a real-world file pattern and the result that Docker Compose gives.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use smartnode_compose::export::{RunningService, export};
use smartnode_compose::plan::{Machine, Plan, plan};
use smartnode_compose::{Level, LoadOptions, Project, Result, find_sources, load};

/// Resolves in-memory files in the folder `/p`, with the environment variable `SET=here`.
fn resolve_files(files: &[(&str, &str)]) -> Result<(BTreeMap<String, String>, Project)> {
    let disk: BTreeMap<String, String> =
        files.iter().map(|(path, text)| (format!("/p/{path}"), (*text).to_owned())).collect();
    let environment = [("SET".to_owned(), "here".to_owned())].into();
    let project =
        load(&disk, find_sources(&disk, LoadOptions { cwd: "/p".into(), environment, ..LoadOptions::default() })?)?;
    Ok((disk, project))
}

fn plan_files(files: &[(&str, &str)]) -> Plan {
    let (disk, project) = resolve_files(files).unwrap();
    plan(&disk, &project).unwrap()
}

fn machine<'a>(plan: &'a Plan, service: &str) -> &'a Machine {
    &plan.services.iter().find(|planned| planned.key == service).unwrap().machine
}

fn env(machine: &Machine) -> Value {
    json!([machine.env, machine.unset_env])
}

#[test]
fn dollar_sign_without_a_variable_is_literal() {
    let text = r#"
services:
  web:
    image: a
    command: ["awk", "{print $2}"]
    healthcheck: {test: "test $(date +%s) -gt 0"}
    environment: {RE: "^a$", HASH: "$2a$14$1l.Ioz", COST: "${PRICE}"}
    env_file: web.env
"#;
    let files = [("compose.yaml", text), (".env", "PRICE=5$\n"), ("web.env", "PW=abc$%1!\n")];
    let plan = plan_files(&files);
    let web = machine(&plan, "web");
    assert_eq!(web.command, ["awk", "{print $2}"]);
    assert_eq!(web.health.test, ["CMD-SHELL", "test $(date +%s) -gt 0"]);
    assert_eq!(env(web), json!([{"COST": "5$", "HASH": "$2a$14$1l.Ioz", "PW": "abc$%1!", "RE": "^a$"}, []]));
    let printed = serde_json::to_value(resolve_files(&files).unwrap().1.to_printable()).unwrap();
    assert_eq!(printed["services"]["web"]["command"][1], "{print $$2}", "read again, it says the same");
}

#[test]
fn variable_without_a_value_is_unset() {
    let text = "services: {web: {image: a, env_file: web.env, environment: [NONE, SET, OWN=1]}}";
    let plan = plan_files(&[("compose.yaml", text), ("web.env", "NONE=file\nSET=file\nOTHER=file\n")]);
    assert_eq!(env(machine(&plan, "web")), json!([{"OTHER": "file", "OWN": "1", "SET": "here"}, ["NONE"]]));
}

#[test]
fn project_name_from_the_file_is_normalized() {
    for (text, name) in [("name: MyShop", "myshop"), ("name: 'Über Shop 2'", "bershop2"), ("name: '€'", "p")] {
        let text = format!("{text}\nservices: {{web: {{image: a, ports: [':8080:80']}}}}\n");
        let plan = plan_files(&[("compose.yaml", &text)]);
        assert_eq!(plan.project, name);
        assert_eq!(json!(machine(&plan, "web").publish), json!([{"host_port": 8080, "machine_port": 80}]));
    }
}

#[test]
fn service_can_extend_an_included_service() {
    let text = "
include: [part/compose.yaml]
services: {worker: {extends: {service: web}, command: work}}
";
    let part = "services: {web: {build: ., environment: {A: 1}}}";
    let (_, project) = resolve_files(&[("compose.yaml", text), ("part/compose.yaml", part)]).unwrap();
    let printed = serde_json::to_value(project.to_printable()).unwrap();
    let worker = &printed["services"]["worker"];
    assert_eq!((&worker["build"]["context"], &worker["environment"]["A"]), (&json!("/p/part"), &json!("1")));
}

#[test]
fn include_cycle_is_reported() {
    let part = "include: [{path: [more.yaml, ../compose.yaml]}]\nservices: {db: {image: b}}";
    let files = [
        ("compose.yaml", "include: [part/compose.yaml]\nservices: {web: {image: a}}"),
        ("part/compose.yaml", part),
        ("part/more.yaml", "services: {other: {image: c}}"),
    ];
    let message = resolve_files(&files).unwrap_err().to_string();
    assert!(
        message.contains("circular include: /p/compose.yaml -> /p/part/compose.yaml -> /p/compose.yaml"),
        "{message}"
    );
}

#[test]
fn null_override_restores_the_image_command() {
    let main = "services: {web: {image: a, command: [one], entrypoint: [/run], user: '5', cap_add: [CHOWN]}}";
    let overlay = "services:\n  web:\n    command:\n    entrypoint: null\n    cap_add:\n";
    let plan = plan_files(&[("compose.yaml", main), ("compose.override.yaml", overlay)]);
    let web = machine(&plan, "web");
    assert_eq!((&web.command, &web.entrypoint, web.user.as_str()), (&vec![], &None, "5"));
    assert_eq!(web.cap_add, ["CHOWN"]);
}

#[test]
fn hostname_and_domainname_set_the_machine_hostname() {
    let text = "
services:
  mail: {image: a, hostname: mail.example.org}
  relay: {image: a, hostname: relay, domainname: example.org}
  web: {image: a, domainname: example.org}
  long: {image: a, hostname: LONG}
";
    let plan = plan_files(&[("compose.yaml", &text.replace("LONG", &"x".repeat(65)))]);
    let names = ["mail", "relay", "web"].map(|service| machine(&plan, service).hostname.as_str());
    assert_eq!(names, ["mail.example.org", "relay.example.org", "web.example.org"]);
    assert_eq!(machine(&plan, "mail").labels["aliases"], "mail,mail.example.org");
    let refused: Vec<String> = plan.errors().map(ToString::to_string).collect();
    assert!(refused.len() == 1 && refused[0].contains("services.long.hostname: hostname x"), "{refused:?}");
}

#[test]
fn aliases_may_be_dotted_and_keep_the_service_name() {
    let aliases = ["xmpp.meet.jitsi", "auth.meet.jitsi", "bad name", "a..b"];
    let many: Vec<String> = (0..30).map(|number| format!("a-long-alias-{number}")).collect();
    let service = |aliases: Value| json!({"image": "a", "networks": {"meet": {"aliases": aliases}}});
    let file = json!({"services": {"prosody": service(json!(aliases)), "web": service(json!(many))}, "networks": {"meet": {}}});
    let plan = plan_files(&[("compose.yaml", &file.to_string())]);
    assert_eq!(machine(&plan, "prosody").labels["aliases"], "auth.meet.jitsi,prosody,xmpp.meet.jitsi");
    let web_aliases = &machine(&plan, "web").labels["aliases"];
    assert!(web_aliases.ends_with(",web") && web_aliases.len() <= 255, "{web_aliases}");
    let warnings = plan.remarks.iter().filter(|remark| remark.level == Level::Warning);
    let warnings: Vec<String> = warnings.map(ToString::to_string).collect();
    assert!(warnings.iter().any(|message| message.contains("ignored DNS aliases a..b, bad name: ")), "{warnings:?}");
}

#[test]
fn export_of_two_projects_round_trips_with_internal_networks() {
    let text = |name: &str, hostname: &str| {
        format!(
            "name: {name}
services:
  app: {{image: a, hostname: {hostname}, environment: [GONE], configs: [motd], networks: {{back: {{ipv4_address: 10.5.0.7}}}}}}
configs: {{motd: {{content: {name}}}}}
networks: {{back: {{internal: true, ipam: {{config: [{{subnet: 10.5.0.0/24}}]}}, driver_opts: {{com.docker.network.driver.mtu: '1300'}}}}}}
"
        )
    };
    let plans = [("shop", "a.example"), ("blog", "b.example")]
        .map(|(name, host)| plan_files(&[("compose.yaml", &text(name, host))]));
    let running = plans.iter().flat_map(|plan| &plan.services).map(|service| RunningService {
        name: service.key.clone(),
        replicas: service.replicas,
        every_node: service.every_node,
        machine: service.machine.clone(),
    });
    let networks: Vec<_> = plans.iter().flat_map(|plan| plan.networks.clone()).collect();
    let exported = serde_saphyr::to_string(&export("all", &running.collect::<Vec<_>>(), &networks)).unwrap();
    let replanned = plan_files(&[("compose.yaml", &exported)]);
    for (before, key) in plans.iter().zip(["shop-app", "blog-app"]) {
        let (old, new) = (&before.services[0].machine, machine(&replanned, key));
        assert_eq!(
            (&new.hostname, &new.files, &new.networks),
            (&old.hostname, &old.files, &old.networks),
            "{exported}"
        );
        assert_eq!((env(new), new.labels["aliases"].contains("app,")), (env(old), true), "{exported}");
        assert!(replanned.networks.contains(&before.networks[0]), "{exported}");
    }
}
