//! Makes the host's networks agree with [`super::plan`], and plugs in machines that start.
//!
//! One task looks whenever the ledger has news. A step that fails is tried again at the next look, at the latest after
//! [`LOOK`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{MachineId, NodeId};
use fabric::limits::NODES_MAX;
use fabric::model::{Card, DEFAULT_NETWORK, GATEWAY_PORT, Subnet, Vni};
use fabric::transport::data::PathState;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{Port, Service, Way};
use netvirt::tap::Tap;
use raft_store::feed::Mine;
use raft_store::ledger::Ledger;
use smartnode_machines::context::Networks;
use smartnode_member::asks::{NetworkAnswerV1, NetworkPathV1};
use smartnode_member::cluster::NodeAddresses;
use smartnode_runtime::{Plugs, Runtime};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::guests::Guests;
use super::plan::{NetworkPlan, wanted};
use super::ready::Newcomers;
use super::{Switch, Switches};

/// Without news the node looks again this often.
const LOOK: Duration = Duration::from_secs(2);
/// How often the host's rules are set again: without them, its machines could reach the host.
const GUARD: Duration = Duration::from_secs(5);
/// Nodes whose further addresses are remembered, including nodes that are gone.
const TELLERS_MAX: usize = 2 * NODES_MAX;
/// How often each network is checked for machines that are not plugged in as they should be.
const CHECK: Duration = Duration::from_secs(60);
/// How long a machine that starts waits until its networks are there.
const PATIENCE: Duration = Duration::from_secs(10);

/// The overlay networks of a node. Clones share them.
#[derive(Clone)]
pub struct Overlay(Arc<Inner>);

struct Inner {
    me: NodeId,
    plane: Plane,
    switches: Box<dyn Switches>,
    /// The open networks. Every change holds this lock.
    open: Mutex<BTreeMap<Vni, OpenNetwork>>,
    /// The newest view that has been applied to the host.
    view: watch::Sender<Arc<Mine>>,
    /// Why networks are not as they should be, since the last look.
    failures: std::sync::Mutex<BTreeMap<Vni, String>>,
    guests: Guests,
}

struct OpenNetwork {
    switch: Arc<dyn Switch>,
    /// The plan of this network by the newest view. Its rules are in place.
    wanted: NetworkPlan,
    /// Why its machines have no way to the outside: none before it was tried, an empty text when they have one.
    shut_in: Option<String>,
    /// The services to which it leads, or why it leads to none.
    serves: Result<Vec<Service>, String>,
    /// The subnets of other networks that it routes; none before they were set.
    routes: Option<Vec<Subnet>>,
    /// When its machines were last seen to be plugged in.
    checked_at: Option<Instant>,
    /// Accepts connections of its machines to this node, if some of them may open any.
    accepting: Option<JoinSet<()>>,
    _carrying: AbortOnDropHandle<()>,
}

impl std::fmt::Debug for Overlay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Overlay({})", self.0.me.short())
    }
}

impl Overlay {
    /// Without networks yet.
    pub fn new(me: NodeId, plane: Plane, switches: Box<dyn Switches>) -> Self {
        let (open, view, guests) = (Mutex::default(), watch::Sender::default(), Guests::default());
        let failures = std::sync::Mutex::default();
        Overlay(Arc::new(Inner { me, plane, switches, open, view, failures, guests }))
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<Vni, String>> {
        self.0.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Why a machine cannot be in a network now.
    fn not_ready(&self, network: &str, vni: Vni) -> String {
        let why = self.0.switches.lack().map(str::to_owned).or_else(|| self.failures().get(&vni).cloned());
        let why = why.map_or_else(String::new, |why| format!(": {why}"));
        format!("network {network} is not ready on this node{why}")
    }

    /// Carries frames between nodes.
    pub fn plane(&self) -> &Plane {
        &self.0.plane
    }

    /// Connections of programs in machines to this node.
    pub fn guests(&self) -> &Guests {
        &self.0.guests
    }

    /// Waits until the host agrees with the ledger at this index, since machines are plugged in by that view. Gives up
    /// after some seconds.
    pub async fn knows(&self, index: u64) {
        let mut view = self.0.view.subscribe();
        let _late = timeout(PATIENCE, view.wait_for(|view| view.at.1 >= index)).await;
    }

    /// Makes the port of a VPN client whose packets this node carries.
    ///
    /// # Errors
    /// In the user's words; none while the network does not know the client yet.
    pub async fn admit(&self, vni: Vni, client: MachineId) -> Result<(Port, Tap), Option<String>> {
        let open = self.0.open.lock().await;
        let opened = open.get(&vni).ok_or_else(|| self.failures().get(&vni).cloned())?;
        let port = opened.wanted.ports().into_iter().find(|port| port.machine == client).ok_or(None)?;
        let tap = opened.switch.admit(&port).await?;
        Ok((port, tap))
    }

    /// The state of a network on this node: dropped frames by reason, and the paths to its other nodes.
    pub async fn report(&self, vni: Vni) -> NetworkAnswerV1 {
        let opened = self.0.open.lock().await.get(&vni).map(|opened| (opened.switch.clone(), opened.trouble()));
        let Some((switch, trouble)) = opened else { return NetworkAnswerV1::default() };
        let trouble = match trouble {
            None => switch.obstacle().await,
            trouble => trouble,
        };
        let mut drops: BTreeMap<String, u64> = BTreeMap::new();
        let by_plane = self.0.plane.drops(Some(vni));
        let by_plane = by_plane.iter().map(|(reason, count)| (reason.name().to_owned(), count));
        for (reason, count) in switch.dropped().await.into_iter().chain(by_plane).filter(|(_, count)| *count > 0) {
            *drops.entry(reason).or_default() += count;
        }
        let path = |(to, state): (NodeId, Option<PathState>)| NetworkPathV1 {
            to,
            via: state.and_then(|state| state.relay),
            rtt_us: state.map(|state| state.rtt.as_micros() as u64),
            mtu: state.map_or(0, |state| state.datagram_bytes as u32),
            sent: state.map_or(0, |state| state.sent),
            lost: state.map_or(0, |state| state.lost),
        };
        let paths = self.0.plane.ways(vni).into_iter().map(path).collect();
        NetworkAnswerV1 { drops: drops.into_iter().collect(), paths, trouble }
    }

    /// Follows the ledger until the node stops. `nodes` returns the addresses of nodes, and `runtime` knows the
    /// machines that run. Services lead to machines that `is_unready` names only if there is no other one.
    pub async fn run(
        self,
        ledger: Ledger,
        runtime: Arc<dyn Runtime>,
        mut nodes: impl FnMut() -> NodeAddresses,
        is_unready: impl Fn(NodeId, MachineId) -> bool,
        shutdown: CancellationToken,
    ) {
        let mut news = ledger.changed();
        let (mut swept, mut told, mut kept_from) = (false, BTreeMap::new(), None::<(Instant, BTreeSet<IpAddr>)>);
        let (mut warned, mut newcomers) = (Vec::new(), Newcomers::default());
        loop {
            let mut failures = Vec::new();
            // The rules are set before machines are let out, and again from time to time, since other programs may have
            // removed them. The last addresses that a node told count even when it is silent: it may still be there.
            let now = nodes();
            if told.len() > TELLERS_MAX {
                told.clear();
            }
            told.extend(now.told);
            let wanted: BTreeSet<IpAddr> = now.known.into_iter().chain(told.values().flatten().copied()).collect();
            if kept_from.as_ref().is_none_or(|(at, from)| *from != wanted || at.elapsed() > GUARD) {
                match self.0.switches.keep_from(&wanted).await {
                    Ok(()) => kept_from = Some((Instant::now(), wanted)),
                    Err(failure) => failures.push(failure),
                }
            }
            let mut view = ledger.mine();
            newcomers.prefer_others(&mut view.networks, Instant::now(), &is_unready);
            // Before the node knows its own record, it does not know which networks of an earlier daemon are still
            // needed.
            let known = view.node.is_some();
            let failed = self.follow(Arc::new(view), &*runtime, known && !swept).await;
            swept |= known && failed.is_empty();
            failures.extend(failed);
            // Each failure is logged once, though its step is tried again every few seconds.
            for failure in failures.iter().filter(|failure| !warned.contains(*failure)) {
                tracing::warn!(reason = %failure, "a network is not as it should be; it is tried again");
            }
            warned = failures;
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                _ = news.changed() => {}
                () = sleep(LOOK) => {}
            }
        }
    }

    /// Makes all networks agree with a view. Returns what failed, in words.
    async fn follow(&self, view: Arc<Mine>, runtime: &dyn Runtime, sweep: bool) -> Vec<String> {
        let wanted = wanted(&view, self.0.me);
        let mut open = self.0.open.lock().await;
        let mut failures = Vec::new();
        if sweep {
            let networks: BTreeSet<Vni> = wanted.keys().copied().collect();
            failures.extend(self.0.switches.retain(&networks).await.err());
        }
        let mut why = BTreeMap::new();
        let gone: Vec<Vni> = open.keys().filter(|vni| !wanted.contains_key(vni)).copied().collect();
        for vni in gone {
            self.0.plane.remove(vni);
            match open[&vni].switch.close().await {
                Ok(()) => drop(open.remove(&vni)),
                Err(failure) => {
                    open.entry(vni).and_modify(OpenNetwork::distrust);
                    failures.push(failure);
                }
            }
        }
        for (vni, wanted) in wanted {
            let followed = self.follow_one(&mut open, vni, wanted, view.at.1).await;
            let whole = match open.get_mut(&vni).filter(|_| followed.is_ok()) {
                Some(opened) => opened.check(vni, &view, runtime).await,
                None => Ok(()),
            };
            let failed: Vec<String> = followed.err().into_iter().chain(whole.err()).collect();
            why.extend(failed.first().map(|failure| (vni, failure.clone())));
            failures.extend(failed);
        }
        *self.failures() = why;
        drop(open);
        self.0.view.send_replace(view);
        failures
    }

    async fn follow_one(
        &self,
        open: &mut BTreeMap<Vni, OpenNetwork>,
        vni: Vni,
        wanted: NetworkPlan,
        revision: u64,
    ) -> Result<(), String> {
        if open.get(&vni).is_none_or(|opened| opened.wanted.network != wanted.network) {
            // The device of the old network is in use until nothing refers to it any more.
            self.0.plane.remove(vni);
            open.remove(&vni);
            let switch = self.0.switches.open(&wanted.network, &wanted.ports()).await?;
            let (carried, plane) = (switch.clone(), self.0.plane.clone());
            let carrying = tokio::spawn(async move { carried.carry(plane, vni).await });
            let wanted = NetworkPlan::nobody(wanted.network.clone());
            let _carrying = AbortOnDropHandle::new(carrying);
            let (shut_in, checked_at, accepting, serves) = (None, None, None, Err(String::new()));
            open.insert(
                vni,
                OpenNetwork { switch, wanted, shut_in, serves, routes: None, checked_at, accepting, _carrying },
            );
        }
        let Some(opened) = open.get_mut(&vni) else { return Ok(()) };
        if opened.shut_in.as_deref() != Some("") || opened.wanted.way != wanted.way {
            opened.lead_outside(vni, &wanted.way).await;
        }
        let kept: BTreeSet<MachineId> = wanted.guarded.iter().map(|guarded| guarded.port.machine).collect();
        let changed = async {
            for port in opened.wanted.ports().iter().filter(|port| !kept.contains(&port.machine)) {
                opened.switch.detach(port.machine).await?;
            }
            let judged = (&opened.wanted.guarded, &opened.wanted.tagged) == (&wanted.guarded, &wanted.tagged);
            if judged { Ok(()) } else { opened.switch.guard(&wanted.guarded, &wanted.tagged).await }
        };
        // If this fails, another program may have removed the network's rules: it is opened anew then.
        changed.await.inspect_err(|_: &String| opened.distrust())?;
        let bridge: Arc<dyn Bridge> = opened.switch.clone();
        let directed = self.0.plane.set(&wanted.serving(), bridge, revision, wanted.endpoints.clone());
        directed.map_err(|refused| refused.to_string())?;
        if opened.routes.as_ref() != Some(&wanted.routes.subnets) {
            opened.switch.route(&wanted.routes.subnets).await?;
            opened.routes = Some(wanted.routes.subnets.clone());
        }
        let leads = opened.serve(vni, &wanted.services).await;
        opened.switch.name(if leads { wanted.names.clone() } else { wanted.names_of_machines() });
        opened.wanted = wanted;
        if !opened.wanted.asks {
            opened.accepting = None;
        } else if opened.accepting.is_none() {
            opened.accepting =
                Some(self.0.guests.accept(&opened.wanted.names.tenant, opened.switch.listen(GATEWAY_PORT)?));
        }
        Ok(())
    }
}

impl OpenNetwork {
    /// Has the network opened anew at the next look.
    fn distrust(&mut self) {
        self.wanted.network.mtu = 0;
    }

    /// Why part of it does not work, if that is known.
    fn trouble(&self) -> Option<String> {
        let shut_in = self.shut_in.as_ref().filter(|why| !why.is_empty());
        let serves = self.serves.as_ref().err().filter(|why| !why.is_empty());
        let outside = shut_in.map(|why| format!("no way to the outside: {why}"));
        outside.or_else(|| serves.map(|why| format!("services have no addresses of their own: {why}")))
    }

    /// Leads the addresses of services to their machines. Returns false when this host cannot: then the names of services
    /// have to stand for machines.
    async fn serve(&mut self, vni: Vni, services: &[Service]) -> bool {
        if self.serves.as_deref() != Ok(services) {
            let served = self.switch.serve(services).await.map(|()| services.to_vec());
            if let Err(why) = &served
                && self.serves.as_ref().err() != Some(why)
            {
                tracing::warn!(network = %vni, reason = %why, "a network does not lead to services; it is tried again");
            }
            self.serves = served;
        }
        self.serves.is_ok()
    }

    async fn lead_outside(&mut self, vni: Vni, way: &Way) {
        let why = self.switch.lead_outside(way).await.err().unwrap_or_default();
        if !why.is_empty() && self.shut_in.as_ref() != Some(&why) {
            tracing::warn!(network = %vni, reason = %why, "a network has no way to the outside; it is tried again");
        }
        self.shut_in = Some(why);
    }

    /// Plugs in running machines that are not plugged in, or only in part: another program has removed the network or
    /// its rules.
    async fn check(&mut self, vni: Vni, view: &Mine, runtime: &dyn Runtime) -> Result<(), String> {
        if self.checked_at.is_some_and(|at| at.elapsed() < CHECK) {
            return Ok(());
        }
        let lacking = self.switch.lacking(&self.wanted.ports()).await.inspect_err(|_| self.distrust())?;
        for port in lacking {
            let record = view.machines.iter().find(|record| record.id == port.machine);
            let number = record.and_then(|it| it.interfaces.iter().position(|interface| interface.vni == vni));
            // A machine that does not run is plugged in when it starts.
            if let (Some(number), Some(namespace)) = (number, runtime.network(port.machine).await) {
                tracing::info!(machine = %port.machine.short(), network = %vni, "plugged in");
                self.switch.attach(&port, namespace, &format!("eth{number}"), number == 0).await?;
            }
        }
        if self.checked_at.replace(Instant::now()).is_some() {
            self.lead_outside(vni, &self.wanted.way.clone()).await;
        }
        Ok(())
    }
}

#[async_trait]
impl Plugs for Overlay {
    async fn plug(&self, machine: MachineId, epoch: u64, namespace: OwnedFd) -> Result<(), String> {
        let mut view = self.0.view.subscribe();
        let placed = |view: &Arc<Mine>| {
            let record = view.machines.iter().find(|record| record.id == machine);
            record.is_some_and(|record| record.placement.is_some_and(|placement| placement.epoch >= epoch))
        };
        let waited = timeout(PATIENCE, view.wait_for(placed)).await;
        let Ok(Ok(view)) = waited.map(|known| known.map(|view| view.clone())) else {
            return Err("this node does not know of its networks yet".into());
        };
        let record = view.machines.iter().find(|record| record.id == machine);
        // A machine that has asked for no network of its own rather runs without a network than not at all. It is
        // plugged in as soon as this host can have networks, and its status says what is missing.
        let unasked = record
            .is_some_and(|record| record.spec.networks.iter().all(|place| place.network.as_str() == DEFAULT_NETWORK));
        if unasked && self.0.switches.lack().is_some() {
            return Ok(());
        }
        let has_moved = record.is_some_and(|record| {
            record.spec.options.is_vm() && record.placement.is_some_and(|it| !it.fresh && it.previous.is_some())
        });
        let open = self.0.open.lock().await;
        for (number, interface) in record.iter().flat_map(|record| &record.interfaces).enumerate() {
            let opened = open.get(&interface.vni);
            let port = opened.and_then(|opened| opened.wanted.ports().into_iter().find(|port| port.machine == machine));
            let (Some(opened), Some(port)) = (opened, port) else {
                let known = view.networks.iter().find(|known| known.network.vni == interface.vni);
                let name = known.map_or_else(|| interface.vni.to_string(), |known| known.network.name.to_string());
                return Err(self.not_ready(&name, interface.vni));
            };
            let namespace = namespace.try_clone().map_err(|error| error.to_string())?;
            let name = format!("eth{number}");
            let welcomed = async { if has_moved { opened.switch.welcome(&port).await } else { Ok(()) } };
            tokio::try_join!(biased; opened.switch.attach(&port, namespace, &name, number == 0), welcomed)?;
        }
        Ok(())
    }

    async fn expect(&self, machine: MachineId, namespace: OwnedFd) -> Result<(), String> {
        let view = self.0.view.borrow().clone();
        let open = self.0.open.lock().await;
        let record = view.machines.iter().find(|record| record.id == machine);
        for (number, interface) in record.iter().flat_map(|record| &record.interfaces).enumerate() {
            let Some(opened) = open.get(&interface.vni) else { continue };
            let port = Port { machine, mac: interface.mac(machine), addresses: interface.addresses.clone() };
            let namespace = namespace.try_clone().map_err(|error| error.to_string())?;
            opened.switch.expect(&port, namespace, &format!("eth{number}")).await?;
        }
        Ok(())
    }

    async fn make_cards(&self, namespace: OwnedFd, cards: &[Card], owner: u32) -> Result<(), String> {
        self.0.switches.make_cards(namespace, cards, owner).await
    }
}

#[async_trait]
impl Networks for Overlay {
    async fn knows(&self, revision: u64) {
        Overlay::knows(self, revision).await;
    }
}
