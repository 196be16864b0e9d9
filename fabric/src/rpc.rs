//! The RPC interface between nodes: a framed request, a framed response and a timeout.
//!
//! The ledger and the node depend on the [`Rpc`] trait so that their tests need no network; `transport` implements it
//! over QUIC.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use crate::codes::Code;
use crate::extension::ExtensionV1;
use crate::human;
use crate::ids::NodeId;
use crate::model::Role;
use crate::reason::Reason;
use crate::{records, wire};

/// The numeric type of a request. Numbers are never reused; docs/development/numbers.md lists the assigned ones and the
/// next free one.
pub type RpcKind = u16;

/// An error response: the peer received the request and did not execute it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct RefusalV1 {
    /// Returned by the API as `code`.
    pub code: Code,
    /// Human-readable description.
    pub message: String,
    /// The name of the request field that caused the error.
    pub field: Option<String>,
    /// The field's value, truncated.
    pub value: Option<String>,
    /// The next step for the user.
    pub hint: Option<String>,
    /// `message` and `hint` as structured [`Reason`]s, for the ledger and for redaction. Not part of the archive: see
    /// [`RefusalV1::reasons_frame`].
    #[rkyv(with = rkyv::with::Skip)]
    pub reasons: RefusalReasons,
}
pub type Refusal = RefusalV1;

records!(RefusalV1 = (2, 1));

/// The structured [`Reason`]s from which a refusal's message and hint were rendered. Always compares as equal.
#[derive(Clone, Debug, Default, Eq)]
pub struct RefusalReasons(Box<CodedTexts>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct CodedTexts {
    message: Option<Reason>,
    hint: Option<Reason>,
}

/// The encoded reasons that follow a refusal on its way to a peer.
#[derive(serde::Serialize, serde::Deserialize)]
struct SentReasons {
    message: Option<String>,
    hint: Option<String>,
}

impl PartialEq for RefusalReasons {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// Returns `coded` if it still renders to `text`. Otherwise the text was edited or never had a code, and is returned as
/// a plain text reason.
fn reason_of(text: &str, coded: Option<&Reason>) -> Reason {
    coded.filter(|reason| reason.to_string() == text).cloned().unwrap_or_else(|| text.into())
}

impl RefusalV1 {
    pub fn new(code: Code, message: impl Into<Reason>) -> Self {
        Self::from_reason(code, message.into())
    }
    fn from_reason(code: Code, reason: Reason) -> Self {
        let reasons = RefusalReasons::default();
        RefusalV1 { code, message: String::new(), field: None, value: None, hint: None, reasons }.with_reason(reason)
    }
    /// Replaces the message.
    pub fn with_reason(mut self, reason: Reason) -> Self {
        self.message = reason.to_string();
        self.reasons.0.message = reason.code().map(|_| reason);
        self
    }
    /// The message as a reason.
    pub fn reason(&self) -> Reason {
        reason_of(&self.message, self.reasons.0.message.as_ref())
    }
    /// The hint as a reason.
    pub fn hint_reason(&self) -> Option<Reason> {
        Some(reason_of(self.hint.as_ref()?, self.reasons.0.hint.as_ref()))
    }
    /// The extension frame with the codes and parameters of the message and the hint. `None` if both are free text.
    pub(crate) fn reasons_frame(&self) -> Option<Vec<u8>> {
        let encode = |reason: Reason| reason.code().map(|_| reason.encode_for_peer());
        let sent = SentReasons { message: encode(self.reason()), hint: self.hint_reason().and_then(encode) };
        if sent.message.is_none() && sent.hint.is_none() {
            return None;
        }
        let fields = serde_json::to_vec(&sent).expect("strings serialize to JSON");
        Some(wire::encode(&ExtensionV1 { fields }))
    }
    /// Adds the reasons from [`Self::reasons_frame`]. The texts never change, so a message stays free text if the frame
    /// is invalid, or if this version lacks its code or words it differently.
    pub(crate) fn add_reasons(&mut self, frame: &[u8]) {
        let Ok(ExtensionV1 { fields }) = wire::decode::<ExtensionV1>(frame) else { return };
        let Ok(sent) = serde_json::from_slice::<SentReasons>(&fields) else { return };
        self.reasons.0.message = sent.message.as_deref().map(Reason::decode);
        self.reasons.0.hint = sent.hint.as_deref().map(Reason::decode);
    }
    /// Converts the message and the hint to the form in which a ledger at this feature level stores them.
    pub fn encode(&mut self, level: u32) {
        let coded = std::mem::take(&mut *self.reasons.0);
        self.message = reason_of(&self.message, coded.message.as_ref()).encode(level, usize::MAX);
        self.hint = self.hint.take().map(|hint| reason_of(&hint, coded.hint.as_ref()).encode(level, usize::MAX));
    }
    /// Reverses [`Self::encode`]: renders the stored message and hint as readable text, and keeps their reasons.
    pub fn decode(&mut self) {
        fn render(text: &mut String) -> Option<Reason> {
            let reason = Reason::decode(text);
            *text = reason.to_string();
            reason.code().is_some().then_some(reason)
        }
        self.reasons.0.message = render(&mut self.message);
        self.reasons.0.hint = self.hint.as_mut().and_then(render);
    }
    /// A `timeout` error: there was no response, so the outcome is unknown.
    pub fn timeout(what: &str, after: Duration) -> Self {
        RefusalV1::new(Code::Timeout, format!("timed out waiting for {what} after {}", human::duration(after))).hint(
            "the request may have succeeded; check before retrying, and reuse the Idempotency-Key if you sent one",
        )
    }
    /// An `internal` error: a bug or a host fault.
    pub fn internal(message: impl Into<String>) -> Self {
        RefusalV1::new(Code::Internal, message)
    }
    pub fn hint(self, hint: impl Into<Reason>) -> Self {
        self.with_hint(hint.into())
    }
    fn with_hint(mut self, hint: Reason) -> Self {
        self.hint = Some(hint.to_string());
        self.reasons.0.hint = hint.code().map(|_| hint);
        self
    }
    /// Adds the field and its value.
    pub fn field(mut self, field: &str, value: impl ToString) -> Self {
        self.field = Some(field.into());
        self.value = Some(value.to_string().chars().take(80).collect());
        self
    }
}

impl From<crate::model::Invalid> for RefusalV1 {
    fn from(invalid: crate::model::Invalid) -> Self {
        RefusalV1::new(Code::Invalid, invalid.reason()).field(invalid.field, &invalid.value)
    }
}

/// Why an RPC failed. Distinguishes a definite rejection from an unknown outcome, where the request may have been
/// executed.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::From)]
pub enum CallError {
    /// Nothing was sent, or the connection broke before the peer could have served the request.
    Unreachable { node: NodeId, cause: String },
    /// No response in time: the outcome is unknown.
    Timeout { node: NodeId, after: Duration },
    /// The connection broke after sending: the outcome is unknown.
    ConnectionLost { node: NodeId, cause: String },
    /// The peer refused the request.
    #[from]
    Refused(Refusal),
    /// The response could not be decoded.
    Malformed { node: NodeId, cause: String },
}

impl CallError {
    fn message(&self, name_of: impl FnOnce(NodeId) -> String) -> Reason {
        match self {
            CallError::Unreachable { node, cause } => crate::reason!(CallUnreachable, name_of(*node), cause),
            CallError::Timeout { node, after } => crate::reason!(CallTimeout, name_of(*node), format!("{after:?}")),
            CallError::ConnectionLost { node, cause } => crate::reason!(CallConnectionLost, name_of(*node), cause),
            CallError::Refused(refusal) => refusal.reason(),
            CallError::Malformed { node, cause } => crate::reason!(CallMalformed, name_of(*node), cause),
        }
    }

    /// Converts this into an error response, using `name_of` to name the peer.
    pub fn into_refusal(self, name_of: impl FnOnce(NodeId) -> String) -> Refusal {
        let message = self.message(name_of);
        match self {
            CallError::Refused(refusal) => refusal,
            CallError::Unreachable { .. } => RefusalV1::new(Code::Unreachable, message).hint("smartnode node list"),
            CallError::Timeout { .. } | CallError::ConnectionLost { .. } => {
                RefusalV1::new(Code::Timeout, message).hint("the request may have succeeded; check before retrying")
            }
            CallError::Malformed { .. } => RefusalV1::new(Code::Internal, message)
                .hint("check that all nodes run the same version: smartnode node list"),
        }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.message(|node| node.short()), f)
    }
}

impl std::error::Error for CallError {}

impl From<CallError> for RefusalV1 {
    fn from(error: CallError) -> Self {
        error.into_refusal(|node| node.short())
    }
}

/// An authenticated peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The node's id, from its certificate.
    pub id: NodeId,
    /// The node's role, from its certificate.
    pub role: Role,
}

/// A future that can be moved between threads.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Sends requests to peers.
#[async_trait]
pub trait Rpc: Send + Sync {
    /// Sends `body` (at most `FRAME_BYTES_MAX`) and waits up to `timeout` for the response.
    async fn call(&self, to: NodeId, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, CallError>;
    /// The measured round-trip time to a connected peer.
    fn round_trip_to(&self, _: NodeId) -> Option<Duration> {
        None
    }
}

/// Serves one kind of request.
pub(crate) type Handler = Arc<dyn Fn(Peer, Vec<u8>) -> BoxFuture<Result<Vec<u8>, Refusal>> + Send + Sync>;

/// Handlers by kind of request. Built once, before the node listens.
#[derive(Default, Clone)]
pub struct RpcRouter {
    handlers: BTreeMap<RpcKind, Handler>,
}

impl fmt::Debug for RpcRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.handlers.keys()).finish()
    }
}

impl RpcRouter {
    /// Registers the handler for a request kind.
    ///
    /// # Panics
    /// If the kind already has a handler.
    pub fn on<F, Fut>(&mut self, kind: RpcKind, handler: F)
    where
        F: Fn(Peer, Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<u8>, Refusal>> + Send + 'static,
    {
        let boxed: Handler = Arc::new(move |peer, body| Box::pin(handler(peer, body)));
        assert!(self.handlers.insert(kind, boxed).is_none(), "duplicate handler for request kind {kind}");
    }

    /// Like [`RpcRouter::on`], and passes a clone of `state` to each call of the handler.
    pub fn on_with<S, F, Fut>(&mut self, kind: RpcKind, state: &S, handler: F)
    where
        S: Clone + Send + Sync + 'static,
        F: Fn(S, Peer, Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<u8>, Refusal>> + Send + 'static,
    {
        let state = state.clone();
        self.on(kind, move |peer, body| handler(state.clone(), peer, body));
    }

    /// Dispatches one request.
    ///
    /// # Errors
    /// The handler's error, or `unknown-request` if the kind has no handler.
    pub async fn serve(&self, peer: Peer, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
        match self.handlers.get(&kind) {
            Some(handler) => handler(peer, body).await,
            None => Err(Refusal::new(Code::UnknownRequest, format!("this node does not support request kind {kind}"))
                .hint("upgrade this node")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_error_names_the_node() {
        let error = CallError::Timeout { node: NodeId([0x11; 32]), after: Duration::from_secs(5) };
        assert_eq!(error.to_string(), "request to node 1111111111 timed out after 5s");
        let refusal = error.into_refusal(|_| "n1".to_owned());
        assert_eq!(
            (&refusal.code, refusal.message.as_str()),
            (&Code::Timeout, "request to node n1 timed out after 5s")
        );
        assert_eq!(refusal.reason(), crate::reason!(CallTimeout, "n1", "5s"));
    }

    fn pinned() -> Refusal {
        Refusal::new(Code::Pinned, crate::reason!(MachinePinned, "web", "n1")).hint(crate::reason!(UncordonNode, "n1"))
    }

    #[test]
    fn stored_refusal_keeps_its_reasons() {
        let mut refusal = pinned();
        refusal.encode(crate::REASON_CODES_LEVEL);
        refusal.decode();
        assert_eq!(refusal, pinned());
        assert_eq!(refusal.reason(), pinned().reason());
        assert_eq!(refusal.hint_reason(), Some(crate::reason!(UncordonNode, "n1")));
    }

    #[test]
    fn sent_reasons_apply_only_to_the_text_that_they_render() {
        let frame = pinned().reasons_frame().unwrap();
        let mut received: Refusal = wire::decode(&wire::encode(&pinned())).unwrap();
        assert_eq!(received.reasons_frame(), None, "the archive has only text");
        received.add_reasons(&frame[..frame.len() - 1]);
        assert_eq!(received.reason().code(), None);
        received.add_reasons(&frame);
        assert_eq!(received.reason(), pinned().reason());
        assert_eq!(received.hint_reason(), pinned().hint_reason());

        let mut reworded = Refusal::new(Code::Pinned, "web must stay on n1");
        reworded.add_reasons(&frame);
        assert_eq!(reworded.reason(), Reason::from("web must stay on n1"));
        assert_eq!(reworded.hint_reason(), None);
    }
}
