//! Runs the runbook's commands on the hosts of two sites, as an operator at a terminal would.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::process::Command;
use std::time::Instant;

use nix::pty::openpty;
use smartnode_lab::processes;
use smartnode_tests::bucket::{ACCESS, BUCKET, REGION, Server, ServerOptions};
use smartnode_tests::guards::DetachedDaemon;
use smartnode_tests::runtimes::Runtime;
use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, project, wrangler};

use super::application::Application;
use super::page::{Page, Place};

pub(super) const FRA_HOSTS: [usize; 3] = [FRA, 2, 3];
/// The test hosts have no systemd.
const HOST_REPLACEMENT: (&str, &str) = ("--systemd", "--detach");

pub(super) struct Operator {
    /// Dropped before the hosts.
    daemons: Vec<DetachedDaemon>,
    pub sites: TwoSites,
    pub page: Page,
    application: &'static Application,
    bucket: Server,
    pub started: Instant,
    /// The host for `# at fra`.
    pub fra: usize,
    new_host: usize,
    /// The last join token that a command has printed.
    token: String,
}

impl Operator {
    /// Starts and links the sites, and copies the application's files into the working directory.
    pub(super) fn new(application: &'static Application, tag: &str) -> Self {
        let (page, started) = (Page::read(), Instant::now());
        let sites = TwoSites::with_voters_at_fra(Cluster::with_hosts(FRA_HOSTS.len() + 1, tag));
        sites.link();
        let listener = sites.in_network(None, || TcpListener::bind("10.77.0.254:9000")).expect("a free port");
        let bucket = Server::start(listener, ServerOptions::STANDARD);
        let source = project::root().join("tests/runbook");
        for (from, to) in [(application.directory, "app"), ("server.pl", "app/server.pl")] {
            assert!(
                Command::new("cp").arg("-R").arg(source.join(from)).arg(sites.path(to)).status().unwrap().success()
            );
        }
        let (daemons, token) = (Vec::new(), String::new());
        Operator { daemons, sites, page, application, bucket, started, fra: FRA, new_host: FRA, token }
    }

    pub(super) fn log(&self, text: &str) {
        eprintln!("[{:4} s] {text}", self.started.elapsed().as_secs());
    }

    /// Runs the commands of the next section. Those that name the project run once for each unit.
    pub(super) fn run_section(&mut self, heading: &str, placeholders: &[(&str, &str)]) {
        self.log(&format!("## {heading}"));
        for command in self.page.take(heading) {
            let at = match command.place {
                Place::Fra => self.fra,
                Place::Ams => AMS,
                Place::NewHost => self.new_host,
            };
            let for_units = self.application.units.iter().map(|unit| replace(&command.arguments, unit.replacements));
            let mut lines: Vec<String> = for_units.collect();
            lines.dedup();
            for line in lines.iter().flat_map(|line| line.split("; ")) {
                let line = replace(&replace(line, placeholders), &[("TOKEN", &self.token), HOST_REPLACEMENT]);
                let output = self.run(at, &line).stdout;
                if let Some(token) = output.split_whitespace().find(|word| word.starts_with("sn1-")) {
                    token.clone_into(&mut self.token);
                }
            }
        }
    }

    /// Runs a command that must succeed, and confirms its prompt.
    pub(super) fn run(&self, at: usize, line: &str) -> CommandOutput {
        let (line, host) = (line.replace("my-bucket", BUCKET), self.sites.lab.host(at));
        self.log(&format!("{}$ smartnode {line}", host.name));
        let mut command = self.sites.client(at, &words(&line));
        if line.contains("s3://") {
            command.env("AWS_ACCESS_KEY_ID", ACCESS.0).env("AWS_SECRET_ACCESS_KEY", ACCESS.1);
            command.env("AWS_REGION", REGION).env("AWS_ENDPOINT_URL", &self.bucket.endpoint);
        }
        let address = format!("{}:7420", host.address);
        command.env("SMARTNODE_NAME", &host.name).env("SMARTNODE_DATA_DIR", &host.data_dir);
        command.env("SMARTNODE_LISTEN", &address).env("SMARTNODE_ADVERTISE", &address);
        command.env("SMARTNODE_CONFIG", self.sites.path("smartnode.toml"));
        command.envs(Runtime::Workerd.binary().ok().map(|path| (wrangler::BINARY_VAR, path)));
        let terminal = openpty(None, None).expect("a terminal");
        let mut keyboard = File::from(terminal.master);
        keyboard.write_all(b"y\n").expect("type the confirmation");
        let output = command.current_dir(self.sites.path("app")).stdin(terminal.slave).output();
        let output = CommandOutput::from_output(&output.expect("the CLI runs"));
        eprint!("{}{}", output.stderr, output.stdout);
        assert_eq!(output.code, 0, "smartnode {line}");
        output
    }

    /// Kills all processes of these hosts.
    pub(super) fn power_off(&mut self, hosts: &[usize]) {
        self.log(&format!("power off the hosts {hosts:?}"));
        for &at in hosts {
            drop(DetachedDaemon::on(self.sites.lab.host(at)));
            self.sites.kill_host(at);
        }
    }

    /// Erases a host that is off. It becomes the host for `# on the new host`.
    pub(super) fn replace_host(&mut self, at: usize) {
        let host = self.sites.lab.host_mut(at);
        processes::remove_leftovers(&host.data_dir);
        fs::remove_dir_all(&host.data_dir).expect("erase the data directory");
        // A daemon in the background writes this file, which the cluster prints if the test fails.
        host.log = host.data_dir.join("smartnode.log");
        self.daemons.push(DetachedDaemon::on(host));
        self.new_host = at;
    }
}

fn replace(line: &str, pairs: &[(&str, &str)]) -> String {
    pairs.iter().fold(line.to_owned(), |line, (from, to)| line.replace(from, to))
}
