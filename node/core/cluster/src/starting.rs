//! Handles to components that may not be initialized yet, since the transport starts listening first.

use std::sync::{Arc, OnceLock};

use fabric::{Code, Refusal};

/// A component that is available once the node has started.
pub type Starting<T> = Arc<OnceLock<Arc<T>>>;

/// Returns the component, or `not-ready` while the node is starting.
pub fn require_started<T>(starting: &Starting<T>) -> Result<Arc<T>, Refusal> {
    let not_ready = || Refusal::new(Code::NotReady, "this node is starting").hint("try again in a moment");
    starting.get().cloned().ok_or_else(not_ready)
}
