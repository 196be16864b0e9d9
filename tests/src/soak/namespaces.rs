//! Hosts that are network namespaces, each with its own file system. A power cut or a kernel panic kills all their
//! processes, but does not lose the page cache.
#![expect(clippy::disallowed_methods, reason = "gives hosts their disks and clocks")]

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

use nix::sys::signal::Signal;
use parking_lot::{Mutex, MutexGuard};

use super::hosts::{HostFault, Hosts};
use crate::routers::shell;
use crate::{Cluster, CommandOutput, poll};

const CLOCK_JUMP_SECONDS: i64 = 3_600;

/// Distinguishes the namespaces of concurrent runs in one process.
static STARTED: AtomicU8 = AtomicU8::new(0);

pub(super) struct Namespaces {
    cluster: Mutex<Cluster>,
    /// The binary that the hosts run.
    binary: PathBuf,
}

impl Namespaces {
    /// Creates hosts without daemons, and moves this thread permanently into the network of their switch.
    pub(super) fn enter(binary: &Path, count: usize) -> Self {
        let letter = char::from(b'a' + STARTED.fetch_add(1, Ordering::Relaxed) % 26);
        let cluster = Cluster::with_hosts(0, &format!("soak{letter}"));
        let network = fs::File::open(format!("/run/netns/{}", cluster.lab.switch_namespace())).expect("the switch");
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET).expect("enter the namespace");
        let hosts = Namespaces { cluster: Mutex::new(cluster), binary: binary.to_owned() };
        for _ in 0..count {
            hosts.add_host();
        }
        hosts
    }

    pub(super) fn add_host(&self) {
        let at = self.count();
        self.cluster().lab.add_host().expect("a host").binary = self.binary.clone();
        self.cluster().set_load(at, 0);
        let data = self.disk(at);
        shell(&format!("truncate -s 4G {data}.disk; mkfs.ext4 -q {data}.disk; mount -o loop {data}.disk {data}"));
        shell(&format!("rmdir {data}/lost+found; chmod 700 {data}"));
    }

    /// Locks the cluster.
    pub(super) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock()
    }

    /// All hosts share the system clock, so this restarts the daemon with a shifted one.
    fn shift_clock(&self, at: usize) {
        let mut cluster = self.cluster();
        let variables = cluster.clock_skew_env(CLOCK_JUMP_SECONDS);
        let variables = variables.map(|(name, value)| format!("{}={}", name.display(), value.display()));
        let script = format!("#!/bin/sh\n{} exec {} \"$@\"\n", variables.join(" "), self.binary.display());
        let wrapper = cluster.path(&format!("ahead-{at}"));
        fs::write(&wrapper, script).expect("a file");
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("a program");
        cluster.kill_daemon(at);
        cluster.lab.host_mut(at).binary = wrapper;
        cluster.start(at);
        cluster.lab.host_mut(at).binary = self.binary.clone();
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let disks: Vec<String> = (0..self.count()).map(|at| self.disk(at)).collect();
        self.cluster().lab.tear_down();
        disks.iter().for_each(|disk| _ = nix::mount::umount2(disk.as_str(), nix::mount::MntFlags::MNT_DETACH));
    }
}

impl Hosts for Namespaces {
    fn count(&self) -> usize {
        self.cluster().lab.hosts().len()
    }

    fn address(&self, at: usize) -> IpAddr {
        self.cluster().lab.host(at).address
    }

    fn client_address(&self) -> IpAddr {
        [10, 77, 0, 254].into()
    }

    fn disk(&self, at: usize) -> String {
        self.cluster().lab.host(at).data_dir.display().to_string()
    }

    fn admin_socket(&self, at: usize) -> PathBuf {
        self.cluster().lab.host(at).admin_socket()
    }

    fn client(&self, at: usize) -> Command {
        let cluster = self.cluster();
        let mut command = cluster.lab.client(at, &[]);
        command.env("SMARTNODE_DATA_DIR", &cluster.lab.host(at).data_dir);
        command.env("SMARTNODE_CONFIG", cluster.path("smartnode.toml"));
        command
    }

    fn shell(&self, at: usize, script: &str) -> CommandOutput {
        let mut command = self.cluster().command_on(at, "sh");
        CommandOutput::from_output(&command.args(["-c", script]).output().expect("a shell runs"))
    }

    fn log(&self, at: usize) -> String {
        self.cluster().log(at)
    }

    fn has_exited(&self, at: usize) -> bool {
        self.cluster().lab.daemon_exit_status(at).is_some()
    }

    fn supervisor_hosts(&self, id: &str) -> Vec<usize> {
        self.cluster().supervisor_hosts(id)
    }

    fn inject(&self, fault: HostFault, at: usize) {
        match fault {
            HostFault::Kill => self.cluster().kill_daemon(at),
            HostFault::Pause => self.cluster().lab.signal_daemon(at, Signal::SIGSTOP),
            HostFault::PowerCut | HostFault::KernelPanic => self.cluster().kill_host(at),
            HostFault::ClockJump => self.shift_clock(at),
            HostFault::Upgrade => self.cluster().lab.signal_daemon(at, Signal::SIGTERM),
        }
    }

    fn heal(&self, fault: HostFault, at: usize) {
        if fault == HostFault::Pause {
            return self.cluster().lab.signal_daemon(at, Signal::SIGCONT);
        }
        if fault == HostFault::Upgrade {
            poll::until_true("the daemon exits on SIGTERM", || {
                let pid = self.cluster().lab.daemon_pid(at);
                pid.is_none() || self.has_exited(at)
            });
        }
        let mut cluster = self.cluster();
        cluster.kill_daemon(at);
        cluster.start(at);
    }
}
