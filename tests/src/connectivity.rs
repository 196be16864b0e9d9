//! Machines that serve and ask, for stories about who reaches whom.

use serde_json::Value;

use crate::tenants::words;
use crate::{Cluster, CommandOutput, poll};

/// Answers each request at port 80 with the machine's name and the address of its client. It also has a server of iperf3.
const SERVER: &str = r#"iperf3 --server >/dev/null & exec perl -e 'socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1);
    bind(S, pack("Sna12", 2, 80, "")) or die; listen(S, 9); while ($peer = accept(C, S)) { sysread(C, $_, 999);
    print C "HTTP/1.0 200 OK\r\n\r\n$ARGV[0] ", join(".", unpack("x4C4", $peer)); close C }' "$0""#;
const CURL: [&str; 3] = ["--silent", "--max-time", "2"];

impl Cluster {
    /// Runs a command line without quotes on the first host, which must succeed.
    ///
    /// # Panics
    /// When it fails.
    pub fn run_ok(&self, line: &str) -> CommandOutput {
        self.cli(0, &words(line)).ok()
    }

    /// Forms a cluster of the first host, with all others as workers.
    ///
    /// # Panics
    /// When it does not start.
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

    /// Makes a machine or service that answers with its name: `line` is the command without image and program.
    ///
    /// # Panics
    /// When it does not start.
    pub fn serve(&self, name: &str, line: &str) -> Value {
        let line = format!("{line} {name} --image tools --wait -o json -- /bin/sh -c");
        self.cli(0, &[&words(&line)[..], &[SERVER, name]].concat()).ok().json()
    }

    /// What a machine of the tenant `default` gets from a server; empty without an answer.
    pub fn fetch(&self, machine: &str, url: &str) -> String {
        self.exec(0, machine, &[&["/usr/bin/curl"][..], &CURL, &[url]].concat()).stdout
    }

    /// The same for a host.
    pub fn fetch_on(&self, at: usize, url: &str) -> String {
        self.run_on(at, "curl", &[&CURL[..], &["--noproxy", "*", url]].concat()).stdout
    }
}

/// Waits until an answer is the expected one.
///
/// # Panics
/// When it does not become so.
pub fn wait_eq(expected: &str, actual: impl Fn() -> String) {
    let message = || format!("the answer is {:?}, not {expected:?}", actual());
    poll::until_or(|| (actual() == expected).then_some(()), message);
}
