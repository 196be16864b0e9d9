//! The scheduler's handle, and the information that it needs about volumes.

use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use fabric::model::MachineRecord;
use fabric::{NodeId, Reason};
use tokio::sync::Mutex;

use crate::cluster_view::ClusterView;
use crate::placement::Inventory;
use crate::placement::inventory::inventory;

/// Restricts and orders a machine's candidate nodes by the location of its volumes.
#[async_trait]
pub trait VolumeLocality: Send + Sync {
    /// The nodes that can provide the machine's volumes, according to the ledger.
    fn nodes_with_volumes(&self, record: &MachineRecord, inventory: &Inventory) -> Inventory;
    /// Like [`Self::nodes_with_volumes`], but also includes nodes whose copies are reported to be in sync.
    async fn nodes_in_sync(&self, record: &MachineRecord, inventory: &Inventory) -> Inventory;
    /// Why the machine cannot be placed, if a volume is the cause.
    fn waiting_reason(&self, record: &MachineRecord, holders: &Inventory) -> Option<Reason>;
    /// Removes the candidates whose copies are too old for a failover. Fails with the reason to wait if none remains.
    async fn within_max_loss(&self, _: &MachineRecord, candidates: Vec<NodeId>) -> Result<Vec<NodeId>, Reason> {
        Ok(candidates)
    }
    /// Orders the candidates so that nodes with the newest volume copies come first.
    async fn newest_first(&self, record: &MachineRecord, candidates: Vec<NodeId>) -> Vec<NodeId>;
}

/// Proposes placements and takeovers to the ledger.
pub struct Scheduler {
    pub(crate) cluster: Box<dyn ClusterView>,
    /// Held while nodes are chosen for machines of services.
    pub(crate) placement_lock: Mutex<()>,
    locality: OnceLock<Weak<dyn VolumeLocality>>,
}

impl Scheduler {
    pub fn new(cluster: impl ClusterView + 'static) -> Arc<Self> {
        Arc::new(Scheduler { cluster: Box::new(cluster), placement_lock: Mutex::default(), locality: OnceLock::new() })
    }

    /// Connects the volume manager, which is created later. No machine is placed before this call.
    pub fn set_locality(&self, locality: Weak<dyn VolumeLocality>) {
        self.locality.get_or_init(|| locality);
    }

    /// `None` while the node starts or stops.
    pub(crate) fn locality(&self) -> Option<Arc<dyn VolumeLocality>> {
        self.locality.get()?.upgrade()
    }

    pub fn inventory(&self, machine: &MachineRecord) -> Inventory {
        inventory(&*self.cluster, machine)
    }
}
