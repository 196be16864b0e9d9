//! Test fixture: a node's runtime in a temporary directory, and an image built from the host's shell tools. Also cleans
//! up after a failure.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{ImageConfig, MachineSpec, MachineState, MachineStatus, Restart};
use fabric::{Digest, MachineId, NodeId, testing};
use smartnode_runtime::absent::NoNetworks;
use smartnode_runtime::container::{ContainerConfig, ContainerRuntime, machine_dir};
use smartnode_runtime::traits::*;
use smartnode_runtime::{DualTimestamp, Launch, LogLine, LogQuery, SecretFiles};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, timeout};

/// The cluster time used for quarantine timestamps.
pub(crate) const NOW: DualTimestamp =
    DualTimestamp { host: Duration::from_secs(1_800_000_000), ledger: Duration::from_secs(1_800_000_000) };

const BINARIES: [&str; 21] = [
    "sh", "sleep", "cat", "id", "ls", "touch", "mkdir", "head", "yes", "dd", "hostname", "stat", "perl", "mount",
    "kill", "tail", "wc", "grep", "df", "mknod", "readlink",
];

/// A runtime with its own data directory and node id.
pub(crate) struct World {
    pub runtime: ContainerRuntime,
    pub data: PathBuf,
    pub node: NodeId,
    rootfs: PathBuf,
    temporary: tempfile::TempDir,
}

fn open_runtime(data: &Path, node: NodeId) -> ContainerRuntime {
    let exe = Some(PathBuf::from(env!("CARGO_BIN_EXE_smartnode")));
    ContainerRuntime::open(ContainerConfig { data: data.to_owned(), node, exe, networks: Arc::new(NoNetworks) })
        .unwrap()
}

impl World {
    pub(crate) fn new() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let rootfs = temporary.path().join("image");
        build_image(&rootfs);
        let data = temporary.path().join("data");
        let node = NodeId(Digest::of(temporary.path().to_str().unwrap().as_bytes()).0);
        World { runtime: open_runtime(&data, node), data, node, rootfs, temporary }
    }

    /// A fresh runtime on the same data, as after a daemon restart.
    pub(crate) fn new_daemon(&self) -> ContainerRuntime {
        open_runtime(&self.data, self.node)
    }

    pub(crate) fn cgroup_prefix(&self) -> String {
        format!("smartnode-{}", self.node.short())
    }

    pub(crate) fn machine_dir(&self, id: MachineId) -> PathBuf {
        machine_dir(&self.data, id)
    }

    /// Builds a `Launch` for machine `n` that runs a shell script.
    pub(crate) fn script_launch(&self, n: u8, script: &str) -> Launch {
        Launch {
            id: MachineId([n; 16]),
            epoch: 1,
            requested_restarts: 0,
            tenant: "default".parse().unwrap(),
            name: format!("machine-{n}").parse().unwrap(),
            spec: MachineSpec {
                command: vec!["sh".into(), "-c".into(), script.into()],
                env: vec![("COLOUR".into(), "blue".into())],
                restart: Restart::Never,
                ..MachineSpec::new("shell".parse().unwrap())
            },
            image: Digest([0; 32]),
            rootfs: self.rootfs.clone(),
            config: ImageConfig::default(),
            resolvers: vec![],
            lease_deadline: None,
            secrets: SecretFiles::default(),
        }
    }

    pub(crate) async fn start(&self, launch: &Launch) -> MachineId {
        self.runtime.start(launch).await.unwrap();
        launch.id
    }

    pub(crate) async fn expect_state(&self, id: MachineId, state: MachineState) -> MachineStatus {
        let deadline = Instant::now() + testing::deadline();
        let mut changes = self.runtime.watch();
        loop {
            let status = self.runtime.status(id).await.unwrap();
            if status.state == state {
                return status;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(timeout(left, changes.changed()).await.is_ok(), "expected {state:?}, found {status:?}");
        }
    }

    /// All stored log lines.
    pub(crate) async fn log(&self, id: MachineId) -> Vec<LogLine> {
        let mut lines = self.runtime.logs(id, LogQuery::default()).await.unwrap();
        let mut all = vec![];
        while let Some(line) = lines.recv().await {
            all.push(line);
        }
        all
    }

    /// Waits for a log line.
    pub(crate) async fn expect_line(&self, id: MachineId, wanted: &str) {
        let mut lines = self.runtime.logs(id, LogQuery { tail: None, follow: true }).await.unwrap();
        let search = async {
            while let Some(line) = lines.recv().await {
                if line.text == wanted {
                    return true;
                }
            }
            false
        };
        assert_eq!(
            timeout(testing::deadline(), search).await,
            Ok(true),
            "no line {wanted:?}: {:?}",
            self.log(id).await
        );
    }

    /// Runs a command in the machine. Returns stdout followed by stderr, and the exit code.
    pub(crate) async fn exec(&self, id: MachineId, argv: &[&str]) -> (String, i32) {
        let argv: Vec<String> = argv.iter().map(|arg| (*arg).to_owned()).collect();
        let mut stream = self.runtime.exec(id, &argv).await.unwrap();
        let mut out = String::new();
        let mut err = String::new();
        timeout(testing::deadline(), stream.stdout.read_to_string(&mut out)).await.unwrap().unwrap();
        timeout(testing::deadline(), stream.stderr.read_to_string(&mut err)).await.unwrap().unwrap();
        let code = timeout(testing::deadline(), stream.exit).await.unwrap().unwrap();
        (if err.is_empty() { out } else { format!("{out}{err}") }, code)
    }

    pub(crate) fn supervisor_pid(&self, id: MachineId) -> i32 {
        let text = fs::read_to_string(self.machine_dir(id).join("supervisor.pid")).unwrap();
        text.split(' ').next().unwrap().parse().unwrap()
    }

    /// Finds a child process by name.
    pub(crate) fn child_pid(&self, parent: i32, name: &str) -> Option<i32> {
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap();
        let mut pids = children.split_whitespace().filter_map(|pid| pid.parse().ok());
        pids.find(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim() == name)
    }

    /// The cgroups with this node's prefix, in every hierarchy.
    pub(crate) fn cgroups(&self) -> BTreeSet<PathBuf> {
        let roots = fs::read_dir("/sys/fs/cgroup").unwrap().flatten().map(|entry| entry.path());
        let prefixed = roots.chain(["/sys/fs/cgroup".into()]).map(|root| root.join(self.cgroup_prefix()));
        let below = prefixed.filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        below.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
    }

    /// This fixture's processes. Machines are matched by cgroup, supervisors by working directory.
    pub(crate) fn processes(&self) -> Vec<String> {
        let mut found = vec![];
        for entry in fs::read_dir("/proc").unwrap().flatten() {
            let path = entry.path();
            let cwd = fs::read_link(path.join("cwd")).unwrap_or_default();
            let groups = fs::read_to_string(path.join("cgroup")).unwrap_or_default();
            if cwd.starts_with(self.temporary.path()) || groups.contains(&self.cgroup_prefix()) {
                let name = fs::read_to_string(path.join("cmdline")).unwrap_or_default();
                found.push(format!("{}: {}", path.display(), name.replace('\0', " ")));
            }
        }
        found
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for entry in fs::read_dir(self.data.join("machines")).into_iter().flatten().flatten() {
            let text = fs::read_to_string(entry.path().join("supervisor.pid")).unwrap_or_default();
            let mut fields = text.split(' ');
            let (Some(pid), Some(start)) = (fields.next(), fields.next()) else { continue };
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // Compare the start time in case the pid was reused.
            if stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(19)) == Some(start)
                && let Ok(pid) = pid.parse()
            {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            }
        }
        let deadline = std::time::Instant::now() + testing::deadline();
        while std::time::Instant::now() < deadline && !self.cgroups().is_empty() {
            for group in self.cgroups() {
                for pid in fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default().lines() {
                    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap_or(i32::MAX));
                    let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
                }
                let _ = fs::write(group.join("freezer.state"), "THAWED");
                if fs::remove_dir(&group).is_err() {
                    std::thread::yield_now();
                }
                let _ = group.parent().map(fs::remove_dir);
            }
        }
    }
}

/// Waits until `condition` holds.
pub(crate) async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + testing::deadline();
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out: {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

fn copy_into_root(from: &Path, root: &Path) {
    let to = root.join(from.strip_prefix("/").unwrap());
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    if !to.exists() {
        fs::copy(from, to).unwrap();
    }
}

/// Copies the binaries and their libraries, as `image from-host` does.
fn build_image(root: &Path) {
    fs::create_dir_all(root.join("bin")).unwrap();
    for binary in BINARIES {
        let path = ["/usr/bin", "/bin"].iter().map(|dir| Path::new(dir).join(binary)).find(|path| path.exists());
        let path = path.unwrap_or_else(|| panic!("this host has no {binary}"));
        fs::copy(&path, root.join("bin").join(binary)).unwrap();
        let ldd = Command::new("ldd").arg(&path).output().unwrap();
        let text = String::from_utf8_lossy(&ldd.stdout).into_owned();
        for word in text.split_whitespace().filter(|word| word.starts_with('/')) {
            copy_into_root(Path::new(word), root);
        }
    }
    let modules = PathBuf::from(format!("/usr/lib/{}-linux-gnu/perl-base", std::env::consts::ARCH));
    let to = root.join(modules.strip_prefix("/").unwrap());
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    let copied = Command::new("cp").arg("-a").arg(modules).arg(to).status().unwrap();
    assert!(copied.success());
}

/// The current time on the clock that leases use.
pub(crate) fn boottime() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).unwrap().into()
}
