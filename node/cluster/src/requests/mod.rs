//! Implements the admin API's [`Backend`] on top of the ledger, membership, gossip and runtime.
//!
//! Reads use the local ledger replica (linearizable on request). Machine status is fetched from the owners in parallel,
//! with a timeout. Writes go to the leader and return once committed.

mod access;
pub mod audit;
pub mod backup;
mod backups;
mod ca;
pub mod chunks;
mod cluster;
mod default_network;
mod deletion_wait;
pub mod denials;
mod deploy_context;
mod deployments;
mod disks;
pub mod domains;
mod events;
pub mod executor;
mod group_snapshots;
mod guest_image;
pub mod history;
mod images;
mod ingress;
pub mod local_token;
mod logins;
mod logs;
mod machines;
mod networks;
mod node_admin;
mod operations;
mod orphans;
mod policies;
mod protections;
mod reach;
mod recovery;
mod repair;
mod retained;
mod retention;
mod secrets;
pub mod service_api;
mod services;
mod settings;
pub mod sinks;
mod snapshot_restore;
mod status;
mod streams;
mod tenant_policy;
mod upgrade_hint;
pub mod usage;
mod views;
mod volumes;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::NodeId;
use fabric::model::{AccessRole, Name, Role};
use fabric::shares::RateLimiter;
use futures_util::stream::BoxStream;
use raft_store::command::{
    Actor, Command, DeployAction, DeployCommand, DeploymentKey, Envelope, FencingToken, Outcome,
};
use raft_store::ledger::{Applied, LedgerError};
use raft_store::state::{EntryContext, State};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::Recovery;
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use smartnode_machines::context::Context;
use smartnode_machines::hosting::Hosting;
use smartnode_machines::operations::{BeginOutcome, IdempotentRequest, Progress};
use smartnode_machines::usage::UsageMeter;
use smartnode_member::cluster::Cluster;
use smartnode_outward::SinkTransport;
use smartnode_traffic::context as traffic;
use tokio::sync::watch;

/// A read on a node outside Raft refreshes its cached ledger if that is older than this.
const CACHE_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout for refreshing the cached ledger.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// A tenant may burst this period's worth of writes. Further writes wait for at most this long.
const WRITE_BURST: Duration = Duration::from_secs(20);

/// The node behind the admin API. Cheap to clone.
#[derive(Clone)]
pub struct NodeBackend {
    cluster: Cluster,
    hosting: Hosting,
    context: Arc<Context>,
    traffic: Arc<traffic::Context>,
    changes: watch::Receiver<u64>,
    token: Arc<crate::local_token::CachedToken>,
    /// The deployment that all writes belong to, and this node's fencing token for it.
    fence: Option<(DeploymentKey, FencingToken)>,
    /// The rate of writes by tenant.
    writes: Arc<RateLimiter<Name>>,
    /// The rate of requests with service tokens, by tenant.
    service_requests: Arc<RateLimiter<Name>>,
    uploaded: Arc<chunks::UploadUsage>,
    sink_transport: Arc<dyn SinkTransport>,
    /// Separate from the ingress's client, so that domain logins cannot starve admin logins.
    oidc: Arc<smartnode_outward::oidc::Oidc>,
    usage: Arc<Mutex<UsageMeter>>,
    denials: Arc<Mutex<denials::DenialLog>>,
}

fabric::declare_send_sync!(NodeBackend);

impl NodeBackend {
    /// `changes` must increase whenever something happens that a client could be waiting for.
    pub fn new(
        context: Arc<Context>,
        traffic: Arc<traffic::Context>,
        changes: watch::Receiver<u64>,
        sink_transport: Arc<dyn SinkTransport>,
    ) -> Self {
        let (cluster, hosting) = (context.cluster.clone(), context.hosting.clone());
        let (writes, token, uploaded) =
            (Arc::new(RateLimiter::new(WRITE_BURST, WRITE_BURST)), Arc::default(), Arc::default());
        NodeBackend {
            denials: Arc::new(denials::load(&*context.seams.disk)),
            cluster,
            hosting,
            context,
            traffic,
            changes,
            token,
            fence: None,
            writes,
            service_requests: Arc::new(RateLimiter::new(
                smartnode_api::limits::API_BURST,
                smartnode_api::limits::API_BURST,
            )),
            uploaded,
            sink_transport,
            oidc: Arc::default(),
            usage: Arc::default(),
        }
    }

    fn actor(&self, caller: &Caller) -> Result<Actor> {
        if caller.role == AccessRole::Auditor {
            return Err(Failure::denied("an auditor changes nothing"));
        }
        let tenant = match &caller.rights {
            Rights::Operator => None,
            Rights::Tenant(tenant) => Some(tenant.clone()),
            Rights::Node(node) if *node == self.cluster.me => None,
            Rights::Node(_) => return Err(Failure::denied("these rights are another node's")),
        };
        let subject =
            caller.from.map_or_else(|| caller.subject.clone(), |from| format!("{} from {from}", caller.subject));
        Ok(Actor { node: self.cluster.me, subject, tenant })
    }

    /// One ledger write for a client.
    async fn write(&self, write: &Write, command: Command) -> Result<Outcome> {
        Ok(self.write_at(write, command).await?.outcome)
    }

    /// Like [`Self::write`], but also returns the log index.
    async fn write_at(&self, write: &Write, command: Command) -> Result<Applied> {
        let actor = self.actor(&write.caller)?;
        if write.dry_run {
            return self.dry_run_command(actor, command);
        }
        self.throttle_write(&write.caller).await?;
        let blocker = self.wait_for_deletions(&actor, write.idempotency, &command).await;
        let (at_ms, original) = (self.cluster.now_ms(), command.clone());
        let envelope = Envelope { actor: actor.clone(), idempotency: None, at_ms, command: original };
        let command = match self.fence.clone() {
            Some((key, token)) => {
                let step = DeployAction::Step { token, frame: fabric::extension::encode(&envelope) };
                Command::Deploy(Box::new(DeployCommand { key, action: step }))
            }
            None => command,
        };
        let applied = match self.cluster.ledger.write(actor, write.idempotency, command).await {
            Err(LedgerError::Refused(refusal)) => {
                let refusal = deletion_wait::with_blocker_hint(refusal, blocker);
                let copy = |state: &State| upgrade_hint::can_help(state, &refusal).then(|| state.clone());
                return Err(match self.cluster.ledger.read(copy) {
                    Some(state) => upgrade_hint::with_upgrade(refusal, state, envelope).into(),
                    None => refusal.into(),
                });
            }
            applied => applied?,
        };
        self.cluster.catch_up(applied.index).await;
        Ok(applied)
    }

    /// The ledger's stored outcome for a replayed request. Only requests that do more than one write need this.
    fn replayed_outcome(&self, write: &Write, command: &Command) -> Result<Option<Outcome>> {
        let Some(key) = write.idempotency.filter(|_| !write.dry_run) else { return Ok(None) };
        let (actor, command) = (self.actor(&write.caller)?, command.clone());
        let envelope = Envelope { actor, idempotency: Some(key), at_ms: 0, command };
        Ok(self.cluster.ledger.read(|state| state.cached_response(&envelope)).transpose()?)
    }

    /// The outcome of a command, found by applying it to a copy of the state.
    fn dry_run_command(&self, actor: Actor, command: Command) -> Result<Applied> {
        let mut copy: State = self.cluster.ledger.read(State::clone);
        let entry = EntryContext { index: copy.settings.index + 1, term: 0, at_ms: self.cluster.ledger.stamp_ms() };
        let envelope = Envelope { actor, idempotency: None, at_ms: entry.at_ms, command };
        match copy.apply(entry, &envelope) {
            Ok(outcome) => Ok(Applied { index: entry.index, outcome }),
            Err(refusal) => Err(upgrade_hint::with_upgrade(refusal, copy, envelope).into()),
        }
    }

    /// Starts background work as an operation that the client can follow. A replayed request gets the original
    /// operation. A dry run skips the work.
    fn spawn_operation<Work: Future<Output = ()> + Send + 'static>(
        &self,
        (write, request): (&Write, Option<IdempotentRequest>),
        (kind, tenant, subject): (&str, Option<&Name>, &str),
        work: impl FnOnce(Progress) -> Work,
    ) -> Result<OperationView> {
        self.check_operations(&write.caller)?;
        let request = request.filter(|_| !write.dry_run);
        let progress = match self.context.operations.begin_once(request, kind, tenant.cloned(), subject)? {
            BeginOutcome::New(progress) => progress,
            BeginOutcome::Existing(view) => return Ok(*view),
        };
        let view = progress.view();
        if write.dry_run {
            progress.done();
        } else {
            tokio::spawn(work(progress));
        }
        Ok(view)
    }

    /// For a linearizable read, waits until the local replica has all previously acknowledged writes. Otherwise a node
    /// that is outside Raft or not reached by the leader refreshes a stale cache. If that fails, the response uses the
    /// stale data and reports its age.
    async fn prepare_read(&self, read: &Read) -> Result<()> {
        if read.linearizable {
            self.cluster.ledger.linearizable().await?;
        } else {
            let _ = tokio::time::timeout(REFRESH_TIMEOUT, self.cluster.ledger.refresh(CACHE_AGE_MAX)).await;
        }
        Ok(())
    }

    /// Refuses unknown tenants, since an empty list would hide that a tenant does not exist. A worker knows no tenants.
    fn check_tenant(&self, tenant: &Name) -> Result<()> {
        let exists = self.cluster.ledger.read(|state| state.tenants.contains_key(tenant));
        if exists || self.cluster.role == Role::Worker {
            return Ok(());
        }
        Err(Failure::not_found("tenant", tenant))
    }

    fn staleness_ms(&self) -> u64 {
        staleness_ms(&self.cluster)
    }

    fn read_age(&self) -> ReadAge {
        ReadAge { staleness_ms: self.staleness_ms(), read_at: tokio::time::Instant::now() }
    }

    fn one<T>(&self, item: T) -> One<T> {
        One { item, staleness_ms: self.staleness_ms(), unreachable: Vec::new() }
    }

    /// Returns the requested page of a list sorted by key.
    fn page<T>(&self, query: &Query, all: impl Iterator<Item = (String, T)>) -> Page<T> {
        let limit = query.limit.max(1);
        let mut items: Vec<T> =
            all.filter(|(key, _)| query.is_after_cursor(key)).take(limit + 1).map(|(_, item)| item).collect();
        let more = items.len() > limit;
        items.truncate(limit);
        let partial = self.cluster.role == Role::Worker;
        Page { items, more, staleness_ms: self.staleness_ms(), unreachable: Vec::new(), partial }
    }
}

/// The greatest possible age of this node's ledger state. If it has not been current since the daemon started, it may be as old
/// as its last entry.
fn staleness_ms(cluster: &Cluster) -> u64 {
    let since_last_entry = || {
        let last_ms = cluster.ledger.read(|state| state.settings.at_ms);
        let age_ms = if last_ms == 0 { 0 } else { cluster.ledger.stamp_ms().saturating_sub(last_ms) };
        age_ms.max(cluster.started.elapsed().as_millis() as u64)
    };
    cluster.ledger.state_age().map_or_else(since_last_entry, |age| age.as_millis() as u64)
}

/// The age of records that a request read before it waited for other nodes. The ledger may have caught up since.
struct ReadAge {
    staleness_ms: u64,
    read_at: tokio::time::Instant,
}

impl ReadAge {
    fn ms(&self) -> u64 {
        self.staleness_ms + self.read_at.elapsed().as_millis() as u64
    }
}

/// The error for an outcome that cannot belong to the command, which is a defect.
fn unexpected(outcome: &Outcome) -> Failure {
    Failure::internal(format!("the ledger answered with {outcome:?}"))
}

#[async_trait]
impl Backend for NodeBackend {
    fn root(&self) -> Caller {
        let rights = match self.cluster.role {
            Role::Voter => Rights::Operator,
            Role::Worker | Role::Witness => Rights::Node(self.cluster.me),
        };
        Caller::new(format!("root@{}", self.cluster.name), rights)
    }

    async fn authenticate(&self, token: &str, from: Option<IpAddr>) -> Result<Caller> {
        let local = crate::local_token::authenticate(&*self.context.seams.disk, &self.token, self, token);
        match local {
            Some(caller) => Ok(caller),
            None => self.authenticate_api_token(token, from).await,
        }
    }

    async fn is_valid(&self, caller: &Caller) -> bool {
        self.revalidate_caller(caller).await
    }

    fn service_of(&self, tenant: &Name, machine: &Name) -> Option<Name> {
        self.cluster.ledger.read(|state| {
            let machine = state.machine_by_name(tenant, machine)?;
            Some(state.service_of(machine.id)?.name.clone())
        })
    }

    fn hidden_from(&self, tenant: &Name) -> HiddenNames {
        self.cluster.ledger.read(|state| access::hidden_from(state, tenant))
    }

    fn tenant_created_ms(&self, tenant: &Name) -> u64 {
        self.cluster.ledger.read(|state| state.tenants.get(tenant).map_or(0, |tenant| tenant.created_ms))
    }

    fn is_below(&self, tenant: &Name, root: &Name) -> bool {
        self.cluster.ledger.read(|state| state.is_within(tenant, root))
    }

    fn node_name(&self, node: NodeId) -> Option<Name> {
        self.cluster.ledger.read(|state| state.nodes.get(&node).map(|record| record.name.clone()))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.clone()
    }

    async fn ready(&self) -> Result<()> {
        status::ready(&self.cluster)
    }

    async fn status(&self, read: &Read) -> Result<StatusView> {
        self.prepare_read(read).await?;
        let alerts = status::alerts(&self.cluster, &self.hosting, &read.caller.rights).await;
        Ok(StatusView { alerts, ..status::view(&self.cluster, &*self.hosting.runtime) })
    }

    async fn metrics(&self) -> Result<String> {
        Ok(status::metrics(&self.cluster, &self.hosting, &self.traffic.ingress.metrics).await)
    }

    async fn recover(&self, write: &Write, dead: &[String]) -> Result<Recovery> {
        let actor = self.actor(&write.caller)?;
        crate::recovery::recover(&self.cluster, actor, dead, write.dry_run).await
    }

    async fn backup(&self, images: bool) -> Result<BoxStream<'static, Vec<u8>>> {
        backup::create((&self.cluster, &self.hosting), &self.traffic.kv, images).await
    }

    async fn kv_request(&self, tenant: &Name, name: &Name, request: KvRequestV1) -> Result<KvResponseV1> {
        Ok(smartnode_traffic::kv::request(&self.traffic, tenant, name, request).await?)
    }
}
