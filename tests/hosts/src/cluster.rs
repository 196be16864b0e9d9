//! A cluster of three emulated hosts: the voters `n1` and `n2`, and `n3`, which is a witness except in the cluster
//! `voters`. Hosts are selected by index.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::Path;

use crate::fixtures::{ensure_package, join_token};
use crate::host::{CLUSTER_DIRECTORIES, Host, VOTERS, cut_power, monitor};
use crate::network::{CLUSTER_HOSTS, ensure_bridge};
use crate::shell::local;

pub(crate) const NODES: [&str; 3] = ["n1", "n2", "n3"];
pub(crate) const WITNESS: usize = 2;
pub(crate) const ALL_MEMBERS: [usize; 3] = [0, 1, WITNESS];
/// Processes that wait for I/O come first, since the later commands may block on a hung host.
const DIAGNOSTICS: &str = r#"set +e; exec 2>&1
    for task in $(ps -eLo lwp=,stat= | grep ' D' | grep -o '[0-9]*'); do cat /proc/$task/{comm,stack}; done
    ps -eo pid,ppid,stat,rss,args; cat /proc/meminfo; dmesg; journalctl --no-pager -n 1000
    tail -v -n 200 /var/lib/smartnode/volumes/*/server.log
    show() { timeout 30 smartnode "$@"; }
    show status; show machine list; show volume list -o json; show events
    for name in $(show machine list -o name); do show machine logs $name --tail 100; done"#;

/// The counts and durations of the cluster tests. Durations are in real time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) cuts: u64,
    pub(crate) fio_seconds: u64,
    /// The mean time between two kills of the block server.
    pub(crate) kill_seconds: u64,
    /// The length of the chaos run.
    pub(crate) rounds: u64,
    pub(crate) seed: u64,
}

#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) hosts: [Host; 3],
    pub(crate) settings: Settings,
    /// The hosts' last known time. It falls behind real time, so a host that boots must not use that.
    unix_seconds: Cell<u64>,
}

impl Cluster {
    /// Boots new hosts in place of any earlier ones, and forms a cluster.
    pub(crate) fn create(name: &'static str, package: &Path, settings: Settings) -> Self {
        CLUSTER_DIRECTORIES.into_iter().for_each(cut_power);
        local("rm -rf run");
        ensure_bridge();
        let hosts = ALL_MEMBERS.map(|index| Host::create_member(name, package, index));
        let cluster = Self { hosts, settings, unix_seconds: Cell::new(local("date +%s").parse().unwrap()) };
        cluster.clear_consoles();
        cluster.boot(&ALL_MEMBERS);
        let first = &cluster.hosts[0];
        let kernel = first.run("uname -r");
        println!("== {name}: Linux {kernel}, {settings:?}");
        assert!(kernel.starts_with(if cluster.resumes_fuse_requests() { "6.12." } else { "6.1." }));
        cluster.hosts.iter().for_each(ensure_package);
        first.run("sn init --systemd --name n1");
        let last_role = if name == VOTERS { "voter" } else { "witness" };
        for (index, role) in [(1, "voter"), (WITNESS, last_role)] {
            let (peer, node, token) = (CLUSTER_HOSTS[0], NODES[index], join_token(first, role));
            cluster.hosts[index].run(&format!("sn join {peer} --systemd --name {node} --token {token}"));
        }
        cluster.until_tolerant();
        for host in &cluster.hosts {
            host.run("sync");
        }
        cluster
    }

    /// Whether the kernel can pass a crashed block server's requests to its successor, as Linux 6.9 and later do.
    pub(crate) fn resumes_fuse_requests(&self) -> bool {
        self.hosts[0].name == "cluster13"
    }

    fn has_real_clock(&self) -> bool {
        self.hosts[0].name == VOTERS
    }

    /// A new host on the same network, which is still off and has no node. The test must cut its power in the end.
    pub(crate) fn create_extra_host(&self) -> Host {
        Host::create_member(self.hosts[0].name, &self.hosts[0].package, NODES.len())
    }

    /// Waits until both voters report that any one host can fail.
    pub(crate) fn until_tolerant(&self) {
        for host in &self.hosts[..WITNESS] {
            host.until("the cluster tolerates a failure", "sn status --wait-tolerance 1");
        }
    }

    /// Creates an image from files of `n1`, and stores it durably on both voters.
    pub(crate) fn ensure_image(&self, name: &str, paths: &str) {
        self.hosts[0].run(&format!(
            "sn image inspect {name} || sn image from-host {name} {paths}
            sn image prefetch {name} --node n2 --wait; sync"
        ));
        self.hosts[1].run("sync");
    }

    fn read_time(&self) {
        if self.has_real_clock() {
            self.unix_seconds.set(local("date +%s").parse().unwrap());
        } else if let Some(host) = self.hosts.iter().rev().find(|host| host.is_on()) {
            self.unix_seconds.set(host.run("date +%s").parse().unwrap());
        }
    }

    /// Boots hosts in parallel.
    pub(crate) fn boot(&self, members: &[usize]) {
        self.read_time();
        let time = local(&format!("date --utc --date=@{} +%FT%T", self.unix_seconds.get()));
        for &index in members {
            self.hosts[index].start_qemu(&format!("-rtc base={time}"));
        }
        for &index in members {
            self.hosts[index].until(&format!("{} has booted", NODES[index]), "true");
            if self.has_real_clock() {
                self.hosts[index].set_real_time();
            }
        }
    }

    /// Cuts the power of hosts within milliseconds of each other.
    pub(crate) fn cut_power(&self, members: &[usize]) {
        self.read_time();
        for &index in members {
            monitor(self.hosts[index].directory(), "stop");
        }
        for &index in members {
            cut_power(self.hosts[index].directory());
        }
    }

    pub(crate) fn clear_consoles(&self) {
        for host in &self.hosts {
            File::create(host.console_log()).unwrap();
        }
    }

    /// A host's console output during the current test. It has the kernel's errors, also those before a power cut.
    pub(crate) fn console(&self, index: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.hosts[index].console_log()).unwrap()).into_owned()
    }

    #[track_caller]
    pub(crate) fn assert_consoles_lack(&self, messages: &[&str]) {
        for index in ALL_MEMBERS {
            let console = self.console(index);
            let found = console.lines().find(|line| messages.iter().any(|message| line.contains(*message)));
            assert!(found.is_none(), "{} logged an error: {found:?}", NODES[index]);
        }
    }

    pub(crate) fn save_diagnostics(&self, path: &str) {
        let mut text = String::new();
        for (index, host) in self.hosts.iter().enumerate() {
            let state = if host.is_on() { host.try_run(DIAGNOSTICS).stdout } else { "powered off".to_owned() };
            text += &format!("== {}\n{}\n{state}\n", NODES[index], self.console(index));
        }
        fs::write(path, text).unwrap();
    }
}
