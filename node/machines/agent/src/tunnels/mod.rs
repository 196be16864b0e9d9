//! Carries connections of published ports and of the ingress between nodes.

mod client_stream;
pub(crate) mod inbound;
mod outbound;
mod tcp;
