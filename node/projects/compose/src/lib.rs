//! Reads existing compose files, resolves them as Docker Compose does, and plans them for the cluster.
//!
//! [`find_sources`] locates the files of a project, [`load`] resolves them into one [`Project`], and [`plan::plan`]
//! turns that into the networks, volumes and services that the cluster should have. All of it is pure: files come
//! through [`Files`], the environment is an argument, and no node is contacted.

mod budget;
pub mod bundle;
mod error;
pub mod export;
pub mod files;
mod load;
mod original;
pub mod plan;
pub mod preview;
mod schema;
mod variables;
mod web_domain;
mod yaml;

pub use budget::{TEXT_BYTES_MAX, check_size_limit};
pub use error::{ComposeError, Diagnostic, Level, Location, Result};
pub use files::Files;
pub use load::{LoadOptions, Project, Sources, find_sources, load, parse_unresolved};
pub use schema::print::OrderedValue;
pub use variables::{Variables, dotenv};
pub use web_domain::WebDomain;
pub use yaml::{Map, MergeTag, Node, Value};

use plan::names::sanitize;
use schema::Shape;
use schema::print::to_ordered;
use schema::project::FILE;

impl Project {
    /// The resolved project, as `docker compose config` prints it.
    pub fn to_printable(&self) -> OrderedValue {
        to_ordered(&Shape::Keys(FILE), &self.root)
    }

    /// The image name of each service. A service with `build` but no `image` gets Docker Compose's default,
    /// `PROJECT-SERVICE`.
    pub fn images(&self) -> Vec<String> {
        let name = |(key, service): (&String, &Node)| {
            service.text_of("image").map_or_else(|| format!("{}-{key}", self.name), str::to_owned)
        };
        self.services().map(name).collect()
    }

    /// Creates an error that points into the compose file. Follows the key path `keys` as far as it exists, and if that
    /// ends at a list, points to the element containing `item`. A network or volume may be identified by its key or by
    /// its name in the cluster.
    pub fn error_at(&self, keys: &[&str], item: &str, message: impl Into<String>) -> ComposeError {
        let (mut node, mut path) = (&self.root, vec![]);
        for key in keys {
            let matches_key = |(name, inner): &(&String, &Node)| {
                name.as_str() == *key || inner.text_of("name").is_some_and(|name| sanitize(name) == *key)
            };
            let Some((name, inner)) = node.map().and_then(|map| map.iter().find(matches_key)) else { break };
            node = inner;
            path.push(name.as_str());
        }
        let is_item = |node: &Node| node.text() == Some(item);
        let contains_item = |node: &&Node| is_item(node) || node.map().is_some_and(|map| map.values().any(is_item));
        let location = node.list().iter().find(contains_item).map_or(&node.location, |item| &item.location);
        ComposeError { path: path.join("."), ..ComposeError::at(location, message) }
    }
}
