//! A person logs in at a real provider of OpenID Connect: for the console, and for the command line.
#![expect(clippy::disallowed_methods, reason = "writes a client's secret")]

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use smartnode_tests::browser::Browser;
use smartnode_tests::project::root;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use super::server::Server;

const CONSOLE: &str = "http://127.0.0.1:7421/";

#[test]
#[ignore = "needs root and namespaces"]
fn a_person_logs_in_at_a_real_provider() {
    let cluster = Cluster::of(1, "oidc");
    let mut provider = cluster.command_on(0, "node");
    provider
        .arg(root().join("tests/tests/it/proofs/provider.mjs"))
        .arg(root().join("target/tools/provider"))
        .arg(CONSOLE);
    let provider = Server::start(&mut provider);
    let secret = cluster.path("secret").display().to_string();
    std::fs::write(&secret, "\u{feff}a secret+/\r\n").unwrap();
    let set = format!("sso set --issuer http://127.0.0.1:9000 --client-id lab --client-secret-file {secret}");
    poll::until("the provider answers", || (cluster.cli(0, &words(&set)).code == 0).then_some(()));
    cluster.cli(0, &words("sso set --grant devs=member@default")).ok();
    assert!(!cluster.cli(0, &words("sso show")).ok().stdout.contains("a secret"));

    let browser = Browser::on(&cluster, 0);
    browser.open(&format!("{CONSOLE}#/usage"));
    browser.press("Single sign-on");
    browser.sees("Usage of default");
    browser.sees("(anna)");
    let left = browser.ask("JSON.stringify([location.href, localStorage, sessionStorage])").to_string();
    assert!(!left.contains("code=") && !left.contains("snapi") && !left.contains("verifier"), "{left}");

    let mut login = cluster.client(0, &["context", "login", CONSOLE, "--sso"]);
    let mut login =
        login.env("XDG_CONFIG_HOME", cluster.path("home")).stderr(Stdio::piped()).spawn().expect("the CLI runs");
    let mut said = BufReader::new(login.stderr.take().unwrap()).lines().map(Result::unwrap);
    let first = said.next().unwrap();
    browser.open(first.split(' ').find(|word| word.starts_with("http")).expect(&first));
    browser.press("Confirm");
    browser.sees("Confirmed");
    let second = said.next().unwrap();
    assert!(second.contains("(anna): member in tenant default") && login.wait().unwrap().success(), "{second}");

    drop(provider);
    browser.open(&format!("{CONSOLE}#/alarms"));
    browser.sees("Nobody is told yet");
}
