//! PostgreSQL beside other programs under plain runc: the baseline for what CPU weights alone can protect.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use netvirt::netns::Netns;
use serde_json::{Value, json};
use smartnode_tests::poll;
use smartnode_tests::postgres::{INSTALL_DIR, SERVE_SCRIPT};
use tempfile::TempDir;

use super::run;
use crate::overlay::command_on;

/// Name shown in the results.
pub(crate) const NAME: &str = "runc 1.1 with the same CPU weights";

/// Containers that see this host's programs and share one network namespace. They are removed on drop.
pub(crate) struct Runc {
    directory: TempDir,
    /// The name of the network namespace, and the prefix of the containers' cgroups.
    name: String,
    containers: Vec<String>,
}

impl Runc {
    /// Starts a database with pgbench's tables at the given scale.
    pub(crate) fn with_postgres(cpu_millis: u64, scale: u32) -> Result<Self> {
        run(Command::new("runc").arg("--version")).context("runc is not installed")?;
        let directory = tempfile::Builder::new().prefix("snrunc").tempdir()?;
        let mut runc = Runc { directory, name: format!("snrunc-{}", std::process::id()), containers: Vec::new() };
        Netns::open_or_create(&runc.name)?;
        run(&mut command_on(&runc.name, "ip link set lo up"))?;
        runc.start(cpu_millis, &["/bin/sh", "-c", SERVE_SCRIPT, "postgres", INSTALL_DIR])?;
        poll::until("the database responds", || run(&mut runc.client("pg_isready")).ok());
        run(runc.client("pgbench").args(["--initialize", "--quiet", "--scale", &scale.to_string()]))?;
        Ok(runc)
    }

    /// One of PostgreSQL's client programs, connected to the database.
    pub(crate) fn client(&self, program: &str) -> Command {
        let mut command = command_on(&self.name, &format!("{INSTALL_DIR}/bin/{program}"));
        command.envs([("PGHOST", "127.0.0.1"), ("PGUSER", "postgres"), ("PGDATABASE", "postgres")]);
        command
    }

    /// Starts a container with the weight of a machine that is guaranteed `cpu_millis`. It inherits this thread's cores.
    pub(crate) fn start(&mut self, cpu_millis: u64, argv: &[&str]) -> Result<()> {
        let name = format!("{}-{}", self.name, self.containers.len());
        let bundle = self.create_bundle(&name)?;
        let config = bundle.join("config.json");
        let mut spec: Value = serde_json::from_str(&std::fs::read_to_string(&config)?)?;
        let capabilities = json!(["CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_SETUID", "CAP_SETGID"]);
        spec["process"] = json!({
            "args": argv,
            "cwd": "/",
            "env": ["PATH=/usr/bin:/bin"],
            "user": { "uid": 0, "gid": 0 },
            "capabilities": { "bounding": capabilities, "effective": capabilities, "permitted": capabilities },
        });
        spec["root"]["readonly"] = false.into();
        let bind = |path| json!({ "destination": path, "source": path, "type": "bind", "options": ["rbind", "ro"] });
        spec["mounts"].as_array_mut().context("missing mounts")?.extend(["/usr", "/etc"].map(bind));
        let network = json!({ "type": "network", "path": format!("/run/netns/{}", self.name) });
        spec["linux"]["namespaces"] =
            json!([{ "type": "pid" }, { "type": "ipc" }, { "type": "uts" }, { "type": "mount" }, network]);
        spec["linux"]["cgroupsPath"] = format!("/{name}").into();
        spec["linux"]["resources"]["cpu"] = json!({ "shares": cpu_millis * 1_024 / 1_000 });
        std::fs::write(&config, spec.to_string())?;
        let mut command = self.command();
        command.args(["run", "--detach", "--bundle"]).arg(&bundle).arg(&name);
        self.containers.push(name);
        // The detached container would keep pipes open.
        let status = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()?;
        ensure!(status.success(), "runc run: {status}");
        Ok(())
    }

    fn create_bundle(&self, name: &str) -> Result<PathBuf> {
        let bundle = self.directory.path().join(name);
        let root = bundle.join("rootfs");
        run(Command::new("mkdir").args(["-p", "-m", "1777"]).arg(root.join("tmp")))?;
        for link in ["bin", "lib", "lib64"] {
            std::os::unix::fs::symlink(format!("usr/{link}"), root.join(link))?;
        }
        run(self.command().args(["spec", "--bundle"]).arg(&bundle))?;
        Ok(bundle)
    }

    fn command(&self) -> Command {
        let mut command = Command::new("runc");
        command.arg("--root").arg(self.directory.path().join("state"));
        command
    }
}

impl Drop for Runc {
    fn drop(&mut self) {
        for name in &self.containers {
            let _ = run(self.command().args(["delete", "--force", name]));
        }
        let _ = Netns::remove(&self.name);
    }
}
