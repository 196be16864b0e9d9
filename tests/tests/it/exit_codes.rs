//! Tests that commands exit with 0 only if they reached their goal. The cases are in `exit_codes.txt`, and all run with
//! `--wait`.
#![expect(clippy::disallowed_methods, reason = "writes fixture files")]
#![expect(clippy::print_stdout, reason = "shows the transcript if the test fails")]

use std::fs::{self, File, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, project, smartnode};

const TICK_COMMAND: [&str; 4] = ["--", "/bin/sh", "-c", "while :; do echo tick; sleep 1; done"];
const MACHINE_FLAGS: &str = "--image base --network none --cpu 0.01 --stop-timeout 1s";

#[derive(Clone, Copy)]
struct Case {
    section: &'static str,
    code: i32,
    line: &'static str,
    message: &'static str,
}

fn cases() -> Vec<Case> {
    let table = fs::read_to_string(project::root().join("tests/tests/it/exit_codes.txt")).unwrap();
    let (mut cases, mut section) = (Vec::new(), "");
    for row in table.leak().lines().filter(|row| !row.is_empty() && !row.starts_with('#')) {
        let Some((code, rest)) = row.split_once(' ') else {
            section = row.trim_matches(['[', ']']);
            continue;
        };
        let (line, message) = rest.split_once(" => ").unwrap_or((rest, ""));
        cases.push(Case { section, code: code.parse().unwrap(), line, message });
    }
    cases
}

/// Asserts that every command has a failing case. The list of commands comes from `smartnode manual`, which writes one
/// page per command and command group.
fn assert_table_is_complete(cases: &[Case]) {
    let directory = tempfile::tempdir().unwrap();
    assert!(Command::new(smartnode()).arg("manual").arg(directory.path()).status().unwrap().success());
    let failing = cases.iter().filter(|case| case.code != 0);
    let covered: Vec<String> = failing.map(|case| format!("smartnode {} ", case.line).replace(' ', "-")).collect();
    let pages = fs::read_dir(directory.path()).unwrap().map(|page| page.unwrap().path());
    let mut commands: Vec<String> = pages.map(|page| page.file_stem().unwrap().display().to_string()).collect();
    assert!(commands.len() > 150, "{commands:?}");
    commands.retain(|command| !covered.iter().any(|line| line.starts_with(&format!("{command}-"))));
    assert!(commands.is_empty(), "add a failing case to exit_codes.txt for: {commands:?}");
}

fn write_file(path: &Path, content: &str, mode: u32) {
    fs::write(path, content).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn write_fixtures(directory: &Path) {
    for name in ["backups", "bin", "large", "source"] {
        fs::create_dir_all(directory.join(name)).unwrap();
    }
    File::create(directory.join("large/film")).unwrap().set_len(11 << 30).unwrap();
    let mut disk = vec![0; 1 << 20];
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(directory.join("disk.raw"), disk).unwrap();
    write_file(&directory.join("source/Dockerfile"), "FROM scratch\n", 0o644);
    write_file(&directory.join("bin/docker"), "#!/bin/sh\nexit 1\n", 0o755);
    let web = |key: &str, value: Value| json!({"image": "base", "command": ["/bin/sleep", "999"], "healthcheck": {"disable": true}, key: value});
    for (name, services) in [
        ("port", json!({"web": web("ports", json!(["7553:80"]))})),
        ("large", json!({"web": web("volumes", json!(["./large:/media"]))})),
        ("no-dockerfile", json!({"app": {"build": "bin"}})),
        ("build", json!({"app": {"build": "source"}, "web": web("ports", json!([]))})),
        ("build-conflict", json!({"app": {"build": "source"}, "web": web("ports", json!(["7551:80"]))})),
    ] {
        let project = json!({"name": name, "services": services});
        fs::write(directory.join(format!("{name}.yaml")), project.to_string()).unwrap();
    }
}

struct Runner {
    cluster: Cluster,
    directory: PathBuf,
    mismatches: Vec<String>,
}

impl Runner {
    /// Saves a new token in a file named after its role, and returns its id.
    fn create_token(&self, role: &str) -> String {
        let created = self.cluster.run_ok(&format!("token create --api --tenant default --role {role} -o json")).json();
        write_file(&self.directory.join(role), created["token"].as_str().unwrap(), 0o600);
        created["id"].as_str().unwrap().to_owned()
    }

    fn command(&self, case: &Case, flags: &str) -> Command {
        let mut arguments = [vec!["--wait", "--yes"], words(flags)].concat();
        for word in words(case.line) {
            match word {
                "TICK" => arguments.extend(TICK_COMMAND),
                "IDLE" => arguments.extend(words(MACHINE_FLAGS).into_iter().chain(TICK_COMMAND)),
                "CRASH" => arguments.extend(words(MACHINE_FLAGS).into_iter().chain(["--", "/bin/cat", "/none"])),
                word => arguments.push(word),
            }
        }
        let mut command = self.cluster.client(0, &arguments);
        let path = format!("{}/bin:{}", self.directory.display(), std::env::var("PATH").unwrap());
        command.envs(["HOME", "XDG_CONFIG_HOME", "DOCKER_CONFIG"].map(|name| (name, &self.directory)));
        command.env("SMARTNODE_DATA_DIR", &self.cluster.lab.host(0).data_dir);
        command.env("PATH", path).current_dir(&self.directory).stdin(Stdio::null());
        command
    }

    fn check(&mut self, case: &Case, flags: &str, output: &std::process::Output) {
        let stderr = CommandOutput::from_output(output).stderr;
        let report = format!("$ {} {flags}\n{stderr}{}, expected {}", case.line, output.status, case.code);
        println!("{report}");
        let is_syntax_error = stderr.contains("For more information");
        if output.status.code() != Some(case.code) || !stderr.contains(case.message) || is_syntax_error {
            self.mismatches.push(report);
        }
    }

    fn run(&mut self, cases: &[Case], flags: &str) {
        for case in cases {
            let mut command = self.command(case, flags);
            if case.section == "full-stdout" {
                command.stdout(File::create("/dev/full").unwrap());
            }
            self.check(case, flags, &command.output().unwrap());
        }
    }

    /// Starts the streaming commands in `cases`. Once all have printed something, runs the CLI command `interrupt_with`
    /// and checks how they exit.
    fn interrupt_streams(&mut self, cases: &[Case], flags: &str, interrupt_with: &str) {
        let start = |(index, case): (usize, &Case)| {
            let path = self.directory.join(format!("stream-{index}"));
            let mut command = self.command(case, flags);
            let child = command.stdout(File::create(&path).unwrap()).stderr(Stdio::piped()).spawn().unwrap();
            poll::until_true(case.line, || fs::metadata(&path).unwrap().len() > 0);
            child
        };
        let children: Vec<_> = cases.iter().enumerate().map(start).collect();
        self.cluster.run_ok(interrupt_with);
        for (case, mut child) in cases.iter().zip(children) {
            poll::until(&format!("{} exits", case.line), || child.try_wait().unwrap());
            self.check(case, flags, &child.wait_with_output().unwrap());
        }
    }

    fn run_section(&mut self, cases: &[Case]) {
        match cases[0].section {
            "setup" | "unreached" | "full-stdout" => self.run(cases, ""),
            "rejected" => {
                self.run(cases, "--dry-run");
                self.run(cases, "");
            }
            "viewer" => {
                self.create_token("viewer");
                self.run(cases, "--token-file viewer --dry-run");
                self.run(cases, "--token-file viewer");
            }
            "no-dry-run" => {
                let refused: Vec<_> =
                    cases.iter().map(|case| Case { code: 2, message: "--dry-run", ..*case }).collect();
                self.run(&refused, "--dry-run");
                self.run(cases, "");
            }
            "cut-by-revocation" => {
                let id = self.create_token("admin");
                self.interrupt_streams(cases, "--token-file admin", &format!("token revoke {id} --yes"));
            }
            "revoked" => self.run(cases, "--token-file admin"),
            "node-down" => {
                // Announce the downtime, so that the node's machines do not fail over.
                self.cluster.cli(2, &["stop", "--absence", "10m"]).ok();
                self.cluster.wait_exit(2);
                self.cluster.run_ok("node list");
                self.run(cases, "");
            }
            "cut-by-shutdown" => self.interrupt_streams(cases, "", "stop"),
            other => panic!("unknown section {other}"),
        }
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn every_command_fails_when_it_misses_its_goal() {
    let cases = cases();
    assert_table_is_complete(&cases);
    let cluster = Cluster::with_image(3, "exits");
    let occupy = || [7551, 7552, 7553].map(|port| TcpListener::bind(("0.0.0.0", port)).unwrap());
    let _occupied = [0, 1, 2].map(|at| cluster.in_network(Some(at), occupy));
    let mut runner = Runner { directory: cluster.path("work"), cluster, mismatches: Vec::new() };
    write_fixtures(&runner.directory);
    for section in cases.chunk_by(|one, other| one.section == other.section) {
        runner.run_section(section);
    }
    assert!(runner.mismatches.is_empty(), "{}", runner.mismatches.join("\n\n"));
}
