//! Admin API handlers for the sources of the catalog. The cluster only stores the list; clients fetch the repositories.

use std::sync::{Arc, Weak};

use raft_store::policies::catalog::{self, set_source};
use smartnode_api::handler::{
    Json, JsonBody, PathParams, Route, StatusCode, bind_method, require_operator, require_operator_or_tenant,
};
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{CatalogRepository, CatalogSource, List, parse_name};

use crate::requests::Requests;

pub(super) fn routes(handle: &Weak<Requests>) -> Vec<Route> {
    vec![
        bind_method(ops::ListCatalogSources, handle, list),
        bind_method(ops::SetCatalogSource, handle, set),
        bind_method(ops::DeleteCatalogSource, handle, delete),
    ]
}

fn view(name: &str, source: &catalog::CatalogSource) -> CatalogSource {
    CatalogSource { name: name.to_owned(), url: source.url.clone(), branch: source.branch.clone() }
}

async fn list(requests: Arc<Requests>, read: Read, query: Query) -> Result<Json<List<CatalogSource>>> {
    require_operator_or_tenant(&read.caller)?;
    requests.prepare_read(&read).await?;
    let sources: Vec<(String, CatalogSource)> = requests
        .cluster()
        .ledger()
        .read(|state| state.catalog_sources().map(|(name, source)| (name.to_owned(), view(name, source))).collect());
    let page = requests.paginate(&query, sources.into_iter());
    Ok(Json(List::from_page(page, |source: &CatalogSource| source.name.clone())))
}

async fn set(
    requests: Arc<Requests>,
    write: Write,
    PathParams(name): PathParams<String>,
    JsonBody(repository): JsonBody<CatalogRepository>,
) -> Result<Json<CatalogSource>> {
    require_operator(&write.caller)?;
    let name = parse_name("name", &name)?;
    repository.check()?;
    let source = catalog::CatalogSource { url: repository.url, branch: repository.branch };
    let stored = view(name.as_str(), &source);
    requests.set_policy(&write, set_source(&name, Some(source))).await?;
    Ok(Json(stored))
}

async fn delete(requests: Arc<Requests>, write: Write, PathParams(name): PathParams<String>) -> Result<StatusCode> {
    require_operator(&write.caller)?;
    requests.set_policy(&write, set_source(&parse_name("name", &name)?, None)).await?;
    Ok(StatusCode::NO_CONTENT)
}
