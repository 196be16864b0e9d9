//! Runs one task per site record: a dialer for each link on its gateway, and all others on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::BoxFuture;
use raft_store::command::PolicyKey;
use raft_store::policies::sites::link_key;
use raft_store::policies::units::Unit;
use raft_store::state::Topic;
use smartnode_api_types::types::SiteState;
use smartnode_cluster::poll_delay;
use tokio_util::task::AbortOnDropHandle;

use crate::handle::Sites;
use crate::names::has_proxies;

/// Changes of leadership and liveness are polled for, and only while there are site records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Dial(String),
    WatchLinks,
    Proxies,
    Group(PolicyKey),
    Deployment(PolicyKey),
    Unit(Unit),
}

impl Sites {
    /// This node's duties; `None` if the cluster has no site records.
    fn duties(&self) -> Option<Vec<Duty>> {
        let linked: Vec<String> = self.read(|state| {
            state.site_links().filter(|(_, it)| it.cluster.is_some()).map(|(site, _)| site.to_owned()).collect()
        });
        let groups: Vec<_> = self.read(|state| state.site_groups().map(|it| it.key.clone()).collect());
        let units: Vec<Unit> = self.read(|state| state.site_units().collect());
        if linked.is_empty() && groups.is_empty() && units.is_empty() && !self.read(has_proxies) {
            return None;
        }
        let (me, voters) = (self.cluster.me(), self.live_voters());
        let active = linked.into_iter().filter(|site| !self.claims(site).is_paused);
        let mut duties: Vec<Duty> =
            active.filter(|site| self.gateway_of(site, &voters) == Some(me)).map(Duty::Dial).collect();
        if self.cluster.ledger().status().leader == Some(me) {
            duties.extend([Duty::WatchLinks, Duty::Proxies]);
            duties.extend(groups.into_iter().map(Duty::Group));
            duties.extend(units.into_iter().map(Duty::Unit));
            self.read(|state| duties.extend(state.site_deployments().map(|it| Duty::Deployment(it.key.clone()))));
        }
        Some(duties)
    }

    fn perform(self: &Arc<Self>, duty: Duty) -> BoxFuture<()> {
        match duty {
            Duty::Dial(site) => Box::pin(self.clone().dial_loop(site)),
            Duty::WatchLinks => Box::pin(self.clone().watch_links()),
            Duty::Proxies => Box::pin(self.clone().run_proxies()),
            Duty::Group(key) => Box::pin(self.clone().run_group(key)),
            Duty::Unit(unit) => Box::pin(self.clone().run_unit(unit)),
            Duty::Deployment(key) => Box::pin(self.clone().run_deployment(key)),
        }
    }

    pub(crate) async fn supervise(self: &Arc<Self>) {
        let mut ledger = self.cluster.ledger().watch(&[Topic::Policies, Topic::Cas]);
        let mut running = BTreeMap::<Duty, AbortOnDropHandle<()>>::new();
        loop {
            let (duties, mut before) = (self.duties(), std::mem::take(&mut running));
            for duty in duties.iter().flatten() {
                let task = before.remove(duty).filter(|task| !task.is_finished());
                let start = || AbortOnDropHandle::new(tokio::spawn(self.perform(duty.clone())));
                running.insert(duty.clone(), task.unwrap_or_else(start));
            }
            drop(before);
            tokio::select! {
                biased;
                changed = ledger.changed() => match changed {
                    Ok(()) => self.enforce_links(),
                    Err(_) => return,
                },
                () = poll_delay(&self.cluster, POLL_INTERVAL), if duties.is_some() => {}
            }
        }
    }

    /// Raises an alert for each link that is down.
    async fn watch_links(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LINK_CHECK_INTERVAL).await;
            let statuses = self.link_statuses().await;
            let linked: Vec<String> = self.read(|state| {
                state.site_links().filter(|(_, it)| it.cluster.is_some()).map(|(site, _)| site.to_owned()).collect()
            });
            for site in linked {
                let problem = match statuses.get(&site).map(|status| status.state) {
                    Some(SiteState::Connected) => None,
                    Some(SiteState::Revoked) => Some("the site has removed the link"),
                    Some(SiteState::Incompatible) => Some("the site runs an incompatible version"),
                    _ => Some("the site is unreachable"),
                };
                self.set_problem(&link_key(&site), problem.map(str::to_owned)).await;
            }
        }
    }
}
