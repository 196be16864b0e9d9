//! An in-memory fake node with one tenant, a few machines, and hooks for tests.
#![allow(missing_docs, reason = "test support")]

pub mod access;
mod cluster;
mod history;
pub mod images;
mod operations;
mod retained;
mod secrets;
mod services;
mod settings;
mod sites;
mod tenant_policy;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use fabric::model::FirewallRule;
use fabric::model::*;
use fabric::{ClusterId, Code, Digest, IdempotencyKey, MachineId, NodeId, OperationId, Refusal, TokenId};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use smartnode_kv::request::{KvRequestV1, KvResponseV1, PageV1};
use smartnode_kv::{Account, Reservation};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use crate::backend::*;
use crate::client::{Address, Client};
use crate::failure::Failure;
use crate::frames::ExecFrame;
use crate::hooks::ApiHooks;
use crate::port::{AdminPort, PortConfig};
use crate::route::Route;
use crate::types::{
    Certificate, CopyFiles, DeniedRequest, Disk, Domain, DomainMachine, Exec, KvDurability, KvSettings, LeaveCluster,
    LogLine, MachineChange, MachineMove, Member, MoveMachine, NetworkNode, NetworkPath, PutCertificate, Recovery,
    Secret, Volume, VolumeBackups, VolumeChange,
};

pub const OPERATOR_TOKEN: &str = "operator-token";
pub const TENANT_TOKEN: &str = "acme-token";
/// The oldest cursor that the event stream can resume from.
pub const OLDEST_CURSOR: u64 = 5;

#[derive(Default)]
pub struct State {
    pub machines: BTreeMap<Name, MachineRecord>,
    pub statuses: BTreeMap<Name, MachineStatus>,
    pub networks: BTreeMap<Name, NetworkRecord>,
    pub images: BTreeMap<Name, ImageRecord>,
    pub services: BTreeMap<Name, ServiceRecord>,
    pub certificates: BTreeMap<String, Certificate>,
    pub secrets: BTreeMap<Name, (Secret, Vec<u8>)>,
    pub created_by_key: BTreeMap<IdempotencyKey, Name>,
    pub revision: u64,
    pub fault_tolerance: u32,
    pub operation: Option<OperationView>,
    pub access: access::Access,
    pub stopped: bool,
    pub is_worker: bool,
    pub is_cut_off: bool,
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
    /// An injected failure, returned by the next call that checks for one.
    pub failure: Option<Failure>,
}

impl State {
    fn take_failure(&mut self) -> Result<()> {
        self.failure.take().map_or(Ok(()), Err)
    }
}

pub struct Fake {
    pub state: Mutex<State>,
    changes: watch::Sender<u64>,
}

impl Default for Fake {
    fn default() -> Self {
        Fake { state: Mutex::default(), changes: watch::Sender::new(0) }
    }
}

pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn node_record(node: &str) -> NodeRecord {
    NodeRecord {
        capacity: Capacity { cpu_millis: 2000, memory_bytes: 4 << 30, disk_bytes: 0 },
        address: "127.0.0.1:7420".into(),
        admitted_ms: 1,
        revision: 3,
        ..NodeRecord::new((NodeId([node.as_bytes()[1]; 32]), [0; 32]), name(node), Role::Voter)
    }
}

impl Fake {
    pub fn hooks(self: &Arc<Self>) -> Arc<ApiHooks> {
        Arc::new(ApiHooks {
            access: self.clone(),
            auth: self.clone(),
            cluster: self.clone(),
            denial: self.clone(),
            disk: self.clone(),
            event: self.clone(),
            history: self.clone(),
            image: self.clone(),
            ingress: self.clone(),
            kv: self.clone(),
            machine: self.clone(),
            migration: self.clone(),
            network: self.clone(),
            operation: self.clone(),
            recovery: self.clone(),
            retained: self.clone(),
            secret: self.clone(),
            site: self.clone(),
            service: self.clone(),
            setting: self.clone(),
            status: self.clone(),
            stream: self.clone(),
            tenant: self.clone(),
            tenant_policy: self.clone(),
            volume: self.clone(),
            routes: Vec::new(),
            budgets: netvirt::budget::Budgets::for_api(),
            changes: self.changes.subscribe(),
        })
    }

    /// Changes the state and wakes waiting requests.
    pub fn update_state(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock().unwrap());
        self.changes.send_modify(|version| *version += 1);
    }

    pub fn add_machine(&self, machine: &str) {
        let new = NewMachine { name: name(machine), spec: MachineSpec::new(name("http")), desired: Desired::Running };
        self.update_state(|state| drop(Self::insert_machine(state, &name("acme"), new)));
    }

    /// Fails the next write or read of a machine.
    pub fn fail_next(&self, failure: Failure) {
        self.update_state(|state| state.failure = Some(failure));
    }

    /// Sets the status that the machine's owner reports.
    pub fn set_status(&self, machine: &str, observed: MachineState, exit_code: Option<i32>) {
        self.update_state(|state| {
            let record = state.machines.get_mut(&name(machine)).unwrap();
            record.exit_code = exit_code.filter(|_| observed == MachineState::Exited);
            let status = MachineStatus {
                pid: Some(7),
                started_ms: Some(2),
                exit_code,
                memory_floor: "guaranteed".into(),
                ..MachineStatus::new(record.id, 1, observed)
            };
            state.statuses.insert(name(machine), status);
        });
    }

    fn insert_machine(state: &mut State, tenant: &Name, new: NewMachine) -> MachineRecord {
        state.revision += 1;
        let placement = Placement {
            node: NodeId([b'1'; 32]),
            epoch: 1,
            since_ms: 1,
            confirmed: false,
            needs_new_disk: false,
            previous: None,
            active_move: None,
        };
        let key = (MachineId([state.revision as u8; 16]), tenant.clone(), new.name.clone());
        let record = MachineRecord {
            desired: new.desired,
            epoch: 1,
            placement: Some(placement),
            revision: state.revision,
            ..MachineRecord::new(key, new.spec, Digest::of(b"image"), 1)
        };
        state.machines.insert(new.name, record.clone());
        record
    }

    fn view(state: &State, record: &MachineRecord) -> MachineView {
        MachineView {
            record: record.clone(),
            node: Some(name("n1")),
            pinned_node: record.spec.pinned.map(|_| name("n1")),
            moving_to: None,
            image_reference: None,
            status: state.statuses.get(&record.name).cloned(),
            is_over_budget: false,
            lacks_requirement: record.wait_reason.as_deref().is_some_and(fabric::MissingRequirement::is_stored_in),
            awaits_verification: false,
        }
    }

    fn find_machine<'a>(state: &'a mut State, machine: &Name) -> Result<&'a mut MachineRecord> {
        state.machines.get_mut(machine).ok_or_else(|| Failure::not_found("machine", machine))
    }

    /// The common path of all writes to a machine.
    fn write_machine(
        &self,
        write: &Write,
        machine: &Name,
        change: impl FnOnce(&mut MachineRecord),
    ) -> Result<MachineView> {
        let mut state = self.state.lock().unwrap();
        state.writes.push(write.clone());
        state.take_failure()?;
        let revision = state.revision + 1;
        let record = Self::find_machine(&mut state, machine)?;
        check_revision(write, "machine", machine, record.revision)?;
        let mut changed = record.clone();
        if !write.dry_run {
            change(&mut changed);
            changed.revision = revision;
            *record = changed.clone();
            state.revision = revision;
        }
        Ok(Self::view(&state, &changed))
    }

    fn operation_view(kind: &str, subject: &str) -> OperationView {
        OperationView {
            notes: Vec::new(),
            version: None,
            id: OperationId([9; 16]),
            kind: kind.into(),
            tenant: Some(name("acme")),
            subject: subject.into(),
            state: OperationState::Running,
            phase: "sync".into(),
            progress_permille: 500,
            progress: None,
            predicted_outage_ms: Some(300),
            outage_ms: None,
            moves: vec![],
            volumes: vec![],
            created_ms: 1,
            updated_ms: 2,
            error: None,
        }
    }
}

fn paginate<T>(items: impl Iterator<Item = (String, T)>, query: &Query) -> Page<T> {
    let mut rest = items.filter(|(key, _)| query.is_after_cursor(key)).map(|(_, item)| item);
    let items: Vec<T> = rest.by_ref().take(query.limit).collect();
    Page { items, has_more: rest.next().is_some(), staleness_ms: 4, unreachable: vec![name("n3")], partial: false }
}

fn check_revision(write: &Write, kind: &str, name: &Name, revision: u64) -> Result<()> {
    if write.if_revision.is_some_and(|expected| expected != revision) {
        return Err(Refusal::new(Code::Revision, format!("{kind} {name} is at revision {revision}")).into());
    }
    Ok(())
}

fn single_item<T>(item: T) -> One<T> {
    One { item, staleness_ms: 4, unreachable: vec![] }
}

fn network_view(record: NetworkRecord) -> NetworkView {
    NetworkView { record, members: vec![], nodes: vec![], connectivity: Default::default() }
}

fn sample_volume(tenant: &Name, volume: &Name) -> Volume {
    Volume {
        tenant: tenant.to_string(),
        name: volume.to_string(),
        id: "0a".repeat(16),
        size_bytes: VOLUME_BYTES_DEFAULT,
        ready: true,
        every_ms: VOLUME_SYNC_INTERVAL_MS,
        created_ms: 1,
        revision: 1,
        ..Volume::default()
    }
}

fn sample_event(at: u64) -> EventView {
    EventView {
        alert: None,
        cursor: at.to_string(),
        at_ms: at,
        stamp_ms: at,
        kind: "machine-created".into(),
        tenant: if at.is_multiple_of(2) { Some(name("acme")) } else { None },
        subject: format!("m{at}"),
        actor: None,
        message: "made\nhere".into(),
    }
}

#[async_trait]
impl NetworkBackend for Fake {
    async fn create_network(&self, write: &Write, tenant: &Name, new: NewNetwork) -> Result<NetworkView> {
        let NewNetwork { name, subnets, mtu, firewall, .. } = new;
        let assigned = vec![0; subnets.len()];
        let record = NetworkRecord {
            vni: Vni::new(7).unwrap(),
            tenant: tenant.clone(),
            name: name.clone(),
            subnets,
            mtu,
            firewall,
            last_assigned: assigned,
            created_ms: 1,
            revision: 3,
        };
        if !write.dry_run {
            self.state.lock().unwrap().networks.insert(name, record.clone());
        }
        Ok(network_view(record))
    }
    async fn list_networks(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<NetworkView>> {
        let networks = self.state.lock().unwrap().networks.clone();
        Ok(paginate(networks.into_iter().map(|(name, record)| (name.to_string(), network_view(record))), query))
    }
    async fn network(&self, _: &Read, _: &Name, network: &Name) -> Result<One<NetworkView>> {
        let record = self.state.lock().unwrap().networks.get(network).cloned();
        let record = record.ok_or_else(|| Failure::not_found("network", network))?;
        let mac = Mac::for_interface(MachineId([1; 16]), record.vni).to_string();
        let member = Member { machine: "web".into(), mac, addresses: vec!["10.0.0.2".into()], node: Some("n1".into()) };
        let path = NetworkPath { to: "n2".into(), kind: "direct".into(), rtt_us: Some(1_000), ..Default::default() };
        let drops = [("flood".into(), 3)].into();
        let node = NetworkNode { node: "n1".into(), drops, paths: vec![path], egress_problem: None };
        Ok(single_item(NetworkView { members: vec![member], nodes: vec![node], ..network_view(record) }))
    }
    async fn set_network_firewall(
        &self,
        _: &Write,
        _: &Name,
        network: &Name,
        rules: Vec<FirewallRule>,
    ) -> Result<NetworkView> {
        let mut state = self.state.lock().unwrap();
        let record = state.networks.get_mut(network).ok_or_else(|| Failure::not_found("network", network))?;
        record.firewall = rules;
        Ok(network_view(record.clone()))
    }
}

#[async_trait]
impl MachineBackend for Fake {
    async fn create_machine(&self, write: &Write, tenant: &Name, new: NewMachine) -> Result<MachineView> {
        let mut state = self.state.lock().unwrap();
        state.writes.push(write.clone());
        state.take_failure()?;
        let existing = write.idempotency.and_then(|key| state.created_by_key.get(&key).cloned());
        if let Some(existing) = existing {
            let record = state.machines[&existing].clone();
            return Ok(Self::view(&state, &record));
        }
        if state.machines.contains_key(&new.name) {
            return Err(Refusal::new(Code::Exists, format!("machine {} already exists", new.name)).into());
        }
        if let Some(key) = write.idempotency {
            state.created_by_key.insert(key, new.name.clone());
        }
        let record = Self::insert_machine(&mut state, tenant, new);
        if write.dry_run {
            state.machines.remove(&record.name);
        }
        Ok(Self::view(&state, &record))
    }
    async fn list_machines(&self, read: &Read, _: &Name, query: &Query) -> Result<Page<MachineView>> {
        let mut state = self.state.lock().unwrap();
        state.reads.push(read.clone());
        let matches = |view: &MachineView| {
            query.matches_labels(&view.record.spec.labels)
                && query.state.is_none_or(|state| view.status.as_ref().is_some_and(|status| status.state == state))
        };
        let views = state.machines.values().map(|record| (record.name.to_string(), Self::view(&state, record)));
        Ok(paginate(views.filter(|(_, view)| matches(view)), query))
    }
    async fn machine(&self, read: &Read, _: &Name, machine: &Name) -> Result<One<MachineView>> {
        let mut state = self.state.lock().unwrap();
        state.reads.push(read.clone());
        state.take_failure()?;
        let record = Self::find_machine(&mut state, machine)?.clone();
        Ok(single_item(Self::view(&state, &record)))
    }
    async fn set_desired(&self, write: &Write, _: &Name, machine: &Name, desired: Desired) -> Result<MachineView> {
        let view = self.write_machine(write, machine, |record| record.desired = desired)?;
        if desired == Desired::Deleted && !write.dry_run {
            self.state.lock().unwrap().machines.remove(machine);
        }
        Ok(view)
    }
    async fn machine_labels(&self, read: &Read, tenant: &Name, machine: &Name) -> Result<Labels> {
        Ok(MachineBackend::machine(self, read, tenant, machine).await?.item.record.spec.labels)
    }
    async fn update_labels(&self, write: &Write, _: &Name, machine: &Name, labels: Labels) -> Result<MachineView> {
        self.write_machine(write, machine, |record| record.spec.labels = labels)
    }
    async fn update_machine(
        &self,
        write: &Write,
        _: &Name,
        machine: &Name,
        change: MachineChange,
    ) -> Result<MachineView> {
        self.write_machine(write, machine, |record| record.spec = change.spec)
    }
    async fn force_stop(&self, write: &Write, tenant: &Name, machine: &Name) -> Result<MachineView> {
        self.set_desired(write, tenant, machine, Desired::Stopped).await
    }

    async fn restart(&self, write: &Write, _: &Name, machine: &Name) -> Result<MachineView> {
        self.write_machine(write, machine, |record| record.restarts += 1)
    }
}

#[async_trait]
impl DiskBackend for Fake {
    async fn list_disks(&self, _: &Read, query: &Query, _: Option<&Name>) -> Result<Page<Disk>> {
        let disk = Disk {
            id: "0a1b2c3d4e".into(),
            machine: "web".into(),
            machine_id: MachineId([1; 16]).to_string(),
            exists: true,
            tenant: Some("acme".into()),
            image: Some("http".into()),
            node: "n2".into(),
            size_bytes: Some(1 << 20),
            since_ms: 1,
            until_ms: 2,
        };
        Ok(paginate(std::iter::once((disk.sort_key(), disk)), query))
    }
    async fn restore_disk(&self, _: &Write, _: &str, _: Option<&Name>) -> Result<OperationView> {
        Ok(Self::operation_view("restore", "web"))
    }
    async fn delete_disk(&self, _: &Write, id: &str) -> Result<()> {
        if id == "0a1b2c3d4e" { Ok(()) } else { Err(Failure::not_found("disk", id)) }
    }
}

#[async_trait]
impl IngressBackend for Fake {
    async fn list_domains(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<Domain>> {
        let (path, machine, domain) = (String::new(), "web".to_owned(), "shop.example.org".to_owned());
        let machines = vec![DomainMachine { path, machine, node: Some("n1".into()), port: None, ready: true }];
        let url = format!("http://{domain}");
        let domain = Domain {
            login: false,
            unicode: None,
            routes: vec![],
            domain,
            url,
            machines,
            certificate: None,
            nodes_without_key: Default::default(),
            requests_per_second: Some(1.5),
        };
        Ok(paginate(std::iter::once((domain.domain.clone(), domain)), query))
    }
    async fn list_certificates(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<Certificate>> {
        Ok(paginate(self.state.lock().unwrap().certificates.clone().into_iter(), query))
    }
    async fn put_certificate(&self, _: &Write, _: &Name, domain: &str, _: PutCertificate) -> Result<Certificate> {
        let domain = domain.to_owned();
        let certificate = Certificate { domain, given: true, until_ms: Some(9), revision: 1, ..Default::default() };
        self.state.lock().unwrap().certificates.insert(certificate.domain.clone(), certificate.clone());
        Ok(certificate)
    }
    async fn delete_certificate(&self, _: &Write, _: &Name, domain: &str) -> Result<()> {
        let deleted = self.state.lock().unwrap().certificates.remove(domain);
        deleted.map(drop).ok_or_else(|| Failure::not_found("certificate", domain))
    }
}

#[async_trait]
impl VolumeBackend for Fake {
    async fn list_volumes(&self, _: &Read, tenant: &Name, query: &Query) -> Result<Page<Volume>> {
        Ok(paginate(std::iter::once(("data".to_owned(), sample_volume(tenant, &name("data")))), query))
    }
    async fn volume(&self, _: &Read, tenant: &Name, volume: &Name) -> Result<One<Volume>> {
        Ok(single_item(sample_volume(tenant, volume)))
    }
    async fn change_volume(&self, _: &Write, tenant: &Name, volume: &Name, _: VolumeChange) -> Result<Volume> {
        Ok(sample_volume(tenant, volume))
    }
}

#[async_trait]
impl KvBackend for Fake {
    fn kv_account(&self, _: &Name) -> Account {
        Account::standalone()
    }
    async fn kv_import(&self, _: (&Name, &Name), mut input: crate::backend::Archive, _: bool) -> Result<u64> {
        let read = tokio::io::copy(&mut input, &mut tokio::io::sink()).await;
        read.map(|_| 0).map_err(|error| Failure::internal(error.to_string()))
    }
    async fn kv_request_within(
        &self,
        _: (&Name, &Name),
        request: KvRequestV1,
        _: &Reservation,
    ) -> Result<KvResponseV1> {
        Ok(match request {
            KvRequestV1::Get { .. } => KvResponseV1::Value(None),
            KvRequestV1::List { .. } => KvResponseV1::Page(PageV1::default()),
            KvRequestV1::Put { .. } | KvRequestV1::Delete { .. } => KvResponseV1::Done,
        })
    }
    async fn kv_read(
        &self,
        (tenant, name): (&Name, &Name),
        request: KvRequestV1,
        _: &Reservation,
    ) -> Result<(KvResponseV1, u64)> {
        Ok((self.kv_request(tenant, name, request).await?, 4))
    }
    async fn kv_settings(&self, _: &Read, _: &Name, _: &Name) -> Result<KvSettings> {
        Ok(KvSettings { durability: KvDurability::Replicated })
    }
    async fn set_kv_settings(&self, _: &Write, _: &Name, _: &Name, _: KvSettings) -> Result<()> {
        Ok(())
    }
    fn unreachable_replicas(&self) -> Vec<String> {
        vec!["n3".to_owned()]
    }
}

#[async_trait]
impl StreamBackend for Fake {
    fn wall_ms(&self) -> u64 {
        1_800_000_000_000
    }

    async fn logs(
        &self,
        _: &Read,
        _: &Name,
        machine: &Name,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine>>> {
        Self::find_machine(&mut self.state.lock().unwrap(), machine)?;
        let lines = (0..10u64).map(|at| Ok(LogLine::new(at, at == 9, format!("line {at}"), false)));
        let lines: Vec<_> = lines.skip(10 - query.tail.unwrap_or(10).min(10)).collect();
        let lost = query.follow.then(|| Err(Failure::unreachable("node n1 is not responding")));
        Ok(stream::iter(lines).chain(stream::iter(lost)).boxed())
    }
    async fn exec(&self, _: &Read, _: &Name, machine: &Name, query: Exec) -> Result<Duplex> {
        Self::find_machine(&mut self.state.lock().unwrap(), machine)?;
        let (client, mut server) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            // Fake command: echoes its input in upper case, then exits with the argument count as its exit code.
            while let Ok(Some(ExecFrame::Stdin(bytes))) = ExecFrame::read(&mut server).await {
                if bytes.is_empty() {
                    break;
                }
                ExecFrame::Stdout(bytes.to_ascii_uppercase()).write(&mut server).await.unwrap();
            }
            ExecFrame::Stderr(b"bye".to_vec()).write(&mut server).await.unwrap();
            ExecFrame::Exit(query.argv.len() as i32).write(&mut server).await.unwrap();
        });
        Ok(Box::new(client))
    }
    async fn console(&self, read: &Read, tenant: &Name, machine: &Name) -> Result<Duplex> {
        self.exec(read, tenant, machine, Exec::default()).await
    }
    async fn copy(&self, read: &Read, tenant: &Name, machine: &Name, _: CopyFiles) -> Result<Duplex> {
        self.exec(read, tenant, machine, Exec::default()).await
    }
    async fn connect(&self, _: &Read, _: &Name, machine: &Name, port: u16) -> Result<Duplex> {
        Self::find_machine(&mut self.state.lock().unwrap(), machine)?;
        let (client, mut server) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let mut all = String::new();
            server.read_to_string(&mut all).await.unwrap();
            server.write_all(format!("{port}:{all}").as_bytes()).await.unwrap();
        });
        Ok(Box::new(client))
    }
}

#[async_trait]
impl EventBackend for Fake {
    async fn events(&self, since: Option<String>, _: usize, _: bool) -> Result<BoxStream<'static, Result<EventView>>> {
        let since = since.map_or(OLDEST_CURSOR, |cursor| cursor.parse().unwrap_or(0));
        if since < OLDEST_CURSOR {
            return Err(
                Failure::new(Code::ExpiredCursor, "events before 5 have expired").hint("retry without a cursor")
            );
        }
        Ok(stream::iter((since + 1..=10).map(|at| Ok(sample_event(at)))).boxed())
    }
}

impl DenialBackend for Fake {
    fn record_denial(&self, _: DeniedRequest) {}
}

/// A fake node behind a running admin port.
pub struct TestServer {
    pub fake: Arc<Fake>,
    pub port: AdminPort,
    pub directory: TempDir,
}

impl TestServer {
    pub async fn new() -> TestServer {
        Self::with_routes(Vec::new()).await
    }

    /// Also serves the routes of other packages.
    pub async fn with_routes(routes: Vec<Route>) -> TestServer {
        let directory = tempfile::tempdir().unwrap();
        let fake = Arc::new(Fake::default());
        let config = PortConfig {
            socket: Some(directory.path().join("admin.sock")),
            listen: Some("127.0.0.1:0".parse().unwrap()),
            allowed_hosts: vec!["n1.example".into()],
            page_handler: Some(|path, _| (path == "/page").then(|| axum::response::Response::new("a page".into()))),
            ..PortConfig::default()
        };
        let hooks = ApiHooks { routes, ..Arc::unwrap_or_clone(fake.hooks()) };
        let port = AdminPort::start(config, Arc::new(hooks)).await.unwrap();
        TestServer { fake, port, directory }
    }

    /// An operator client on the Unix socket. If the tests do not run as root, it sends the operator token.
    pub fn root_client(&self) -> Client {
        let token = (!nix::unistd::geteuid().is_root()).then(|| OPERATOR_TOKEN.to_owned());
        Client::new(Address::Unix(self.socket()), token)
    }

    pub fn socket(&self) -> std::path::PathBuf {
        self.directory.path().join("admin.sock")
    }

    pub fn tcp_client(&self, token: Option<&str>) -> Client {
        let address = self.port.tcp_address().unwrap();
        Client::new(Address::Tcp(address.to_string()), token.map(str::to_owned))
    }

    /// Sends raw bytes and reads until the server closes the connection.
    pub async fn send_raw(&self, request: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(self.port.tcp_address().unwrap()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Like `send_raw`, for a request that the server does not read fully. The server may then reset the connection
    /// after responding.
    pub async fn send_raw_allowing_reset(&self, request: &str) -> String {
        let stream = tokio::net::TcpStream::connect(self.port.tcp_address().unwrap()).await.unwrap();
        let (mut reader, mut writer) = stream.into_split();
        let request = request.to_owned();
        let write_task = tokio::spawn(async move { writer.write_all(request.as_bytes()).await });
        let mut response = vec![0; 64];
        let count = reader.read(&mut response).await.unwrap_or(0);
        write_task.abort();
        String::from_utf8_lossy(&response[..count]).into_owned()
    }
}
