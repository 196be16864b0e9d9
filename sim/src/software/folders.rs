//! Nodes race to mount, replace and delete the image of a read-only folder. The machine stays stopped, and so uses no
//! capacity.

use std::time::Duration;

use fabric::model::{Desired, MachineSpec, Name, Quota};
use fabric::{Digest, MachineId};
use raft_store::command::{Actor, Command};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::actor::Boot;
use crate::invariants::folders;
use crate::random;
use crate::software::budget::Budget;
use crate::software::history::is_full_replica;

/// Also names the tenant's only machine and its root image.
pub const TENANT: &str = "folders";
const FOLDER_IMAGE: &str = "site";
const PAUSE_MS: std::ops::Range<u64> = 500..3_000;

fn put_image(tenant: Name, name: Name, digest: Digest) -> Command {
    Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None }
}

fn next_command(state: &State, rng: &mut StdRng) -> Option<Command> {
    let (tenant, folder): (Name, Name) = (TENANT.parse().ok()?, FOLDER_IMAGE.parse().ok()?);
    let name = tenant.clone();
    if !state.tenants.contains_key(&tenant) {
        return Some(Command::CreateTenant { name, parent: None, quota: Quota::default() });
    }
    if !state.images.contains_key(&(tenant.clone(), name.clone())) {
        return Some(put_image(tenant, name, Digest::of(TENANT.as_bytes())));
    }
    let Some(digest) = state.images.get(&(tenant.clone(), folder.clone())).map(|image| image.digest) else {
        return Some(put_image(tenant, folder, Digest(rng.random())));
    };
    let machine = state.machines.values().find(|it| it.tenant == tenant).map(|it| it.id);
    Some(match (rng.random_range(0..4_u8), machine) {
        (0, _) => put_image(tenant, folder, Digest(rng.random())),
        (1, _) => Command::DeleteImage { tenant, name: folder, expected_revision: None },
        (2, Some(machine)) => {
            Command::SetDesired { machine, desired: Desired::Deleted, exited_run: None, expected_revision: None }
        }
        (_, Some(_)) => return None,
        (_, None) => {
            let mut spec = Box::new(MachineSpec::new(name.clone()));
            spec.options.folders = vec![format!("{digest}:/site:ro")];
            Command::CreateMachine { id: MachineId(rng.random()), tenant, name, spec, desired: Desired::Stopped }
        }
    })
}

/// Runs on one node until the fault-free phase.
pub async fn run(boot: &Boot, ledger: &Ledger, budget: &Budget) {
    let mut rng = random::stream(boot.seed, "folders", &[]);
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        if boot.recorder.world_us() >= boot.calm_us {
            return;
        }
        let next = ledger.read(|state| next_command(state, &mut rng));
        let Some(command) = next.filter(|_| is_full_replica(ledger) && budget.try_spend()) else { continue };
        let verb = command.verb();
        let result = ledger.write(Actor::system(ledger.node()), None, command).await.map(|applied| applied.index);
        boot.recorder.event(format_args!("folders {verb}: {result:?}"));
        // The final check would miss a violation whose machine has since been deleted.
        if let Some(violation) = ledger.read(folders::check).filter(|_| result.is_ok() && is_full_replica(ledger)) {
            boot.recorder.violation(&violation);
        }
    }
}
