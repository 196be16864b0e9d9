//! `make test-hosts`: installs the Debian package on emulated hosts, one at a time, and tests it there.

#![expect(clippy::disallowed_methods, clippy::print_stdout, reason = "drives real processes and reports to a terminal")]

mod checks;
mod fixtures;
mod host;
mod network;
mod shell;

use std::env;
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{self, Path, PathBuf};
use std::process::{Command, ExitCode, exit};
use std::time::Instant;

use crate::checks::{ALL_HOSTS, CHECKS, Check};
use crate::host::{Clock, Host, cut_power, monitor};
use crate::network::NAMESPACE;
use crate::shell::{local, quote_path};

const USAGE: &str = "usage: test-hosts PACKAGE=FILE [ARM64_PACKAGE=FILE] [HOSTS=NAME,...] [ONLY=FILTER,...] \
    [KEEP=1] [ICOUNT=1] [CACHE=DIRECTORY]";
/// Set for the child process that runs inside the network namespace.
const INSIDE_VARIABLE: &str = "TEST_HOSTS_INSIDE";

struct Options {
    hosts: Vec<&'static str>,
    filters: Vec<String>,
    package: PathBuf,
    arm64_package: PathBuf,
    cache: PathBuf,
    keep: bool,
    clock: Clock,
}

fn require(condition: bool, message: &str) {
    if !condition {
        eprintln!("error: {message}\n{USAGE}");
        exit(2);
    }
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
        };
        for argument in env::args().skip(1) {
            match argument.split_once('=').filter(|(_, value)| !value.is_empty()) {
                Some(("HOSTS", names)) => {
                    let known = names.split(',').all(|name| ALL_HOSTS.contains(&name));
                    require(known, &format!("invalid hosts {names:?}: expected {}", ALL_HOSTS.join(", ")));
                    options.hosts.retain(|host| names.split(',').any(|name| name == *host));
                }
                Some(("ONLY", filters)) => options.filters = filters.split(',').map(str::to_owned).collect(),
                Some(("PACKAGE", file)) => options.package = path::absolute(file).unwrap(),
                Some(("ARM64_PACKAGE", file)) => options.arm64_package = path::absolute(file).unwrap(),
                Some(("CACHE", directory)) => options.cache = path::absolute(directory).unwrap(),
                Some(("KEEP", "1")) => options.keep = true,
                Some(("ICOUNT", "1")) => options.clock = Clock::Instructions,
                _ => require(false, &format!("invalid argument {argument:?}")),
            }
        }
        for filter in &options.filters {
            let found = options.hosts.iter().flat_map(|host| options.checks(host)).any(|it| it.name.contains(filter));
            require(found, &format!("no test on these hosts matches {filter:?}"));
        }
        options.hosts = options.hosts.iter().copied().filter(|host| !options.checks(host).is_empty()).collect();
        require(options.package.is_file(), "PACKAGE is not a file");
        require(!options.hosts.contains(&"arm64") || options.arm64_package.is_file(), "ARM64_PACKAGE is not a file");
        require(!options.keep || options.hosts.len() == 1, "KEEP=1 requires a single host");
        options
    }

    fn checks(&self, host: &str) -> Vec<&'static Check> {
        let is_selected = |check: &Check| self.filters.iter().any(|filter| check.name.contains(filter));
        CHECKS.iter().filter(|check| check.hosts.contains(&host) && is_selected(check)).collect()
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
    for name in ALL_HOSTS.iter().filter(|name| !(options.keep && options.hosts.contains(name))) {
        if options.cache.join(name).join("run").exists() {
            env::set_current_dir(options.cache.join(name)).unwrap();
            cut_power();
            fs::remove_dir_all("run").unwrap();
        }
    }
    env::set_current_dir(original).unwrap();
}

fn run_checks(options: &Options) -> bool {
    let (mut results, mut failed) = (Vec::new(), 0);
    for name in &options.hosts {
        let directory = options.cache.join(name);
        env::set_current_dir(&directory).unwrap();
        let package = if *name == "arm64" { &options.arm64_package } else { &options.package };
        let host = Host::start(name, package.clone(), options.package.clone(), options.clock);
        println!("== {name}: {}", host.run("uname -srm"));
        for check in options.checks(name) {
            println!("== {name} {}", check.name);
            let started = Instant::now();
            let passed = catch_unwind(AssertUnwindSafe(|| (check.run)(&host))).is_ok();
            if !passed {
                failed += 1;
                let log = format!("{}.log", check.name.replace("::", "-"));
                host.save_diagnostics(&log);
                println!("    diagnostics: {}", directory.join(log).display());
            }
            host.clean_up();
            let status = if passed { "passed" } else { "FAILED" };
            let result = format!("{status} {:4} s  {name} {}", started.elapsed().as_secs(), check.name);
            println!("{result}");
            results.push(result);
        }
        monitor("stop");
        discard_hosts(options);
    }
    println!("\n{}\n{} passed, {failed} failed", results.join("\n"), results.len() - failed);
    failed == 0
}

fn main() -> ExitCode {
    let options = Options::parse();
    let passed = if env::var_os(INSIDE_VARIABLE).is_some() { run_checks(&options) } else { prepare_and_run(&options) };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
