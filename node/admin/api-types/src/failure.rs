//! Request failures, and their only mapping to HTTP statuses and exit codes.
//!
//! A [`Refusal`] keeps its stable code from its origin (the state machine, the scheduler, a peer) to the user. This
//! module maps the code to a [`Class`]; nothing else in the API or the CLI inspects codes.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Reason, Refusal};
use thiserror::Error;

/// The kind of a failure. Each has one HTTP status and one exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// The request failed validation.
    Invalid,
    /// The body exceeds its size limit.
    TooLarge,
    /// The client was too slow to send its request.
    Slow,
    /// Missing or invalid credentials.
    Unauthenticated,
    /// The caller lacks permission.
    Denied,
    /// A referenced resource does not exist.
    NotFound,
    /// The path exists, but not with this method.
    Method,
    /// The request conflicts with the current state.
    Conflict,
    /// `If-Match` does not match the current revision.
    Stale,
    /// A cursor that is too old to resume from.
    Gone,
    /// Only another node can serve the request.
    Misdirected,
    /// Too many concurrent requests.
    Busy,
    /// No response in time. A write may still have been applied.
    Timeout,
    /// No leader, no quorum, or the target node does not respond. The request was not executed.
    Unreachable,
    /// A bug or a host fault.
    Internal,
}

impl Class {
    pub fn http_status(self) -> u16 {
        match self {
            Class::Invalid => 422,
            Class::TooLarge => 413,
            Class::Slow => 408,
            Class::Unauthenticated => 401,
            Class::Denied => 403,
            Class::NotFound => 404,
            Class::Method => 405,
            Class::Conflict => 409,
            Class::Stale => 412,
            Class::Gone => 410,
            Class::Misdirected => 421,
            Class::Busy => 429,
            Class::Timeout => 504,
            Class::Unreachable => 503,
            Class::Internal => 500,
        }
    }

    /// The CLI exit code.
    pub fn exit_code(self) -> u8 {
        match self {
            Class::Invalid | Class::TooLarge | Class::Method | Class::Gone | Class::Internal => 1,
            Class::NotFound => 3,
            Class::Unauthenticated | Class::Denied | Class::Misdirected => 4,
            Class::Conflict | Class::Stale => 5,
            Class::Timeout | Class::Slow => 6,
            Class::Busy | Class::Unreachable => 7,
        }
    }

    /// The `title` of the problem document.
    pub fn title(self) -> &'static str {
        match self {
            Class::Invalid => "invalid request",
            Class::TooLarge => "request too large",
            Class::Slow => "request timeout",
            Class::Unauthenticated => "missing or invalid credentials",
            Class::Denied => "permission denied",
            Class::NotFound => "not found",
            Class::Method => "method not allowed",
            Class::Conflict => "conflict with the current state",
            Class::Stale => "revision mismatch",
            Class::Gone => "no longer available",
            Class::Misdirected => "misdirected request",
            Class::Busy => "too many requests",
            Class::Timeout => "timed out",
            Class::Unreachable => "temporarily unavailable",
            Class::Internal => "internal error",
        }
    }

    /// Classifies an HTTP status on the client side.
    pub fn from_status(status: u16) -> Class {
        match status {
            401 => Class::Unauthenticated,
            403 => Class::Denied,
            404 => Class::NotFound,
            405 => Class::Method,
            408 => Class::Slow,
            504 => Class::Timeout,
            409 => Class::Conflict,
            410 => Class::Gone,
            412 => Class::Stale,
            413 => Class::TooLarge,
            421 => Class::Misdirected,
            429 => Class::Busy,
            502 | 503 => Class::Unreachable,
            400..=499 => Class::Invalid,
            _ => Class::Internal,
        }
    }

    /// Classifies an error code. A code that this version does not recognize is a conflict, like most others: the
    /// request was well-formed, but the current state forbids it.
    pub fn from_code(code: &Code) -> Class {
        match code {
            Code::Invalid | Code::Failed | Code::UnknownField | Code::TlsRequired => Class::Invalid,
            Code::TooLarge => Class::TooLarge,
            Code::SlowRequest => Class::Slow,
            Code::NoSuchMethod => Class::Method,
            Code::Unauthenticated => Class::Unauthenticated,
            Code::Denied | Code::NodeRemoved | Code::TokenWrong | Code::TokenExpired | Code::TokenUsedUp => {
                Class::Denied
            }
            Code::Revision => Class::Stale,
            Code::ExpiredCursor => Class::Gone,
            Code::Misdirected => Class::Misdirected,
            Code::Busy => Class::Busy,
            Code::Timeout => Class::Timeout,
            Code::Unreachable
            | Code::UnreachableConnectionLost
            | Code::NoLeader
            | Code::NotReady
            | Code::NoQuorum
            | Code::NotInitialized => Class::Unreachable,
            Code::Internal | Code::Damaged => Class::Internal,
            Code::NotFound | Code::NoMove | Code::NoSuchPath => Class::NotFound,
            Code::Exists
            | Code::AlreadyInitialized
            | Code::SnapshotInTransit
            | Code::InUse
            | Code::LastCopy
            | Code::LastVoter
            | Code::Votes
            | Code::Overlap
            | Code::Limit
            | Code::Quota
            | Code::Unproven
            | Code::Capacity
            | Code::NoNode
            | Code::Pinned
            | Code::Placed
            | Code::NotPlaced
            | Code::NotWanted
            | Code::NotStarted
            | Code::Deleted
            | Code::NotDeleted
            | Code::PartOfService
            | Code::TooEarly
            | Code::Moving
            | Code::Aborted
            | Code::Outage
            | Code::Transfer
            | Code::Cancelled
            | Code::Loss
            | Code::Absent
            | Code::DiskAway
            | Code::NotWaiting
            | Code::DiskFull
            | Code::Volume
            | Code::Backup
            | Code::BackupWarning
            | Code::CommandFailed
            | Code::Image
            | Code::Start
            | Code::State
            | Code::Outdated
            | Code::PortClosed
            | Code::Unsupported
            | Code::Conflict
            | Code::FeatureLevel
            | Code::IdempotencyKeyReused
            | Code::OtherKey
            | Code::ClockSkew
            | Code::TwoPrimaries
            | Code::LinkInUse
            | Code::LinkRevoked
            | Code::LinkVersion
            | Code::QuorumNotLost
            | Code::RecoverElsewhere
            | Code::NotLeader
            | Code::Behind
            | Code::Spare
            | Code::Halted
            | Code::NoGrant
            | Code::LeaseUnknown
            | Code::OtherTerm
            | Code::LeaseHeld
            | Code::Unannounced
            | Code::StartInDoubt
            | Code::Unleased
            | Code::AgentStopping
            | Code::StaleEpoch
            | Code::OrderOver
            | Code::NotHome
            | Code::Filling
            | Code::ImageNotHere
            | Code::NoJoins
            | Code::NoRenewals
            | Code::NoCertificate
            | Code::NotTrusted
            | Code::ProofFailed
            | Code::UnknownRequest
            | Code::Garbled
            | Code::RequestGarbled
            | Code::WrongConnection
            | Code::AnswerTooLarge
            | Code::LargeValue
            | Code::RequestTooLarge
            | Code::LayerRefused
            | Code::TransferFailed
            | Code::VolumeLost
            | Code::Slow
            | Code::Errors
            | Code::NodeDown
            | Code::Unrecognized(_) => Class::Conflict,
        }
    }
}

/// A request that failed, or whose outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{}", refusal.message)]
pub struct Failure {
    pub class: Class,
    /// Code, message, field, value and hint.
    pub refusal: Box<Refusal>,
}

impl Failure {
    /// A failure with a code (which decides its class) and a message.
    pub fn new(code: Code, message: impl Into<Reason>) -> Self {
        Refusal::new(code, message).into()
    }

    /// `not-found`: `kind` is `"machine"`, `"node"` and so on.
    pub fn not_found(kind: &str, name: impl ToString) -> Self {
        let name = name.to_string();
        let hint = match kind {
            "machine" => "smartnode machine list",
            "node" => "smartnode node list",
            "tenant" => "smartnode tenant list",
            "image" => "smartnode image list",
            "token" => "smartnode token list",
            "secret" => "smartnode secret list",
            "service" => "smartnode service list",
            "member" => "smartnode member list",
            "volume" => "smartnode volume list",
            "network" => "smartnode network list",
            "app" => "smartnode app list",
            "project" => "smartnode projects",
            _ => "check the name",
        };
        let hint = lowercase_hint(&name).unwrap_or_else(|| hint.to_owned());
        Refusal::new(Code::NotFound, format!("{kind} {name:?} not found")).field(kind, name).hint(hint).into()
    }

    pub fn denied(message: impl Into<String>) -> Self {
        Failure::new(Code::Denied, message)
    }

    /// `invalid`: a field failed validation.
    pub fn invalid(field: &str, value: impl ToString, rule: impl Into<String>) -> Self {
        let (value, rule) = (value.to_string(), rule.into());
        let excerpt: String = value.chars().take(80).collect();
        Refusal::new(Code::Invalid, format!("invalid {field} {excerpt:?}: expected {rule}")).field(field, value).into()
    }

    /// `invalid`: a field could not be parsed or read. `cause` is a complete error message.
    pub fn malformed(field: &str, value: impl ToString, cause: impl Into<String>) -> Self {
        let (value, cause) = (value.to_string(), cause.into());
        let excerpt: String = value.chars().take(80).collect();
        // Parser errors usually quote the value already.
        let message = if cause.contains(&excerpt) && !excerpt.is_empty() {
            format!("{field}: {cause}")
        } else {
            format!("invalid {field} {excerpt:?}: {cause}")
        };
        Refusal::new(Code::Invalid, message).field(field, value).into()
    }

    /// `timeout`: the outcome is unknown.
    pub fn timeout(what: &str, after: Duration) -> Self {
        Refusal::timeout(what, after).into()
    }

    /// `timeout`: a long poll expired before its condition was met. [`wait_reason`] extracts `reason` from the message.
    pub fn still_waiting(reason: &str) -> Self {
        Failure::new(Code::Timeout, format!("{WAITING_PREFIX}{reason}"))
    }

    /// `unreachable`: the request was not executed.
    pub fn unreachable(message: impl Into<String>) -> Self {
        Failure::new(Code::Unreachable, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Failure::new(Code::Internal, message)
    }

    /// Adds a hint that suggests the next step.
    pub fn hint(mut self, hint: impl Into<Reason>) -> Self {
        *self.refusal = self.refusal.hint(hint);
        self
    }
}

/// Released text: must not change, because clients of every version strip this prefix from the timeout message of a
/// long poll.
const WAITING_PREFIX: &str = "not yet: ";

/// The message of a long poll that timed out, without its prefix. For display only.
pub fn wait_reason(message: &str) -> &str {
    message.strip_prefix(WAITING_PREFIX).unwrap_or(message)
}

/// The hint on validation errors, for API clients. The CLI omits it, since the message states the rule.
pub const FIELDS_HINT: &str = "fields and their bounds are described in /v1/openapi.json";

/// Errors that convert to a [`Refusal`]: those of the ledger, of calls to peers and of the runtime.
impl<E> From<E> for Failure
where
    Refusal: From<E>,
{
    fn from(error: E) -> Self {
        let mut refusal = Refusal::from(error);
        let class = Class::from_code(&refusal.code);
        if class == Class::Invalid && refusal.hint.is_none() {
            refusal.hint = Some(FIELDS_HINT.into());
        }
        Failure { class, refusal: Box::new(refusal) }
    }
}

/// The hint for a text that would be a valid name in lower case.
pub fn lowercase_hint(text: &str) -> Option<String> {
    let lower = text.to_lowercase();
    (lower != text && lower.parse::<Name>().is_ok()).then(|| format!("use a lowercase name: {lower}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_map_to_the_specified_status_and_exit_code() {
        let table = [
            ("not-found", 404, 3),
            ("denied", 403, 4),
            ("unauthenticated", 401, 4),
            ("exists", 409, 5),
            ("conflict", 409, 5),
            ("in-use", 409, 5),
            ("revision", 412, 5),
            ("invalid", 422, 1),
            ("timeout", 504, 6),
            ("unreachable", 503, 7),
            ("no-leader", 503, 7),
            ("no-quorum", 503, 7),
            ("expired-cursor", 410, 1),
            ("misdirected", 421, 4),
            ("internal", 500, 1),
            ("from-a-newer-node", 409, 5),
        ];
        for (code, status, exit) in table {
            let class = Class::from_code(&Code::from(code));
            assert_eq!((class.http_status(), class.exit_code()), (status, exit), "{code}");
            assert_eq!(Class::from_status(status).exit_code(), exit, "a client reads {status} as the server meant it");
        }
    }
}
