//! The values that handlers exchange with the methods behind them: the caller, the options of a read or write, and
//! views of records. They are domain types (`fabric::model`) or plain views of them; JSON types are in `types`.
//!
//! A handler validates names and the caller's rights in the path's tenant before it calls such a method, which makes
//! the checks that depend on ledger state. Methods that take a [`Write`] return once the ledger has acknowledged it,
//! within `WRITE_TIMEOUT`.

mod access;
mod deployments;
mod history;
mod images;
mod local_api;
mod networks;
mod sites;
mod tenant_policy;
pub mod views;

pub use access::*;
pub use deployments::*;
pub use history::*;
pub use images::*;
pub use local_api::*;
pub use networks::*;
pub use sites::*;
pub use tenant_policy::*;
pub use views::*;
