//! JSON types of the admin API, shared by the server and the CLI.
//!
//! They are separate from the model types, so that either can change independently; `From` and `TryFrom` convert
//! between them. Unknown input fields are rejected. Times are Unix milliseconds, sizes are bytes, and ids are
//! hexadecimal.

/// Implements `From` between two enums whose variants have the same names and no fields.
macro_rules! convert_variants {
    ($from:ty => $to:ty : $($variant:ident),+) => {
        impl From<$from> for $to {
            fn from(value: $from) -> Self {
                match value {
                    $(<$from>::$variant => Self::$variant,)+
                }
            }
        }
    };
    ($from:ty => $to:ty, and back: $($variant:ident),+) => {
        convert_variants!($from => $to: $($variant),+);
        convert_variants!($to => $from: $($variant),+);
    };
}

mod access;
mod app;
mod build;
mod ca;
mod catalog;
mod cluster;
mod connectivity;
mod denial;
mod disk;
mod drills;
mod git_source;
mod history;
mod image;
mod ingress;
mod kv;
mod login;
mod logs;
mod machine;
mod migration;
mod network;
mod node;
mod node_name;
mod one_off;
mod problem;
mod progress;
mod project;
mod protection;
mod recovery;
mod retained;
mod secret;
mod service;
mod session;
mod sink;
mod site;
mod stream;
mod survival;
mod tenant;
mod tenant_policy;
mod token;
mod unit_backups;
mod unit_standbys;
mod update;
mod usage;
mod volume;
mod volume_backup;
mod volume_settings;

pub use access::*;
pub use app::*;
pub use build::*;
pub use ca::*;
pub use catalog::*;
pub use cluster::*;
pub use connectivity::*;
pub use denial::*;
pub use disk::*;
pub use drills::*;
pub use git_source::*;
pub use history::*;
pub use image::*;
pub use ingress::*;
pub use kv::*;
pub use login::*;
pub use logs::*;
pub use machine::*;
pub use migration::*;
pub use network::*;
pub use node::*;
pub use node_name::*;
pub use one_off::*;
pub use problem::*;
pub use progress::*;
pub use project::*;
pub use protection::*;
pub use recovery::*;
pub use retained::*;
pub use secret::*;
pub use service::*;
pub use session::*;
pub use sink::*;
pub use site::*;
pub use stream::*;
pub use survival::*;
pub use tenant::*;
pub use tenant_policy::*;
pub use token::*;
pub use unit_backups::*;
pub use unit_standbys::*;
pub use update::*;
pub use usage::*;
pub use volume::*;
pub use volume_backup::*;
pub use volume_settings::*;

use serde::{Deserialize, Serialize};

use super::backend::views::{One, Page};

/// One page of a list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct List<T> {
    /// The items, sorted by name.
    pub items: Vec<T>,
    /// Pass as `cursor` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    /// Maximum age of this data.
    pub staleness_ms: u64,
    /// Names of nodes that did not report their status.
    #[serde(serialize_with = "crate::freshness::serialize_unreachable")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub unreachable: NodeList,
    /// The responding node is a worker, which has only its own data, so items may be missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(serialize_with = "crate::freshness::serialize_partial")]
    pub partial: bool,
}

impl<T> List<T> {
    /// Converts a page of views. `key` returns an item's cursor.
    pub fn from_page<V: Into<T>>(page: Page<V>, key: impl Fn(&V) -> String) -> Self {
        let next_cursor = page.items.last().filter(|_| page.has_more).map(key);
        List {
            items: page.items.into_iter().map(Into::into).collect(),
            next_cursor,
            staleness_ms: page.staleness_ms,
            unreachable: page.unreachable.iter().map(ToString::to_string).collect(),
            partial: page.partial,
        }
    }
}

/// A single resource, with the age of its data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Answer))]
pub struct ItemResponse<T> {
    /// The resource.
    #[serde(flatten)]
    pub item: T,
    /// Maximum age of this data.
    pub staleness_ms: u64,
    /// Names of nodes that did not report their status.
    #[serde(serialize_with = "crate::freshness::serialize_unreachable")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub unreachable: NodeList,
}

impl<T> ItemResponse<T> {
    pub fn from_one<V: Into<T>>(one: One<V>) -> Self {
        ItemResponse {
            item: one.item.into(),
            staleness_ms: one.staleness_ms,
            unreachable: one.unreachable.iter().map(ToString::to_string).collect(),
        }
    }
}
