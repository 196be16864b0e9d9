//! HTTP server and client machines for connectivity tests.

use serde_json::Value;

use crate::tenants::words;
use crate::{Cluster, CommandOutput, poll};

/// Responds on port 80 with the machine's name and the client's address. Also runs an iperf3 server.
const SERVER_SCRIPT: &str = r#"iperf3 --server >/dev/null & exec perl -e 'socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1);
    bind(S, pack("Sna12", 2, 80, "")) or die; listen(S, 9); while ($peer = accept(C, S)) { sysread(C, $_, 999);
    print C "HTTP/1.0 200 OK\r\n\r\n$ARGV[0] ", join(".", unpack("x4C4", $peer)); close C }' "$0""#;
const CURL_FLAGS: [&str; 3] = ["--silent", "--max-time", "2"];

impl Cluster {
    /// Runs a CLI command on the first host. `line` is split at whitespace.
    pub fn run(&self, line: &str) -> CommandOutput {
        self.cli(0, &words(line))
    }

    /// Like [`Cluster::run`], and asserts success.
    pub fn run_ok(&self, line: &str) -> CommandOutput {
        self.run(line).ok()
    }

    /// Repeats a CLI command until it succeeds and prints `text`. For data outside the ledger, such as gossip, alerts
    /// and usage, which a linearizable read does not bring up to date.
    pub fn wait_output(&self, at: usize, line: &str, text: &str) {
        let run = || self.cli(at, &words(line));
        let check = || Some(run()).filter(|output| output.code == 0 && output.stdout.contains(text));
        poll::until_or(check, || format!("{line}: no {text:?} in {:?}", run()));
    }

    /// Forms a cluster of the first host, with all others as workers.
    pub fn form_with_workers(&mut self) {
        self.init();
        let count = self.lab.hosts().len();
        let created = self.run_ok(&format!("token create --role worker --uses {} -o json", count - 1)).json();
        (1..count).for_each(|at| self.join(at, created["token"].as_str().expect("a token")));
        self.wait_alive(0, count);
    }

    /// Packs the image `tools` for a tenant.
    pub fn pack_tools(&self, tenant: &str) {
        let programs = "/bin/sh /bin/cat /usr/bin/perl /usr/bin/curl /usr/bin/ping /usr/bin/iperf3";
        self.run_ok(&format!("--tenant {tenant} image from-host tools {programs}"));
    }

    /// Creates a machine or service that responds with its name. `line` is the CLI command without name, image and
    /// entrypoint.
    pub fn create_http_server(&self, name: &str, line: &str) -> Value {
        let on_loss = if line.contains("machine create") { "--on-loss restart " } else { "" };
        let line = format!("{line} {name} {on_loss}--image tools --wait -o json -- /bin/sh -c");
        self.cli(0, &[&words(&line)[..], &[SERVER_SCRIPT, name]].concat()).ok().json()
    }

    /// Fetches a URL from inside a machine of the `default` tenant. Empty on failure.
    pub fn fetch(&self, machine: &str, url: &str) -> String {
        self.exec(0, machine, &[&["/usr/bin/curl"][..], &CURL_FLAGS, &[url]].concat()).stdout
    }

    /// Fetches a URL from a host. Empty on failure.
    pub fn fetch_on(&self, at: usize, url: &str) -> String {
        self.run_on(at, "curl", &[&CURL_FLAGS[..], &["--noproxy", "*", url]].concat()).stdout
    }
}

/// Waits until `actual` returns `expected`.
pub fn wait_eq(expected: &str, actual: impl Fn() -> String) {
    let message = || format!("got {:?}, expected {expected:?}", actual());
    poll::until_or(|| (actual() == expected).then_some(()), message);
}
