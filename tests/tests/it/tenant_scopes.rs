//! Work across tenants, in the CLI and in Chromium: logins with several grants, contexts, the operator's combined
//! views, and deleting a tenant with its resources.
#![expect(clippy::disallowed_methods, reason = "reads the token of a saved context")]

use std::process::Stdio;

use serde_json::json;
use smartnode_tests::browser::Browser;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, CommandOutput, smartnode};

use crate::logins::{NextClaims, mock_provider};

const URL: &str = "https://127.0.0.1:7421";

/// Runs the CLI with the test's own contexts.
fn cli(cluster: &Cluster, line: &str) -> CommandOutput {
    // The lab's client selects the node's socket, which would override a context.
    let mut command = match line.starts_with("--context") {
        true => cluster.command_on(0, &smartnode().display().to_string()),
        false => cluster.lab.client(0, &[]),
    };
    command.args(words(line));
    command.env("XDG_CONFIG_HOME", cluster.path("home")).current_dir(cluster.path("")).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().expect("the CLI runs"))
}

fn select_tenant(browser: &Browser, tenant: &str) {
    let select = "document.querySelector('select[aria-label=Tenant]')";
    let choose = format!("it.value = '{tenant}', it.value == '{tenant}' && it.dispatchEvent(new Event('change'))");
    browser.wait_until(&format!("((it) => ({choose}))({select})"));
}

fn check_contexts(cluster: &Cluster, login: &str) {
    let log_in = |flags: &str| cli(cluster, &format!("{login} {flags}"));
    log_in("--token-file a.token").ok();
    log_in("--token-file b.token").expect(0, &["saving this one as 127.0.0.1-b"]);
    log_in("--token-file b.token").expect(0, &["replacing the saved token of context 127.0.0.1-b"]);
    log_in("--token-file b.token --name 127.0.0.1").expect(5, &["different login", "--yes"]);
    assert!(cli(cluster, "--context 127.0.0.1 whoami").ok().stdout.contains("in tenant a"));
    log_in("--token-file b.token --name 127.0.0.1 --yes").ok();
    assert_eq!(cli(cluster, "--token-file b.token network list -o name").ok().stdout, "net-b\n");
}

fn check_switcher(cluster: &Cluster) {
    let token = std::fs::read_to_string(cluster.path("home/smartnode/contexts/anna/token")).unwrap();
    let browser = Browser::start(cluster, 0);
    browser.open_after_warning(&format!("{URL}/#/networks"));
    browser.fill("Token", token.trim());
    browser.click("Log in");
    browser.wait_text("net-a");
    browser.wait_text("deployer");
    select_tenant(&browser, "b");
    browser.wait_text("net-b");
    browser.wait_no_text("deployer");
    browser.check_layouts("tenant-switcher");

    cluster.run_ok("domain add wiki.test --tenant b");
    cluster.run_ok("machine create wiki --tenant b --image base --domain wiki.test=80 -- /bin/sleep 600");
    browser.click("Domains");
    browser.wait_until("document.querySelector('a.external').href == 'http://wiki.test:8080/'");
}

#[test]
#[ignore = "needs root and namespaces"]
fn one_login_covers_all_grants_and_keeps_other_contexts() {
    let mut cluster = Cluster::with_hosts(1, "grants");
    cluster.lab.start_daemon(0, &["init", "--admin-listen", "0.0.0.0:7421", "--ingress=8080,8443"]).expect("a daemon");
    cluster.wait_ready(0);
    let tenants = ["a", "b"].map(|name| Tenant::create(&cluster, name, ""));
    for tenant in &tenants {
        tenant.cli(&format!("network create net-{}", tenant.name)).ok();
    }
    let login = format!("context login {URL} --fingerprint {}", cluster.run_ok("ca status -o name").stdout);
    check_contexts(&cluster, &login);

    let claims = NextClaims::new(json!({ "preferred_username": "anna", "groups": ["devs"] }).into());
    let provider = WebServer::start(&cluster, Some(0), move |request| mock_provider(&claims, request));
    let grants = "--grant devs=deployer@a --grant devs=member@b";
    cluster.run_ok(&format!("sso set --issuer {} --client-id lab {grants}", provider.url("")));
    let log_in = || cli(&cluster, &format!("{login} --sso --sso-flow device --name anna"));
    let anna = |line: &str| cli(&cluster, &format!("--context anna {line}"));
    log_in().expect(0, &["deployer in tenant a, member with --tenant b"]);
    anna("network create new").expect(4, &[]);
    anna("network create new --tenant b").ok();
    anna("network list --tenant default").expect(3, &[]);
    check_switcher(&cluster);

    tenants[0].cli("token revoke anna --yes").ok();
    anna("network list").expect(3, &[]);
    anna("network list --tenant b").ok();
    log_in().expect(0, &["replacing"]);
    cluster.run_ok("token revoke anna --tenant a --yes");
    anna("network list --tenant b").expect(4, &["revoked"]);
}

fn check_operator_console(cluster: &Cluster) {
    let browser = cluster.open_console(0);
    browser.navigate("machines");
    browser.wait_text("db-a");
    browser.wait_text("db-b");
    browser.check_layouts("all-tenants");
    for (page, text) in [("services", "web"), ("volumes", "data"), ("images", "base"), ("nodes/n1", "db-b")] {
        browser.navigate(page);
        browser.wait_text(text);
    }
    // One script, so that no frame is drawn between the click and the check.
    let click = "[...document.links].findLast((it) => it.innerText.startsWith('db-b')).click()";
    let current_page = browser.eval(&format!("({click}, document.querySelector('.side [aria-current]').hash)"));
    assert_eq!(current_page, "#/machines?tenant=b");
    browser.wait_until("location.hash == '#/machines/db-b?tenant=b'");
    select_tenant(&browser, "*");
    browser.wait_text("db-a");
    browser.navigate("do/tenant-delete/b");
    browser.wait_text("Delete 1 volume: data");
    browser.check_layouts("tenant-delete");
    browser.fill("Type b", "b");
    browser.click("Delete b");
    browser.wait_text("Done.");
}

#[test]
#[ignore = "needs root and namespaces"]
fn operator_sees_all_tenants_and_resumes_a_deletion() {
    let mut cluster = Cluster::new(1, "purge");
    let tenants = ["a", "b"].map(|name| Tenant::create(&cluster, name, ""));
    let flags = "--image base --cpu 0.1 --memory 32m --wait";
    for tenant in &tenants {
        tenant.cli("volume create data --size 32m").ok();
        let create = format!("machine create db-{} {flags} -v data:/data --stop-timeout 3s", tenant.name);
        tenant.cli_with_script(&create, "trap '' TERM; while :; do sleep 1; done").ok();
    }
    let [a, b] = &tenants;
    a.cli_with_script(&format!("service create web {flags}"), IDLE).ok();
    a.cli("tenant create sub --parent a").ok();
    a.cli("tenant create old --parent a").ok();
    a.cli("tenant delete old --cascade --yes").ok();
    a.cli("tenant delete a --cascade --yes").expect(4, &[]);
    b.cli("tenant delete a --cascade --yes").expect(3, &[]);
    cli(&cluster, "tenant delete a --yes").expect(5, &["--cascade"]);
    cli(&cluster, "tenant delete a --cascade").expect(2, &["1 subtenant: sub", "1 volume: data", "--yes"]);
    let top = cluster.run_ok("top --once").stdout;
    assert!(top.contains("a/db-a") && top.contains("b/db-b"), "{top}");
    check_operator_console(&cluster);
    a.cli("machine inspect db-a").ok();

    cli(&cluster, "tenant delete a --cascade --yes --timeout 1s").expect(6, &["continues"]);
    cluster.restart(0);
    // On a slow host, the deletion may have finished before the daemon was killed.
    if cluster.run_ok("tenant list -o name").stdout != "default\n" {
        cluster.run_ok("tenant delete a --cascade --yes");
    }
    assert_eq!(cluster.run_ok("tenant list -o name").stdout, "default\n");
}
