//! Nodes race to push a tag that a service follows, and to set, change and delete a git source.
//!
//! A push is the two ledger writes of the registry, since simulated hosts store no blobs. A follower is an idle machine.

use std::sync::Arc;
use std::time::Duration;

use fabric::Digest;
use fabric::model::{MachineSpec, Name, Quota, Resources, ServiceChange, ServiceSpec, ServiceSpecUpdate, UpdatePolicy};
use parking_lot::Mutex;
use raft_store::command::{Actor, Command, ImageAction, ImageCommand, ImageContent, ServiceCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use raft_store::state::registry::{FOLLOW_TAG_LABEL, MANIFEST_SCHEME};
use rand::RngExt;
use rand::rngs::StdRng;
use smartnode_api_types::ops;
use smartnode_api_types::types::{GIT_IMAGE, GitSettings, PollGitSource};
use smartnode_daemon::Node;

use crate::actor::Boot;
use crate::invariants::pushes::Pushes;
use crate::random;
use crate::software::budget::Budget;
use crate::software::handles::send_to_api;
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;

/// The workload runs with some seeds, and in scenarios that expect a counter with this prefix.
pub const COUNTER_PREFIX: &str = "delivery-";
pub(super) const TENANT: &str = "delivery";
/// Names the tag, the service that follows it, and the git source.
const NAME: &str = "web";
const PAUSE_MS: std::ops::Range<u64> = 1_000..6_000;

fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

fn register(image: &str, digest: Digest, reference: String, manifest: &str) -> Command {
    let (content, resolved_digest) = (ImageContent { digest, ..ImageContent::default() }, manifest.to_owned());
    let action = ImageAction::Register { content, size_bytes: 1, reference, resolved_digest };
    Command::Image(Box::new(ImageCommand { tenant: name(TENANT), name: name(image), action }))
}

fn setup_command(state: &State) -> Option<Command> {
    let (tenant, web) = (name(TENANT), name(NAME));
    let has_image = |image: &str| state.images.contains_key(&(tenant.clone(), name(image)));
    if !state.tenants.contains_key(&tenant) {
        return Some(Command::CreateTenant { name: tenant, parent: None, quota: Quota::default() });
    }
    if !has_image(GIT_IMAGE) {
        let (name, digest) = (name(GIT_IMAGE), Digest::of(GIT_IMAGE.as_bytes()));
        return Some(Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None });
    }
    if !has_image(NAME) || state.service(&tenant, &web).is_some() {
        return None;
    }
    let resources = Resources { cpu_millis: 1, memory_bytes: 4 << 20, ..Resources::default() };
    let mut machine = MachineSpec { resources, ..MachineSpec::new(web.clone()) };
    machine.labels.insert(FOLLOW_TAG_LABEL.to_owned(), "true".to_owned());
    let update = UpdatePolicy { parallelism: 2, monitor_ms: 500, drain_ms: 500, ..UpdatePolicy::default() };
    let spec = ServiceSpec { replicas: 2, update, ..ServiceSpec::new(machine) };
    let command = ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }));
    Some(Command::Service { tenant, name: web, command: Box::new(command) })
}

/// Gives the follower another command, as any deployer may.
fn change_follower(state: &State) -> Option<Command> {
    let service = state.follower_service(&name(TENANT), NAME)?;
    let mut spec = service.spec.clone();
    spec.machine.command = vec!["status".to_owned()];
    let change = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }));
    let command = Box::new(ServiceCommand::Change { change, expected_revision: None });
    Some(Command::Service { tenant: name(TENANT), name: service.name.clone(), command })
}

/// Returns the entry's index if the write was acknowledged.
async fn write(ledger: &Ledger, command: Command) -> Option<u64> {
    ledger.write(Actor::system(ledger.node()), None, command).await.ok().map(|applied| applied.index)
}

/// Clones share the record of pushes.
#[derive(Clone, Default)]
pub struct Delivery(Arc<Mutex<Pushes>>);

impl Delivery {
    async fn push(&self, ledger: &Ledger, rng: &mut StdRng) -> Option<()> {
        let (image, bundle) = (Digest(rng.random()), Digest(rng.random()));
        let manifest = format!("sha256:{bundle}");
        let reference = format!("{MANIFEST_SCHEME}{TENANT}/{NAME}@{manifest}");
        write(ledger, register(&format!("manifest-{}", bundle.short()), bundle, reference, &manifest)).await?;
        self.0.lock().start(image);
        let index = write(ledger, register(NAME, image, format!("registry.test/{TENANT}/{NAME}:live"), &manifest));
        let index = index.await?;
        self.0.lock().acknowledge(image, index);
        Some(())
    }

    /// Returns the name of the request if it succeeded.
    async fn send_request(&self, node: &Node, rng: &mut StdRng) -> Option<&'static str> {
        let ledger = node.cluster().ledger();
        match rng.random_range(0..10_u8) {
            0 | 1 => {
                let settings = GitSettings { url: "https://git.test/web.git".to_owned(), ..GitSettings::default() };
                send_to_api(node, ops::PutGitSource::at(TENANT, NAME).body(&settings)).await.ok().map(|_| "followed")
            }
            2 => {
                let poll = ops::PollGitSource::at(TENANT, NAME).body(&PollGitSource { retry: rng.random() });
                send_to_api(node, poll).await.ok().map(|_| "polled")
            }
            3 => send_to_api(node, ops::DeleteGitSource::at(TENANT, NAME)).await.ok().map(|_| "unfollowed"),
            4 => write(ledger, ledger.read(change_follower)?).await.map(|_| "follower-changed"),
            _ => self.push(ledger, rng).await.map(|()| "pushed"),
        }
    }

    /// Runs on one node until the fault-free phase.
    pub async fn run(&self, boot: &Boot, node: &Node, budget: &Budget, roster: &Roster) {
        let (ledger, mut rng) = (node.cluster().ledger(), random::stream(boot.seed, "delivery", &[]));
        loop {
            tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
            if boot.recorder.world_us() >= boot.calm_us {
                return;
            }
            if !ledger.read(|state| state.is_initialized()) || !is_full_replica(ledger) || !budget.try_spend() {
                continue;
            }
            while let Some(command) = ledger.read(setup_command) {
                if write(ledger, command).await.is_none() {
                    break;
                }
            }
            if let Some(request) = self.send_request(node, &mut rng).await {
                boot.recorder.event(format_args!("delivery client {request}"));
                roster.record_coverage(&format!("{COUNTER_PREFIX}{request}"));
            }
            if ledger.read(|state| state.service(&name(TENANT), &name(NAME)).is_some_and(|it| it.template > 1)) {
                roster.record_coverage(&format!("{COUNTER_PREFIX}released"));
            }
        }
    }

    pub fn final_violation(&self, state: &State) -> Option<String> {
        let key = (name(TENANT), name(NAME));
        self.0.lock().check(state.images.get(&key).map(|tag| tag.digest), state.services.get(&key))
    }
}
