//! Generations of service tokens. A generation is a ledger index, so a revoked token is never issued again.

use fabric::model::ServiceRecord;
use fabric::{Code, Refusal, reason};

use super::State;
use crate::limits::TOKEN_ROTATION_LEVEL;

impl State {
    /// The generation for a token issued by the current entry. `None` until all nodes support generations.
    pub(super) fn next_token_generation(&self) -> Option<u64> {
        (self.settings.feature_level >= TOKEN_ROTATION_LEVEL).then(|| self.revision())
    }

    pub(super) fn with_rotated_token(&self, service: &ServiceRecord) -> Result<ServiceRecord, Refusal> {
        let name = &service.name;
        if !service.spec.machine.options.api {
            return Err(Refusal::new(Code::Invalid, reason!(NoServiceToken, name))
                .field("service", name)
                .hint(reason!(IssueServiceToken, name)));
        }
        let mut rotated = service.clone();
        rotated.rotate_token(self.revision(), self.now_ms());
        Ok(rotated)
    }
}

/// Issues a new token if a change has just enabled API access.
pub(super) fn issue_token_if_enabled(
    service: &mut ServiceRecord,
    was_enabled: bool,
    generation: Option<u64>,
    now_ms: u64,
) {
    if let Some(generation) = generation.filter(|_| service.spec.machine.options.api && !was_enabled) {
        service.rotate_token(generation, now_ms);
    }
}
