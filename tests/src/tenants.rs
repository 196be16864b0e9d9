//! Test helpers for acting as a tenant with its own API token.
#![expect(clippy::disallowed_methods, reason = "writes tokens into files")]

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::{Cluster, CommandOutput};

/// Binaries included in each tenant's `base` image.
const IMAGE_BINARIES: [&str; 9] = [
    "/bin/sh",
    "/bin/sleep",
    "/bin/cat",
    "/bin/ls",
    "/bin/dd",
    "/usr/bin/perl",
    "/usr/bin/curl",
    "/usr/bin/head",
    "/usr/bin/yes",
];

/// A client that uses a tenant's `admin` token on the first node.
pub struct Tenant<'a> {
    cluster: &'a Cluster,
    pub name: &'a str,
    pub token: String,
}

/// Splits a command line at whitespace.
pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

impl<'a> Tenant<'a> {
    /// Runs `tenant create` with `flags`, then creates the tenant's `base` image and an admin token.
    pub fn create(cluster: &'a Cluster, name: &'a str, flags: &str) -> Self {
        cluster.cli(0, &words(&format!("tenant create {name} {flags}"))).ok();
        cluster.cli(0, &[&["--tenant", name, "image", "from-host", "base"][..], &IMAGE_BINARIES].concat()).ok();
        let created =
            cluster.cli(0, &words(&format!("token create --api --tenant {name} --role admin -o json"))).ok().json();
        let token = created["token"].as_str().expect("a token").to_owned();
        let file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(cluster.path(&format!("{name}.token")));
        file.and_then(|mut file| file.write_all(token.as_bytes())).expect("a file");
        Tenant { cluster, name, token }
    }

    /// Prepares a command with the token.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let file = self.cluster.path(&format!("{}.token", self.name)).display().to_string();
        let mut command =
            self.cluster.client(0, &[&["--token-file", &file, "--tenant", self.name], arguments].concat());
        command.stdin(Stdio::null());
        command
    }

    /// Runs a CLI command, appending `-- /bin/sh -c SCRIPT` unless `script` is empty.
    pub fn cli_with_script(&self, line: &str, script: &str) -> CommandOutput {
        let shell = if script.is_empty() { vec![] } else { vec!["--", "/bin/sh", "-c", script] };
        CommandOutput::from_output(&self.command(&[words(line), shell].concat()).output().expect("the CLI runs"))
    }

    /// Runs a command line.
    pub fn cli(&self, line: &str) -> CommandOutput {
        self.cli_with_script(line, "")
    }

    /// Creates a machine that runs a script, without waiting for it. By default, it has no network and fails over.
    pub fn create_machine(&self, name: &str, flags: &str, script: &str) -> CommandOutput {
        let network = if flags.contains("--network") { "" } else { "--network none" };
        let on_loss = if flags.contains("--on-loss") { "" } else { "--on-loss restart" };
        self.cli_with_script(&format!("machine create {name} --image base {network} {on_loss} {flags}"), script)
    }

    /// The status of one of the tenant's machines, as an operator sees it.
    pub fn status(&self, machine: &str) -> Value {
        let path = format!("/v1/tenants/{}/machines/{machine}", self.name);
        self.cluster.get(0, &path).map(|mut machine| machine["status"].take()).unwrap_or_default()
    }
}
