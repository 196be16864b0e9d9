//! Whole projects and apps survive the loss of a site, are deployed during the outage, and fail back.
#![expect(clippy::disallowed_methods, reason = "writes compose files and apps")]

use std::fs;
use std::process::Stdio;

use serde_json::{Value, json};
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::IMAGE;
use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::tenants::words;
use smartnode_tests::{CommandOutput, poll};

use crate::retained_volumes::wait_retained;
use crate::site_safety::idle;
use crate::sites::{CLIENT, DOMAIN, HEALTH_PATH, SERVER, names, pack_image, request, wait_status, write_word};

const TENANT_PATH: &str = "/v1/tenants/default";
pub(crate) const UP: &str = "up --wait --stable-for 0s";

/// Runs a command in the directory of the compose file and the apps.
pub(crate) fn run(sites: &TwoSites, at: usize, line: &str) -> CommandOutput {
    let mut command = sites.client(at, &words(line));
    command.current_dir(sites.path("")).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().expect("the CLI runs"))
}

fn write(sites: &TwoSites, path: &str, text: &str) {
    fs::create_dir_all(sites.path(path).parent().expect("a directory")).expect("a directory");
    fs::write(sites.path(path), text).expect("a file");
}

pub(crate) fn standby(sites: &TwoSites, at: usize, unit: &str) -> Value {
    sites.get(at, &format!("{TENANT_PATH}/units/{unit}/standby")).unwrap_or_default()
}

/// Waits until the standby at a site has everything that was written before this call.
pub(crate) fn wait_synced(sites: &TwoSites, at: usize, unit: &str, parts: usize) {
    let start = std::time::Instant::now();
    let is_synced = || {
        let (elapsed_ms, view) = (start.elapsed().as_millis() as u64, standby(sites, at, unit));
        let is_complete = view["parts"].as_array().is_some_and(|it| it.len() == parts) && view["problem"].is_null();
        (view["role"] == "standby" && is_complete && view["age_ms"].as_u64()? < elapsed_ms).then_some(())
    };
    poll::until_or(is_synced, || {
        format!("{unit} is synced: {}, {}", standby(sites, FRA, unit), standby(sites, AMS, unit))
    });
}

pub(crate) fn wait_stopped(sites: &TwoSites, at: usize, service: &str, is_stopped: bool) {
    let stopped = || Some(sites.get(at, &format!("{TENANT_PATH}/services/{service}"))?["stopped"] == true);
    poll::until_true(&format!("{service} is stopped: {is_stopped}"), || stopped() == Some(is_stopped));
}

pub(crate) fn write_project(sites: &TwoSites, version: &str, has_files: bool) {
    let service = |command: Value, extra: Value| {
        let mut service = json!({
            "image": IMAGE, "command": command, "secrets": ["word"], "cpus": 0.2, "mem_limit": "32m",
            "deploy": { "update_config": { "monitor": "100ms" } },
        });
        service.as_object_mut().expect("an object").extend(extra.as_object().expect("an object").clone());
        service
    };
    let server = |word: &str| json!(["/usr/bin/perl", "-e", SERVER.replace("/word", word).replace('$', "$$")]);
    let web = json!({ "x-domains": [format!("{DOMAIN}=80")], "environment": { "VERSION": version } });
    let mut services = json!({
        "db": service(server("/data/word"), json!({ "volumes": ["data:/data"] })),
        "web": service(server("/run/secrets/word"), web),
    });
    if has_files {
        // The volume makes this service a second group, and the web service's directory is an image.
        let files = json!({ "volumes": ["./site:/site:ro"], "x-folder": "volume" });
        services["files"] = service(server("/site/page"), files);
        services["web"]["volumes"] = json!(["./static:/static:ro"]);
    }
    let (volumes, secrets) = (json!({ "data": {} }), json!({ "word": { "file": "word" } }));
    let file = json!({ "name": "shop", "services": services, "volumes": volumes, "secrets": secrets });
    write(sites, "compose.yaml", &file.to_string());
    write(sites, "word", &format!("secret-{version}"));
    write(sites, "site/page", &format!("page-{version}"));
    write(sites, "static/page", &format!("static-{version}"));
}

/// Checks that only one site is healthy, that both reach it, and that its services have this version and data.
pub(crate) fn expect_primary(sites: &TwoSites, at: usize, others: &[usize], (version, word): (&str, &str)) {
    wait_status(sites, at, HEALTH_PATH, "200");
    others.iter().for_each(|other| wait_status(sites, *other, HEALTH_PATH, "503"));
    for site in others.iter().chain([&at]) {
        wait_eq(&format!("secret-{version} 200"), || request(sites, *site, "/"));
    }
    let exec = |service: &str, command: &[&str]| sites.cli(at, &[&["exec", service, "--"], command].concat()).stdout;
    wait_eq(word, || exec("shop-web", &["/usr/bin/perl", "-e", CLIENT, "db"]));
    assert_eq!(exec("shop-db", &["/bin/cat", "/run/secrets/word"]), format!("secret-{version}"));
    assert_eq!(exec("shop-files", &["/bin/cat", "/site/page"]), format!("page-{version}"));
    wait_eq(&format!("static-{version}"), || exec("shop-web", &["/bin/cat", "/static/page"]));
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_project_is_promoted_deployed_during_the_outage_and_fails_back() {
    let mut sites = TwoSites::linked(2, "prosite");
    sites.run(AMS, &format!("domain add {DOMAIN}")).ok();
    pack_image(&sites);
    // The secret's versions then have different numbers at the two sites.
    write(&sites, "word", "unused");
    run(&sites, FRA, "secret set shop-word word").ok();
    write_project(&sites, "v1", false);
    run(&sites, FRA, UP).ok();
    write_word(&sites, FRA, "shop-db", "/data/word", "first");

    // Set up by hand, the web service at ams has no database, so ams forwards its requests.
    run(&sites, FRA, "standby create shop-db --site ams --wait").ok();
    run(&sites, FRA, "service update shop-web --sites local,ams --wait").ok();
    wait_eq("secret-v1 200", || request(&sites, AMS, "/"));
    wait_status(&sites, AMS, HEALTH_PATH, "503");
    run(&sites, FRA, "protect set --standby-site ams --standby-every 1s").ok();
    assert!(standby(&sites, FRA, "shop")["problem"].as_str().is_some_and(|it| it.contains("--sites local")));
    run(&sites, FRA, "service update shop-web --sites local --wait").ok();

    write_project(&sites, "v1", true);
    run(&sites, FRA, UP).ok();
    wait_synced(&sites, AMS, "shop", 2);
    expect_primary(&sites, FRA, &[AMS], ("v1", "first"));
    run(&sites, AMS, UP).expect(5, &["runs at site fra", "--site fra", "protect promote project/shop"]);
    run(&sites, AMS, "service start shop-web").expect(5, &["standby"]);

    sites.wan.set_cut(true);
    write_word(&sites, FRA, "shop-db", "/data/word", "diverged");
    sites.kill_host(FRA);
    sites.wait_field(AMS, "/v1/sites/fra", "/state", "unreachable");
    run(&sites, AMS, "protect promote --wait").expect(7, &["--force"]);
    run(&sites, AMS, "protect promote --force --wait").expect(2, &["old. Later writes at fra will be missing"]);
    run(&sites, AMS, "protect promote --force --yes --wait")
        .expect(0, &["site ams is now the primary of project/shop"]);
    expect_primary(&sites, AMS, &[], ("v1", "first"));
    write_project(&sites, "v2", true);
    run(&sites, AMS, &format!("{UP} --sync")).ok();
    write_word(&sites, AMS, "shop-db", "/data/word", "outage");
    expect_primary(&sites, AMS, &[], ("v2", "outage"));

    sites.start_and_wait(FRA);
    sites.wan.set_cut(false);
    wait_stopped(&sites, FRA, "shop-web", true);
    wait_retained(&sites, "shop-data", "left-behind");
    wait_synced(&sites, FRA, "shop", 2);
    expect_primary(&sites, AMS, &[FRA], ("v2", "outage"));

    write_word(&sites, AMS, "shop-db", "/data/word", "last");
    run(&sites, FRA, "protect failback --wait").expect(0, &["site fra is now the primary of project/shop"]);
    run(&sites, AMS, "protect failback --wait").expect(0, &["already runs at site fra"]);
    expect_primary(&sites, FRA, &[AMS], ("v2", "last"));
    run(&sites, FRA, UP).expect(0, &["shop-web unchanged", "shop-db unchanged"]);

    // Without the declaration, the standby keeps only the volumes and their services.
    run(&sites, FRA, "protect unset").ok();
    poll::until_true("ams has no web service", || {
        sites.get(AMS, &format!("{TENANT_PATH}/services/shop-web")).is_none()
    });
    assert!(sites.get(AMS, &format!("{TENANT_PATH}/volumes/shop-data")).is_some());
}

pub(crate) fn write_app(sites: &TwoSites, name: &str, version: &str) {
    let source = format!("export default {{ fetch() {{ return new Response('{version}') }}, scheduled() {{}} }}");
    write(sites, &format!("{name}/main.js"), &source);
}

pub(crate) fn keys(sites: &TwoSites, at: usize, store: &str) -> String {
    let list = sites.run(at, &format!("app kv list {store} -o json")).ok().json();
    let names = list["items"].as_array().expect("items").iter().map(|key| key["key"].as_str().expect("a key"));
    let entry = |key: &str| format!("{key}={}", sites.run(at, &format!("app kv get {store} {key}")).stdout.trim());
    names.map(entry).collect::<Vec<_>>().join(" ")
}

/// A leftover at the other site neither replaces a live value nor vanishes.
fn move_past_a_leftover_store(sites: &TwoSites) {
    run(sites, AMS, "app deploy books --port 5001 --stable-for 0s --wait").ok();
    sites.run(AMS, "app kv put books a leftover").ok();
    run(sites, AMS, "app delete books --yes --wait").ok();
    sites.move_machine(FRA, "books").ok();
    assert_eq!(keys(sites, AMS, "books"), "a=1");
    sites.run(AMS, "app kv put books a 2").ok();
    sites.move_machine(AMS, "books").ok();
    assert_eq!(keys(sites, FRA, "books"), "a=2");
}

#[test]
#[ignore = "needs root and namespaces"]
fn apps_take_their_stores_and_schedules_along() {
    let sites = TwoSites::linked(2, "proapp");
    let kv = |at: usize, line: &str| drop(sites.run(at, &format!("app kv {line}")).ok());
    sites.run(AMS, &format!("domain add {DOMAIN}")).ok();
    ["notes", "books"].into_iter().for_each(|name| write_app(&sites, name, "v1"));
    let deploy = format!("app deploy notes --domain {DOMAIN} --cron @daily --instances 1 --stable-for 0s --wait");
    run(&sites, FRA, &deploy).ok();
    run(&sites, FRA, "app deploy books --db --port 5001 --stable-for 0s --wait").ok();
    ["put notes kept 1", "put notes deleted 1", "put notes both 1", "put books a 1"]
        .into_iter()
        .for_each(|line| kv(FRA, line));

    move_past_a_leftover_store(&sites);

    for unit in ["notes", "books"] {
        run(&sites, FRA, &format!("protect set {unit} --standby-site ams --standby-every 1s")).ok();
    }
    wait_synced(&sites, AMS, "notes", 0);
    wait_synced(&sites, AMS, "books", 1);
    assert_eq!(
        keys(&sites, AMS, standby(&sites, AMS, "books")["retained_stores"][0].as_str().expect("a store")),
        "a=leftover"
    );
    wait_stopped(&sites, AMS, "notes-cron-1-1", true);
    wait_eq("v1 200", || request(&sites, AMS, "/"));
    wait_status(&sites, AMS, HEALTH_PATH, "503");

    sites.run(FRA, "image from-host sleeper /bin/sleep").ok();
    sites.run(FRA, &idle("machine create lone --image sleeper --on-loss restart")).ok();
    sites.run(FRA, "standby create lone --site ams --wait").ok();

    sites.wan.set_cut(true);
    ["put notes both fra", "put notes only-fra 1"].into_iter().for_each(|line| kv(FRA, line));
    run(&sites, AMS, "protect promote --all --from-site fra --force --yes --wait")
        .expect(0, &["app/books", "app/notes", "standby/lone"]);
    wait_stopped(&sites, AMS, "notes-cron-1-1", false);
    ["put notes both ams", "delete notes deleted", "put books a 3"].into_iter().for_each(|line| kv(AMS, line));
    write_app(&sites, "notes", "v2");
    run(&sites, AMS, &deploy.replace("@daily", "@weekly")).ok();

    sites.wan.set_cut(false);
    wait_stopped(&sites, FRA, "notes-cron-2-1", true);
    wait_synced(&sites, FRA, "notes", 0);
    wait_synced(&sites, FRA, "books", 1);
    assert!(sites.get(FRA, &format!("{TENANT_PATH}/services/notes-cron-1-1")).is_none());
    assert_eq!(
        keys(&sites, FRA, standby(&sites, FRA, "notes")["retained_stores"][0].as_str().expect("a store")),
        "both=fra only-fra=1"
    );
    run(&sites, FRA, &deploy).expect(5, &["runs at site ams", "protect failback app/notes"]);

    kv(AMS, "put notes last 1");
    sites.wait_field(FRA, &format!("{TENANT_PATH}/standbys/lone"), "/role", "standby");
    run(&sites, AMS, "protect failback --all --wait").expect(0, &["site fra is now the primary of standby/lone"]);
    run(&sites, FRA, "protect failback --all --wait").expect(0, &["nothing to move"]);
    assert_eq!(
        (keys(&sites, FRA, "notes"), keys(&sites, FRA, "books")),
        ("both=ams kept=1 last=1".into(), "a=3".into())
    );
    [FRA, AMS].into_iter().for_each(|at| wait_eq("v2 200", || request(&sites, at, "/")));
    [FRA, AMS].into_iter().for_each(|at| wait_stopped(&sites, at, "notes-cron-2-1", at == AMS));
    run(&sites, FRA, "app rollback notes --wait").ok();
    wait_eq("v1 200", || request(&sites, FRA, "/"));

    run(&sites, FRA, "protect promote notes --max-outage 100ms --wait").expect_failure("exceeds the limit");
    run(&sites, FRA, "protect promote notes --max-outage 30s --wait").expect(0, &["site ams is now the primary"]);
    wait_status(&sites, AMS, HEALTH_PATH, "200");
    assert_eq!(request(&sites, AMS, "/"), "v1 200");
}

#[test]
#[ignore = "needs root and namespaces"]
fn refusals_stop_nothing_and_an_interrupted_promotion_resumes() {
    let mut sites = TwoSites::linked(2, "proresume");
    let wait_problem = |sites: &TwoSites, text: &str| {
        let has_problem = || standby(sites, FRA, "shop")["problem"].as_str()?.contains(text).then_some(());
        poll::until_or(has_problem, || format!("no {text:?} in {}", standby(sites, FRA, "shop")));
    };
    sites.run(AMS, &format!("domain add {DOMAIN}")).ok();
    // The first version's image and secret value never run at the other site.
    sites.run(FRA, &format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/cat /bin/echo /usr/bin/perl")).ok();
    write_project(&sites, "v0", true);
    write(&sites, "site/page", "page-v1");
    run(&sites, FRA, UP).ok();
    pack_image(&sites);
    write_project(&sites, "v1", true);
    run(&sites, FRA, UP).ok();
    write_word(&sites, FRA, "shop-db", "/data/word", "first");

    // The other site's own service is neither replaced nor stopped.
    sites.run(AMS, "image from-host own /bin/sleep").ok();
    sites.run(AMS, "service create shop-web --image own --replicas 0 -- /bin/sleep 999").ok();
    run(&sites, FRA, "protect set --standby-site ams --standby-every 1s").ok();
    wait_problem(&sites, "site ams has its own service");
    run(&sites, FRA, "protect promote --wait").expect(5, &["site ams has its own service"]);
    sites.wait_field(AMS, &format!("{TENANT_PATH}/services/shop-web"), "/spec/machine/image", "own");
    sites.run(AMS, "service delete shop-web --yes").ok();
    wait_synced(&sites, AMS, "shop", 2);

    // Each part would fit alone.
    sites.run(AMS, "tenant update default --machines 2").ok();
    for (at, flags) in [(FRA, ""), (AMS, ""), (AMS, "--force --yes")] {
        run(&sites, at, &format!("protect promote --wait {flags}")).expect_failure("quota");
    }
    expect_primary(&sites, FRA, &[AMS], ("v1", "first"));
    sites.run(AMS, "tenant update default --machines 20").ok();

    write_word(&sites, FRA, "shop-db", "/data/word", "second");
    run(&sites, FRA, "protect promote").ok();
    poll::until_true("fra stops the unit", || standby(&sites, FRA, "shop")["role"] != "primary");
    sites.kill_daemon(FRA);
    sites.start_and_wait(FRA);
    sites.wait_link("connected");
    run(&sites, AMS, "protect promote --wait").ok();
    expect_primary(&sites, AMS, &[FRA], ("v1", "second"));
    run(&sites, AMS, UP).expect(0, &["shop-web unchanged", "shop-db unchanged"]);
    run(&sites, AMS, &format!("{UP} --rollback --restore-secrets")).ok();
    wait_eq("secret-v0 200", || request(&sites, AMS, "/"));
    sites.cli(AMS, &["exec", "shop-db", "--", "/bin/echo"]).ok();
    run(&sites, AMS, UP).ok();

    // A move is refused if the previous release's replica is removed meanwhile.
    let replicas = || names(&sites, AMS, "machines").iter().filter(|name| name.starts_with("shop-files")).count();
    poll::until_true("the drained replica is gone", || replicas() == 1);

    // The other services follow once all groups have been moved by hand.
    sites.move_machine(AMS, "shop-db").ok();
    [FRA, AMS].into_iter().for_each(|at| wait_status(&sites, at, HEALTH_PATH, "503"));
    sites.move_machine(AMS, "shop-files").ok();
    expect_primary(&sites, FRA, &[AMS], ("v1", "second"));
}
