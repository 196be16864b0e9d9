//! Runs this node's front door: keeps its table and its ports as the ledger has them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fabric::events::Happening;
use fabric::human::with_causes;
use fabric::ids::{MachineId, NodeId};
use fabric::model::{PortKind, Role, Subnet};
use raft_store::command::{Command, WallAsk};
use raft_store::feed::Doors;
use raft_store::ledger::Ledger;
use smartnode_door::forwarded::TrustedProxies;
use smartnode_door::port::{Door, Listening, Scheme};
use smartnode_door::table::{MachinePort, Table};
use smartnode_member::cluster::{Cluster, pause};
use smartnode_settings::door::{Acme, FrontDoor};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::knocks::Knocks;
use super::routes::Routes;
use super::ways::NodeWays;
use super::{orders, rates};
use crate::context::Context;

/// Health and published ports are looked at this often.
const LOOK: Duration = Duration::from_millis(500);
/// The table is made anew after this at the latest: certificates become valid, and orders end.
const RENEW: Duration = Duration::from_secs(10);
/// How long a starting front door waits for domains before it opens its ports. If there are none, nobody needs it
/// meanwhile.
const FIRST: Duration = Duration::from_secs(5);

/// Pause between two tries to tell the ledger the ports.
const NOTE_AGAIN: Duration = Duration::from_secs(2);

/// A front door that runs.
#[derive(Debug)]
pub struct Running {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Running {
    /// Closes it, and waits a moment for requests under way.
    pub async fn stop(self) {
        self.stop.cancel();
        // It can only fail when the whole program ends.
        let _ = self.task.await;
    }
}

/// Makes this node a front door, if it is told to be one, which believes the `trusted` proxies before it.
pub fn start(context: &Arc<Context>, asked: FrontDoor, acme: Option<Acme>, trusted: Vec<Subnet>) -> Option<Running> {
    tokio::spawn(note_ports(context.cluster.clone(), asked.0.into_iter().flatten().collect()));
    let ports = asked.0?;
    let stop = CancellationToken::new();
    let task = tokio::spawn(run(context.clone(), ports, acme, TrustedProxies(trusted), stop.clone()));
    Some(Running { stop, task })
}

/// Tells the ledger the ports of this node's front door, or that it has none any more: tokens publish none of them.
async fn note_ports(cluster: Cluster, ports: Vec<u16>) {
    let (node, ask) = (cluster.me, Command::Wall(Box::new(WallAsk::Door { node: cluster.me, ports: ports.clone() })));
    loop {
        let is_fresh = cluster.ledger.linearizable().await.is_ok();
        let (level, known) =
            cluster.ledger.read(|it| (it.settings.feature_level, it.settings.later.doors.get(&node).cloned()));
        let is_known = is_fresh && known.unwrap_or_default() == ports;
        if is_known
            || (is_fresh && level >= ask.needs_level() && cluster.submit(ask.clone()).await.is_ok())
            || !pause(&cluster, NOTE_AGAIN).await
        {
            return;
        }
    }
}

async fn run(
    context: Arc<Context>,
    ports: [u16; 2],
    acme: Option<Acme>,
    trusted: TrustedProxies,
    stop: CancellationToken,
) {
    let (tables, shown) = watch::channel(Arc::<Table>::default());
    let (cluster, hosting) = (context.cluster.clone(), context.hosting.clone());
    let ways = NodeWays { cluster, hosting, waking: Mutex::default(), knocks: Knocks::new(context.clone()) };
    let door = match Door::new(Arc::new(ways), shown.clone(), trusted) {
        Ok(door) => door,
        Err(error) => return tracing::error!(reason = with_causes(&error), "this node cannot be a front door"),
    };
    let (found, doors) = watch::channel(Arc::<Doors>::default());
    let mut keeper =
        Keeper { context: &context, door: &door, ports, tables, doors: doors.clone(), state: State::default() };
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = keeper.run() => {}
        () = follow(&context.cluster.ledger, &found) => {}
        () = rates::run(&context.cluster, &context.door.told, shown) => {}
        () = order(&context.cluster, acme, doors) => {}
    }
    drop(keeper);
    door.stop().await;
}

/// Follows the domains and certificates of the ledger.
async fn follow(ledger: &Ledger, found: &watch::Sender<Arc<Doors>>) {
    loop {
        let known = found.borrow().clone();
        found.send_replace(ledger.doors(known).await);
    }
}

/// Orders certificates where that is possible.
async fn order(cluster: &Cluster, acme: Option<Acme>, doors: watch::Receiver<Arc<Doors>>) {
    match acme {
        // Workers get no private keys from the ledger.
        Some(acme) if cluster.role == Role::Voter => orders::run(cluster.clone(), acme, doors).await,
        _ => std::future::pending().await,
    }
}

/// State between two looks.
#[derive(Default)]
struct State {
    routes: Routes,
    open: BTreeMap<u16, Listening>,
    /// Why ports are closed.
    closed: BTreeMap<u16, String>,
    /// The last table was made of this and the next two fields.
    doors: Arc<Doors>,
    ready: BTreeSet<(NodeId, MachineId)>,
    https: Option<u16>,
    /// All ports of machines in that table.
    places: BTreeSet<MachinePort>,
}

struct Keeper<'a> {
    context: &'a Context,
    door: &'a Door,
    ports: [u16; 2],
    tables: watch::Sender<Arc<Table>>,
    doors: watch::Receiver<Arc<Doors>>,
    state: State,
}

impl Keeper<'_> {
    async fn run(&mut self) {
        let mut made = None::<Instant>;
        // Without a table, the front door would answer that there is nothing at the client's address.
        let _late = timeout(FIRST, self.doors.changed()).await;
        let doors = self.doors.borrow_and_update().clone();
        (self.state.ready, self.state.doors) = (self.ready(&doors), doors);
        self.make_table();
        loop {
            let doors = self.doors.borrow_and_update().clone();
            self.open_ports();
            let (ready, https) = (self.ready(&doors), self.https());
            let is_old = made.is_none_or(|made| made.elapsed() > RENEW);
            let is_same = Arc::ptr_eq(&doors, &self.state.doors) && ready == self.state.ready;
            if is_old || !is_same || https != self.state.https {
                made = Some(Instant::now());
                (self.state.doors, self.state.ready, self.state.https) = (doors, ready, https);
                self.make_table();
            }
            // A request to a machine that goes may have left its connection idle since the last look. The machine stays as
            // long as it has any.
            self.door.tidy(|place| self.state.places.contains(place));
            tokio::select! {
                biased;
                Ok(()) = self.doors.changed() => {}
                () = sleep(LOOK) => {}
            }
        }
    }

    /// The machines that are ready, of those that domains lead to.
    fn ready(&self, doors: &Doors) -> BTreeSet<(NodeId, MachineId)> {
        let cluster = &self.context.cluster;
        let (active, supplements) = (cluster.membership.active(), cluster.gossip.supplements());
        let placed = doors.leads.iter().filter_map(|lead| Some((lead.node?, lead.machine)));
        let is_up = |node: NodeId| node == cluster.me || active.contains_key(&node);
        placed.filter(|(node, machine)| is_up(*node) && !supplements.is_unready(*node, *machine)).collect()
    }

    /// The port of HTTPS, if it is open.
    fn https(&self) -> Option<u16> {
        self.state.open.contains_key(&self.ports[1]).then_some(self.ports[1])
    }

    fn make_table(&mut self) {
        let State { routes, doors, ready, https, places, .. } = &mut self.state;
        let is_ready = |node, machine| ready.contains(&(node, machine));
        let now = (self.context.cluster.now_ms(), *https);
        let table = routes.table(doors, &self.context.door.measures, now, is_ready);
        *places = table.places().collect();
        self.tables.send_replace(Arc::new(table));
    }

    /// Opens the ports of the front door, and closes those that a machine publishes.
    fn open_ports(&mut self) {
        let published = self.context.cluster.ledger.published();
        let mut closed = BTreeMap::new();
        for (port, scheme) in self.ports.into_iter().zip([Scheme::Http, Scheme::Https]) {
            if published.iter().any(|one| (one.kind.on_hosts(), one.port.host_port) == (PortKind::Tcp, port)) {
                self.state.open.remove(&port);
                closed.insert(port, format!("port {port} is published by a machine"));
                continue;
            }
            if self.state.open.contains_key(&port) {
                continue;
            }
            match self.door.listen(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), scheme) {
                Ok(listening) => {
                    tracing::info!(port, "the front door is open");
                    self.state.open.insert(port, listening);
                }
                Err(error) => drop(closed.insert(port, with_causes(&error))),
            }
        }
        self.tell(closed);
    }

    /// Reports once why a port is closed.
    fn tell(&mut self, closed: BTreeMap<u16, String>) {
        for (_, why) in closed.iter().filter(|(port, why)| self.state.closed.get(*port) != Some(*why)) {
            let name = self.context.cluster.name.to_string();
            let message = format!("{name} is no front door there: {why}");
            tracing::warn!("{message}");
            self.context.cluster.events.record(Happening {
                kind: "front-door-closed",
                subject: name,
                message,
                data: vec![],
            });
        }
        self.state.closed = closed;
    }
}
