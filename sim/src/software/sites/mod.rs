//! Runs several clusters (sites) of full nodes, and links them.
//!
//! `ams` and `fra` grant each other a tenant, in which they exchange two groups of machines and share a service. With
//! an odd number of hosts, the last one is `lon`, whose link to `ams` has a narrow grant and is revoked repeatedly.
//! Some runs add a project with a standby (`unit`).

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::BoxFuture;
use parking_lot::Mutex;
use smartnode_daemon::Node;

pub use self::faults::Driver;
use self::faults::SiteFaults;
use self::observer::Observer;
use self::operators::Desk;
use crate::actor::{Boot, CheckContext, HostId, Software};
use crate::faults::Action;
use crate::invariants::migrated_disks::DestroyedCopy;
use crate::invariants::takeovers::Takeover;
use crate::kernel::RunningMachine;
use crate::scenario::{Expectation, SiteStep};
use crate::site::Site;
use crate::software::budget::Budget;
use crate::software::node::Nodes;
use crate::volumes::VolumeStore;

mod faults;
mod groups;
mod guest;
mod observer;
mod operators;
mod setup;
mod unit;

#[derive(Debug)]
struct Records {
    observer: Observer,
    faults: SiteFaults,
    desk: Desk,
}

/// The workload of all sites. Clones share their records.
#[derive(Debug, Clone)]
pub struct SiteWorkload {
    host_count: u64,
    driver: Driver,
    budget: Budget,
    records: Arc<Mutex<Records>>,
}

impl SiteWorkload {
    fn site_of(&self, host: HostId) -> Site {
        Site::of(host, self.host_count)
    }

    /// The hosts of the cluster that `host` belongs to.
    pub(super) fn cluster_hosts(&self, host: HostId) -> Vec<HostId> {
        self.site_of(host).hosts(self.host_count)
    }

    /// Runs on one node until its daemon exits.
    pub(super) async fn run(&self, boot: &Boot, node: &Node) {
        let client = operators::Client::new(self, boot, node);
        self.records.lock().observer.nodes.insert(boot.host, node.cluster().me());
        tokio::join!(
            self.observe(boot, node),
            client.set_up(),
            client.operate(),
            client.write_locally(),
            client.probe_grant()
        );
    }

    async fn observe(&self, boot: &Boot, node: &Node) {
        let (ledger, site) = (node.cluster().ledger(), self.site_of(boot.host));
        let mut changed = ledger.changed();
        loop {
            if super::history::is_full_replica(ledger) {
                let Records { observer, faults, .. } = &mut *self.records.lock();
                let steps = ledger.read_at(|index, state| observer.observe(&boot.recorder, site, index, state));
                steps.into_iter().for_each(|step| faults.reach(step, observer));
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Software that runs the nodes of all sites.
#[derive(Debug)]
pub struct Sites {
    clusters: BTreeMap<Site, Nodes>,
    workload: SiteWorkload,
}

impl Sites {
    /// `calm_us` is the start of the fault-free phase.
    ///
    /// # Errors
    /// Fails if there are too few hosts for two sites.
    pub fn new(host_count: u64, calm_us: u64, budget: Budget, driver: Driver) -> anyhow::Result<Self> {
        anyhow::ensure!(host_count >= 2, "invalid node count {host_count}: linked sites need at least 2");
        // Requests from another site pass through the HTTP server, which dates its responses.
        crate::ambient::allow_wall_clock();
        let store = VolumeStore::for_sites();
        let observer =
            Observer::new(host_count, store.clone(), matches!(driver, Driver::Random { has_unit: true, .. }));
        let records = Records { observer, faults: SiteFaults::new(host_count, calm_us, driver), desk: Desk::default() };
        let workload = SiteWorkload { host_count, driver, budget, records: Arc::new(Mutex::new(records)) };
        let cluster = || Nodes::new(calm_us, Budget::default(), None).into_site(workload.clone(), store.clone());
        Ok(Sites { clusters: Site::ALL.map(|site| (site, cluster())).into(), workload })
    }

    fn cluster(&self, host: HostId) -> &Nodes {
        &self.clusters[&self.workload.site_of(host)]
    }
}

impl Software for Sites {
    fn boot(&self, boot: Boot) -> BoxFuture<()> {
        self.cluster(boot.host).boot(boot)
    }

    fn on_boot_ended(&self, host: HostId) {
        self.cluster(host).on_boot_ended(host);
    }

    fn due_actions(&self, now_us: u64) -> Vec<Action> {
        let Records { observer, faults, .. } = &mut *self.workload.records.lock();
        observer.now_us = now_us;
        if faults.is_calm(now_us) {
            observer.begin_calm();
        }
        faults.due_actions(now_us)
    }

    fn on_action(&self, action: &Action) {
        let is_wan = |from: HostId, to: HostId| self.workload.site_of(from) != self.workload.site_of(to);
        let Records { observer, faults, desk } = &mut *self.workload.records.lock();
        if let Action::FillDisk(host, ..) = action {
            observer.full_disks.insert(self.workload.site_of(*host));
        }
        observer.isolation.has_local_faults |= match action {
            Action::Site(step) => {
                if let SiteStep::Transfer(Some(interrupt)) = step {
                    faults.arm(*interrupt);
                }
                desk.scripted.push_back(*step);
                false
            }
            Action::Wan(..) | Action::Heal => false,
            Action::Cut(pairs) => !pairs.iter().all(|(from, to)| is_wan(*from, *to)),
            Action::Slow(from, to, _) => !is_wan(*from, *to),
            _ => true,
        };
    }

    fn takeovers(&self) -> Vec<Takeover> {
        self.clusters.values().flat_map(Nodes::takeovers).collect()
    }

    fn check_machines(
        &self,
        running: &[(HostId, RunningMachine)],
        _: &[DestroyedCopy],
        _: &[Takeover],
    ) -> Option<String> {
        self.workload.records.lock().observer.step(running)
    }

    fn final_violations(&self, _: &[HostId]) -> Vec<String> {
        let observer = &mut self.workload.records.lock().observer;
        observer.final_violations().into_iter().chain(observer.check_unit_settled()).collect()
    }

    fn check_expectation(&self, expectation: &Expectation, _: &CheckContext<'_>) -> Option<String> {
        let Expectation::Primary(site) = expectation else {
            return Some("a run with sites supports only `expect primary`".to_owned());
        };
        let records = self.workload.records.lock();
        if records.faults.is_armed() || !records.desk.scripted.is_empty() {
            return Some("an earlier request or interrupt has not taken effect".to_owned());
        }
        records.observer.check_primary(*site)
    }

    fn state_summary(&self, _: &[HostId]) -> String {
        format!("interrupted transfers: {}", self.workload.records.lock().faults.interrupt_count())
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let records = self.workload.records.lock();
        records.observer.counts.clone().into_iter().chain(records.faults.counts.clone()).collect()
    }
}
