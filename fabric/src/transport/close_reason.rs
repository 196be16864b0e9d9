//! QUIC close codes, and functions that classify and describe connection errors.

use quinn::{ConnectionError, VarInt};

/// This node is shutting down.
pub(super) const CLOSE_SHUTDOWN: VarInt = VarInt::from_u32(0);
/// The connection was rejected before any request was served, because of an invalid certificate, clock skew or lack of
/// capacity.
pub(super) const CLOSE_REFUSED: VarInt = VarInt::from_u32(1);
/// The peer was removed while it was connected.
pub(super) const CLOSE_REMOVED: VarInt = VarInt::from_u32(2);
/// The connection was replaced by another one, or evicted from a full pool.
pub(super) const CLOSE_SUPERSEDED: VarInt = VarInt::from_u32(3);
/// The peer was silent for too long.
pub(super) const CLOSE_SILENT: VarInt = VarInt::from_u32(4);
/// A stream's writer was dropped before it had finished.
pub(super) const RESET_UNFINISHED: VarInt = VarInt::from_u32(1);

/// TLS alert `no_application_protocol`.
const ALERT_NO_PROTOCOL: u64 = 0x100 | 120;
/// TLS alert `certificate_revoked`: its node was removed from the cluster.
const ALERT_REVOKED: u64 = 0x100 | 44;

/// The prefix that rustls adds to an `Error::General` message. It has to be stripped as text, because quinn does not
/// expose the original error.
const RUSTLS_GENERAL_PREFIX: &str = "unexpected error: ";

/// Whether the connection failed during the handshake or was rejected, so that the peer cannot have executed any
/// request.
pub(super) fn never_served(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ConnectionClosed(close) => u64::from(close.error_code) & 0xff00 == 0x100,
        ConnectionError::ApplicationClosed(close) => close.error_code == CLOSE_REFUSED,
        ConnectionError::TransportError(error) => u64::from(error.code) & 0xff00 == 0x100,
        ConnectionError::VersionMismatch => true,
        _ => false,
    }
}

/// Whether the peer reports that this node was removed from the cluster. Trust this only from an authenticated peer.
pub(super) fn indicates_removal(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ConnectionClosed(close) => u64::from(close.error_code) == ALERT_REVOKED,
        ConnectionError::ApplicationClosed(close) => close.error_code == CLOSE_REMOVED,
        _ => false,
    }
}

/// Whether this node ended the handshake with `cause`. Compared as text, because quinn does not expose the original
/// error.
pub(super) fn is_own_rejection(error: &ConnectionError, cause: &dyn std::error::Error) -> bool {
    matches!(error, ConnectionError::TransportError(error) if error.reason.ends_with(&cause.to_string()))
}

/// Whether the peer is not a smartnode, or runs an incompatible protocol version.
pub(super) fn is_foreign_protocol(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ConnectionClosed(close) => u64::from(close.error_code) == ALERT_NO_PROTOCOL,
        ConnectionError::TransportError(error) => u64::from(error.code) == ALERT_NO_PROTOCOL,
        ConnectionError::VersionMismatch => true,
        _ => false,
    }
}

/// A human-readable description of the error.
pub(super) fn describe(error: &ConnectionError) -> String {
    let sanitize = |reason: &str| {
        let reason = reason.strip_prefix(RUSTLS_GENERAL_PREFIX).unwrap_or(reason);
        let reason: String = reason.chars().filter(|c| !c.is_control()).take(300).collect();
        if reason.is_empty() { error.to_string() } else { reason }
    };
    if is_foreign_protocol(error) {
        return "the peer does not support this version of the smartnode protocol".into();
    }
    match error {
        ConnectionError::TransportError(error) if u64::from(error.code) == ALERT_REVOKED => {
            "the peer was removed from the cluster".into()
        }
        ConnectionError::ConnectionClosed(_) if indicates_removal(error) => {
            "connection rejected because this node was removed from the cluster".into()
        }
        ConnectionError::TransportError(error) => sanitize(&error.reason),
        ConnectionError::ConnectionClosed(close) => {
            format!("the peer rejected this node: {}", sanitize(&String::from_utf8_lossy(&close.reason)))
        }
        ConnectionError::ApplicationClosed(close) => sanitize(&String::from_utf8_lossy(&close.reason)),
        ConnectionError::Reset => "the peer has restarted".into(),
        ConnectionError::TimedOut => "connection timed out".into(),
        ConnectionError::LocallyClosed => "this node closed the connection".into(),
        ConnectionError::VersionMismatch | ConnectionError::CidsExhausted => error.to_string(),
    }
}
