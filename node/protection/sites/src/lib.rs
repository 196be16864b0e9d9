//! Links to other clusters, called sites. Each keeps its own ledger, gossip and CA, and is a tenant-scoped client of the
//! other.
//!
//! | subject | runs on | module |
//! |---|---|---|
//! | connections and their authentication | one voter per link dials; any voter accepts | `links` |
//! | requests from another site | the voter that has the connection | `grant`, `serve` |
//! | moves and standbys | the leader, and the node that has the volumes | `groups` |
//! | standbys of whole projects and apps, and of key-value stores | the leader | `units` |
//! | services, projects, apps and exports at other sites | the leader | `deployments` |
//! | proxies that give a standby's names to its primary | the leader | `names` |
//! | shared key-value stores of apps | the leader | `kv` |
//! | connections to machines at other sites | any node, through a voter | `traffic` |
//!
//! Start at `protocol`. The ledger stores only configuration and ownership; a link's state and a standby's lag stay
//! outside it. No local request or controller waits for another site.

mod access;
mod api;
mod cleared_starts;
mod controller;
mod deployments;
mod gates;
mod grant;
mod groups;
mod handle;
mod image_locks;
mod jobs;
mod kv;
mod link_table;
mod links;
mod names;
mod node_streams;
mod pipe;
mod protocol;
mod remote;
mod serve;
mod traffic;
mod units;

pub use api::routes;
pub use handle::{Sites, SitesParts};
pub use links::accept_connection;
pub use node_streams::register;
