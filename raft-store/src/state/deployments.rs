//! Deployments: the versions of projects, and the orders by which projects and apps change.
//!
//! Only the last order of a deployment can be under way. Each write of its runner names the runner's turn, so a node that was
//! paused or cut off changes nothing once the order has another runner, or a successor.

use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::ids::{NodeId, OperationId};
use fabric::limits::LABEL_VALUE_BYTES_MAX;
use fabric::model::Name;
use fabric::rpc::Refusal;
use fabric::{extension, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::{State, clip, words};
use crate::codes;
use crate::command::{
    Actor, Command, Deploy, DeployAsk, Deployed, DeploymentKey, Ending, Envelope, NewOrder, Outcome, Runner, Turn,
};
use crate::limits::{PRUNED_PER_ENTRY_MAX, SUBJECT_BYTES_MAX};

/// Most bytes of an order's content, and of the wishes of all versions that a project keeps.
pub const ORDER_BYTES_MAX: usize = 1536 << 10;
/// Most versions that a project keeps.
pub const VERSIONS_MAX: usize = 10;
/// Most orders that a deployment keeps.
const ORDERS_MAX: usize = 5;
/// Most writes that an order remembers.
const STEPS_MAX: usize = 4_096;
/// Most bytes of the notes of an order that has ended, and of the message of its error.
pub const NOTES_BYTES_MAX: usize = 16 << 10;
/// Most deployments of all tenants together.
pub(super) const DEPLOYMENTS_MAX: usize = 10_000;
/// A deployment without versions is kept this long after its last order, so that clients learn how that has ended.
const ENDED_KEPT_MS: u64 = 3_600_000;

/// What a project was once wished to be.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VersionV1 {
    /// Counted from 1.
    pub number: u64,
    /// The resolved files, as runners read them. They hold no values of secrets.
    pub wishes: Vec<u8>,
    /// The credential that asked for it.
    pub made_by: String,
    /// When, Unix milliseconds.
    pub made_ms: u64,
    /// An order has brought it about.
    pub has_worked: bool,
}
/// Current version of a project's version.
pub type Version = VersionV1;

/// A change of a deployment.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DeploymentOrderV1 {
    /// The id of its operation.
    pub id: OperationId,
    /// The kind of its operation.
    pub kind: String,
    /// The version that it brings about; 0 for none.
    pub version: u64,
    /// It removes the deployment.
    pub removes: bool,
    /// What is to be done and for whom, as runners read it; empty once the order has ended.
    pub task: Vec<u8>,
    /// Its present or last runner.
    pub runner: Runner,
    /// The writes that were made for it, as [`step_name`] calls them; empty once it has ended.
    pub steps: BTreeSet<String>,
    /// When it began, Unix milliseconds.
    pub begun_ms: u64,
    /// When it last got a runner, or ended.
    pub changed_ms: u64,
    /// None while it is under way.
    pub ending: Option<Ending>,
}
/// Current version of an order.
pub type DeploymentOrder = DeploymentOrderV1;

/// A project or an app.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DeploymentRecordV1 {
    /// Its identity.
    pub key: DeploymentKey,
    /// Versions of a project, the latest one last. Those of an app are images.
    pub versions: Vec<Version>,
    /// The last orders, the latest one last.
    pub orders: Vec<DeploymentOrder>,
    /// An order that is about to begin, and the beginning of its content.
    pub staged: Option<(OperationId, Vec<u8>)>,
    /// When it last changed, Unix milliseconds.
    pub changed_ms: u64,
    /// Ledger index at which its last order began.
    pub revision: u64,
}
/// Current version of a deployment.
pub type DeploymentRecord = DeploymentRecordV1;

records!(DeploymentRecordV1 = (569, 1));

impl DeploymentRecordV1 {
    /// The order that is under way.
    pub fn running(&self) -> Option<&DeploymentOrder> {
        self.orders.last().filter(|order| order.ending.is_none())
    }

    fn running_mut(&mut self) -> Option<&mut DeploymentOrder> {
        self.orders.last_mut().filter(|order| order.ending.is_none())
    }

    /// Whether this turn may write.
    pub fn is_turn(&self, turn: Turn) -> bool {
        self.running().is_some_and(|order| (order.id, order.runner.turn) == (turn.order, turn.number))
    }

    fn end(&mut self, ending: Ending, now_ms: u64) {
        let Some(order) = self.running_mut() else { return };
        let (has_worked, version, removes) = (ending.error.is_none(), order.version, order.removes);
        (order.task, order.steps) = Default::default();
        (order.ending, order.changed_ms) = (Some(ending), now_ms);
        if has_worked {
            self.versions.retain(|_| !removes);
            self.versions.iter_mut().filter(|it| it.number == version).for_each(|it| it.has_worked = true);
        }
    }

    /// Adds a version, and drops the oldest ones that have no room beside it.
    fn add_version(&mut self, version: Version) {
        self.versions.push(version);
        let bytes = |versions: &[Version]| versions.iter().map(|version| version.wishes.len()).sum::<usize>();
        while self.versions.len() > VERSIONS_MAX || bytes(&self.versions) > ORDER_BYTES_MAX {
            // Failed versions go first: a rollback needs one that has worked.
            let earlier = &self.versions[..self.versions.len() - 1];
            let failed = earlier.iter().position(|version| !version.has_worked);
            self.versions.remove(failed.unwrap_or(0));
        }
    }
}

/// How an order remembers a write: `verb` and `about` are those of its command.
pub fn step_name(verb: &str, about: &str) -> String {
    format!("{verb} {about}")
}

/// Whether a text can be the name of a deployment.
pub fn is_deployment_name(kind: Deployed, name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    match kind {
        Deployed::App => name.parse::<Name>().is_ok(),
        Deployed::Project => {
            name.len() <= LABEL_VALUE_BYTES_MAX
                && name.bytes().next().is_some_and(is_plain)
                && name.bytes().all(|byte| is_plain(byte) || b"-_".contains(&byte))
        }
    }
}

/// Whether a runner may write this. Commands that the leader judges before it proposes them are not among these.
fn is_step(command: &Command) -> bool {
    use crate::command::CommandV1::*;
    matches!(
        command,
        Service { .. }
            | Volume(_)
            | Secret(_)
            | CreateNetwork { .. }
            | DeleteNetwork { .. }
            | CreateMachine { .. }
            | SetDesired { .. }
            | UpdateMachine { .. }
            | RestartMachine { .. }
            | PutImage { .. }
            | DeleteImage { .. }
    )
}

fn cancelled(words: String) -> Ending {
    Ending { notes: Vec::new(), error: Some(Refusal::new(codes::CANCELLED, words)) }
}

fn over() -> Refusal {
    Refusal::new(codes::ORDER_OVER, "the operation has ended, or another node goes on with it")
}

/// An ending within its bounds.
fn bounded(ending: &Ending) -> Ending {
    let mut left = NOTES_BYTES_MAX;
    let fits = |note: &&String| left.checked_sub(note.len() + 8).map(|rest| left = rest).is_some();
    let short = |text: &Option<String>| text.as_deref().map(|text| clip(text, 1024));
    let error = ending.error.as_ref().map(|error| Refusal {
        code: clip(&error.code, SUBJECT_BYTES_MAX),
        message: clip(&error.message, NOTES_BYTES_MAX),
        field: short(&error.field),
        value: short(&error.value),
        hint: short(&error.hint),
    });
    Ending { notes: ending.notes.iter().take_while(fits).cloned().collect(), error }
}

impl State {
    /// The deployment that has an order, with that order.
    pub fn order(&self, id: OperationId) -> Option<(&DeploymentRecord, &DeploymentOrder)> {
        let record = self.deployments.get(self.index.orders.get(&id)?)?;
        Some((record, record.orders.iter().find(|order| order.id == id)?))
    }

    /// The deployments with an order that is under way.
    pub fn deploying(&self) -> impl Iterator<Item = &DeploymentRecord> + '_ {
        self.index.deploying.iter().filter_map(|key| self.deployments.get(key)).map(|record| &**record)
    }

    /// The deployments of a tenant, projects first.
    pub fn deployments_of<'a>(&'a self, tenant: &'a Name) -> impl Iterator<Item = &'a DeploymentRecord> + 'a {
        let first = DeploymentKey { tenant: tenant.clone(), kind: Deployed::Project, name: String::new() };
        self.deployments.range(first..).map(|(_, record)| &**record).take_while(move |it| it.key.tenant == *tenant)
    }

    /// The command that a runner has sent within its turn, in an envelope of its own; none for all other entries.
    pub(super) fn step_in(&self, envelope: &Envelope) -> Option<(DeploymentKey, Envelope)> {
        let Command::Deploy(deploy) = &envelope.command else { return None };
        let DeployAsk::Step { turn, frame } = &deploy.ask else { return None };
        self.deployments.get(&deploy.key).filter(|record| record.is_turn(*turn))?;
        self.authorize(&envelope.actor, &envelope.command).ok()?;
        let command = extension::decode::<Envelope>(frame).ok().map(|inner| inner.command).filter(is_step)?;
        let Envelope { actor, idempotency, at_ms, .. } = envelope;
        Some((deploy.key.clone(), Envelope { actor: actor.clone(), idempotency: *idempotency, at_ms: *at_ms, command }))
    }

    /// Remembers a write of the order that is under way.
    pub(super) fn note_step(&mut self, key: &DeploymentKey, command: &Command) {
        let order = self.deployments.get_mut(key).and_then(|record| Arc::make_mut(record).running_mut());
        if let Some(order) = order.filter(|order| order.steps.len() < STEPS_MAX) {
            order.steps.insert(clip(&step_name(command.verb(), &command.about()), 2 * SUBJECT_BYTES_MAX));
        }
    }

    pub(super) fn ask_deploy(&mut self, actor: &Actor, Deploy { key, ask }: &Deploy) -> Result<Outcome, Refusal> {
        let now_ms = self.now_ms();
        let mut record = self.deployment(key)?;
        match ask {
            DeployAsk::Stage { order, at, bytes } => {
                let mut content = staged(&mut record, *order, *at as usize)?;
                content.extend(bytes);
                check_size(content.len())?;
                record.staged = Some((*order, content));
            }
            DeployAsk::Begin(new) => self.begin_order(&mut record, actor, new)?,
            DeployAsk::Claim(turn) => claim(&mut record, *turn, actor.node, now_ms)?,
            // A step within its turn never gets here.
            DeployAsk::Step { .. } => return Err(over()),
            DeployAsk::End { turn, ending } if record.is_turn(*turn) => record.end(bounded(ending), now_ms),
            DeployAsk::Cancel { order } if record.running().is_some_and(|running| running.id == *order) => {
                record.end(cancelled("it was cancelled; what it has done stays".into()), now_ms);
            }
            DeployAsk::End { .. } | DeployAsk::Cancel { .. } => return Err(over()),
        }
        record.changed_ms = now_ms;
        let revision = record.revision;
        if !self.deployments.contains_key(key) {
            self.make_room_for_deployment()?;
        }
        self.put_deployment(record);
        Ok(Outcome::Done { revision })
    }

    /// A copy of a deployment, or an empty one.
    fn deployment(&self, key: &DeploymentKey) -> Result<DeploymentRecord, Refusal> {
        self.tenant_of(&key.tenant)?;
        if !is_deployment_name(key.kind, &key.name) {
            let words = format!("this is no name of a {}", key.kind.word());
            return Err(Refusal::new(codes::INVALID, words).field("name", &key.name));
        }
        let (versions, orders) = (Vec::new(), Vec::new());
        let empty = DeploymentRecord { key: key.clone(), versions, orders, staged: None, changed_ms: 0, revision: 0 };
        Ok(self.deployments.get(key).map_or(empty, |record| DeploymentRecord::clone(record)))
    }

    fn begin_order(&self, record: &mut DeploymentRecord, actor: &Actor, new: &NewOrder) -> Result<(), Refusal> {
        super::check_revision(Some(new.revision), record.revision)?;
        if self.index.orders.contains_key(&new.id) {
            return Err(Refusal::new(codes::EXISTS, format!("operation {} exists", new.id)));
        }
        let mut task = staged(record, new.id, (new.bytes as usize).saturating_sub(new.rest.len()))?;
        task.extend(&new.rest);
        check_size(task.len())?;
        let wishes = task.split_off((new.task_bytes as usize).min(task.len()));
        let (now_ms, made_by) = (self.now_ms(), clip(&actor.subject, SUBJECT_BYTES_MAX));
        record.end(cancelled(format!("a later change of the {} has taken its place", record.key.kind.word())), now_ms);
        if !wishes.is_empty() {
            record.add_version(Version { number: new.version, wishes, made_by, made_ms: now_ms, has_worked: false });
        }
        record.orders.push(DeploymentOrder {
            id: new.id,
            kind: clip(&new.kind, SUBJECT_BYTES_MAX),
            version: new.version,
            removes: new.removes,
            task,
            runner: Runner { node: actor.node, turn: 1 },
            steps: BTreeSet::new(),
            begun_ms: now_ms,
            changed_ms: now_ms,
            ending: None,
        });
        record.orders.drain(..record.orders.len().saturating_sub(ORDERS_MAX));
        record.revision = self.revision();
        Ok(())
    }

    /// Removes deployments that have nothing but old orders, and refuses if too many are left.
    fn make_room_for_deployment(&mut self) -> Result<(), Refusal> {
        let before_ms = self.now_ms().saturating_sub(ENDED_KEPT_MS);
        let is_over = |record: &&Arc<DeploymentRecord>| {
            record.versions.is_empty() && record.running().is_none() && record.changed_ms < before_ms
        };
        let over = self.deployments.values().filter(is_over).take(PRUNED_PER_ENTRY_MAX);
        let over: Vec<DeploymentKey> = over.map(|record| record.key.clone()).collect();
        if self.deployments.len() - over.len() >= DEPLOYMENTS_MAX {
            let words = format!("there are {DEPLOYMENTS_MAX} projects and apps, and no more fit");
            return Err(Refusal::new(codes::LIMIT, words).hint("take some of them down first"));
        }
        over.iter().for_each(|key| self.remove_deployment(key));
        Ok(())
    }

    /// Adds a deployment, or replaces it.
    pub(super) fn put_deployment(&mut self, record: impl Into<Arc<DeploymentRecord>>) {
        let record = record.into();
        self.remove_deployment(&record.key);
        self.index.orders.extend(record.orders.iter().map(|order| (order.id, record.key.clone())));
        self.index.deploying.extend(record.running().map(|_| record.key.clone()));
        self.deployments.insert(record.key.clone(), record);
    }

    pub(super) fn remove_deployment(&mut self, key: &DeploymentKey) {
        for order in self.deployments.remove(key).iter().flat_map(|record| &record.orders) {
            self.index.orders.remove(&order.id);
        }
        self.index.deploying.remove(key);
    }

    /// Every deployment belongs to a tenant that exists, and only its last order can be under way.
    pub(super) fn check_deployments(&self) -> Result<(), String> {
        for (key, record) in &self.deployments {
            let has_one = record.orders.iter().rev().skip(1).all(|order| order.ending.is_some());
            if record.key != *key || !self.tenants.contains_key(&key.tenant) || !has_one {
                return Err(format!("{key:?} is under another name, has lost its tenant, or has two orders under way"));
            }
        }
        Ok(())
    }
}

fn claim(record: &mut DeploymentRecord, turn: Turn, node: NodeId, now_ms: u64) -> Result<(), Refusal> {
    let is_turn = record.is_turn(turn);
    let order = record.running_mut().filter(|_| is_turn).ok_or_else(over)?;
    (order.runner, order.changed_ms) = (Runner { node, turn: turn.number.saturating_add(1) }, now_ms);
    Ok(())
}

/// Takes the first `bytes` of an order's content, which must have been staged.
fn staged(record: &mut DeploymentRecord, order: OperationId, bytes: usize) -> Result<Vec<u8>, Refusal> {
    let content = record.staged.take().filter(|(id, _)| *id == order).map(|(_, content)| content).unwrap_or_default();
    if content.len() == bytes {
        return Ok(content);
    }
    let words = format!("another change of the {} has come in between", record.key.kind.word());
    Err(Refusal::new(codes::REVISION, words).hint("repeat the request"))
}

fn check_size(bytes: usize) -> Result<(), Refusal> {
    if bytes <= ORDER_BYTES_MAX {
        return Ok(());
    }
    let most = words::bytes(ORDER_BYTES_MAX as u64, true);
    Err(Refusal::new(codes::LIMIT, format!("the ledger keeps at most {most} of a project or an app, compressed")))
}
