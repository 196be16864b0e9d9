//! Tests the web console in a browser: during an update, a node failure and a partition, with all its forms, and
//! through remote access.
#![expect(clippy::disallowed_methods, reason = "writes the files of a project")]

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::browser::Browser;
use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

fn deploy_the_shop(cluster: &Cluster, browser: &Browser) {
    let file = cluster.path("compose.yaml");
    let busy = "trap exit TERM; while :; do dd if=/dev/zero of=/data/x bs=64k count=20 conv=fsync 2>&1; sleep 1; done";
    let text = format!(
        "name: shop\nservices:\n  web:\n    image: {IMAGE}\n    command: [/bin/sh, -c, '{IDLE}']\n    environment: [RELEASE=1]\n    \
         deploy: {{ replicas: 3 }}\n  db:\n    image: {IMAGE}\n    command: [/bin/sh, -c, '{busy}']\n    volumes: ['data:/data']\n\
         volumes:\n  data:\n"
    );
    std::fs::write(&file, text).unwrap();
    browser.drop_file(&file);
    browser.wait_text("Create service shop-web");
    browser.screenshot("deploy");
    browser.click("Apply ");
    browser.wait_text("Done.");
    browser.navigate("do/volume-change/shop-data");
    browser.fill("Copies", "2");
    browser.click("Apply");
    browser.wait_text("Request accepted");
    browser.navigate("volumes/shop-data");
    browser.wait_until("document.body.innerText.match(/\\d+ s old/g).length == 2");
}

fn watch_an_update(browser: &Browser) {
    browser.navigate("do/service-change/shop-web");
    browser.fill("Variables", "RELEASE=2");
    browser.click("Replace 3 machines");
    browser.click("View");
    browser.wait_text("2/3 replaced");
    browser.screenshot("update");
    browser.wait_no_text("replaced, started");
    browser.wait_text("3/3 ready");
}

#[test]
#[ignore = "needs root and namespaces"]
fn console_reflects_update_node_death_and_partition() {
    let mut cluster = Cluster::with_image(3, "truth");
    let first = cluster.open_console(0);
    deploy_the_shop(&cluster, &first);
    watch_an_update(&first);
    drop(first);

    let victim = owner(&cluster.inspect(0, "shop-db-1").unwrap()).unwrap();
    let survivor = cluster.other_than(&[victim]);
    let (browser, name) = (cluster.open_console(survivor), format!("n{}", victim + 1));
    browser.navigate("machines");
    browser.wait_text("shop-db-1");
    cluster.kill_host(victim);
    browser.wait_text("unreachable");
    let healed = format!(
        "[...document.querySelectorAll('tbody tr')].filter((row) => /running/.test(row.innerText) && !/{name}/.test(row.innerText))"
    );
    browser.wait_until(&format!("{healed}.length == 4"));
    browser.navigate("overview");
    let has_alert = format!("/Node {name}/.test(document.querySelector('.troubles')?.innerText)");
    browser.wait_until(&has_alert);
    browser.wait_text(&format!("Incomplete data: no response from {name}"));
    browser.screenshot("overview");

    cluster.start(victim);
    browser.wait_until(&format!("!{has_alert}"));
    cluster.wait_tolerance(survivor);
    cluster.isolate(survivor);
    browser.wait_text("cannot reach 2 of 3 nodes");
    browser.wait_text("Last known state");
    browser.call(
        "Emulation.setEmulatedMedia",
        json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] }),
    );
    browser.screenshot("partition");
    browser.navigate("do/machine-restart/shop-db-1");
    browser.wait_text("can reach only 1 of 3 voters, and writes require 2.");
    cluster.heal();
    browser.wait_no_text("cannot reach");

    cluster.kill_daemon(survivor);
    browser.wait_text(&format!("n{} is not responding", survivor + 1));
    browser.wait_text(&format!("{name} at {}", cluster.lab.host(victim).address));
    cluster.start(survivor);
    browser.wait_text("the session has expired");
}

/// Console forms, each with its (label, value) inputs. The order matters, since later forms use resources that earlier
/// ones create.
const FORMS: &[(&str, &[(&str, &str)])] = &[
    ("tenant-create", &[("Name", "acme"), ("Memory", "2g")]),
    ("tenant-change/acme", &[("Machines", "5"), ("Memory", "")]),
    ("tenant-delete/acme", &[("Type", "acme")]),
    ("member-add", &[("Name", "anna")]),
    ("token-create/anna", &[("Allowed addresses", "203.0.113.0/24")]),
    ("member-remove/anna", &[]),
    ("network-create", &[("Name", "lan"), ("Subnets", "10.20.0.0/24")]),
    ("network-delete/lan", &[]),
    ("domain-add", &[("Domain", "shop.example")]),
    ("alarm-mute/all", &[("Reason", "planned work")]),
    ("alarm-unmute/all", &[]),
    ("domain-remove/shop.example", &[]),
    ("volume-change/data", &[("Size", "20g"), ("Copies", "1")]),
    ("snapshot-create/data", &[("Name", "before")]),
    ("machine-change/solo", &[("CPU", "0.2"), ("Ports", "9090:80"), ("Variables", "A=it's $HOME")]),
    ("machine-restart/solo", &[]),
    ("machine-stop/solo", &[]),
    ("snapshot-restore/data/before", &[("Type", "data")]),
    ("machine-start/solo", &[]),
    ("snapshot-delete/data/before", &[("Type", "before")]),
    ("machine-move/solo", &[]),
    ("service-change/web", &[("Replicas", "2"), ("Memory", "32m")]),
    ("service-rollback/web", &[]),
    ("app-traffic/hello", &[("Version 1", "90"), ("Version 2", "10")]),
    ("route-change/service/hello/hello.example", &[("Response headers", "X-Note: it's \"new\"")]),
    ("app-delete/hello", &[("Type", "hello")]),
    ("node-cordon/n2", &[]),
    ("node-drain/n2", &[]),
    ("node-uncordon/n2", &[]),
    ("service-delete/web", &[("Type", "web")]),
    ("machine-delete/solo", &[("Type", "solo")]),
    ("volume-create", &[("Name", "new")]),
    ("volume-delete/new", &[("Type", "new")]),
];

#[test]
#[ignore = "needs root and namespaces"]
fn forms_and_their_cli_equivalents_work() {
    let cluster = Cluster::with_ingress(2, "forms");
    cluster.pack_image(0);
    cluster.create_machine(0, "solo", &["-v", "data:/data"], IDLE);
    cluster.cli(0, &["service", "create", "web", "--image", IMAGE, "--wait", "--", "/bin/sh", "-c", IDLE]).ok();
    let app = cluster.path("hello").display().to_string();
    cluster.cli(0, &["app", "init", &app]).ok();
    cluster.cli(0, &["app", "deploy", &app, "--domain", "hello.example"]).ok();
    std::fs::write(format!("{app}/main.js"), "export default { fetch: () => new Response('2') };").unwrap();
    cluster.cli(0, &["app", "deploy", &app, "--preview"]).ok();
    let browser = cluster.open_console(0);
    for (form, inputs) in FORMS {
        browser.navigate(&format!("do/{form}"));
        for (label, text) in *inputs {
            browser.fill(label, text);
        }
        browser.wait_until("!!document.querySelector('.preview button.main:not([aria-disabled])')");
        let command = browser.eval("document.querySelector('.preview code').innerText");
        let script = format!("smartnode() {{ \"$0\" --dry-run \"$@\"; }}; {}", command.as_str().unwrap());
        let mut shell = cluster.command_on(0, "/bin/bash");
        shell.env("SMARTNODE_ADMIN", format!("unix:{}", cluster.lab.host(0).admin_socket().display()));
        let output = CommandOutput::from_output(&shell.args(["-c", &script]).arg(smartnode()).output().unwrap());
        assert_eq!(output.code, 0, "{command}: {output:?}");
        browser.wait_until("!document.querySelector('.preview button.main:not([aria-disabled])').click()");
        browser.wait_until("/Done[.]|Request accepted|shown only once/.test(document.body.innerText)");
        if *form == "machine-stop/solo" {
            cluster.cli(0, &words("machine stop solo --wait")).ok();
        }
    }
    assert_eq!(cluster.cli(0, &words("volume list -o name")).ok().stdout, "data\n");
    browser.resize(360, 740);
    for page in ["overview", "volumes/data", "nodes", "nodes/n1", "alerts", "events", "do/machine-create"] {
        browser.navigate(page);
        browser.wait_no_text("Loading…");
        browser.wait_until("((main) => main.scrollWidth <= main.clientWidth)(document.querySelector('main'))");
    }
}

fn check_job_alert_and_log_paging(tenant: &Tenant, browser: &Browser) {
    let script = "echo oldest; i=0; while [ $((i += 1)) -le 150 ]; do echo line $i; done; sleep 2; exit 1";
    tenant.cli_with_script(&format!("service create report --job --image {IMAGE}"), script).ok();
    browser.navigate("overview");
    browser.click("Acknowledge…");
    browser.click("Acknowledge alert");
    browser.wait_text("Request accepted");
    browser.navigate("overview");
    browser.wait_no_text("Service report");
    browser.navigate("logs");
    browser.click("Older lines");
    browser.wait_text("oldest");
}

#[test]
#[ignore = "needs root and namespaces"]
fn remote_tenant_opens_console_and_worker_serves_none() {
    let mut cluster = Cluster::with_hosts(2, "laptop");
    let address = format!("{}:7421", cluster.lab.host(0).address);
    cluster.lab.start_daemon(0, &["init", "--admin-listen", &address]).unwrap();
    cluster.wait_ready(0);
    let acme = Tenant::create(&cluster, "acme", "");
    acme.create_machine("crashing", "", "echo no config; exit 3");
    let (admin, ca) = (format!("https://{address}"), cluster.lab.host(0).data_dir.join("ca.pem").display().to_string());
    let mut ui = KillOnDrop(
        acme.command(&["--admin", &admin, "--ca", &ca, "ui", "--print"]).stdout(Stdio::piped()).spawn().unwrap(),
    );
    let link = BufReader::new(ui.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let browser = Browser::start(&cluster, 0);
    browser.open(&link);
    browser.wait_text("Machine crashing");
    browser.wait_text("acme has 1 machine");
    // `alarms` was the path of the Alerts page in 0.4, and must still work.
    browser.navigate("alerts");
    browser.wait_until("/machine acme.crashing\\s+(critical|warning)/.test(document.body.innerText)");
    check_job_alert_and_log_paging(&acme, &browser);
    drop(ui);
    browser.wait_text("This node is not responding");

    let token = cluster.cli(0, &words("token create --role worker -o json")).ok().json();
    cluster.join(1, token["token"].as_str().unwrap());
    cluster.wait_ready(1);
    cluster.cli(1, &["ui"]).expect(4, &["not available on workers"]);
    let page = || cluster.run_on(1, "curl", &["-s", "--noproxy", "*", "http://127.0.0.1:7421/"]).stdout;
    poll::until_true("the worker refuses", || page().contains("not available on workers"));
}
