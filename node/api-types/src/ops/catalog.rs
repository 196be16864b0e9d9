//! Operations on the sources of the catalog.

use super::content::{Empty, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{OPERATOR_ONLY, VIEW, allow};
use crate::types;

operations! {
    tag: "catalog";

    /// List the git repositories that extend the catalog, sorted by name.
    ListCatalogSources() = GET "/v1/catalog-sources" {
        id: "list_sources", permission: allow("see", "catalog-source", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::CatalogSource>,
    }

    /// Add or replace a source of catalog entries. The cluster does not contact the repository.
    SetCatalogSource(name: &str) = PUT "/v1/catalog-sources/{name}" {
        id: "set_source", permission: allow("set", "catalog-source", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::CatalogRepository>, response: 200 Json<types::CatalogSource>,
    }

    /// Delete a source of catalog entries. Projects that were created from it are not affected.
    DeleteCatalogSource(name: &str) = DELETE "/v1/catalog-sources/{name}" {
        id: "delete_source", permission: allow("delete", "catalog-source", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }
}
