//! Chaos hosts that are network namespaces, each with its own file system. A power cut kills all their processes but
//! does not lose the page cache.
#![expect(clippy::disallowed_methods, reason = "gives hosts their disks and clocks")]

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::Signal;
use parking_lot::{Mutex, MutexGuard};

use super::hosts::{FaultKind, HOSTS, Hosts};
use crate::routers::shell;
use crate::{Cluster, CommandOutput, poll, smartnode};

const FAULT_KINDS: &[FaultKind] = &[
    FaultKind::Cut,
    FaultKind::InboundCut,
    FaultKind::PartialCut,
    FaultKind::Flapping,
    FaultKind::Loss,
    FaultKind::Delay,
    FaultKind::Kill,
    FaultKind::Pause,
    FaultKind::PowerCut,
    FaultKind::PowerCut,
    FaultKind::FullDisk,
    FaultKind::SlowDisk,
    FaultKind::ClockJump,
    FaultKind::Upgrade,
];

pub struct Namespaces(Mutex<Cluster>);

impl Namespaces {
    /// Creates the hosts and forms a cluster.
    pub fn form() -> Self {
        let hosts = Namespaces::empty("chaos");
        (0..HOSTS).for_each(|_| hosts.add_host(&smartnode()));
        hosts.cluster().form();
        hosts
    }

    /// Creates only the switch.
    pub(crate) fn empty(tag: &str) -> Self {
        Namespaces(Mutex::new(Cluster::with_hosts(0, tag)))
    }

    /// Adds a host that will run `binary`.
    pub(crate) fn add_host(&self, binary: &Path) {
        let at = self.count();
        self.cluster().lab.add_host().expect("a host").binary = binary.to_owned();
        self.cluster().set_load(at, 0);
        let (_, data) = self.nic_and_disk(at);
        shell(&format!("truncate -s 4G {data}.disk; mkfs.ext4 -q {data}.disk; mount -o loop {data}.disk {data}"));
        shell(&format!("rmdir {data}/lost+found; chmod 700 {data}"));
    }

    /// Locks the cluster.
    pub fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.0.lock()
    }

    /// Moves this thread permanently into the network namespace of the switch that connects the hosts.
    pub fn enter_switch_network(&self) {
        let network =
            fs::File::open(format!("/run/netns/{}", self.cluster().lab.switch_namespace())).expect("the switch");
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET).expect("enter the namespace");
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let disks: Vec<String> = (0..self.count()).map(|at| self.nic_and_disk(at).1).collect();
        self.cluster().lab.tear_down();
        disks.iter().for_each(|disk| _ = nix::mount::umount2(disk.as_str(), nix::mount::MntFlags::MNT_DETACH));
    }
}

impl Hosts for Namespaces {
    fn count(&self) -> usize {
        self.cluster().lab.hosts().len()
    }

    fn fault_kinds(&self) -> &'static [FaultKind] {
        FAULT_KINDS
    }

    fn slowdown(&self) -> u32 {
        1
    }

    fn address(&self, at: usize) -> IpAddr {
        self.cluster().lab.host(at).address
    }

    fn client_address(&self) -> IpAddr {
        [10, 77, 0, 254].into()
    }

    fn nic_and_disk(&self, at: usize) -> (&'static str, String) {
        ("eth0", self.cluster().lab.host(at).data_dir.display().to_string())
    }

    fn cli(&self, at: usize, arguments: &[&str]) -> CommandOutput {
        let mut command = self.cluster().lab.client(at, arguments);
        CommandOutput::from_output(&command.stdin(Stdio::null()).output().expect("the CLI runs"))
    }

    fn get(&self, at: usize, path: &str) -> Option<(u16, serde_json::Value)> {
        let socket = self.cluster().lab.host(at).admin_socket();
        let response = crate::http::try_request(&socket, "GET", path, &[], "").ok()?;
        Some((response.status, serde_json::from_str(&response.body).ok()?))
    }

    fn shell(&self, at: usize, script: &str) -> CommandOutput {
        let mut command = self.cluster().command_on(at, "sh");
        CommandOutput::from_output(&command.args(["-c", script]).output().expect("a shell runs"))
    }

    fn inject(&self, kind: FaultKind, at: usize) {
        let mut cluster = self.cluster();
        match kind {
            FaultKind::Pause => cluster.lab.signal_daemon(at, Signal::SIGSTOP),
            FaultKind::PowerCut => cluster.kill_host(at),
            FaultKind::Upgrade => cluster.lab.signal_daemon(at, Signal::SIGTERM),
            // All hosts share the system clock, so restart the daemon with a shifted one.
            FaultKind::ClockJump => {
                let variables = cluster
                    .clock_skew_env(3_600)
                    .map(|(name, value)| format!("{}={}", name.display(), value.display()));
                let wrapper = cluster.path(&format!("ahead-{at}"));
                fs::write(
                    &wrapper,
                    format!("#!/bin/sh\n{} exec {} \"$@\"\n", variables.join(" "), smartnode().display()),
                )
                .expect("a file");
                fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("a program");
                cluster.kill_daemon(at);
                cluster.lab.host_mut(at).binary = wrapper;
                cluster.start(at);
                cluster.lab.host_mut(at).binary = smartnode();
            }
            _ => cluster.kill_daemon(at),
        }
    }

    fn heal(&self, kind: FaultKind, at: usize) {
        match kind {
            FaultKind::Pause => return self.cluster().lab.signal_daemon(at, Signal::SIGCONT),
            FaultKind::Upgrade => {
                let has_exited = || {
                    let mut cluster = self.cluster();
                    (cluster.lab.daemon_pid(at).is_none() || cluster.lab.daemon_exit_status(at).is_some()).then_some(())
                };
                poll::until("the daemon exits on SIGTERM", has_exited);
            }
            _ => {}
        }
        let mut cluster = self.cluster();
        cluster.kill_daemon(at);
        cluster.start(at);
    }
}
