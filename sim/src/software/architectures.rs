//! A cluster in which every second host is ARM64. Two services start with x86-64 images, as an older version would have
//! pulled them. The registry has an ARM64 variant of one, which the leader must add.

use std::time::Duration;

use fabric::model::{MachineSpec, Name, Quota, Resources, ServiceSpec, ServiceSpecUpdate};
use fabric::{Code, Digest, Refusal};
use raft_store::command::{Actor, Command, ImageAction, ImageCommand, ImageContent, ServiceCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use smartnode_image_store::images::config::ImageConfig;
use smartnode_image_store::images::image::OriginV1;
use smartnode_image_store::images::service::{ImageDetails, PLATFORM_FIELD};
use smartnode_runtime::traits::MachineStates;

use crate::actor::Boot;
use crate::invariants::architectures::{VARIANTS, check, digest};
use crate::software::budget::Budget;
use crate::software::roster::Roster;

/// The workload runs with some seeds, and in scenarios that expect a counter with this prefix.
pub const COUNTER_PREFIX: &str = "variant-";
pub(super) const TENANT: &str = "mixed";
const REPLICAS: u32 = 4;
const INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn of_host(boot: &Boot) -> &'static str {
    if boot.host.0.is_multiple_of(2) { "arm64" } else { "amd64" }
}

pub(super) fn has_image(repository: &str) -> bool {
    VARIANTS.iter().any(|(image, _)| *image == repository)
}

pub(super) fn inspect(wanted: Digest) -> Option<ImageDetails> {
    let (image, architecture) = VARIANTS.into_iter().find(|(image, name)| digest(image, name) == wanted)?;
    let (reference, resolved_digest) = (format!("registry.test/{image}:1"), format!("sha256:{:064}", 0));
    let origin = Some(OriginV1 { reference, resolved_digest, ..OriginV1::default() });
    let config = ImageConfig { architecture: architecture.to_owned(), ..ImageConfig::default() };
    Some(ImageDetails { digest: wanted, size_bytes: 1, entries: 1, config, origin })
}

pub(super) fn pull(image: &str, architecture: &str) -> Result<ImageDetails, Refusal> {
    let missing = || Refusal::new(Code::Invalid, "no image found for the platform").field(PLATFORM_FIELD, architecture);
    inspect(digest(image, architecture)).ok_or_else(missing)
}

fn next_command(state: &State, image: &str) -> Option<Command> {
    let (tenant, name): (Name, Name) = (TENANT.parse().ok()?, image.parse().ok()?);
    if !state.tenants.contains_key(&tenant) {
        return Some(Command::CreateTenant { name: tenant, parent: None, quota: Quota::default() });
    }
    let digest = digest(image, "amd64");
    if !state.images.contains_key(&(tenant.clone(), name.clone())) {
        let OriginV1 { reference, resolved_digest, .. } = inspect(digest)?.origin?;
        let content = ImageContent { digest, is_pulled: true, layers: vec![(digest, 1)] };
        let action = ImageAction::Register { content, size_bytes: 1, reference, resolved_digest };
        return Some(Command::Image(Box::new(ImageCommand { tenant, name, action })));
    }
    if state.variants_of(&tenant, digest).is_none() || state.service(&tenant, &name).is_some() {
        return None;
    }
    let resources = Resources { cpu_millis: 1, memory_bytes: 4 << 20, ..Resources::default() };
    let machine = MachineSpec { resources, ..MachineSpec::new(name.clone()) };
    let spec = ServiceSpec { replicas: REPLICAS, ..ServiceSpec::new(machine) };
    let command = ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }));
    Some(Command::Service { tenant, name, command: Box::new(command) })
}

/// Whether all hosts have joined and reported. The services then reach both architectures.
fn is_formed(state: &State, boot: &Boot) -> bool {
    state.nodes.len() as u64 >= boot.host_count && state.nodes.keys().all(|node| state.architecture_of(*node).is_some())
}

/// Runs on one node until its daemon exits.
pub async fn run(boot: &Boot, ledger: &Ledger, budget: &Budget, roster: &Roster) {
    let (me, architecture) = (ledger.node(), of_host(boot));
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (local, state) = (boot.machines.list().await.unwrap_or_default(), ledger.read(State::clone));
        let placed = state.machines_on(me).chain(state.machines_reserved_on(me));
        for machine in placed.filter(|machine| machine.tenant.as_str() == TENANT) {
            let launched = local.iter().find(|it| it.id == machine.id).and_then(|it| it.image);
            if let Some(violation) = check(machine, architecture, launched) {
                return boot.recorder.violation(&violation);
            }
            if launched.is_some() {
                roster.record_coverage(&format!("{COUNTER_PREFIX}{}-{architecture}", machine.spec.image));
            }
        }
        if ledger.status().leader == Some(me)
            && boot.recorder.world_us() < boot.calm_us
            && is_formed(&state, boot)
            && let Some(command) = VARIANTS.into_iter().find_map(|(image, _)| next_command(&state, image))
            && budget.try_spend()
        {
            let _ = ledger.write(Actor::system(me), None, command).await;
        }
    }
}
