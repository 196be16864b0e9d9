//! Admin API handlers for CA rotation.

use std::sync::{Arc, Weak};

use fabric::model::{MachineRecord, Name};
use fabric::{CaKey, Code, Digest, NodeId, Trust};
use raft_store::command::{Ca, CaCommand, PolicyKey};
use raft_store::state::{CaRecord, State};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CaImpact, CaStatus, ItemResponse, RetireCa};

use crate::requests::Requests;

fn usable_old_tokens(state: &State, now_ms: u64) -> Vec<String> {
    let ids = state.settings.extension.ca_rotation.iter().flat_map(|rotation| &rotation.old_tokens);
    let tokens = ids.filter_map(|id| state.tokens.get(id));
    let usable = tokens.filter(|token| token.expires_ms > now_ms && token.admitted.len() < token.max_uses as usize);
    usable.map(|token| token.id.to_string()).collect()
}

/// Services with machines older than the new CA. A machine reads its API token at start, so it may still hold one from
/// the old CA.
fn services_with_old_tokens(state: &State, new: &CaRecord) -> Vec<String> {
    let is_old = |machine: &&MachineRecord| machine.spec.options.api && machine.created_ms <= new.added_ms;
    let services = state.machines.values().filter(is_old).filter_map(|machine| state.service_of(machine.id));
    let mut names: Vec<_> = services.map(|service| format!("{}/{}", service.tenant, service.name)).collect();
    names.sort();
    names.dedup();
    names
}

fn retirement_impact(state: &State, new: &CaRecord, pending_nodes: &[String], now_ms: u64) -> Vec<CaImpact> {
    let qualified = |key: &PolicyKey| format!("{}/{}", key.tenant.as_ref().map_or("", Name::as_str), key.name);
    let mut all = Vec::new();
    let mut add = |kind: &str, names: Option<Vec<String>>, message: &str, hint: &str| {
        if names.as_ref().is_none_or(|names| !names.is_empty()) {
            let names = names.unwrap_or_default();
            all.push(CaImpact { kind: kind.into(), names, message: message.into(), hint: hint.into() });
        }
    };
    add(
        "node",
        Some(pending_nodes.to_vec()),
        "Nodes without the new CA are disconnected",
        "start these nodes first; otherwise you must later delete node.crt in their data directories and join with a new token",
    );
    add("join-token", Some(usable_old_tokens(state, now_ms)), "Join tokens are revoked", "smartnode token create");
    add(
        "service-token",
        Some(services_with_old_tokens(state, new)),
        "Services lose API access if their machines were created before the new CA",
        "replace their tokens first: smartnode service rotate-token NAME --tenant TENANT",
    );
    add(
        "vpn-client",
        Some(state.vpn_clients().map(|client| qualified(client.key)).collect()),
        "VPN clients are disconnected, because the gateway keys change",
        "afterwards, create the VPN clients again, or copy the new public keys from: smartnode vpn list -o json",
    );
    add(
        "domain-login",
        Some(state.domain_logins().map(qualified).collect()),
        "Browser sessions older than the new CA are logged out",
        "ask users to log in again",
    );
    add(
        "client",
        None,
        "Clients cannot connect with an old ca.pem, or with a context that was last used before the rotation",
        "first refresh each context by running any command with it; get the new ca.pem with: smartnode ca status \
         --pem",
    );
    all
}

impl Requests {
    fn describe_ca(&self) -> Result<CaStatus> {
        let state = self.cluster().ledger().read(State::clone);
        let (fingerprint, current) = state.current_ca().ok_or_else(|| {
            Failure::new(Code::NotReady, "this node has no ledger replica").hint("run the command on a voter")
        })?;
        let previous = state.previous_ca();
        let cas: Vec<_> = previous.iter().map(|(_, ca)| *ca).chain([current]).map(|ca| ca.cert_der.clone()).collect();
        let names = |include: &dyn Fn(&NodeId) -> bool| {
            let mut names: Vec<_> = state.nodes_pending_ca().filter(include).map(|node| state.name_of(node)).collect();
            names.sort();
            names
        };
        let (pending_nodes, alive) = (names(&|_| true), self.cluster().membership().active());
        let now_ms = self.cluster().ledger().now_ms();
        Ok(CaStatus {
            fingerprint: fingerprint.to_string(),
            created_ms: current.added_ms,
            previous: previous.map(|(fingerprint, _)| fingerprint.to_string()),
            pem: Trust::new(cas).map_err(|error| Failure::internal(error.to_string()))?.to_pem(),
            nodes: state.nodes.len() as u64,
            offline_nodes: names(&|node| *node != self.cluster().me() && !alive.contains_key(node)),
            impact: previous.map(|_| retirement_impact(&state, current, &pending_nodes, now_ms)).unwrap_or_default(),
            pending_nodes,
        })
    }

    async fn change_ca(&self, write: &Write, command: CaCommand) -> Result<CaStatus> {
        let applied = self.write_with_index(write, command.into()).await?;
        if !write.dry_run {
            self.cluster().ledger().wait_applied(applied.index).await?;
        }
        self.describe_ca()
    }

    /// Checks that a majority of voters has the new CA. This applies even with `--force`: without a quorum, the nodes
    /// disconnected by the retirement could never rejoin.
    fn check_quorum_has_ca(&self) -> Result<()> {
        let status = self.cluster().ledger().status();
        let voters = [status.voters, status.witnesses].concat();
        let missing =
            self.cluster().ledger().read(|state| state.nodes_pending_ca().filter(|it| voters.contains(it)).count());
        if missing * 2 < voters.len() {
            return Ok(());
        }
        let message = format!(
            "{missing} of {} voters do not have the new CA yet, so retiring the old CA would leave the cluster \
                 without a quorum",
            voters.len()
        );
        Err(Failure::new(Code::Conflict, message)
            .hint("wait until the voters have the new CA: smartnode ca rotate --wait"))
    }
}

pub(super) fn routes(handle: &Weak<Requests>) -> Vec<Route> {
    vec![
        bind_method(ops::GetCa, handle, Requests::get_ca),
        bind_method(ops::RotateCa, handle, Requests::post_rotation),
        bind_method(ops::RetireCa, handle, Requests::post_retirement),
    ]
}

impl Requests {
    async fn get_ca(self: Arc<Self>, read: Read) -> Result<Json<ItemResponse<CaStatus>>> {
        check_cluster_read(&read.caller)?;
        self.prepare_read(&read).await?;
        Ok(Json(ItemResponse::from_one(self.single_item(self.describe_ca()?))))
    }

    async fn post_rotation(self: Arc<Self>, write: Write) -> Result<Json<CaStatus>> {
        require_operator(&write.caller)?;
        self.rotate_ca(&write).await.map(Json)
    }

    async fn post_retirement(
        self: Arc<Self>,
        write: Write,
        JsonBody(request): JsonBody<RetireCa>,
    ) -> Result<Json<CaStatus>> {
        require_operator(&write.caller)?;
        let parse =
            |text: &str| text.parse().map_err(|_| Failure::invalid("fingerprint", text, "64 hexadecimal digits"));
        let expected = request.fingerprint.as_deref().map(parse).transpose()?;
        self.retire_ca(&write, expected, request.force).await.map(Json)
    }

    /// Starts a CA rotation, unless one is in progress.
    pub async fn rotate_ca(&self, write: &Write) -> Result<CaStatus> {
        let key = CaKey::generate(&*self.cluster().seams().entropy, self.cluster().ledger().confirmed_time());
        let ca = Ca { cert_der: key.cert_der().to_vec(), key_pkcs8: key.key_pkcs8() };
        self.change_ca(write, CaCommand::Rotate(ca)).await
    }

    /// Removes the old CA. The returned status lists the consequences.
    pub async fn retire_ca(&self, write: &Write, expected: Option<Digest>, force: bool) -> Result<CaStatus> {
        self.cluster().ledger().linearizable().await?;
        let previous = self.cluster().ledger().read(|state| state.previous_ca().map(|(fingerprint, _)| *fingerprint));
        let impact = self.describe_ca()?.impact;
        if force && previous.is_some() {
            self.check_quorum_has_ca()?;
        }
        // If no rotation is in progress, fall back to the newest CA. The ledger then rejects the command, unless it is
        // a retry with the same idempotency key.
        let ca = expected.or(previous).unwrap_or(self.newest_ca()?);
        Ok(CaStatus { impact, ..self.change_ca(write, CaCommand::Retire { ca, force }).await? })
    }
}
