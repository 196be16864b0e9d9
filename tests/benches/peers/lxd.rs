//! An LXD cluster. Each member is a daemon with its own directory, mount namespace and network namespace.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use smartnode_lab::{Isolation, Lab};
use smartnode_tests::poll;
use tempfile::TempDir;

use super::{Process, run, run_with_stdin};
use crate::nodes::{POLL_INTERVAL, ms_since, until};

/// Name shown in the results.
pub(crate) const NAME: &str = "LXD 5.0.2";
/// A cgroup that liblxc creates and never removes.
const PIVOT_CGROUP: &str = "lxc.pivot";

/// How long a daemon may take to exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Container init script that exits on a stop signal.
const INIT_SCRIPT: &str = "#!/bin/sh\ntrap 'exit 0' PWR TERM\nwhile :; do sleep 1 & wait $!; done\n";

/// An LXD cluster. Its members are removed on drop.
pub(crate) struct Lxd {
    daemons: Vec<Process>,
    lab: Lab,
    directory: TempDir,
    /// Pivot control groups that existed before the benchmark.
    existing_pivots: Vec<PathBuf>,
    name: String,
    has_container: bool,
}

fn pivot_cgroups() -> Vec<PathBuf> {
    let hierarchies = std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten();
    hierarchies.map(|entry| entry.path().join(PIVOT_CGROUP)).filter(|path| path.exists()).collect()
}

impl Lxd {
    /// Starts daemons. The first one creates the cluster.
    pub(crate) fn start(count: usize, tag: &str) -> Result<Self> {
        ensure!(!poll::is_interrupted(), "interrupted");
        run(Command::new("lxd").arg("--version")).context("LXD is not installed")?;
        let directory = tempfile::Builder::new().prefix("snlxd").tempdir()?;
        let mut lab = Lab::new(tag, directory.path(), Path::new("lxd"), Isolation::Namespaces)?;
        for _ in 0..count {
            lab.add_host()?;
        }
        let name = format!("snbench{}", std::process::id());
        let mut lxd =
            Lxd { daemons: Vec::new(), lab, directory, existing_pivots: pivot_cgroups(), name, has_container: false };
        for at in 0..count {
            let mut command = lxd.command_on(at, "unshare");
            command.args(["--mount", "lxd", "--group", "root"]).stdout(Stdio::null()).stderr(Stdio::null());
            lxd.daemons.push(Process::start(&mut command)?);
        }
        for at in 0..count {
            until("LXD is up", || run(lxd.command_on(at, "lxd").args(["waitready", "--timeout", "10"])).ok());
        }
        let preseed = format!(
            "config:\n  core.https_address: {}:8443\nstorage_pools:\n- name: local\n  driver: dir\nprofiles:\n\
             - name: default\n  devices:\n    root: {{path: /, pool: local, type: disk}}\n\
             cluster:\n  server_name: n1\n  enabled: true\n",
            lxd.lab.host(0).address
        );
        run_with_stdin(lxd.command_on(0, "lxd").args(["init", "--preseed"]), &preseed)?;
        Ok(lxd)
    }

    fn command_on(&self, at: usize, program: &str) -> Command {
        let mut command = self.lab.command_on(at, Path::new(program));
        let directory = &self.lab.host(at).data_dir;
        command.env("LXD_DIR", directory).env("LXD_CONF", directory.join("client"));
        command
    }

    /// Fails after Ctrl-C. A running command finishes first, since LXD cannot delete a busy container.
    fn lxc(&self, args: &[&str]) -> Result<String> {
        ensure!(!poll::is_interrupted(), "interrupted");
        run(self.command_on(0, "lxc").args(args))
    }

    /// Joins a daemon to the cluster. Returns the milliseconds until it is online.
    pub(crate) fn join(&mut self, at: usize) -> Result<f64> {
        let (name, address) = (self.lab.host(at).name.clone(), self.lab.host(at).address);
        let output = self.lxc(&["cluster", "add", &name])?;
        let token = output.lines().last().context("missing token in the response")?;
        let preseed = format!(
            "cluster:\n  enabled: true\n  server_address: {address}:8443\n  cluster_token: {token}\n  member_config: []\n"
        );
        let start = Instant::now();
        run_with_stdin(self.command_on(at, "lxd").args(["init", "--preseed"]), &preseed)?;
        let took = ms_since(start);
        let online =
            |list: &str| list.lines().any(|line| line.starts_with(&format!("{name},")) && line.contains(",ONLINE,"));
        // If the member is already online, exclude this query from the measured time.
        if online(&self.lxc(&["cluster", "list", "-f", "csv"])?) {
            return Ok(took);
        }
        until("the member is online", || self.lxc(&["cluster", "list", "-f", "csv"]).ok().filter(|list| online(list)));
        Ok(ms_since(start))
    }

    /// Creates and starts a busybox container on the first member.
    pub(crate) fn launch_container(&mut self) -> Result<()> {
        let image = self.directory.path().join("image");
        let root = image.join("rootfs");
        for directory in ["bin", "sbin", "dev", "proc", "sys", "tmp", "etc", "root"] {
            std::fs::create_dir_all(root.join(directory))?;
        }
        let busybox = ["/usr/bin/busybox", "/bin/busybox"].into_iter().find(|path| Path::new(path).exists());
        std::fs::copy(busybox.context("busybox-static is not installed")?, root.join("bin/busybox"))?;
        for name in ["sh", "sleep", "dd", "true"] {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(name))?;
        }
        let init = root.join("sbin/init");
        std::fs::write(&init, INIT_SCRIPT)?;
        run(Command::new("chmod").arg("+x").arg(&init))?;
        std::fs::write(
            image.join("metadata.yaml"),
            "architecture: x86_64\ncreation_date: 1\nproperties: {os: busybox}\n",
        )?;
        let tar = self.directory.path().join("image.tar");
        run(Command::new("tar").arg("-C").arg(&image).arg("-cf").arg(&tar).args(["metadata.yaml", "rootfs"]))?;
        self.lxc(&["image", "import", &tar.display().to_string(), "--alias", "bench"])?;
        self.has_container = true;
        self.lxc(&["launch", "bench", &self.name, "--target", "n1"])?;
        self.exec(&["/bin/true"])
    }

    /// Runs a program in the container.
    pub(crate) fn exec(&self, argv: &[&str]) -> Result<()> {
        self.lxc(&[&["exec", &self.name, "--"][..], argv].concat()).map(drop)
    }

    /// Stops, moves and starts the container, then waits until an exec succeeds.
    pub(crate) fn move_machine(&self, to: usize) -> Result<()> {
        self.lxc(&["stop", &self.name, "--force"])?;
        self.lxc(&["move", &self.name, "--target", &self.lab.host(to).name])?;
        self.lxc(&["start", &self.name])?;
        self.exec(&["/bin/true"])
    }
}

/// Sleeps for one poll interval. Cleanup cannot use the `poll` helpers, because they panic after Ctrl-C.
fn poll_pause() {
    std::thread::sleep(POLL_INTERVAL);
}

impl Drop for Lxd {
    fn drop(&mut self) {
        if self.has_container {
            let _ = run(self.command_on(0, "lxc").args(["delete", "--force", &self.name]));
        }
        for daemon in &self.daemons {
            let _ = kill(Pid::from_raw(daemon.id() as i32), Signal::SIGTERM);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.daemons.iter_mut().any(|daemon| !daemon.has_exited()) && Instant::now() < deadline {
            poll_pause();
        }
        self.daemons.clear();
        for pivot in pivot_cgroups().iter().filter(|path| !self.existing_pivots.contains(path)) {
            let _ = std::fs::remove_dir(pivot);
        }
    }
}
