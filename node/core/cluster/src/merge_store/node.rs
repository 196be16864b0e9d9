//! Connects the merge store to a running node.

use std::sync::Arc;
use std::time::Duration;

use fabric::{Membership, NodeId, Refusal, Rpc, Transport};
use raft_store::ledger::{Ledger, RaftGroup};
use tokio::time::Instant;

use super::replica::StoreEnv;
use crate::last_copy::DataStores;

/// Time after startup during which a node that has not been seen yet counts as alive.
const DISCOVERY_TIME: Duration = Duration::from_secs(10);

pub(crate) struct NodeEnv {
    pub ledger: Ledger,
    pub transport: Transport,
    pub membership: Membership,
    pub started: Instant,
    pub data_stores: Arc<DataStores>,
}

impl StoreEnv for NodeEnv {
    fn me(&self) -> NodeId {
        self.ledger.node()
    }

    fn rpc(&self) -> &dyn Rpc {
        &self.transport
    }

    fn is_replica(&self) -> bool {
        self.ledger.is_in_raft_group()
    }

    fn group(&self) -> RaftGroup {
        self.ledger.raft_group()
    }

    fn check_unsealed(&self) -> Result<(), Refusal> {
        self.data_stores.check_unsealed()
    }

    fn is_alive(&self, node: NodeId) -> bool {
        let is_active = self.membership.members().borrow().get(&node).map(|member| member.is_active());
        is_active.unwrap_or_else(|| self.started.elapsed() < DISCOVERY_TIME)
    }

    fn next_poll(&self, interval: Duration) -> Instant {
        self.transport.timer_grid().after(interval)
    }

    fn confirmed_ms(&self) -> u64 {
        self.ledger.confirmed_stamp().as_millis() as u64
    }
}
