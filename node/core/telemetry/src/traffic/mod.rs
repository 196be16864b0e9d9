//! Reports on the requests that the ingress serves.
//!
//! Access logs stay on the ingress nodes until these leave (`handover`), and `search` queries them all. Request counts go
//! to every voter and standby, which keep the `history` for plots and alerts.

pub(crate) mod handover;
pub(crate) mod history;
pub(crate) mod retention;
pub(crate) mod rpc;
pub(crate) mod search;
