//! Tests login through a real OpenID Connect provider in Chromium, for the console, a protected domain and the CLI.
#![expect(clippy::disallowed_methods, reason = "writes a client's secret")]

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::browser::Browser;
use smartnode_tests::project::root;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use super::server::Server;
use crate::sso::{DOMAIN, serve_domain};

const CONSOLE_URL: &str = "http://127.0.0.1:7421/";

/// Opens each URL in its own tab, so that all logins are pending at once, then signs in on each. Every tab must return
/// to its own page, recognized by the given text.
fn log_in_with_tabs(browser: &mut Browser, pages: [(String, &str); 3]) {
    browser.call("Network.clearBrowserCookies", json!({}));
    let tabs = pages.map(|(url, text)| {
        let tab = browser.new_tab();
        browser.call("Security.setIgnoreCertificateErrors", json!({ "ignore": true }));
        browser.open(&url);
        if url.starts_with(CONSOLE_URL) {
            browser.click("Single sign-on");
        }
        browser.wait_text("Sign in");
        (tab, text)
    });
    for (tab, _) in &tabs {
        browser.switch_to(tab);
        browser.click("Sign in");
    }
    for (tab, text) in &tabs {
        browser.switch_to(tab);
        browser.wait_text(text);
        browser.wait_text("anna");
    }
}

/// Runs `sso set SETTINGS`, starts a CLI login, and completes it in the browser at the URL that the CLI prints. Returns
/// the CLI's stderr.
fn log_in_with_cli(cluster: &Cluster, browser: &Browser, settings: &str, flags: &[&str]) -> String {
    cluster.cli(0, &words(&format!("sso set {settings}"))).ok();
    let mut command = cluster.client(0, &["context", "login", CONSOLE_URL, "--sso"]);
    command.args(flags).env("XDG_CONFIG_HOME", cluster.path("home")).env("BROWSER", "true").stderr(Stdio::piped());
    let mut child = command.spawn().expect("the CLI runs");
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let first = lines.next().unwrap();
    browser.open(first.split(' ').find(|word| word.starts_with("http")).expect(&first));
    if first.contains("confirm the code") {
        browser.click("Confirm");
        browser.wait_text("Confirmed");
    } else {
        browser.wait_text("You can close this tab");
    }
    let output = lines.fold(first, |all, line| format!("{all}\n{line}"));
    eprintln!("{output}");
    assert_eq!(child.wait().unwrap().success(), output.contains("logged in as"));
    output
}

#[test]
#[ignore = "needs root and namespaces"]
fn login_works_with_a_real_oidc_provider() {
    let cluster = Cluster::with_ingress(1, "oidc");
    serve_domain(&cluster);
    let mut provider = cluster.command_on(0, "node");
    provider
        .arg(root().join("tests/tests/it/proofs/provider.mjs"))
        .arg(root().join("target/tools/provider"))
        .arg(CONSOLE_URL);
    let provider = Server::start(&mut provider);
    let secret = cluster.path("secret").display().to_string();
    std::fs::write(&secret, "\u{feff}a secret+/\r\n").unwrap();
    let set = format!("sso set --issuer http://127.0.0.1:9000 --client-id lab --client-secret-file {secret}");
    poll::until_true("the provider responds", || cluster.cli(0, &words(&set)).code == 0);
    cluster.cli(0, &words("sso set --grant devs=member@default")).ok();
    assert!(!cluster.cli(0, &words("sso show")).ok().stdout.contains("a secret"));

    let mut browser = Browser::start(&cluster, 0);
    let pages = [("a", "GET /a "), ("b?c", "GET /b?c "), (&format!("{:x>1500}", "end"), "xend ")];
    log_in_with_tabs(&mut browser, pages.map(|(path, text)| (format!("https://{DOMAIN}/{path}"), text)));
    browser.wait_no_text("smartnode-");
    let pages = [("usage", "Usage for default"), ("machines", "wiki"), ("images", "perl")];
    log_in_with_tabs(&mut browser, pages.map(|(page, text)| (format!("{CONSOLE_URL}#/{page}"), text)));
    let stored = browser.eval("JSON.stringify([location.href, localStorage, sessionStorage])").to_string();
    assert!(!stored.contains("code=") && !stored.contains("snapi") && !stored.contains("verifier"), "{stored}");

    for (client, flags, uses_loopback) in [
        ("lab", &[][..], true),
        ("lab", &["--sso-flow", "device"], false),
        ("no-loopback", &[], false),
        ("no-device", &[], true),
    ] {
        let output = log_in_with_cli(&cluster, &browser, &format!("--client-id {client}"), flags);
        assert!(output.contains("(anna): member in tenant default"));
        assert_eq!(output.starts_with("opened"), uses_loopback);
    }
    assert!(log_in_with_cli(&cluster, &browser, "--groups-claim teams", &[]).contains("claim \"teams\" is missing"));

    drop(provider);
    browser.open(&format!("{CONSOLE_URL}#/alerts"));
    browser.wait_text("No sinks yet");
}
