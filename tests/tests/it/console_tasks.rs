//! Performs the daily tasks of `console_tasks.txt` in Chromium, on three nodes.
#![expect(clippy::disallowed_methods, reason = "reads the steps and writes the files of a project")]

use std::fs;

use serde_json::json;
use smartnode_tests::browser::{Browser, checkout};
use smartnode_tests::machines::HTTP_SERVER;
use smartnode_tests::{Cluster, poll};

fn run_step(cluster: &Cluster, browser: &Browser, line: &str) {
    let (verb, rest) = line.split_once(' ').expect("a verb and its argument");
    let (subject, value) = rest.split_once(" => ").unwrap_or((rest, ""));
    let words: Vec<&str> = subject.split(' ').collect();
    match verb {
        "write" => {
            fs::create_dir_all(cluster.path(subject).parent().unwrap()).unwrap();
            fs::write(cluster.path(subject), value).unwrap();
        }
        "run" => drop(cluster.cli(0, &words).ok()),
        "fails" => cluster.cli(0, &words).expect_failure(value),
        "until" => _ = poll::until(line, || cluster.cli(0, &words).stdout.contains(value).then_some(())),
        "file" => _ = poll::until(line, || fs::read_to_string(subject).ok()?.contains(value).then_some(())),
        "login" => {
            let token = cluster.cli(0, &[&["token", "create", "--api", "-o", "json"], &words[..]].concat()).ok().json();
            browser.fill("Token", token["token"].as_str().unwrap());
            browser.click("Log in");
            browser.wait_text("Log out");
        }
        "go" => browser.navigate(rest),
        "open" => browser.open(rest),
        "click" => browser.click(rest),
        "fill" => browser.fill(subject, value),
        "paste" => browser.fill(subject, &fs::read_to_string(value).unwrap().replace('\n', " ")),
        "see" => browser.wait_text(rest),
        "check" => browser.wait_until(rest),
        "layout" => browser.check_layouts(rest),
        _ => panic!("unknown step: {line}"),
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn daily_tasks_are_done_in_a_browser() {
    let cluster = Cluster::with_ingress(3, "tasks");
    let (browser, directory) = (cluster.open_console(0), cluster.path("").display().to_string());
    browser.call("Browser.setDownloadBehavior", json!({ "behavior": "allow", "downloadPath": directory }));
    let month = browser.eval("new Date().toISOString().slice(0, 7)");
    let steps = fs::read_to_string(checkout().join("tests/tests/it/console_tasks.txt")).unwrap();
    for line in steps.replace("\n|", "\\n").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        eprintln!("{line}");
        let line = line.replace("\\n", "\n").replace("{dir}", directory.trim_end_matches('/'));
        let line = line.replace("{server}", HTTP_SERVER).replace("{month}", month.as_str().unwrap());
        run_step(&cluster, &browser, &line);
    }
}
