//! The operations of the admin API. Each is declared once, in the file of its subject. The router, the permissions, the
//! valid query parameters, the OpenAPI document and the client's requests all follow from that declaration:
//!
//! ```text
//! /// Stop a machine and keep its disk.
//! StopMachine(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/stop" {
//!     id: "stop", permission: allow("stop", "machine", DEPLOY), options: [WriteOptions], query: StopMachineQuery,
//!     request: Empty, response: 200 Json<types::Machine>,
//! }
//! ```
//!
//! A client sends it with `client.call(StopMachine::at("acme", "web").with(StopMachineQuery::FORCE, true))`.
//!
//! | field | meaning |
//! |---|---|
//! | doc comment | the summary and description in the OpenAPI document |
//! | `id`, `tag` | the OpenAPI operation id, and the tag if it differs from the file's |
//! | `alias` | a second path, which the OpenAPI document omits |
//! | `permission` | the verb and kind for `can-i`, and the allowed roles |
//! | `options`, `query` | shared parameters, and the operation's own; the API rejects all others |
//! | `request`, `response` | the [`Content`] of the bodies, each with an optional description |
//! | `also` | other responses, except the errors that are common to all operations |

#[macro_use]
mod declare;

mod activity;
mod apps;
mod builds;
mod call;
mod catalog;
mod cluster;
pub mod content;
mod disks;
mod domains;
mod drills;
mod git_sources;
mod images;
mod kv;
mod machines;
mod networks;
mod nodes;
#[cfg(feature = "openapi")]
mod openapi;
mod operation;
mod options;
mod parameter;
mod permission;
mod projects;
mod protection;
mod secrets;
mod security;
mod service_api;
mod services;
mod sessions;
mod sites;
mod survival;
mod telemetry;
mod tenants;
#[cfg(test)]
mod tests;
mod unit_backups;
mod unit_standbys;
mod usage;
mod volumes;
mod vpn;

pub use activity::*;
pub use apps::*;
pub use builds::*;
pub use call::{Any, Call, encode_segment, tenant_target};
pub use catalog::*;
pub use cluster::*;
pub use content::Content;
pub use disks::*;
pub use domains::*;
pub use drills::*;
pub use git_sources::*;
pub use images::*;
pub use kv::*;
pub use machines::*;
pub use networks::*;
pub use nodes::*;
#[cfg(feature = "openapi")]
pub use openapi::{Description, Schemas};
pub use operation::{JsonOperation, Operation, Spec};
pub use options::*;
pub use parameter::{Accepts, Key, Location, Parameter, Parameters};
pub use permission::Permission;
pub use projects::*;
pub use protection::*;
pub use secrets::*;
pub use security::*;
pub use service_api::ServiceUrl;
pub use services::*;
pub use sessions::*;
pub use sites::*;
pub use survival::*;
pub use telemetry::*;
pub use tenants::*;
pub use unit_backups::*;
pub use unit_standbys::*;
pub use usage::*;
pub use volumes::*;
pub use vpn::*;

macro_rules! subjects {
    ($($subject:ident),+) => {
        /// All operations. `can-i` lists kinds and verbs in this order.
        pub fn all() -> impl Iterator<Item = &'static Spec> {
            [$($subject::SPECS),+].into_iter().flatten().copied()
        }

        /// The OpenAPI descriptions of all operations. Adds the schemas that they refer to.
        #[cfg(feature = "openapi")]
        pub fn describe_all(schemas: &mut Schemas) -> Vec<Description> {
            [$($subject::describe(schemas)),+].into_iter().flatten().collect()
        }
    };
}

subjects! {
    machines, services, projects, apps, images, builds, volumes, disks, networks, sites, vpn, secrets, kv, domains, tenants,
    protection, survival, unit_backups, unit_standbys, drills, telemetry, usage, security, activity, nodes, cluster, sessions,
    catalog, git_sources
}
