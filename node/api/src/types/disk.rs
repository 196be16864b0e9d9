//! Disks of machines: the policy for a lost node, and disks that nodes keep aside.

use fabric::model;
use serde::{Deserialize, Serialize};

/// What becomes of a machine when its node dies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OnLoss {
    /// It starts on another node, with a new disk.
    #[default]
    Restart,
    /// It waits for its node, which has its disk.
    Wait,
}

impl OnLoss {
    /// Whether it is the default.
    pub fn is_default(&self) -> bool {
        *self == OnLoss::default()
    }
}

impl From<OnLoss> for model::OnLoss {
    fn from(on_loss: OnLoss) -> Self {
        match on_loss {
            OnLoss::Restart => model::OnLoss::Restart,
            OnLoss::Wait => model::OnLoss::Wait,
        }
    }
}

impl From<model::OnLoss> for OnLoss {
    fn from(on_loss: model::OnLoss) -> Self {
        match on_loss {
            model::OnLoss::Restart => OnLoss::Restart,
            model::OnLoss::Wait => OnLoss::Wait,
        }
    }
}

/// The disk that a machine has left on a dead node: it goes on with a new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct LeftDisk {
    /// Name of that node; its short id when it had left the cluster by then.
    pub node: String,
    /// Since when the machine has another one.
    pub since_ms: u64,
}

impl From<model::AbandonedDisk> for LeftDisk {
    fn from(left: model::AbandonedDisk) -> Self {
        LeftDisk { node: left.node, since_ms: left.since_ms }
    }
}

/// A disk that a node keeps aside: its machine went on without it, or is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Disk {
    /// Names it in requests.
    pub id: String,
    /// Name of its machine; the machine's id when nothing tells the name any more.
    pub machine: String,
    /// Id of its machine.
    pub machine_id: String,
    /// The machine exists still.
    pub exists: bool,
    /// Its tenant; absent when its launch record is damaged and the machine is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the image that it is a layer on; absent when its launch record is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Name of the node that has it.
    pub node: String,
    /// Bytes that it takes; absent until it has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Since when it is kept.
    pub since_ms: u64,
    /// Until when it is kept.
    pub until_ms: u64,
}

impl Disk {
    /// Its place in lists: by tenant, machine and time.
    pub fn key(&self) -> String {
        let tenant = self.tenant.as_deref().unwrap_or_default();
        format!("{tenant}/{}/{:013}/{}", self.machine, self.since_ms, self.id)
    }
}

/// A disk to be given back to its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreDisk {
    /// Name of another machine of the tenant that is to have it; absent means its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}
