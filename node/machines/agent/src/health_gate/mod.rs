//! The evidence that a release serves requests: its ports accept connections, and its error rate is not worse than that
//! of its predecessor.
//!
//! `spec` adds the port check to a launch. Ingress proxies and apps (`sockets`) count responses, and `reports` sends the
//! counts to every voter and standby. These keep them in memory; see `crate::responses`.

mod reports;
mod sockets;
mod spec;

pub use self::reports::{ErrorRateQueryV1, ResponseReportV1};
pub(crate) use self::reports::{register, send_reports};
pub(crate) use self::sockets::serve_sockets;
pub(crate) use self::spec::adapt_spec;
