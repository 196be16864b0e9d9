//! A service as deployments read it from the API.

use serde::Deserialize;
use serde_json::Value;
use smartnode_api_types::types::{Rollout, ServiceMachine};

use crate::client::{Kind, Resource};

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct ExistingService {
    pub name: String,
    /// The requested spec.
    pub spec: Value,
    /// Number of the current machine template.
    pub template: u64,
    /// State of the rolling update.
    pub rollout: Rollout,
    /// Requested number of machines.
    pub wanted: u32,
    /// Number of ready machines, including those from before an update.
    pub ready: u32,
    pub image_digest: String,
    #[serde(default)]
    pub image_reference: Option<String>,
    pub machines: Vec<ServiceMachine>,
    /// The reason why a machine cannot be created.
    #[serde(default)]
    pub waiting: Option<String>,
    #[serde(default)]
    pub stopped: bool,
}

impl ExistingService {
    /// Whether `up` created this service.
    pub(crate) fn is_composed(&self) -> bool {
        self.spec["machine"]["labels"].get(smartnode_project::COMPOSED_LABEL).is_some()
    }

    pub(crate) fn has_one_shot_label(&self) -> bool {
        self.spec["machine"]["labels"][fabric::model::ONE_SHOT_LABEL] == "true"
    }

    /// The machines of the current template, except those that are draining.
    pub(crate) fn current_machines(&self) -> impl Iterator<Item = &ServiceMachine> {
        self.machines.iter().filter(|machine| machine.template == self.template && !machine.leaving)
    }
}

impl Resource for ExistingService {
    const KIND: Kind = Kind::Service;
}
