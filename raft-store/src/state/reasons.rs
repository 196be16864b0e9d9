//! Encodes and decodes reasons (structured messages) for storage. The encoding depends on the cluster's feature level.

use fabric::{REASON_CODES_LEVEL, Reason, Refusal, is_encoded_reason};

use super::{Invariant, State, Violation};
use crate::command::{CommandResponse, Outcome, PlaceResult};
use crate::limits::REASON_BYTES_MAX;

/// Maximum size of an encoded reason in a command: its text plus the names of its codes.
const ENCODED_BYTES_MAX: usize = 2 * REASON_BYTES_MAX;

type Response = Result<Outcome, Refusal>;

fn map_refusals(mut response: Response, change: &dyn Fn(&mut Refusal)) -> Response {
    match &mut response {
        Err(refusal) => change(refusal),
        Ok(Outcome::Placed { items }) => {
            for item in items {
                if let PlaceResult::Refused { refusal, .. } = item {
                    change(refusal);
                }
            }
        }
        Ok(_) => {}
    }
    response
}

/// Decodes the reasons in a stored response. Text in the format of version 0.4 is left unchanged, since the caller may
/// run that version.
pub(super) fn decode_response(response: Response) -> Response {
    map_refusals(response, &Refusal::decode)
}

impl State {
    pub(super) fn encode_response(&self, response: Response) -> Response {
        map_refusals(response, &|refusal| refusal.encode(self.settings.feature_level))
    }

    /// The stored form of a wait reason. Commands carry reasons in this form too.
    pub fn encode_reason(&self, reason: &Reason) -> String {
        reason.encode(self.settings.feature_level, REASON_BYTES_MAX)
    }

    /// Decodes a reason that was sent in a command.
    pub(super) fn proposed_reason(&self, text: &str) -> Reason {
        match self.settings.feature_level >= REASON_CODES_LEVEL && text.len() <= ENCODED_BYTES_MAX {
            true => Reason::decode(text),
            false => text.into(),
        }
    }

    /// Renders a reason for fields that must hold plain text. One example is audit details, which clients hash to
    /// verify the audit log.
    pub(super) fn reason_text(&self, reason: Reason) -> String {
        reason.text_at(self.settings.feature_level)
    }

    /// Checks that no reason is encoded before all nodes can decode it, and that every encoded reason is well-formed.
    pub(super) fn check_reasons(&self) -> Result<(), Violation> {
        let machines = self.machines.values().filter_map(|machine| machine.wait_reason.as_ref());
        let services = self.services.values().filter_map(|service| service.wait_reason.as_ref());
        let mut stored: Vec<&String> = machines.chain(services).collect();
        if let Some(CommandResponse::Refused(refusal)) = self.idempotency_order.back().map(|record| &record.response) {
            stored.push(&refusal.message);
            stored.extend(&refusal.hint);
        }
        let level = self.settings.feature_level;
        let is_readable = |text: &str| {
            !is_encoded_reason(text) || (level >= REASON_CODES_LEVEL && Reason::decode(text).code().is_some())
        };
        match stored.into_iter().find(|text| !is_readable(text)) {
            Some(text) => {
                Err(Invariant::Reasons.violated(format!("reason {text:?} cannot be decoded at feature level {level}")))
            }
            None => Ok(()),
        }
    }
}
