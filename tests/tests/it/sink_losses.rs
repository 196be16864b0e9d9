//! Tests that messages rejected by a sink are reported, and that untrusted text cannot send control sequences to a
//! terminal.

use std::fs::File;
use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::pty::openpty;
use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, http, poll};

/// Runs all cases on one cluster, even if some of them fail.
pub(crate) fn run_all(cluster: &Cluster, cases: &[fn(&Cluster)]) {
    let failed = cases.iter().filter(|case| catch_unwind(AssertUnwindSafe(|| case(cluster))).is_err()).count();
    assert_eq!(failed, 0, "number of failed cases");
}

/// Waits until the API's view of a sink meets a condition.
pub(crate) fn wait_for_sink(cluster: &Cluster, name: &str, condition: impl Fn(&Value) -> bool) {
    let sink = || cluster.get(0, "/v1/sinks")?["items"].as_array()?.iter().find(|sink| sink["name"] == name).cloned();
    poll::until_or(|| sink().filter(&condition), || format!("another state of sink {name}: {:?}", sink()));
}

/// Creates a sink whose server fails while the returned flag is false.
pub(crate) fn create_sink(cluster: &Cluster, name: &str, flags: &str) -> (WebServer, Arc<AtomicBool>) {
    let is_up = Arc::new(AtomicBool::new(true));
    let shared = is_up.clone();
    let status = move || if shared.load(Ordering::Relaxed) { 200 } else { 503 };
    let web = WebServer::start(cluster, None, move |_| (status(), String::new()));
    cluster.cli(0, &words(&format!("sink create {name} {} {flags}", web.url("/")))).ok();
    (web, is_up)
}

/// Writes `count` audit entries that leave no record behind.
pub(crate) fn write_entries(cluster: &Cluster, count: usize) {
    let socket = cluster.lab.host(cluster.leader(0)).admin_socket();
    let mute = |number: usize| {
        let body = format!(r#"{{"what": "e{number}", "for_ms": 1}}"#);
        let send =
            || http::try_request(&socket, "POST", "/v1/alarms/mute", &[], &body).ok().filter(|it| it.status == 204);
        poll::until("the ledger accepts a write", send);
    };
    std::thread::scope(|scope| {
        (0..8).for_each(|first| drop(scope.spawn(move || (first..count).step_by(8).for_each(mute))))
    });
}

fn rejected_lines_are_counted(cluster: &Cluster) {
    let partial = r#"{"partialSuccess": {"rejectedLogRecords": "1", "errorMessage": "too old"}}"#;
    for (name, status, reason) in [("partial", 200, "too old"), ("invalid", 400, "400 Bad Request")] {
        let server = WebServer::start(cluster, Some(0), move |_| (status, partial.to_owned()));
        cluster.cli(0, &["sink", "create", name, &server.url("/v1/logs"), "--topic", "logs"]).ok();
        wait_for_sink(cluster, name, |sink| sink["dropped"]["count"] == 1);
        assert!(cluster.cli(0, &["sink", "list"]).ok().stdout.contains(reason));
        cluster.cli(0, &["sink", "test", name]).expect(1, &[reason]);
    }
}

fn a_log_sink_is_listed_as_failing_until_it_recovers(cluster: &Cluster) {
    let is_up = Arc::new(AtomicBool::new(false));
    let shared = is_up.clone();
    let server = WebServer::start(cluster, Some(0), move |_| {
        (if shared.load(Ordering::Relaxed) { 200 } else { 503 }, String::new())
    });
    cluster.cli(0, &["sink", "create", "down", &server.url("/v1/logs"), "--topic", "logs"]).ok();
    wait_for_sink(cluster, "down", |sink| sink["trouble"].to_string().contains("503"));
    is_up.store(true, Ordering::Relaxed);
    wait_for_sink(cluster, "down", |sink| sink["trouble"].is_null() && sink["dropped"].is_null());
    assert_eq!(server.count(), 1);
}

fn run_on_terminal(cluster: &Cluster, line: &str) -> String {
    let terminal = openpty(None, None).unwrap();
    let mut command = cluster.client(0, &words(line));
    command.env("TERM", "xterm").env_remove("NO_COLOR");
    command.stderr(terminal.slave.try_clone().unwrap()).stdout(terminal.slave).status().unwrap();
    drop(command);
    let mut screen = Vec::new();
    // Reading a closed terminal fails with EIO instead of returning EOF.
    let _ = File::from(terminal.master).read_to_end(&mut screen);
    String::from_utf8(screen).unwrap()
}

fn control_characters_are_escaped_on_terminals(cluster: &Cluster) {
    poll::until_true("the line is searchable", || run_on_terminal(cluster, "logs --search forged").contains("forged"));
    for line in ["logs --search forged", "machine logs -t noisy"] {
        let screen = run_on_terminal(cluster, line);
        assert!(screen.contains("a\\u{1b}[2K\\rforged \u{1b}[31mred\u{1b}[m"), "{line}: {screen:?}");
    }
    assert_eq!(cluster.cli(0, &words("machine logs noisy")).ok().stdout, "a\u{1b}[2K\rforged \u{1b}[31mred\n");
    let error = run_on_terminal(cluster, "price set --file /missing\u{1b}[2J");
    assert!(error.contains("error:") && !error.contains('\u{1b}'), "{error:?}");
}

fn focus_export_requires_prices(cluster: &Cluster) {
    cluster.cli(0, &words("usage -o focus")).expect(5, &["requires prices"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn losses_are_reported_and_output_is_escaped() {
    let cluster = Cluster::with_image(1, "drops");
    cluster.create_machine(0, "noisy", &[], &format!(r"printf 'a\033[2K\rforged \033[31mred\n'; {IDLE}"));
    run_all(
        &cluster,
        &[
            rejected_lines_are_counted,
            a_log_sink_is_listed_as_failing_until_it_recovers,
            control_characters_are_escaped_on_terminals,
            focus_export_requires_prices,
        ],
    );
}
