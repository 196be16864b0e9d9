//! The evidence that a release serves requests: its ports accept connections, and its error rate is not worse than that
//! of its predecessor.
//!
//! `spec` adds the port check to a launch. Ingress proxies and apps (`sockets`) count responses, and `reports` sends the
//! counts to every voter and standby. These keep a `history` in memory, from which `error_rate` decides.

mod error_rate;
mod history;
mod reports;
mod sockets;
mod spec;

pub use self::error_rate::{ErrorRate, ErrorRateV1, ResponseCountsV1, UNDECIDED_WAIT_MAX};
pub use self::history::ResponseSourceV1;
pub use self::reports::{ErrorRateQueryV1, ResponderV1, ResponseReportV1};
pub(crate) use self::reports::{Responses, register, send_reports};
pub(crate) use self::sockets::serve_sockets;
pub(crate) use self::spec::adapt_spec;
