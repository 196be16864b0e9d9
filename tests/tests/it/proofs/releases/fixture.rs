//! Builds, deploys and observes the application. Checks record mismatches instead of panicking.
#![expect(clippy::disallowed_methods, reason = "times real processes and saves their output")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fabric::testing::{deadline, scaled};
use parking_lot::Mutex;
use serde_json::Value;
use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::{Cluster, poll};
use tempfile::NamedTempFile;

use super::traffic::{self, Traffic};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proofs/releases");
const TENANT: &str = "/v1/tenants/default";

/// Polls a condition, and returns whether it became true in time.
pub(super) fn eventually(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    let check = || if condition() { Some(true) } else { (start.elapsed() > limit).then_some(false) };
    poll::until_every(Duration::from_millis(400), Duration::MAX, check, String::new).0
}

/// A CLI command that runs in the background.
pub(super) struct Client {
    process: KillOnDrop,
    output: NamedTempFile,
}

impl Client {
    pub(super) fn exit_code(&mut self) -> Option<i32> {
        self.process.0.try_wait().expect("a child process").map(|status| status.code().unwrap_or(-1))
    }
}

#[derive(Clone, Copy)]
pub(super) struct GoodRelease {
    pub(super) release: u32,
    pub(super) version: u64,
}

pub(super) struct Shop {
    pub(super) traffic: Arc<Mutex<Traffic>>,
    pub(super) cluster: Cluster,
    /// The number of the newest release.
    pub(super) release: u32,
    /// Successful releases that were not rolled back. The last one must be serving.
    pub(super) good: Vec<GoodRelease>,
    pub(super) mismatches: RefCell<Vec<String>>,
    /// Image digests by release, recorded at build time.
    digests: BTreeMap<u32, String>,
    exit_codes: RefCell<Vec<i32>>,
    step_started: Instant,
}

impl Shop {
    /// Node n1 runs the ingress, PostgreSQL and Redis. The application runs on n2 and n3.
    pub(super) fn start() -> Self {
        let mut cluster = Cluster::with_hosts(3, "rel30");
        cluster.lab.start_daemon(0, &["init", "--ingress", "--label", "role=data"]).expect("a daemon");
        cluster.wait_ready(0);
        cluster.join_all();
        for node in ["n1", "n2", "n3"] {
            // Placement constraints match only approved nodes.
            cluster.run_ok(&format!("node update {node} --approve"));
        }
        cluster.pack_postgres(0);
        cluster.run_ok("image from-host redis /usr/bin/redis-server");
        let (traffic, good, mismatches, digests, exit_codes) = Default::default();
        Shop { traffic, cluster, release: 0, good, mismatches, digests, exit_codes, step_started: Instant::now() }
    }

    pub(super) fn check(&self, holds: bool, problem: &str) {
        if !holds {
            let mismatch = format!("release {}: {problem}", self.release);
            eprintln!("MISMATCH {mismatch}");
            self.mismatches.borrow_mut().push(mismatch);
        }
    }

    pub(super) fn check_eq<T: Debug + PartialEq>(&self, subject: &str, found: T, expected: T) {
        self.check(found == expected, &format!("{subject}: found {found:?}, expected {expected:?}"));
    }

    pub(super) fn wait(&self, expectation: &str, condition: impl FnMut() -> bool) {
        self.check(eventually(deadline(), condition), &format!("timed out: {expectation}"));
    }

    /// Builds the image of the next release. The fault is part of the image.
    pub(super) fn build(&mut self, fault: &str) {
        self.release += 1;
        let (app, name) = (self.cluster.path("app").display().to_string(), format!("app-{}", self.release));
        let script = format!("{SOURCES}/build.py");
        self.cluster.run_on(0, "/usr/bin/python3", &[&script, &app, &self.release.to_string(), fault]).ok();
        self.cluster.cli(0, &["image", "from-host", &name, "/usr/bin/python3", "/bin/bash", &app]).ok();
        let digest = self.get(&format!("images/{name}"))["digest"].as_str().expect("a digest").to_owned();
        assert!(self.digests.values().all(|earlier| *earlier != digest), "{name} repeats a digest");
        self.digests.insert(self.release, digest);
    }

    /// Starts the CLI in the project's directory, with the CLI's own default timeouts.
    pub(super) fn spawn(&self, at: usize, line: &str) -> Client {
        let output = NamedTempFile::new().expect("a temporary file");
        let file = || output.as_file().try_clone().expect("a file descriptor");
        let mut command = self.cluster.lab.client(at, &line.split_whitespace().collect::<Vec<_>>());
        command.current_dir(SOURCES).env("APP", self.cluster.path("app")).env("RELEASE", self.release.to_string());
        let process = command.stdin(Stdio::null()).stdout(file()).stderr(file()).spawn().expect("the CLI runs");
        Client { process: KillOnDrop(process), output }
    }

    /// Checks that a command exits with one of `codes` and prints all `fragments`.
    pub(super) fn finish(&self, mut client: Client, codes: &[i32], fragments: &[&str]) {
        eventually(deadline() * 2, || client.exit_code().is_some());
        let code = client.exit_code();
        let output = fs::read_to_string(client.output.path()).expect("the CLI's output");
        self.exit_codes.borrow_mut().extend(code);
        let missing: Vec<_> = fragments.iter().filter(|fragment| !output.contains(**fragment)).collect();
        self.check(
            code.is_some_and(|code| codes.contains(&code)) && missing.is_empty(),
            &format!("exit code {code:?}, expected {codes:?}; missing text {missing:?}\n{output}"),
        );
    }

    pub(super) fn run(&self, line: &str, code: i32, fragments: &[&str]) {
        self.finish(self.spawn(0, line), &[code], fragments);
    }

    fn get(&self, path: &str) -> Value {
        self.cluster.get(0, &format!("{TENANT}/{path}")).unwrap_or_default()
    }

    pub(super) fn sql(&self, statement: &str) -> String {
        poll::until(statement, || self.cluster.sql(0, 5432, statement)).0.trim().to_owned()
    }

    /// Unblocks the migration, or crashes the worker, of a release that has such a fault.
    pub(super) fn signal(&self, release: u32) {
        self.sql(&format!("INSERT INTO signals VALUES ({release})"));
    }

    pub(super) fn migration_runs(&self, release: u32) -> u32 {
        self.sql(&format!("SELECT count(*) FROM runs WHERE release = {release}")).parse().expect("a count")
    }

    fn versions(&self) -> Vec<Value> {
        self.get("projects/shop")["versions"].as_array().cloned().unwrap_or_default()
    }

    /// The number that the next deployment's version gets.
    pub(super) fn next_version(&self) -> u64 {
        self.versions().last().and_then(|version| version["number"].as_u64()).unwrap_or(0) + 1
    }

    pub(super) fn state(&self, version: u64) -> String {
        let found = self.versions().into_iter().find(|it| it["number"] == version).unwrap_or_default();
        found["state"].as_str().unwrap_or("absent").to_owned()
    }

    pub(super) fn check_state(&self, version: u64, expected: &str) {
        self.check_eq(&format!("state of version {version}"), self.state(version).as_str(), expected);
    }

    /// Checks that a version has succeeded with the images of `release`, which must serve from now on.
    pub(super) fn accept(&mut self, version: u64, release: u32) {
        self.check_state(version, "succeeded");
        let file = self.get(&format!("projects/shop/versions/{version}"));
        let images = &file["images"];
        for service in ["web", "worker"] {
            let image = images[service].as_str().or(images[format!("shop-{service}")].as_str());
            let expected = format!("app-{release}@{}", self.digests[&release]);
            self.check_eq(&format!("{service} image of version {version}"), image, Some(expected.as_str()));
        }
        self.good.push(GoodRelease { release, version });
    }

    pub(super) fn has_failure_alert(&self) -> bool {
        let alerts = self.cluster.get(0, "/v1/alerts").unwrap_or_default();
        alerts["items"].as_array().is_some_and(|items| items.iter().any(|alert| alert["code"] == "release-failed"))
    }

    pub(super) fn running_machines(&self, service: &str) -> Vec<Value> {
        let prefix = format!("shop-{service}-");
        let mut machines = self.get("machines")["items"].as_array().cloned().unwrap_or_default();
        machines.retain(|it| it["name"].as_str().is_some_and(|name| name.starts_with(&prefix)));
        machines.retain(|it| it["status"]["state"] == "running");
        machines
    }

    /// The release of each running machine according to its digest, or 0 for an unknown digest.
    pub(super) fn running_releases(&self, service: &str) -> Vec<u32> {
        let release_of = |machine: &Value| {
            let found = self.digests.iter().find(|(_, digest)| machine["image_digest"] == digest.as_str());
            found.map_or(0, |(release, _)| *release)
        };
        self.running_machines(service).iter().map(release_of).collect()
    }

    /// Checks that only the last good release runs, and prints the step's summary line.
    pub(super) fn end_step(&mut self, label: &str, failures_max: usize) {
        let live = self.good.last().expect("a good release").release;
        let address = traffic::ingress(&self.cluster);
        let served = self.cluster.in_network(None, || traffic::send(address, "GET /"));
        self.check_eq("serving release", served.map_err(|error| error.to_string()), Ok(live));
        let running = || (self.running_releases("web"), self.running_releases("worker"));
        let expected = (vec![live; 2], vec![live]);
        if !eventually(scaled(Duration::from_secs(40)), || running() == expected) {
            self.check_eq("releases of the web and worker machines", running(), expected);
        }
        self.wait("a request completes", || self.traffic.lock().requests > 0);
        let requests = std::mem::take(&mut self.traffic.lock().requests);
        let failures = std::mem::take(&mut self.traffic.lock().failures);
        let failed = failures.len();
        self.check(failed <= failures_max, &format!("{failed} requests failed: {:?}", &failures[..failed.min(5)]));
        eprintln!(
            "release {:2} {label:24} {:3} s, live {live:2}, {failed}/{requests} requests failed, exit codes {:?}",
            self.release,
            self.step_started.elapsed().as_secs(),
            self.exit_codes.take(),
        );
        self.step_started = Instant::now();
    }
}
