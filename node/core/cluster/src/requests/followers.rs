//! Serves the admin API to the followers of git sources. A follower has no token: its node names its machine, and the
//! ledger decides whether that machine may act for a source.

use std::sync::Arc;

use fabric::model::AccessRole;
use fabric::{Code, MachineId, NodeId, Refusal, RpcKind, StreamRequest};
use raft_store::command::Command;
use raft_store::state::Topic;
use smartnode_api::PeerApi;
use smartnode_api_types::backend::{Caller, Duplex};
use smartnode_api_types::failure::Failure;

use super::Requests;
use crate::starting::{Starting, require_started};
use crate::streams::accept_or_refuse;

/// A follower's connection to the admin API, in plain HTTP. The header is the id of its machine.
pub(super) const FOLLOWER_ADMIN_STREAM: RpcKind = 1442;

impl Requests {
    /// Serves one connection from a local machine, here or on a voter. Closes it if the machine has no access.
    pub async fn serve_follower(&self, machine: MachineId, mut stream: Duplex) {
        if let Ok(api) = self.peer_api() {
            self.serve_while_granted(api, machine, self.cluster.me(), stream).await;
        } else if let Some(mut voter) = self.open_to_voter(FOLLOWER_ADMIN_STREAM, machine.0.to_vec()).await {
            // Either end may close the connection at any time.
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut voter).await;
        }
    }

    /// Keeps the secrets of git sources from deployers, and from followers, which deploy whatever a commit contains.
    pub(super) fn check_follower_write(&self, caller: &Caller, command: &Command) -> Result<(), Failure> {
        let user = match caller.git_source() {
            Some(_) => "a commit",
            None if caller.role == AccessRole::Deployer => "a deployer",
            None => return Ok(()),
        };
        let secret = self.cluster.ledger().read(|state| {
            let tenant = match command {
                Command::CreateMachine { tenant, .. } | Command::Service { tenant, .. } => tenant,
                Command::UpdateMachine { machine, .. } => &state.machines.get(machine)?.tenant,
                Command::Secret(request) => request.qualified_name()?.0,
                _ => return None,
            };
            state.follower_secret_in(tenant, command)
        });
        let Some(secret) = secret else { return Ok(()) };
        Err(Failure::denied(format!("secret {secret} belongs to a git source, so {user} cannot use it"))
            .hint("give the project or app a secret of its own"))
    }

    fn follower_caller(&self, machine: MachineId, node: NodeId) -> Option<Caller> {
        self.cluster.ledger().read(|state| {
            state.git_source_of_machine(machine, node).map(|(tenant, source)| Caller::follower(tenant, source))
        })
    }

    async fn serve_while_granted(&self, api: Arc<dyn PeerApi>, machine: MachineId, node: NodeId, stream: Duplex) {
        let mut changes = self.cluster.ledger().watch(&[Topic::Policies, Topic::Services, Topic::Node(node)]);
        let Some(caller) = self.follower_caller(machine, node) else { return };
        let revoked =
            async { while changes.changed().await.is_ok() && self.follower_caller(machine, node).is_some() {} };
        tokio::select! {
            biased;
            () = revoked => {}
            () = api.serve_forwarded(Some(caller), None, stream) => {}
        }
    }
}

/// Serves any member, but only for a follower that runs on that member.
pub(super) async fn serve(starting: Starting<Requests>, request: StreamRequest) {
    let node = request.peer.id;
    let prepared = require_started(&starting).and_then(|requests| {
        let machine = <[u8; 16]>::try_from(&request.header[..]).ok().map(MachineId);
        let machine = machine.filter(|machine| requests.follower_caller(*machine, node).is_some());
        let machine = machine.ok_or_else(|| Refusal::new(Code::Denied, "the machine follows no git source"))?;
        Ok((requests.peer_api()?, machine, requests))
    });
    if let Some((stream, (api, machine, requests))) = accept_or_refuse(request, prepared).await {
        requests.serve_while_granted(api, machine, node, Box::new(stream)).await;
    }
}
