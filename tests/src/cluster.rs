//! A cluster of real daemons, and the commands that a user would run on it.
#![expect(clippy::disallowed_methods, reason = "drives real processes")]

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fabric::testing::{deadline, scaled};
use serde_json::Value;
use smartnode_lab::{Isolation, Lab};
use tempfile::TempDir;

use crate::{http, poll};

static BENCHMARK_MODE: AtomicBool = AtomicBool::new(false);

/// Makes new clusters see the real host load. Also disables read barriers, since their extra requests would distort
/// measurements.
pub fn enable_benchmark_mode() {
    BENCHMARK_MODE.store(true, Ordering::Relaxed);
}

/// The binary under test: `smartnode` from the test's target directory. Panics if it is not built (nextest builds it
/// with the workspace).
pub fn smartnode() -> PathBuf {
    let own = std::env::current_exe().expect("a test has a path");
    // Tests and benchmarks are in PROFILE/build/PACKAGE/HASH/out, and programs in PROFILE.
    let beside =
        own.ancestors().nth(4).filter(|build| build.ends_with("build") && own.with_file_name("").ends_with("out"));
    let binary = beside.unwrap_or(&own).with_file_name("smartnode");
    assert!(binary.exists(), "{} is not built: cargo build -p smartnode", binary.display());
    binary
}

#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    pub fn from_output(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let code = output.status.code().unwrap_or(-1);
        CommandOutput { code, stdout: text(&output.stdout), stderr: text(&output.stderr) }
    }

    /// Asserts the exit code, and that stderr contains all `fragments`.
    pub fn expect(&self, code: i32, fragments: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        for fragment in fragments {
            assert!(self.stderr.contains(fragment), "no {fragment:?} in {self:?}");
        }
        assert!(!self.stderr.contains("panicked"), "{self:?}");
    }

    /// Asserts failure with `fragment` in stderr.
    pub fn expect_failure(&self, fragment: &str) {
        assert!(self.code != 0 && self.stderr.contains(fragment), "no failure with {fragment:?} in {self:?}");
    }

    /// Parses stdout as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }

    /// Asserts success.
    pub fn ok(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }
}

/// A test cluster. Methods select a host by its zero-based index `at`: index 0 is node n1, and so on.
pub struct Cluster {
    pub lab: Lab,
    directory: TempDir,
    stale_reads: AtomicBool,
    /// The test's own tenant, if the cluster is shared with other tests.
    pub(crate) tenant: Option<String>,
}

impl Cluster {
    /// Creates `count` hosts without starting daemons.
    pub fn with_hosts(count: usize, tag: &str) -> Self {
        Cluster::with_isolation(count, tag, Isolation::Namespaces)
    }

    pub(crate) fn with_isolation(count: usize, tag: &str, isolation: Isolation) -> Self {
        let directory = tempfile::Builder::new().prefix("smartnode-test-").tempdir().expect("a temporary directory");
        let mut lab = Lab::new(tag, directory.path(), &smartnode(), isolation).expect("a lab");
        for _ in 0..count {
            lab.add_host().expect("a host");
        }
        let is_benchmark = BENCHMARK_MODE.load(Ordering::Relaxed);
        let mut cluster = Cluster { lab, directory, stale_reads: is_benchmark.into(), tenant: None };
        if !is_benchmark {
            (0..count).for_each(|at| cluster.set_load(at, 0));
        }
        cluster
    }

    /// Sets the load average per core that a host's daemon sees. Hosts start idle, whatever the real load is.
    pub fn set_load(&mut self, at: usize, tasks_per_core: usize) {
        let directory = self.path(&format!("load-{at}"));
        std::fs::create_dir_all(directory.join("pressure")).expect("create the load directory");
        let write = |name: &str, text: &str| {
            std::fs::write(directory.join("new"), text).expect("write a load file");
            std::fs::rename(directory.join("new"), directory.join(name)).expect("replace a load file");
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        write("loadavg", &format!("{} 0 0", tasks_per_core * cores));
        for name in ["pressure/cpu", "pressure/memory", "pressure/io"] {
            write(name, "some avg10=0.00");
        }
        self.lab.host_mut(at).load_dir = Some(directory);
    }

    /// The tenant that commands use by default.
    pub fn tenant(&self) -> &str {
        self.tenant.as_deref().unwrap_or("default")
    }

    /// Forms a cluster of `count` nodes. With three or more, waits until it tolerates one failure.
    pub fn new(count: usize, tag: &str) -> Self {
        let mut cluster = Cluster::with_hosts(count, tag);
        cluster.form();
        cluster
    }

    /// Creates `count` hosts and initializes a cluster on the first. The other hosts run no daemon yet.
    pub fn with_first_node(count: usize, tag: &str) -> Self {
        let mut cluster = Cluster::with_hosts(count, tag);
        cluster.init();
        cluster
    }

    /// Forms a cluster of `count` nodes with ingress on the first.
    pub fn with_ingress(count: usize, tag: &str) -> Self {
        let mut cluster = Cluster::with_hosts(count, tag);
        cluster.lab.start_daemon(0, &["init", "--ingress"]).expect("a daemon");
        cluster.wait_ready(0);
        cluster.join_all();
        cluster
    }

    /// Forms one cluster of all hosts.
    pub fn form(&mut self) {
        self.init();
        self.join_all();
    }

    /// Makes all other hosts join the first one.
    pub fn join_all(&mut self) {
        let count = self.lab.hosts().len();
        if count > 1 {
            let token = self.create_token(count as u32 - 1);
            for at in 1..count {
                self.join(at, &token);
            }
            self.wait_members(count);
        }
        if count >= 3 {
            self.wait_tolerance(0);
        }
    }

    /// Waits until the cluster tolerates one node failure.
    pub fn wait_tolerance(&self, at: usize) {
        self.cli(at, &["status", "--wait-tolerance", "1"]).ok();
    }

    /// The path of a file in the cluster's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs `smartnode init` on the first host and waits until it is ready.
    pub fn init(&mut self) {
        self.lab.start_daemon(0, &["init"]).expect("a daemon");
        self.wait_ready(0);
    }

    /// Creates a join token for `uses` voters.
    pub fn create_token(&self, uses: u32) -> String {
        let created = self.cli(0, &["token", "create", "--uses", &uses.to_string(), "-o", "json"]).ok().json();
        created["token"].as_str().expect("a token").to_owned()
    }

    /// Starts `smartnode join` on a host, with the first host as peer. Does not wait.
    pub fn join(&mut self, at: usize, token: &str) {
        let peer = format!("{}:7420", self.lab.host(0).address);
        let timeout = format!("{}s", deadline().as_secs());
        self.lab.start_daemon(at, &["join", &peer, "--token", token, "--timeout", &timeout]).expect("a daemon");
    }

    /// Starts a daemon from its existing data directory. Does not wait.
    pub fn start(&mut self, at: usize) {
        self.lab.start_daemon(at, &["start"]).expect("a daemon");
    }

    /// Like [`Cluster::start`], but waits until the daemon responds.
    pub fn start_and_wait(&mut self, at: usize) {
        self.start(at);
        self.wait_ready(at);
    }

    /// Kills a daemon with SIGKILL, starts it again and waits until it responds.
    pub fn restart(&mut self, at: usize) {
        self.kill_daemon(at);
        self.start_and_wait(at);
    }

    /// Stops later reads from waiting until the node is up to date. For tests that lose quorum or check a node's local
    /// view.
    pub fn use_stale_reads(&self) {
        self.stale_reads.store(true, Ordering::Relaxed);
    }

    /// Waits until a node has applied every acknowledged write, which makes the next read from it linearizable. This is
    /// a separate request because the CLI has no consistency flag. Returns at once if no daemon is running.
    fn read_barrier(&self, at: usize) {
        if self.stale_reads.load(Ordering::Relaxed) {
            return;
        }
        let socket = self.lab.host(at).admin_socket();
        poll::until_true(&format!("n{} serves a linearizable read (use stale reads without a quorum)", at + 1), || {
            let response = http::try_request(&socket, "GET", "/v1/tenants/default?consistency=linearizable", &[], "");
            !response.is_ok_and(|response| matches!(response.status, 503 | 504))
        });
    }

    /// Prepares a CLI command. `--timeout` defaults to the test deadline, [`deadline`]. An explicit timeout in minutes,
    /// as used for emulated VMs, is scaled by the same factor as that deadline. A timeout in seconds is expected to
    /// expire and is left unchanged.
    pub fn client(&self, at: usize, arguments: &[&str]) -> Command {
        let seconds = |limit: Duration| format!("{}s", limit.as_secs());
        let mut arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let mut command = self.lab.client(at, &[]);
        if let Some(flag) = arguments.iter().position(|argument| argument == "--timeout") {
            if let Some(minutes) =
                arguments.get(flag + 1).and_then(|value| value.strip_suffix('m')?.parse::<u32>().ok())
            {
                arguments[flag + 1] = seconds(scaled(Duration::from_secs(60) * minutes));
            }
        } else {
            command.args(["--timeout", &seconds(deadline())]);
        }
        if let Some(tenant) = &self.tenant {
            command.env("SMARTNODE_TENANT", tenant);
        }
        command.args(arguments);
        command
    }

    /// Runs the CLI on a host. The command sees every previously acknowledged write. Panics if the node has no quorum
    /// by the deadline.
    pub fn cli(&self, at: usize, arguments: &[&str]) -> CommandOutput {
        self.read_barrier(at);
        self.cli_stale(at, arguments)
    }

    /// Like [`Cluster::cli`], but needs no quorum and may miss recent writes.
    pub fn cli_stale(&self, at: usize, arguments: &[&str]) -> CommandOutput {
        let output = self.client(at, arguments).stdin(Stdio::null()).output().expect("the CLI runs");
        CommandOutput::from_output(&output)
    }

    /// Runs the CLI on the first host while an external client repeats `probe`. Panics if any probe fails.
    pub fn cli_without_downtime(
        &self,
        arguments: &[&str],
        mut probe: impl FnMut() -> io::Result<()> + Send,
    ) -> CommandOutput {
        let mut command = self.client(0, arguments);
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the CLI runs");
        let (responses, failure) = self.in_network(None, || {
            let mut responses = 0;
            while child.try_wait().expect("a child").is_none() {
                if let Err(error) = probe() {
                    return (responses, Some(error));
                }
                responses += 1;
            }
            (responses, None)
        });
        let reply = CommandOutput::from_output(&child.wait_with_output().expect("the process exits"));
        assert!(failure.is_none() && responses > 0, "{failure:?} after {responses} responses: {reply:?}");
        reply
    }

    /// A linearizable read from a host's admin socket; `None` unless it succeeds. Cheaper to poll than the CLI.
    pub fn get(&self, at: usize, path: &str) -> Option<Value> {
        self.read_barrier(at);
        self.get_stale(at, path)
    }

    /// Like [`Cluster::get`], but needs no quorum and may miss recent writes.
    pub fn get_stale(&self, at: usize, path: &str) -> Option<Value> {
        let text = http::get(&self.lab.host(at).admin_socket(), path)?;
        serde_json::from_str(&text).ok()
    }

    /// Runs a command in a host's network namespace.
    pub fn run_on(&self, at: usize, program: &str, arguments: &[&str]) -> CommandOutput {
        let output = self.command_on(at, program).args(arguments).output().expect("run the command");
        CommandOutput::from_output(&output)
    }

    /// Prepares a command to run in a host's network namespace.
    pub fn command_on(&self, at: usize, program: &str) -> Command {
        self.assert_not_shared();
        self.lab.command_on(at, Path::new(program))
    }

    fn assert_not_shared(&self) {
        assert!(self.tenant.is_none(), "host networks are not accessible in a shared cluster");
    }

    /// Kills the daemon alone, with SIGKILL.
    pub fn kill_daemon(&mut self, at: usize) {
        self.lab.kill_daemon(at);
    }

    /// Kills daemon, supervisors and machines, with SIGKILL.
    pub fn kill_host(&mut self, at: usize) {
        self.lab.kill_host(at);
    }

    /// The daemon's log.
    pub fn log(&self, at: usize) -> String {
        std::fs::read_to_string(&self.lab.host(at).log).unwrap_or_default()
    }

    /// Waits until a host's daemon responds. Panics with its log if it exits.
    pub fn wait_ready(&mut self, at: usize) {
        let what = format!("n{} is ready", at + 1);
        poll::until(&what, || {
            if let Some(status) = self.lab.daemon_exit_status(at) {
                panic!("the daemon on n{} exited ({status}):\n{}", at + 1, self.log(at));
            }
            self.get_stale(at, "/v1/status").map(drop)
        });
    }

    /// Number of live nodes according to a host, or `None` if it does not respond.
    pub fn alive_count(&self, at: usize) -> Option<usize> {
        let nodes = self.get_stale(at, "/v1/nodes")?;
        Some(nodes["items"].as_array()?.iter().filter(|node| node["liveness"] == "alive").count())
    }

    /// Waits until a host sees exactly `count` nodes alive.
    pub fn wait_alive(&self, at: usize, count: usize) -> Duration {
        let message = || format!("n{} sees {count} nodes alive, not {:?}", at + 1, self.get_stale(at, "/v1/nodes"));
        let is_complete = || self.alive_count(at) == Some(count) && !self.awaits_architecture(at);
        poll::until_or(|| is_complete().then_some(()), message).1
    }

    /// Whether all nodes are alive, but one refuses most images because it has yet to report its CPU architecture.
    fn awaits_architecture(&self, at: usize) -> bool {
        let list = self.get_stale(at, "/v1/nodes").unwrap_or_default();
        let nodes = || list["items"].as_array().into_iter().flatten();
        nodes().all(|node| node["liveness"] == "alive")
            && nodes().any(|node| node["architecture"].is_string())
            && nodes().any(|node| node["architecture"].is_null() && node["cordoned"] == false)
    }

    /// Waits until every one of the first `count` hosts sees all of them alive.
    pub fn wait_members(&self, count: usize) {
        for at in 0..count {
            self.wait_alive(at, count);
        }
    }

    /// Waits for a leader and returns its index, according to host `at`.
    pub fn leader(&self, at: usize) -> usize {
        let current = || {
            let status = self.get_stale(at, "/v1/status")?;
            status["leader"].as_str()?.strip_prefix('n')?.parse::<usize>().ok().map(|number| number - 1)
        };
        poll::until("there is a leader", current).0
    }

    /// A host that is not one of `others`.
    pub fn other_than(&self, others: &[usize]) -> usize {
        let mut all = 0..self.lab.hosts().len();
        all.find(|at| !others.contains(at)).expect("another host exists")
    }

    /// Runs a daemon that should exit by itself. Returns its exit code and new log output.
    pub fn run_failing_daemon(&mut self, at: usize, arguments: &[&str]) -> CommandOutput {
        let log_start = self.log(at).len();
        self.lab.start_daemon(at, arguments).expect("a daemon");
        let what = format!("n{} {arguments:?} exits", at + 1);
        let (status, _) = poll::until(&what, || self.lab.daemon_exit_status(at));
        self.lab.kill_daemon(at);
        let stderr = self.log(at).split_off(log_start);
        CommandOutput { code: status.code().unwrap_or(-1), stdout: String::new(), stderr }
    }

    /// Runs a join that should fail, with additional environment. Returns its exit code and output.
    pub fn run_failing_join(&self, at: usize, token: &str, environment: [(OsString, OsString); 2]) -> CommandOutput {
        let (peer, host) = (format!("{}:7420", self.lab.host(0).address), self.lab.host(at));
        let mut join = self.client(at, &["join", &peer, "--token", token, "--name", &host.name, "--data-dir"]);
        CommandOutput::from_output(&join.arg(&host.data_dir).envs(environment).output().expect("run the command"))
    }

    /// Runs `stop`, which announces the downtime, and waits for the daemon to exit.
    pub fn stop(&mut self, at: usize) {
        self.cli_stale(at, &["stop"]).ok();
        assert_eq!(self.wait_exit(at), 0);
    }

    /// Waits until a daemon exits by itself and returns its exit code.
    pub fn wait_exit(&mut self, at: usize) -> i32 {
        let what = format!("the daemon on n{} exits", at + 1);
        let (status, _) = poll::until(&what, || self.lab.daemon_exit_status(at));
        self.lab.kill_daemon(at);
        status.code().unwrap_or(-1)
    }

    /// Blocks all traffic between a host and the others.
    pub fn isolate(&self, at: usize) {
        self.assert_not_shared();
        for other in (0..self.lab.hosts().len()).filter(|other| *other != at) {
            self.lab.drop_packets(other, at).expect("nft");
            self.lab.drop_packets(at, other).expect("nft");
        }
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.assert_not_shared();
        for at in 0..self.lab.hosts().len() {
            self.lab.heal(at).expect("nft");
        }
    }
}

/// Number of log lines that a failed test prints for each daemon.
const LOG_TAIL_LINES: usize = 40;

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for at in 0..self.lab.hosts().len() {
            let log = self.log(at);
            let lines: Vec<_> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
            eprintln!("--- last log lines of n{}:\n{}", at + 1, tail.join("\n"));
        }
    }
}
