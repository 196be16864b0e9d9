//! Injects and ends the faults of one plan.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;
use smartnode_lab::processes;

use super::cluster::{BlockProcess, HOSTS, SyncCluster};
use super::plan::{Fault, Plan, Role, Sequel, VOLUMES};
use super::writers::Writers;
use crate::machines::{is_running, owner};
use crate::poll;

pub(super) const MACHINE: &str = "db";

/// The hosts of a database that can survive any single fault.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    pub primary: usize,
    pub copy: usize,
}

impl Layout {
    /// Waits until the database accepts commits, is not moving, and has an in-sync copy of both volumes.
    pub(super) fn wait(cluster: &SyncCluster, writers: &Writers) -> Self {
        let check = || {
            // A failed copy is listed as in sync until a flush has waited for it.
            writers.wait_commit();
            let machine = cluster.inspect(0, MACHINE)?;
            let primary = owner(&machine)?;
            let copy = (0..HOSTS).find(|at| VOLUMES.iter().all(|volume| cluster.is_in_sync(volume, *at)))?;
            let is_served = BlockProcess::Server.find(&cluster.lab.host(primary).data_dir).len() == VOLUMES.len();
            let is_settled = is_running(&machine) && machine["placement"]["moving_to"].is_null();
            (is_served && is_settled && copy != primary).then_some(Layout { primary, copy })
        };
        poll::until("the database runs with an in-sync copy of both volumes", check).0
    }
}

fn pause(duration: Duration) {
    poll::holds_for("the next step is due", duration, || true);
}

pub(super) struct Injector<'a> {
    cluster: &'a mut SyncCluster,
    layout: Layout,
    /// Each volume's directory on each host. A cluster without a quorum cannot report them.
    volume_dirs: Vec<(&'static str, PathBuf)>,
    /// The hosts whose daemons have received SIGTERM.
    stopping: BTreeSet<usize>,
    /// The API path of the move, if one has started.
    operation: Option<String>,
}

impl<'a> Injector<'a> {
    pub(super) fn new(cluster: &'a mut SyncCluster, layout: Layout) -> Self {
        let mut volume_dirs = Vec::new();
        for volume in VOLUMES {
            volume_dirs.extend((0..HOSTS).map(|at| (volume, cluster.volume_dir(0, volume, at))));
        }
        Injector { cluster, layout, volume_dirs, stopping: BTreeSet::new(), operation: None }
    }

    /// Runs a plan, and returns once all nodes are back.
    pub(super) fn run(mut self, plan: Plan, writers: &Writers) {
        pause(plan.delay);
        self.inject(plan.fault);
        match plan.sequel {
            Sequel::AwaitRecovery => {
                self.expect_move_done();
                writers.wait_commit();
            }
            Sequel::Heal { delay } => pause(delay),
            Sequel::SecondFault { delay, fault, heal_delay } => {
                pause(delay);
                self.inject(fault);
                pause(heal_delay);
            }
        }
        self.heal();
    }

    fn host(&self, role: Role) -> usize {
        let Layout { primary, copy } = self.layout;
        match role {
            Role::Primary => primary,
            Role::Copy => copy,
            Role::Spare => self.cluster.other_than(&[primary, copy]),
        }
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::PowerCut(role) => {
                let at = self.host(role);
                self.cluster.kill_host(at);
            }
            Fault::Partition(role) => self.cluster.isolate(self.host(role)),
            Fault::Restart(role) => {
                let at = self.host(role);
                if self.stopping.insert(at) {
                    self.cluster.lab.signal_daemon(at, Signal::SIGTERM);
                }
            }
            Fault::KillDaemon(role) => {
                let at = self.host(role);
                self.cluster.kill_daemon(at);
            }
            // After a first fault, the process may be on any host.
            Fault::KillProcess { process, volume } => {
                let directories = self.volume_dirs.iter().filter(|(name, _)| *name == volume);
                directories.flat_map(|(_, directory)| process.find(directory)).for_each(processes::kill);
            }
            Fault::MoveTo(role) => self.operation = Some(self.start_move(self.host(role))),
        }
    }

    /// Retries, because a node that has just returned may not accept machines yet.
    fn start_move(&self, to: usize) -> String {
        let line = format!("machine move {MACHINE} --to n{} -o json", to + 1);
        let start = || Some(self.cluster.run(&line)).filter(|output| output.code == 0);
        let (output, _) = poll::until_or(start, || format!("the move starts: {:?}", self.cluster.run(&line)));
        format!("/v1/operations/{}", output.json()["id"].as_str().expect("an operation has an id"))
    }

    fn expect_move_done(&self) {
        let Some(path) = &self.operation else { return };
        let check = || self.cluster.get(0, path).filter(|operation| operation["state"] != "running");
        let (operation, _) = poll::until("the move ends", check);
        assert!(operation["state"] == "done", "the move failed without a fault: {operation}");
    }

    fn heal(&mut self) {
        self.cluster.heal();
        for at in 0..HOSTS {
            if self.stopping.contains(&at) && self.cluster.lab.daemon_pid(at).is_some() {
                assert_eq!(self.cluster.wait_exit(at), 0, "the daemon on n{} failed to stop cleanly", at + 1);
            }
            if self.cluster.lab.daemon_pid(at).is_none() {
                self.cluster.start(at);
            }
        }
        for at in 0..HOSTS {
            self.cluster.wait_ready(at);
        }
        self.cluster.wait_members(HOSTS);
        self.cluster.wait_tolerance(0);
    }
}
