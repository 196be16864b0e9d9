//! The router: all routes, the OpenAPI document, and the responses to unknown paths and methods.

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use fabric::rpc::Refusal;
use serde::Deserialize;

use super::extract::Routes;
use super::failure::{Class, Failure};
use super::gate::OPENAPI_PATH;
use super::handlers::Shared;
use super::routes::table;

/// The checked-in OpenAPI document. Its generator is slow to compile, so only a test runs it and compares the result.
pub fn openapi_json() -> String {
    let compressed: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/openapi.json.gz"));
    std::io::read_to_string(flate2::bufread::GzDecoder::new(compressed)).expect("the build script compressed text")
}

/// The part of the OpenAPI document that requests are checked against.
#[derive(Deserialize)]
struct Document {
    /// Operations by path and lower-case method.
    paths: BTreeMap<String, BTreeMap<String, Operation>>,
}

#[derive(Deserialize)]
struct Operation {
    #[serde(default)]
    parameters: Vec<Parameter>,
}

#[derive(Deserialize)]
struct Parameter {
    name: String,
    #[serde(rename = "in")]
    location: String,
}

impl Routes for Shared {
    fn query_parameters(method: &Method, path: &str) -> Vec<&'static str> {
        static PARSED: LazyLock<Document> =
            LazyLock::new(|| serde_json::from_str(&openapi_json()).expect("a test validates the OpenAPI document"));
        let method = if *method == Method::HEAD { "get".to_owned() } else { method.as_str().to_lowercase() };
        let operation = PARSED.paths.get(path).and_then(|methods| methods.get(&method));
        let parameters = operation.into_iter().flat_map(|operation| &operation.parameters);
        parameters.filter(|parameter| parameter.location == "query").map(|parameter| parameter.name.as_str()).collect()
    }
}

async fn document() -> impl IntoResponse {
    static TEXT: LazyLock<String> = LazyLock::new(openapi_json);
    ([(CONTENT_TYPE, "application/json")], TEXT.as_str())
}

async fn no_such_path(request: Request) -> Failure {
    let path = request.uri().path().to_owned();
    Failure::new("no-such-path", format!("there is no path {path}")).hint("the paths are described in /v1/openapi.json")
}

async fn no_such_method(request: Request) -> Failure {
    let message = format!("{} is not possible at {}", request.method(), request.uri().path());
    let refusal = Refusal::new("no-such-method", message).hint("the methods are described in /v1/openapi.json");
    Failure { class: Class::Method, refusal: Box::new(refusal) }
}

pub fn router(shared: Shared) -> Router {
    static ROUTES: OnceLock<Router<Shared>> = OnceLock::new();
    let routes = ROUTES.get_or_init(|| {
        table().route(OPENAPI_PATH, get(document)).method_not_allowed_fallback(no_such_method).fallback(no_such_path)
    });
    routes.clone().with_state(shared)
}
