//! The soak test's chaos run on these hosts. Here, a power cut loses unsynced writes, a kernel can panic, and an upgrade
//! reinstalls the package.

use std::net::IpAddr;
use std::path::{self, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use smartnode_tests::CommandOutput;
use smartnode_tests::soak::{self, HostFault, Hosts};

use crate::cluster::{ALL_MEMBERS, Cluster};
use crate::host::Host;
use crate::network::{CLUSTER_HOSTS, CLUSTER_ROUTER};
use crate::shell::{local, quote_path};

const SIGNAL_DAEMON: &str = "systemctl kill --kill-whom=main smartnode --signal";
/// The CLI runs outside the hosts, where it is not emulated.
const CLI: &str = "run/native/usr/bin/smartnode";

struct Emulated(Mutex<Cluster>);

impl Emulated {
    /// A copy of the handle, so that a slow command blocks no other thread.
    fn cluster(&self) -> Cluster {
        self.0.lock().unwrap().clone()
    }

    fn host(&self, at: usize) -> Host {
        self.0.lock().unwrap().hosts[at].clone()
    }

    fn connect(&self, at: usize) {
        self.host(at).forward_admin_socket(&self.admin_socket(at));
    }

    fn boot(&self, at: usize) {
        self.cluster().boot(&[at]);
        self.connect(at);
    }
}

impl Hosts for Emulated {
    fn count(&self) -> usize {
        ALL_MEMBERS.len()
    }

    fn address(&self, at: usize) -> IpAddr {
        CLUSTER_HOSTS[at].parse().unwrap()
    }

    fn client_address(&self) -> IpAddr {
        CLUSTER_ROUTER.parse().unwrap()
    }

    fn disk(&self, _at: usize) -> String {
        "/".to_owned()
    }

    fn admin_socket(&self, at: usize) -> PathBuf {
        path::absolute(self.host(at).directory()).unwrap().join("admin")
    }

    fn client(&self, at: usize) -> Command {
        let mut command = Command::new(path::absolute(CLI).unwrap());
        command.env("SMARTNODE_ADMIN", format!("unix:{}", self.admin_socket(at).display()));
        command
    }

    fn shell(&self, at: usize, script: &str) -> CommandOutput {
        let output = self.host(at).try_run(script);
        CommandOutput { code: i32::from(!output.success), stdout: output.stdout, stderr: output.stderr }
    }

    fn log(&self, at: usize) -> String {
        if self.has_exited(at) {
            return "powered off".to_owned();
        }
        self.shell(at, "journalctl --no-pager --output=cat --unit=smartnode").ok().stdout
    }

    /// On a running host, systemd restarts the daemon.
    fn has_exited(&self, at: usize) -> bool {
        !self.host(at).is_on()
    }

    fn supervisor_hosts(&self, id: &str) -> Vec<usize> {
        let find = format!("pgrep --full '^smartnode-supervisor .*/machines/{id}' || test $? = 1");
        ALL_MEMBERS.into_iter().filter(|at| !self.shell(*at, &find).ok().stdout.is_empty()).collect()
    }

    fn inject(&self, fault: HostFault, at: usize) {
        let script = match fault {
            HostFault::Kill => format!("{SIGNAL_DAEMON} KILL"),
            HostFault::Pause => format!("{SIGNAL_DAEMON} STOP"),
            HostFault::PowerCut => return self.cluster().cut_power(&[at]),
            // The delay lets the command return.
            HostFault::KernelPanic => "setsid -f sh -c 'sleep 1; echo c > /proc/sysrq-trigger' &> /dev/null".to_owned(),
            HostFault::ClockJump => "date --set='1 hour'".to_owned(),
            HostFault::Upgrade => "dpkg --install smartnode.deb".to_owned(),
        };
        self.host(at).run(&script);
    }

    fn heal(&self, fault: HostFault, at: usize) {
        match fault {
            HostFault::Kill | HostFault::Upgrade => {}
            // This fails if the watchdog is already restarting the paused daemon.
            HostFault::Pause => _ = self.host(at).try_run(&format!("{SIGNAL_DAEMON} CONT")),
            HostFault::PowerCut => self.boot(at),
            HostFault::KernelPanic => {
                self.cluster().cut_power(&[at]);
                self.boot(at);
            }
            HostFault::ClockJump => self.host(at).set_real_time(),
        }
    }
}

pub(crate) fn chaos_run(cluster: &Cluster) {
    local(&format!("dpkg-deb --extract {} run/native", quote_path(&cluster.hosts[0].package)));
    let hosts = Emulated(Mutex::new(cluster.clone()));
    for (at, host) in cluster.hosts.iter().enumerate() {
        host.upload(&host.package, "smartnode.deb");
        host.run("sync");
        host.set_real_time();
        hosts.connect(at);
    }
    let settings = cluster.settings;
    let directory = path::absolute(format!("chaos-{}", settings.seed)).unwrap();
    println!("    transcript and logs: {}", directory.display());
    let report = soak::run_chaos_on(Arc::new(hosts), settings.seed, settings.rounds as usize, &directory);
    println!("    {} steps; {} volume writes", report.steps.len(), report.writes);
    for (index, failure) in &report.failures {
        println!("    FAILED at step {}: {failure}", index + 1);
    }
    assert!(report.failures.is_empty(), "the chaos run has {} failures", report.failures.len());
}
