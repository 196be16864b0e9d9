//! Helpers for test machines: creating them from this host's binaries, polling their state, and reading their disks
//! from the host.
#![expect(clippy::disallowed_methods, reason = "reads the disks of machines")]

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use smartnode_lab::processes;

use crate::cluster::{Cluster, CommandOutput, smartnode};
use crate::poll;

/// Name of the image that [`Cluster::pack_image`] creates.
pub const IMAGE: &str = "base";

/// A script that writes the time since boot to its disk, twenty times a second.
pub const HEARTBEAT: &str = "while :; do read up rest < /proc/uptime; echo $up >> /beat; sleep 0.05; done";

/// A script that appends consecutive numbers to a file, and resumes from the last one after a restart.
pub const COUNTER: &str = "n=0; [ -f /count ] && while read line; do n=$line; done < /count; \
     while :; do n=$((n+1)); echo $n >> /count; sleep 0.02; done";

/// A script that runs and does nothing.
pub const IDLE: &str = "while :; do sleep 1; done";

/// A Perl HTTP server on port 80 that responds with its host name. Perl makes a far smaller image than `smartnode`.
pub const HTTP_SERVER: &str = r#"$SIG{TERM} = sub { exit }; $SIG{CHLD} = "IGNORE";
    open(H, "/proc/sys/kernel/hostname") or die $!; $name = <H>; socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1);
    bind(S, pack("Sna12", 2, 80, "")) && listen(S, 99) or die $!;
    while (1) { accept(C, S) or next; if (fork) { close C; next } close S; while (<C>) { last if /^\r?$/ }
    syswrite(C, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n$name"); exit }"#;

impl Cluster {
    /// Forms a cluster of `count` nodes that has [`IMAGE`].
    pub fn with_image(count: usize, tag: &str) -> Self {
        let cluster = Cluster::new(count, tag);
        cluster.pack_image(0);
        cluster
    }

    /// Creates [`IMAGE`] from this host's shell and a few other binaries.
    pub fn pack_image(&self, at: usize) {
        let programs = ["/bin/sh", "/bin/sleep", "/bin/cat", "/bin/dd", "/bin/ls", "/usr/bin/env"];
        let args = [&["image", "from-host", IMAGE][..], &programs[..]].concat();
        self.cli(at, &args).ok();
        // Wait until a second node has the image. Until then, no machine could fail over from this host.
        let is_replicated = |nodes: Value| {
            let has_image = |node: &&Value| node["gossip"]["images"].as_u64() > Some(0);
            let is_live_voter = |node: &&Value| node["role"] == "voter" && node["liveness"] == "alive";
            let nodes = nodes["items"].as_array()?.clone();
            let voters = nodes.iter().filter(is_live_voter).count();
            (nodes.iter().filter(has_image).count() >= voters.min(2)).then_some(())
        };
        let check = || is_replicated(self.get(at, "/v1/nodes")?);
        poll::until("the image has a copy", check);
    }

    /// Creates a machine that runs a shell script and fails over by default, and waits until it runs.
    pub fn create_machine(&self, at: usize, name: &str, flags: &[&str], script: &str) -> Value {
        let head = ["machine", "create", name, "--image", IMAGE, "--wait", "-o", "json"];
        // Most tests need no network. Pass the flag only to the current binary: the first release lacks it, and
        // attaches no network by default.
        let disable_network = !flags.contains(&"--network") && self.lab.host(at).binary == smartnode();
        let network: &[&str] = if disable_network { &["--network", "none"] } else { &[] };
        // Many tests observe a failover through this machine.
        let fails_over = !flags.contains(&"--on-loss") && self.lab.host(at).binary == smartnode();
        let on_loss: &[&str] = if fails_over { &["--on-loss", "restart"] } else { &[] };
        let args = [&head[..], flags, network, on_loss, &["--", "/bin/sh", "-c", script]].concat();
        self.cli(at, &args).ok().json()
    }

    /// A machine as a host reports it, or `None` if the host does not respond or the machine does not exist.
    pub fn inspect(&self, at: usize, name: &str) -> Option<Value> {
        self.get(at, &format!("/v1/tenants/{}/machines/{name}", self.tenant()))
    }

    /// Runs a command in a machine, through host `at`.
    pub fn exec(&self, at: usize, name: &str, argv: &[&str]) -> CommandOutput {
        self.cli(at, &[&["machine", "exec", name, "--"][..], argv].concat())
    }

    /// Waits until a machine meets a condition. Returns the machine and the elapsed time.
    pub fn wait_machine(
        &self,
        at: usize,
        name: &str,
        what: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> (Value, Duration) {
        let mut last = Value::Null;
        poll::until_or(
            || {
                last = self.inspect(at, name)?;
                condition(&last).then(|| last.clone())
            },
            || format!("{name}: {what}; n{} reports {:?}", at + 1, self.cli_stale(at, &["machine", "inspect", name])),
        )
    }

    /// Waits until a machine runs on a node other than `excluded`. Returns that node's index and the elapsed time.
    pub fn wait_elsewhere(&self, at: usize, name: &str, excluded: usize) -> (usize, Duration) {
        let what = format!("runs on a node other than n{}", excluded + 1);
        let (machine, took) =
            self.wait_machine(at, name, &what, |machine| is_running(machine) && owner(machine) != Some(excluded));
        (owner(&machine).expect("the machine has a node"), took)
    }

    /// Waits until a machine runs on a node.
    pub fn wait_running_on(&self, at: usize, name: &str, on: usize) -> (Value, Duration) {
        let what = format!("runs on n{}", on + 1);
        self.wait_machine(at, name, &what, |machine| is_running(machine) && owner(machine) == Some(on))
    }

    /// Waits for a complete copy of a volume with a timestamp later than `after` (Unix milliseconds). Returns that
    /// timestamp and the copy's node name.
    pub fn wait_copy(&self, at: usize, volume: &str, after: u64) -> (u64, String) {
        let check = || {
            let volume: Value = self.get(at, &format!("/v1/tenants/{}/volumes/{volume}", self.tenant()))?;
            let copy = volume["copies"].as_array()?.iter().find(|copy| copy["complete"] == true)?.clone();
            let as_of_ms = copy["as_of_ms"].as_u64().filter(|as_of_ms| *as_of_ms > after)?;
            Some((as_of_ms, copy["node"].as_str()?.to_owned()))
        };
        poll::until(&format!("volume {volume} has a newer copy"), check).0
    }

    /// Waits until a copy has the volume's current content, and returns that copy's node name. This takes two more
    /// syncs, because one that is already running may miss recent writes.
    pub fn wait_synced(&self, at: usize, volume: &str) -> String {
        let (as_of_ms, _) = self.wait_copy(at, volume, 0);
        let (as_of_ms, _) = self.wait_copy(at, volume, as_of_ms);
        self.wait_copy(at, volume, as_of_ms).1
    }

    /// Hosts on which a supervisor of the machine runs.
    pub fn supervisor_hosts(&self, id: &str) -> Vec<usize> {
        let has_supervisor = |at: &usize| {
            let directory = self.lab.host(*at).data_dir.join("machines").join(id);
            !processes::supervisors_of(&directory).is_empty()
        };
        (0..self.lab.hosts().len()).filter(has_supervisor).collect()
    }

    /// Waits until the machine runs only on its owner, as reported by host `at`. Returns the owner's index.
    pub fn expect_single_instance(&self, at: usize, name: &str) -> usize {
        let mut last_state = String::new();
        let check = || {
            let machine = self.inspect(at, name)?;
            let copies = self.supervisor_hosts(machine["id"].as_str()?);
            last_state = format!("copies on {copies:?}, {machine}");
            let on = owner(&machine)?;
            (is_running(&machine) && copies == [on]).then_some(on)
        };
        let found = poll::until_or(check, || format!("{name} runs exactly once"));
        found.0
    }

    /// Paths of a machine's disks on a host: the active one and the quarantined ones.
    fn disks(&self, at: usize, id: &str) -> Vec<PathBuf> {
        let data = &self.lab.host(at).data_dir;
        let quarantined = std::fs::read_dir(data.join("quarantine")).into_iter().flatten().flatten();
        let quarantined = quarantined
            .map(|entry| entry.path())
            .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(id)));
        [data.join("machines").join(id)].into_iter().chain(quarantined).collect()
    }

    /// Whether a host has quarantined a disk of the machine.
    pub fn has_quarantined(&self, at: usize, id: &str) -> bool {
        self.disks(at, id).len() > 1
    }

    /// The timestamps that [`HEARTBEAT`] wrote to a host's disks, in hundredths of a second since boot.
    pub fn heartbeats(&self, at: usize, id: &str) -> Vec<u64> {
        let texts =
            self.disks(at, id).into_iter().filter_map(|disk| std::fs::read_to_string(disk.join("upper/beat")).ok());
        let mut beats: Vec<u64> =
            texts.flat_map(|text| text.lines().filter_map(parse_hundredths).collect::<Vec<_>>()).collect();
        beats.sort_unstable();
        beats
    }

    /// The numbers that [`COUNTER`] has written to its disk, read in the machine.
    pub fn counter_values(&self, at: usize, name: &str) -> Vec<u64> {
        let read = || {
            let output = self.exec(at, name, &["/bin/cat", "/count"]);
            let is_missing = output.stderr.contains("/count: No such file");
            (!is_missing).then(|| output.ok().stdout).filter(|text| !text.is_empty())
        };
        let (text, _) = poll::until(&format!("{name} writes its first number"), read);
        text.lines().map(|line| line.parse().expect("one number per line")).collect()
    }

    /// Asserts that the counter wrote each number once, and waits until it is past `min`.
    pub fn expect_count_past(&self, at: usize, name: &str, min: u64) {
        poll::until_true(&format!("{name} counts past {min}"), || {
            let numbers = self.counter_values(at, name);
            let mismatch = (1..).zip(&numbers).find(|(want, actual)| want != *actual);
            assert!(mismatch.is_none(), "{name}: want {:?}, found {:?}", mismatch.map(|f| f.0), mismatch.map(|f| f.1));
            numbers.len() as u64 > min
        });
    }
}

/// Parses `12.34` as 1234.
fn parse_hundredths(line: &str) -> Option<u64> {
    let (seconds, rest) = line.split_once('.').filter(|(_, rest)| rest.len() == 2)?;
    Some(seconds.parse::<u64>().ok()? * 100 + rest.parse::<u64>().ok()?)
}

/// Whether a machine is running, and its node has confirmed the placement in the ledger.
pub fn is_running(machine: &Value) -> bool {
    machine["status"]["state"] == "running" && machine["placement"]["confirmed"] == true
}

/// Host index of the node on which a machine is placed.
pub fn owner(machine: &Value) -> Option<usize> {
    let number: usize = machine["placement"]["node"].as_str()?.strip_prefix('n')?.parse().ok()?;
    Some(number - 1)
}

/// The process id of a machine on its owner's host.
pub fn pid(machine: &Value) -> Option<u64> {
    machine["status"]["pid"].as_u64()
}
