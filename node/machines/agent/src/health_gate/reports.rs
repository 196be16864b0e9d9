//! Sends this node's response counts to the voters and standbys, and answers queries about error rates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, Role, ServiceRecord};
use fabric::{Code, MachineId, NodeId, Peer, Refusal, Rpc, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter, sleep_or_shutdown};

use crate::agent::Agent;
use crate::responses::{ENTRIES_MAX, ErrorRate, ErrorRateV1, ResponderV1, ResponseCountsV1, ResponseSourceV1};

/// Reports a node's response counts to a voter or standby.
const RESPONSE_REPORT: RpcKind = 1460;
/// Asks a voter for the error rate of a service.
const ERROR_RATE: RpcKind = 1461;

/// Errors are sent after this delay, so that they arrive within the monitoring period of an update.
const ERRORS_DELAY: Duration = Duration::from_millis(250);
/// Counts without errors are sent after this many delays.
const DELAYS_MAX: u32 = 16;
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// The responses since the node's previous report.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ResponseReportV1 {
    entries: Vec<(ResponderV1, ResponseCountsV1)>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ErrorRateQueryV1 {
    tenant: Name,
    service: Name,
    previous_template: u64,
}

records!(ResponseReportV1 = (1430, 1), ErrorRateQueryV1 = (1431, 1), ErrorRateV1 = (1432, 1));

impl Agent {
    /// Adds the responses that this node's ingress has received from machines.
    pub fn add_ingress_responses(&self, machines: Vec<(MachineId, ResponseCountsV1)>) {
        for (machine, counts) in machines {
            self.responses.add(machine, ResponseSourceV1::Ingress, counts);
        }
    }

    /// Compares a service's current template with an earlier one. Only a voter or standby has the counts.
    pub fn local_error_rate(&self, service: &ServiceRecord, previous_template: u64) -> ErrorRate {
        self.responses.history.lock().error_rate(service, previous_template)
    }

    /// Whether only the earlier template has reported responses during the service's update.
    pub fn awaits_responses(&self, service: &ServiceRecord, previous_template: u64) -> bool {
        self.responses.history.lock().awaits_responses(service, previous_template)
    }

    /// Like [`Agent::local_error_rate`], on any node that may run deployments.
    ///
    /// # Errors
    /// When this node lacks the counts and no voter responds.
    pub async fn error_rate(
        &self,
        tenant: &Name,
        service: &Name,
        previous_template: u64,
    ) -> Result<ErrorRate, Refusal> {
        let query = ErrorRateQueryV1 { tenant: tenant.clone(), service: service.clone(), previous_template };
        let status = self.cluster.ledger().status();
        let is_member = status.voters.iter().chain(&status.standbys).any(|node| *node == self.cluster.me());
        // Below the feature level nothing is counted, and older voters do not know the query.
        if is_member || !self.cluster.ledger().read(|state| state.has_safe_defaults()) {
            return Ok(answer(self, &query));
        }
        self.cluster.call_voters::<ErrorRateV1>(ERROR_RATE, wire::encode(&query)).await
    }
}

fn answer(agent: &Agent, query: &ErrorRateQueryV1) -> ErrorRate {
    let service = agent.cluster.ledger().read(|state| state.service(&query.tenant, &query.service).cloned());
    service.map_or(ErrorRate::Normal, |service| agent.local_error_rate(&service, query.previous_template))
}

/// Adds a report to the history. `worker` is the sender if it is a worker, which may report only on its own machines
/// unless it runs an ingress.
fn record(agent: &Agent, report: &ResponseReportV1, worker: Option<NodeId>) {
    let now = agent.cluster.clock().boottime();
    agent.cluster.ledger().read(|state| {
        let mut history = agent.responses.history.lock();
        for (ResponderV1 { machine, source }, counts) in report.entries.iter().take(ENTRIES_MAX) {
            let is_allowed = worker.is_none_or(|node| match source {
                ResponseSourceV1::Ingress => {
                    state.settings.extension.ingress_ports.get(&node).is_some_and(|ports| !ports.is_empty())
                }
                ResponseSourceV1::App => {
                    state.machines.get(machine).and_then(|it| it.placement).is_some_and(|it| it.node == node)
                }
            });
            if is_allowed
                && let Some(service) = state.service_of(*machine)
                && let Some(member) = service.members.get(machine)
            {
                history.record(service, member.template, *source, *counts, now);
            }
        }
    });
}

/// Runs until the node stops. A node without responses sends nothing.
pub(crate) async fn send_reports(agent: Arc<Agent>) {
    let cluster = &agent.cluster;
    while cluster.unless_shutdown(agent.responses.added.notified()).await.is_some() {
        for _ in 0..DELAYS_MAX {
            if !sleep_or_shutdown(cluster, ERRORS_DELAY).await {
                return;
            }
            if agent.responses.has_unsent_errors() {
                break;
            }
        }
        let entries = Vec::from_iter(std::mem::take(&mut *agent.responses.unsent.lock()));
        if !entries.is_empty() && cluster.ledger().read(|state| state.has_safe_defaults()) {
            broadcast(&agent, &ResponseReportV1 { entries }).await;
        }
    }
}

/// A member that misses a report decides by the later ones.
async fn broadcast(agent: &Agent, report: &ResponseReportV1) {
    let cluster = &agent.cluster;
    let status = cluster.ledger().status();
    let mut members: BTreeSet<NodeId> = status.voters.iter().chain(&status.standbys).copied().collect();
    if members.remove(&cluster.me()) {
        record(agent, report, None);
    }
    let body = wire::encode(report);
    let send = |node: NodeId| cluster.transport().call(node, RESPONSE_REPORT, body.clone(), RPC_TIMEOUT);
    join_all(members.into_iter().map(send)).await;
}

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Agent>) {
    router.on_with(RESPONSE_REPORT, starting, serve_report);
    router.on_with(ERROR_RATE, starting, serve_query);
}

async fn serve_report(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let report: ResponseReportV1 = decode_message(&body)?;
    let agent = require_started(&starting)?;
    record(&agent, &report, (peer.role != Role::Voter).then_some(peer.id));
    Ok(Vec::new())
}

async fn serve_query(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let query: ErrorRateQueryV1 = decode_message(&body)?;
    let agent = require_started(&starting)?;
    if agent.cluster.role() != Role::Voter {
        // With this code, the caller tries the next voter.
        return Err(Refusal::new(Code::NotReady, "a witness has no response counts"));
    }
    Ok(wire::encode(&answer(&agent, &query)))
}
