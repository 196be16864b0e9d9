//! On every node, a tenant's client writes with an API token until it is refused, while operators rotate that token.
//!
//! Checks two invariants. I4: the tenant's records stay within their size limit under any faults. I8: a node rejects a
//! token once its ledger replica contains the revocation.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{AccessRole, Bound, MachineSpec, Name, ServiceSpec};
use fabric::{Code, Digest, TokenId};
use parking_lot::Mutex;
use raft_store::command::{Actor, Command, TenantChange, TenantPolicyCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use smartnode_api_types::backend::{NewApiToken, Write};
use smartnode_daemon::Node;
use tokio::time::sleep;

use crate::actor::Boot;
use crate::software::budget::Budget;
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;

/// Name of the tenant and its image.
const TENANT: &str = "greedy";
/// The tenant's ledger size limit: enough for its tokens and about five services.
const BYTES_MAX: u64 = 24 << 10;
/// Delay between a client's requests.
const PAUSE_MS: std::ops::Range<u64> = 1_000..8_000;
/// Probability that an operator replaces the token.
const REVOKE_CHANCE: f64 = 0.15;

/// Secret, id and, if revoked, the ledger index of the revocation.
type Token = (String, TokenId, Option<u64>);

/// The workload and the tokens it has created. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct GreedyTenant(Arc<Mutex<Vec<Token>>>);

fn tenant() -> Name {
    TENANT.parse().expect("a valid name")
}

/// The command that creates the tenant or its image, if either is missing.
fn setup_command(ledger: &Ledger) -> Option<Command> {
    if !ledger.read(|state| state.tenants.contains_key(&tenant())) {
        let change = TenantChange { limits: vec![(Bound::LedgerBytes, Some(BYTES_MAX))], ..TenantChange::default() };
        return Some(Command::TenantPolicy(Box::new(TenantPolicyCommand::Create {
            tenant: tenant(),
            parent: None,
            change,
        })));
    }
    let (name, digest) = (tenant(), Digest::of(TENANT.as_bytes()));
    let is_missing = !ledger.read(|state| state.images.contains_key(&(tenant(), tenant())));
    is_missing.then_some(Command::PutImage { tenant: tenant(), name, digest, size_bytes: 1, expected_revision: None })
}

/// Reports a violation of the limit. Measures the records directly instead of trusting the ledger's count.
pub fn check(state: &State) -> Option<String> {
    let bytes: usize = state.services_of(&tenant()).map(|service| fabric::extension::encode(service).len()).sum();
    (bytes as u64 > BYTES_MAX)
        .then(|| format!("I4: the services of tenant {TENANT} use {bytes} bytes, exceeding the limit of {BYTES_MAX}"))
}

impl GreedyTenant {
    /// Revokes all valid tokens, which frees quota, and creates a new one.
    async fn rotate_token(&self, node: &Node, ledger: &Ledger) {
        let write =
            Write { caller: node.requests().root_caller(), idempotency: None, if_revision: None, dry_run: false };
        let valid: Vec<TokenId> =
            self.0.lock().iter().filter(|(.., revoked)| revoked.is_none()).map(|(_, id, _)| *id).collect();
        for id in valid {
            let command = Command::Access(Box::new(raft_store::command::AccessCommand::RevokeToken { id }));
            if let Ok(applied) = ledger.write(Actor::system(ledger.node()), None, command).await {
                self.0.lock().iter_mut().filter(|token| token.1 == id).for_each(|token| token.2 = Some(applied.index));
            }
        }
        let (tenant, role, ttl_ms) = (Some(tenant()), Some(AccessRole::Member), 86_400_000);
        let new =
            NewApiToken { tenant, member: None, role, name: None, services: vec![], allowed_subnets: vec![], ttl_ms };
        if let Ok(created) = node.tenancy().create_api_token(&write, new).await {
            self.0.lock().extend(created.view.id.parse().ok().map(|id| (created.token, id, None)));
        }
    }

    /// Runs on one node until the fault-free phase.
    pub async fn run(&self, boot: &Boot, node: &Node, (budget, roster): (&Budget, &Roster)) {
        let ledger = node.cluster().ledger();
        let mut rng = StdRng::seed_from_u64(boot.seed.rotate_left(29));
        loop {
            sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
            if boot.recorder.world_us() >= boot.calm_us || !is_full_replica(ledger) || !budget.try_spend() {
                return;
            }
            if let Some(command) = setup_command(ledger) {
                let _ = ledger.write(Actor::system(ledger.node()), None, command).await;
                continue;
            }
            // Pick one of the last two tokens, so that revoked tokens are tried too.
            let chosen =
                self.0.lock().iter().rev().take(2).collect::<Vec<_>>().choose(&mut rng).map(|token| (*token).clone());
            let Some((token, id, revoked)) = chosen.filter(|_| !rng.random_bool(REVOKE_CHANCE)) else {
                self.rotate_token(node, ledger).await;
                continue;
            };
            let is_revoked = revoked.is_some_and(|index| ledger.read(|state| state.settings.index >= index));
            let caller = match (node.tenancy().authenticate(&token, None).await, is_revoked) {
                (Ok(caller), false) => caller,
                (Ok(_), true) => {
                    return boot.recorder.violation(&format!("I8: revoked token {id} was accepted"));
                }
                (Err(_), true) => {
                    roster.record_coverage("revoked-token-refused");
                    continue;
                }
                (Err(_), false) => continue,
            };
            let machine = MachineSpec { env: vec![("FILL".into(), "x".repeat(3_000))], ..MachineSpec::new(tenant()) };
            let (spec, name) =
                (ServiceSpec { replicas: 0, ..ServiceSpec::new(machine) }, format!("s{}", rng.random::<u32>()));
            let write = Write { caller, idempotency: None, if_revision: None, dry_run: false };
            let created =
                node.services().create_service(&write, &tenant(), &name.parse().expect("a valid name"), spec).await;
            if created.is_err_and(|failure| failure.refusal.code == Code::Quota) {
                roster.record_coverage("ledger-bytes-refused");
            }
            ledger.read(check).into_iter().for_each(|violation| boot.recorder.violation(&violation));
        }
    }
}
