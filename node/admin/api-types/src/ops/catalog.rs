//! Operations on the catalog: its built-in entries and its sources.

use super::content::{Empty, Json, Page};
use super::options::{DeployOptions, ListOptions, ReadOptions, WriteOptions};
use super::permission::{OPERATOR_ONLY, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "catalog";

    /// List the built-in entries of the catalog, sorted by name. The entries of sources are not included.
    ListCatalogEntries(tenant: &str) = GET "/v1/tenants/{tenant}/catalog" {
        id: "list_entries", permission: allow("see", "catalog-entry", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::CatalogEntry>,
    }

    /// Create a project from a built-in entry of the catalog, with new passwords.
    ///
    /// Fails with `exists` if the project exists, or a service, volume or secret that it would use. The operation ends once
    /// the services have stayed healthy. Afterwards, the project is an ordinary one.
    DeployCatalogEntry(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/projects/{name}/from-catalog" {
        id: "deploy_entry", permission: allow("deploy", "catalog-entry", USE), options: [WriteOptions, DeployOptions],
        request: Json<types::DeployCatalogEntry>, response: 202 Json<types::CatalogDeployment>,
        also: [200 Json<types::CatalogDeployment> = "Dry run result"],
    }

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
