//! The router: all routes, the OpenAPI document, and the responses to unknown paths and methods.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use fabric::{Code, Refusal};

use super::failure::{Class, Failure};
use super::gate::OPENAPI_PATH;
use crate::respond::ApiError;
use crate::route::Route;
use crate::shared::ApiState;
use crate::{own_routes, session_routes};

/// The routes that the server binds itself. The others are in [`crate::ApiHooks::routes`].
pub fn server_routes() -> Vec<Route> {
    [own_routes::routes(), session_routes::routes()].concat()
}

/// The checked-in OpenAPI document. A test verifies that it matches the declarations.
pub(crate) fn openapi_json() -> String {
    let compressed: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/openapi.json.gz"));
    std::io::read_to_string(flate2::bufread::GzDecoder::new(compressed)).expect("the build script compressed text")
}

async fn serve_openapi() -> impl IntoResponse {
    static TEXT: LazyLock<String> = LazyLock::new(openapi_json);
    ([(CONTENT_TYPE, "application/json")], TEXT.as_str())
}

async fn no_such_path(request: Request) -> ApiError {
    let path = request.uri().path().to_owned();
    Failure::new(Code::NoSuchPath, format!("API path {path} not found"))
        .hint("see /v1/openapi.json for the valid paths")
        .into()
}

async fn no_such_method(request: Request) -> ApiError {
    let message = format!("method {} is not allowed for {}", request.method(), request.uri().path());
    let refusal = Refusal::new(Code::NoSuchMethod, message).hint("see /v1/openapi.json for the valid methods");
    Failure { class: Class::Method, refusal: Box::new(refusal) }.into()
}

pub(crate) fn router(shared: ApiState) -> Router {
    let add = |router: Router<ApiState>, route: &Route| {
        route.spec.paths().fold(router, |router, path| router.route(path, route.handler.clone()))
    };
    let router = server_routes().iter().chain(&shared.hooks.routes).fold(Router::new(), add);
    router
        .route(OPENAPI_PATH, get(serve_openapi))
        .method_not_allowed_fallback(no_such_method)
        .fallback(no_such_path)
        .layer(axum::middleware::from_fn_with_state(shared.clone(), crate::freshness::add_headers))
        .with_state(shared)
}
