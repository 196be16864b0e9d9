//! Runs a script's requests in place of the random operators. The order of events then depends on the script and not
//! on the seed, so a scenario keeps reaching its situation when the code changes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord, Name, Quota, Role, VolumeRecord};
use fabric::{Code, NodeId, Refusal};
use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_store::command::{Actor, Command, VolumeCommand};
use raft_store::ledger::{Ledger, LedgerError};
use raft_store::state::{State, may_have_run};
use smartnode_api_types::backend::OperationState;
use smartnode_api_types::types::DrainNode;
use smartnode_daemon::Node;
use tokio::time::sleep;

use super::{commands, settings};
use crate::actor::{Boot, HostId};
use crate::disk::WriteLoss;
use crate::faults::Action;
use crate::scenario::{DatabaseRequest, HostRequest, Layout, Request};
use crate::software::handles::root_write;
use crate::software::roster::Roster;
use crate::volumes::{Deferral, VolumeStore};

/// Shorter than the start of a machine, so that a host can be cut off during one.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const BATCH_WRITES: u32 = 8;

#[derive(Debug, Default)]
struct Requests {
    pending: VecDeque<Request>,
    /// Tenants whose creation was rejected. None of them may ever exist.
    rejected: Vec<Name>,
    cut_on_start: Option<NodeId>,
    crash_on_switch: Vec<Action>,
    faults: Vec<Action>,
}

/// Clones share the requests.
#[derive(Debug, Clone)]
pub struct ScriptedOperator {
    layout: Layout,
    roster: Roster,
    volume_store: VolumeStore,
    requests: Arc<Mutex<Requests>>,
}

fn no_effect() -> Refusal {
    Refusal::new(Code::Conflict, "the step has no effect in the current state")
}

/// The database's machine, if this node owns it and is starting or running it.
fn local_machine(boot: &Boot, ledger: &Ledger) -> Option<MachineRecord> {
    let is_local = |it: &&MachineRecord| it.placement.is_some_and(|at| at.node == ledger.node());
    let record = ledger.read(|state| commands::machines(state).find(is_local).cloned());
    record.filter(|record| boot.machines.spec(record.id).is_some())
}

impl ScriptedOperator {
    pub fn new(layout: Layout, roster: Roster, volume_store: VolumeStore) -> Self {
        ScriptedOperator { layout, roster, volume_store, requests: Arc::default() }
    }

    pub fn enqueue(&self, request: Request) {
        self.requests.lock().pending.push_back(request);
    }

    pub fn take_faults(&self) -> Vec<Action> {
        std::mem::take(&mut self.requests.lock().faults)
    }

    fn cut_if_starting(&self, boot: &Boot, ledger: &Ledger) {
        let is_starting = |it: MachineRecord| may_have_run(&it) && it.placement.is_some_and(|at| !at.confirmed);
        let is_due = |node: &mut NodeId| *node == ledger.node() && local_machine(boot, ledger).is_some_and(is_starting);
        let mut requests = self.requests.lock();
        if requests.cut_on_start.take_if(is_due).is_some() {
            let others = (1..=boot.host_count).map(HostId).filter(|other| *other != boot.host);
            requests.faults.push(Action::Cut(others.flat_map(|it| [(it, boot.host), (boot.host, it)]).collect()));
            self.roster.record_coverage("cut-on-start");
        }
    }

    /// Triggers the pending power cuts on the first node that applies a volume's switch to another primary.
    pub async fn watch_switches(&self, ledger: &Ledger) {
        let is_unsettled = |volume: &&VolumeRecord| volume.primary.is_some_and(|primary| !primary.settled);
        let mut changes = ledger.changed();
        while changes.changed().await.is_ok() {
            let Requests { crash_on_switch, faults, .. } = &mut *self.requests.lock();
            if !crash_on_switch.is_empty() && ledger.read(|state| commands::volumes(state).iter().any(is_unsettled)) {
                faults.append(crash_on_switch);
            }
        }
    }

    /// Runs on one node until the script has no more requests.
    pub async fn run(&self, boot: &Boot, node: &Node) {
        let ledger = node.cluster().ledger();
        let is_local = |request: &mut Request| match *request {
            Request::Host(HostRequest::Write | HostRequest::LateReport, host) => host == boot.host,
            Request::Host(HostRequest::MoveTo, _) => local_machine(boot, ledger).is_some(),
            _ => ledger.status().leader == Some(ledger.node()),
        };
        while boot.recorder.world_us() < boot.calm_us || !self.requests.lock().pending.is_empty() {
            sleep(POLL_INTERVAL).await;
            self.cut_if_starting(boot, ledger);
            let Some(request) = self.requests.lock().pending.pop_front_if(is_local) else { continue };
            let result = match request {
                Request::Database(request) => self.change_database(node, request).await,
                Request::Host(HostRequest::CrashOnSwitch { down_us }, host) => {
                    self.requests.lock().crash_on_switch.push(Action::Crash(host, WriteLoss::DropAll, down_us));
                    Ok(())
                }
                Request::Host(request, host) => match self.roster.node(host) {
                    Some(target) => self.change_node(boot, node, request, target).await,
                    None => Err(no_effect()),
                },
            };
            if let Err(refusal) = result {
                boot.recorder.violation(&format!("scenario: {request:?} failed: {refusal}"));
            }
        }
    }

    async fn change_database(&self, node: &Node, request: DatabaseRequest) -> Result<(), Refusal> {
        if request == DatabaseRequest::Enlarge {
            self.volume_store.set_deferral(Deferral::All);
            return Ok(());
        }
        let next = |state: &State| match request {
            DatabaseRequest::Deploy => commands::deploy(state, self.layout),
            DatabaseRequest::Start => commands::set_desired(state, Desired::Running),
            DatabaseRequest::Stop => commands::set_desired(state, Desired::Stopped),
            DatabaseRequest::Update => commands::update(state),
            DatabaseRequest::Repair => commands::repair(state),
            DatabaseRequest::VerifyFirst => settings::verify_first(state),
            DatabaseRequest::ScheduleSnapshots => settings::schedule_snapshots(state),
            DatabaseRequest::Enlarge => None,
        };
        let cluster = node.cluster();
        cluster.submit(cluster.ledger().read(next).ok_or_else(no_effect)?).await?;
        while let Some(command) = cluster.ledger().read(next).filter(|_| request == DatabaseRequest::Deploy) {
            cluster.submit(command).await?;
        }
        Ok(())
    }

    async fn change_node(&self, boot: &Boot, node: &Node, request: HostRequest, target: NodeId) -> Result<(), Refusal> {
        let ledger = node.cluster().ledger();
        let name = target.to_string();
        let write = root_write(node);
        let result = match request {
            HostRequest::Cordon => node.requests().cordon(&write, &name, true).await.map(drop),
            HostRequest::Uncordon => node.requests().cordon(&write, &name, false).await.map(drop),
            HostRequest::Demote => node.requests().set_role(&write, &name, Role::Worker).await.map(drop),
            HostRequest::Promote => node.requests().set_role(&write, &name, Role::Voter).await.map(drop),
            HostRequest::Drain => return self.drain(boot, node, &name).await,
            HostRequest::MoveTo => return self.move_database(boot, node, target).await,
            HostRequest::Corrupt | HostRequest::CorruptWal | HostRequest::Truncate => {
                let truncates = request == HostRequest::Truncate;
                let is_damaged = ledger.read(|state| {
                    let volume =
                        commands::volumes(state).into_iter().nth(usize::from(request == HostRequest::CorruptWal));
                    volume.is_some_and(|volume| self.volume_store.inject_damage(volume, target, truncates))
                });
                return if is_damaged { Ok(()) } else { Err(no_effect()) };
            }
            HostRequest::LateReport => {
                let first = ledger
                    .read(|state| commands::volumes(state).first().and_then(|it| Some((it.id, it.primary?.epoch))));
                let (volume, epoch) = first.ok_or_else(no_effect)?;
                let report = VolumeCommand::ReportCopies { volume, epoch, copies: Vec::new() };
                return node.cluster().submit(Command::Volume(Box::new(report))).await.map(drop);
            }
            HostRequest::CutOnStart => {
                self.requests.lock().cut_on_start = Some(target);
                Ok(())
            }
            HostRequest::CrashOnSwitch { .. } => return Err(no_effect()),
            HostRequest::Write => {
                join_all((0..BATCH_WRITES).map(|number| self.create_tenant(boot, ledger, number))).await;
                Ok(())
            }
        };
        result.map_err(|failure| *failure.refusal)
    }

    /// Counts the end of an operation as `KIND-done`, or with its error code, for `expect reached`.
    fn record_outcome(&self, boot: &Boot, kind: &str, error: Option<&Refusal>) {
        boot.recorder.event(format_args!("scripted {kind} finished; error: {error:?}"));
        self.roster.record_coverage(&format!("{kind}-{}", error.map_or("done", |refusal| refusal.code.as_str())));
    }

    async fn drain(&self, boot: &Boot, node: &Node, name: &str) -> Result<(), Refusal> {
        let started = node.migrator().drain(&root_write(node), name, DrainNode::default()).await;
        let mut view = started.map_err(|failure| *failure.refusal)?;
        while view.state == OperationState::Running {
            sleep(POLL_INTERVAL).await;
            view = node.requests().operations().get(view.id).ok_or_else(no_effect)?;
        }
        self.record_outcome(boot, "drain", view.error.as_ref());
        Ok(())
    }

    async fn move_database(&self, boot: &Boot, node: &Node, to: NodeId) -> Result<(), Refusal> {
        let record = local_machine(boot, node.cluster().ledger()).ok_or_else(no_effect)?;
        if record.placement.is_some_and(|placement| !placement.confirmed) {
            self.roster.record_coverage("move-before-confirmation");
        }
        let progress = node.requests().operations().begin("move", Some(record.tenant.clone()), record.name.as_str())?;
        let result = node.migrator().migrate(&record, to, &progress).await;
        self.record_outcome(boot, "move", result.as_ref().err());
        progress.finish(result);
        Ok(())
    }

    async fn create_tenant(&self, boot: &Boot, ledger: &Ledger, number: u32) {
        let name = commands::name(&format!("batch-{}-{}-{number}", boot.host, boot.recorder.world_us()));
        let command = Command::CreateTenant { name: name.clone(), parent: None, quota: Quota::default() };
        let result = ledger.write(Actor::system(ledger.node()), None, command).await.map(|applied| applied.index);
        boot.recorder.event(format_args!("create-tenant {name}: {result:?}"));
        if matches!(result, Err(LedgerError::Refused(_))) {
            self.roster.record_coverage("write-rejected");
            self.requests.lock().rejected.push(name);
        }
    }

    pub fn final_violation(&self, state: &State) -> Option<String> {
        let requests = self.requests.lock();
        match requests.rejected.iter().find(|name| state.tenants.contains_key(*name)) {
            Some(name) => Some(format!("I2: tenant {name} exists although its creation was rejected")),
            None => requests.pending.front().map(|request| format!("scenario: no node ran {request:?}")),
        }
    }
}
