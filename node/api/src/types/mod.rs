//! JSON shapes of the admin API, shared by the server and the command line.
//!
//! They are apart from the domain's types, so that either may change without the other; `From` and `TryFrom` join them.
//! Input refuses unknown fields. Times are Unix milliseconds, sizes bytes, ids hexadecimal text.

mod access;
mod app;
mod ca;
mod cluster;
mod denial;
mod disk;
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
mod problem;
mod project;
mod reach;
mod recovery;
mod retained;
mod secret;
mod service;
mod session;
mod sink;
mod stream;
mod tenant;
mod tenant_policy;
mod token;
mod update;
mod usage;
mod volume;

pub use access::*;
pub use app::*;
pub use ca::*;
pub use cluster::*;
pub use denial::*;
pub use disk::*;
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
pub use problem::*;
pub use project::*;
pub use reach::*;
pub use recovery::*;
pub use retained::*;
pub use secret::*;
pub use service::*;
pub use session::*;
pub use sink::*;
pub use stream::*;
pub use tenant::*;
pub use tenant_policy::*;
pub use token::*;
pub use update::*;
pub use usage::*;
pub use volume::*;

use serde::{Deserialize, Serialize};

use super::backend::views::{One, Page};

/// A part of a list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct List<T> {
    /// The items, in the order of their names.
    pub items: Vec<T>,
    /// Pass it as `cursor` for the next part; absent when this was the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    /// How old the answer may be.
    pub staleness_ms: u64,
    /// Names of nodes that did not tell what they observe.
    pub unreachable: Vec<String>,
    /// The node that was asked is a worker: it knows what concerns itself, so others may be missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

impl<T> List<T> {
    /// The wire form of a page; `key` gives an item's key, from which the next part goes on.
    pub fn of<V: Into<T>>(page: Page<V>, key: impl Fn(&V) -> String) -> Self {
        let next_cursor = page.items.last().filter(|_| page.more).map(key);
        List {
            items: page.items.into_iter().map(Into::into).collect(),
            next_cursor,
            staleness_ms: page.staleness_ms,
            unreachable: page.unreachable.iter().map(ToString::to_string).collect(),
            partial: page.partial,
        }
    }
}

/// One thing, and how old the answer may be.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Answer))]
pub struct ItemResponse<T> {
    /// It.
    #[serde(flatten)]
    pub item: T,
    /// How old the answer may be.
    pub staleness_ms: u64,
    /// Names of nodes that did not tell what they observe.
    pub unreachable: Vec<String>,
}

impl<T> ItemResponse<T> {
    /// The wire form.
    pub fn of<V: Into<T>>(one: One<V>) -> Self {
        ItemResponse {
            item: one.item.into(),
            staleness_ms: one.staleness_ms,
            unreachable: one.unreachable.iter().map(ToString::to_string).collect(),
        }
    }
}
