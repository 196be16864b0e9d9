//! Two tenants compete for a wildcard and the names below it, from all nodes at once. Their machines stay stopped, and
//! so use no capacity.

use std::time::Duration;

use fabric::model::{Desired, MachineSpec, Name, Quota};
use fabric::{Digest, MachineId, ReasonCode};
use raft_store::command::{Actor, Command, OwnershipProof, TenantPolicyCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::actor::Boot;
use crate::software::budget::Budget;
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;

/// Each also names the tenant's image and its only machine.
const TENANTS: [&str; 2] = ["domains-a", "domains-b"];
const OWNED_HOST: &str = "shop.example.org";
const WILDCARD: &str = "*.example.org";
const DOMAINS: [&str; 5] = [WILDCARD, "*.example.org/api", OWNED_HOST, "www.example.org", "*.eu.example.org"];
const OWNERSHIP_CHANCE: f64 = 0.1;
/// Low, so that one tenant usually holds a domain while the other requests one.
const DELETE_CHANCE: f64 = 0.3;
/// Probability of requesting a domain that overlaps the other tenant's. Few random pairs do.
const OVERLAP_CHANCE: f64 = 0.4;
const PAUSE_MS: std::ops::Range<u64> = 200..1_500;

pub fn owns(tenant: &Name) -> bool {
    TENANTS.contains(&tenant.as_str())
}

fn next_command(state: &State, rng: &mut StdRng) -> Option<Command> {
    let tenant: Name = TENANTS.choose(rng)?.parse().ok()?;
    let name = tenant.clone();
    if !state.tenants.contains_key(&tenant) {
        return Some(Command::CreateTenant { name, parent: None, quota: Quota::default() });
    }
    if !state.images.contains_key(&(tenant.clone(), name.clone())) {
        let digest = Digest::of(name.as_str().as_bytes());
        return Some(Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None });
    }
    if rng.random_bool(OWNERSHIP_CHANCE) {
        let host = OWNED_HOST.to_owned();
        return Some(Command::TenantPolicy(Box::new(match state.domains.get(OWNED_HOST) {
            Some(owner) => TenantPolicyCommand::Release { tenant: owner.tenant.clone(), host },
            None => TenantPolicyCommand::Claim { tenant, host, proof: OwnershipProof::Granted },
        })));
    }
    if let Some(machine) = state.machines.values().find(|machine| machine.tenant == tenant).map(|it| it.id) {
        return rng.random_bool(DELETE_CHANCE).then_some(Command::SetDesired {
            machine,
            desired: Desired::Deleted,
            exited_run: None,
            expected_revision: None,
        });
    }
    let mut spec = Box::new(MachineSpec::new(name.clone()));
    let rival = state.machines.values().find(|it| owns(&it.tenant)).and_then(|it| it.spec.options.domains.first());
    let domain: &str = match rival.filter(|_| rng.random_bool(OVERLAP_CHANCE)) {
        Some(held) if held.starts_with('*') => OWNED_HOST,
        Some(_) => WILDCARD,
        None => DOMAINS.choose(rng).copied()?,
    };
    spec.options.domains = vec![domain.to_owned()];
    Some(Command::CreateMachine { id: MachineId(rng.random()), tenant, name, spec, desired: Desired::Stopped })
}

/// Runs on one node until the fault-free phase.
pub async fn run(boot: &Boot, ledger: &Ledger, budget: &Budget, roster: &Roster) {
    let mut rng = StdRng::seed_from_u64(boot.seed.rotate_left(37));
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        if boot.recorder.world_us() >= boot.calm_us {
            return;
        }
        let next = ledger.read(|state| next_command(state, &mut rng));
        let Some(command) = next.filter(|_| is_full_replica(ledger) && budget.try_spend()) else { continue };
        let verb = command.verb();
        let result = ledger.write(Actor::system(ledger.node()), None, command).await.map(|applied| applied.index);
        boot.recorder.event(format_args!("domains {verb}: {result:?}"));
        let Err(error) = result else { continue };
        for (code, situation) in
            [(ReasonCode::WildcardOverlaps, "wildcard-refused"), (ReasonCode::UnderForeignWildcard, "wildcard-kept")]
        {
            if code.parameters_in(&error.to_string()).is_some() {
                roster.record_coverage(situation);
            }
        }
    }
}
