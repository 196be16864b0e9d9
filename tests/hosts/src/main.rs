//! `make test-hosts`: installs the Debian package on emulated hosts, one host or cluster at a time, and tests it there.

#![expect(clippy::disallowed_methods, clippy::print_stdout, reason = "drives real processes and reports to a terminal")]

mod checks;
mod cluster;
mod fixtures;
mod host;
mod network;
mod postgres;
mod shell;

use std::env;
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{self, Path, PathBuf};
use std::process::{Command, ExitCode, exit};
use std::time::Instant;

use smartnode_tests::soak::CHAOS_ROUNDS;

use crate::checks::{ALL_HOSTS, CHECKS, CLUSTER_CHECKS, CLUSTERS, Check};
use crate::cluster::{Cluster, Settings};
use crate::host::{CLUSTER_DIRECTORIES, Clock, Host, RUN_DIRECTORY, cut_power, monitor};
use crate::network::NAMESPACE;
use crate::shell::{local, quote_path};

const USAGE: &str = "usage: test-hosts PACKAGE=FILE [ARM64_PACKAGE=FILE] [HOSTS=NAME,...] [ONLY=FILTER,...] \
    [KEEP=1] [ICOUNT=1] [CACHE=DIRECTORY] [CUTS=N] [FIO_SECONDS=N] [KILL_SECONDS=N] [ROUNDS=N] [SEED=N]";
/// Set for the child process that runs inside the network namespace.
const INSIDE_VARIABLE: &str = "TEST_HOSTS_INSIDE";
/// Multiplies the pauses and deadlines of the chaos run.
const TIME_SCALE_VARIABLE: &str = "SMARTNODE_TEST_TIME_SCALE";

struct Options {
    hosts: Vec<&'static str>,
    filters: Vec<String>,
    package: PathBuf,
    arm64_package: PathBuf,
    cache: PathBuf,
    keep: bool,
    clock: Clock,
    settings: Settings,
}

/// The result of one test on one host or cluster.
struct Outcome {
    passed: bool,
    line: String,
}

fn require(condition: bool, message: &str) {
    if !condition {
        eprintln!("error: {message}\n{USAGE}");
        exit(2);
    }
}

fn parse_number(name: &str, text: &str, min: u64) -> u64 {
    let number = text.parse::<u64>().ok().filter(|number| *number >= min);
    require(number.is_some(), &format!("invalid {name} {text:?}: expected a whole number of at least {min}"));
    number.unwrap_or(min)
}

impl Options {
    fn parse() -> Self {
        let mut options = Self {
            hosts: ALL_HOSTS.to_vec(),
            filters: vec![String::new()],
            package: PathBuf::new(),
            arm64_package: PathBuf::new(),
            cache: path::absolute("target/hosts").unwrap(),
            keep: false,
            clock: Clock::Real,
            settings: Settings { cuts: 20, fio_seconds: 3600, kill_seconds: 120, rounds: CHAOS_ROUNDS as u64, seed: 1 },
        };
        for argument in env::args().skip(1) {
            match argument.split_once('=').filter(|(_, value)| !value.is_empty()) {
                Some(("HOSTS", names)) => {
                    options.hosts = [ALL_HOSTS, CLUSTERS].concat();
                    let known = names.split(',').all(|name| options.hosts.contains(&name));
                    require(known, &format!("invalid hosts {names:?}: expected {}", options.hosts.join(", ")));
                    options.hosts.retain(|host| names.split(',').any(|name| name == *host));
                }
                Some(("ONLY", filters)) => options.filters = filters.split(',').map(str::to_owned).collect(),
                Some(("PACKAGE", file)) => options.package = path::absolute(file).unwrap(),
                Some(("ARM64_PACKAGE", file)) => options.arm64_package = path::absolute(file).unwrap(),
                Some(("CACHE", directory)) => options.cache = path::absolute(directory).unwrap(),
                Some(("KEEP", "1")) => options.keep = true,
                Some(("ICOUNT", "1")) => options.clock = Clock::Instructions,
                Some((name @ "CUTS", text)) => options.settings.cuts = parse_number(name, text, 1),
                Some((name @ "FIO_SECONDS", text)) => options.settings.fio_seconds = parse_number(name, text, 1),
                Some((name @ "KILL_SECONDS", text)) => options.settings.kill_seconds = parse_number(name, text, 1),
                Some((name @ "ROUNDS", text)) => options.settings.rounds = parse_number(name, text, 1),
                Some((name @ "SEED", text)) => options.settings.seed = parse_number(name, text, 0),
                _ => require(false, &format!("invalid argument {argument:?}")),
            }
        }
        for filter in &options.filters {
            let found = options.hosts.iter().flat_map(|host| options.names(host)).any(|name| name.contains(filter));
            require(found, &format!("no test on these hosts matches {filter:?}"));
        }
        options.hosts = options.hosts.iter().copied().filter(|host| !options.names(host).is_empty()).collect();
        require(options.package.is_file(), "PACKAGE is not a file");
        require(!options.hosts.contains(&"arm64") || options.arm64_package.is_file(), "ARM64_PACKAGE is not a file");
        require(!options.keep || options.hosts.len() == 1, "KEEP=1 requires a single host");
        options
    }

    fn select<'a, T>(&self, checks: &'a [Check<T>], host: &str) -> Vec<&'a Check<T>> {
        let is_selected = |check: &Check<T>| self.filters.iter().any(|filter| check.name.contains(filter));
        checks.iter().filter(|check| check.hosts.contains(&host) && is_selected(check)).collect()
    }

    /// The names of the selected tests of a host or cluster.
    fn names(&self, host: &str) -> Vec<&'static str> {
        let names = self.select(CHECKS, host).into_iter().map(|check| check.name);
        names.chain(self.select(CLUSTER_CHECKS, host).into_iter().map(|check| check.name)).collect()
    }
}

/// Returns `file` if it is a Debian package, and otherwise packages it as a binary.
fn to_package(file: &Path, directory: &Path) -> PathBuf {
    if file.extension().is_some_and(|extension| extension == "deb") {
        return file.to_owned();
    }
    local(&format!("mkdir -p {1}; scripts/package {} {1}", quote_path(file), quote_path(directory)));
    directory.join("smartnode.deb")
}

/// Builds the images and packages, which needs the real network, and runs the tests in the namespace.
fn prepare_and_run(options: &Options) -> bool {
    require(local("id -u") == "0", "root is required to create a network namespace");
    let lock = File::create(format!("/run/{NAMESPACE}.lock")).unwrap();
    require(lock.try_lock().is_ok(), "another run is in progress");
    for name in &options.hosts {
        let status = Command::new("scripts/guests/host").arg(name).arg(options.cache.join(name)).status();
        if !status.expect("failed to start scripts/guests/host").success() {
            return false;
        }
    }
    let mut child = Command::new("nsenter");
    child.arg(format!("--net=/run/netns/{NAMESPACE}")).arg(env::current_exe().unwrap()).args(env::args().skip(1));
    child.arg(format!("PACKAGE={}", to_package(&options.package, &options.cache.join("package")).display()));
    if options.hosts.contains(&"arm64") {
        let package = to_package(&options.arm64_package, &options.cache.join("package-arm64"));
        child.arg(format!("ARM64_PACKAGE={}", package.display()));
    }
    if env::var_os(TIME_SCALE_VARIABLE).is_none() {
        child.env(TIME_SCALE_VARIABLE, "3");
    }
    network::create();
    // A kept or interrupted run may have left a host.
    discard_hosts(options);
    let passed = child.env(INSIDE_VARIABLE, "1").status().expect("failed to start nsenter").success();
    discard_hosts(options);
    if !options.keep {
        network::delete();
    }
    passed
}

/// Powers off and deletes all hosts, except one that is to be kept.
fn discard_hosts(options: &Options) {
    let original = env::current_dir().unwrap();
    for name in ALL_HOSTS.iter().chain(CLUSTERS).filter(|name| !(options.keep && options.hosts.contains(name))) {
        if options.cache.join(name).join("run").exists() {
            env::set_current_dir(options.cache.join(name)).unwrap();
            cut_power(RUN_DIRECTORY);
            CLUSTER_DIRECTORIES.into_iter().for_each(cut_power);
            fs::remove_dir_all("run").unwrap();
        }
    }
    env::set_current_dir(original).unwrap();
}

/// Runs a test, and saves diagnostics in the current directory if it fails.
fn run_check<T>(name: &str, check: &Check<T>, subject: &T, save_diagnostics: fn(&T, &str)) -> Outcome {
    println!("== {name} {}", check.name);
    let started = Instant::now();
    let passed = catch_unwind(AssertUnwindSafe(|| (check.run)(subject))).is_ok();
    if !passed {
        let log = format!("{}.log", check.name.replace("::", "-"));
        save_diagnostics(subject, &log);
        println!("    diagnostics: {}", path::absolute(log).unwrap().display());
    }
    let status = if passed { "passed" } else { "FAILED" };
    let line = format!("{status} {:4} s  {name} {}", started.elapsed().as_secs(), check.name);
    println!("{line}");
    Outcome { passed, line }
}

fn test_host(options: &Options, name: &'static str, outcomes: &mut Vec<Outcome>) {
    let package = if name == "arm64" { &options.arm64_package } else { &options.package };
    let host = Host::start(name, package.clone(), options.package.clone(), options.clock);
    println!("== {name}: {}", host.run("uname -srm"));
    for check in options.select(CHECKS, name) {
        outcomes.push(run_check(name, check, &host, Host::save_diagnostics));
        host.clean_up();
    }
    monitor(RUN_DIRECTORY, "stop");
}

/// Replaces the cluster after a failed test. With `KEEP=1`, it stops there and leaves the hosts running.
fn test_cluster(options: &Options, name: &'static str, outcomes: &mut Vec<Outcome>) {
    let mut reusable = None;
    for check in options.select(CLUSTER_CHECKS, name) {
        let cluster = reusable.take().unwrap_or_else(|| Cluster::create(name, &options.package, options.settings));
        cluster.clear_consoles();
        let outcome = run_check(name, check, &cluster, Cluster::save_diagnostics);
        reusable = outcome.passed.then_some(cluster);
        outcomes.push(outcome);
        if options.keep && reusable.is_none() {
            break;
        }
    }
}

fn run_checks(options: &Options) -> bool {
    let mut outcomes = Vec::new();
    for &name in &options.hosts {
        env::set_current_dir(options.cache.join(name)).unwrap();
        if CLUSTERS.contains(&name) {
            test_cluster(options, name, &mut outcomes);
        } else {
            test_host(options, name, &mut outcomes);
        }
        discard_hosts(options);
    }
    let lines: Vec<&str> = outcomes.iter().map(|outcome| outcome.line.as_str()).collect();
    let failed = outcomes.iter().filter(|outcome| !outcome.passed).count();
    println!("\n{}\n{} passed, {failed} failed", lines.join("\n"), lines.len() - failed);
    failed == 0
}

fn main() -> ExitCode {
    let options = Options::parse();
    let passed = if env::var_os(INSIDE_VARIABLE).is_some() { run_checks(&options) } else { prepare_and_run(&options) };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
