//! Responses: JSON with an ETag, operations with a `Location` header, and failures as problem documents.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tokio::task::futures::TaskLocalFuture;

use super::backend::{Caller, DeployOutcome, Rights};
use super::failure::{Class, Failure};
use super::types::{Operation, Problem, with_nodes_hidden};

/// The content type of a problem.
pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// A response extension with the code of a failure, for the audit of denied requests.
#[derive(Clone)]
pub(crate) struct ErrorCode(pub String);

pub(crate) type ApiResult<T> = Result<T, ApiError>;

tokio::task_local! {
    static SEES_NODES: bool;
}

/// Runs a handler, and renders its JSON response for `caller`. A response that is built elsewhere hides nodes.
pub(crate) fn render_for<F: Future>(caller: Option<&Caller>, handler: F) -> TaskLocalFuture<bool, F> {
    SEES_NODES.scope(caller.is_some_and(|caller| !matches!(caller.rights, Rights::Tenant(_))), handler)
}

/// A JSON response. `axum::Json` is slower, because it starts with a small buffer and writes through `BufMut`.
pub struct Json<T>(pub T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        json_response(StatusCode::OK, None, &|buffer| serde_json::to_writer(buffer, &self.0))
    }
}

type Serializer<'a> = &'a dyn Fn(&mut Vec<u8>) -> serde_json::Result<()>;

fn json_response(status: StatusCode, revision: Option<u64>, serialize: Serializer<'_>) -> Response {
    let mut buffer = Vec::with_capacity(1024);
    let sees_nodes = SEES_NODES.try_with(|sees_nodes| *sees_nodes).unwrap_or(false);
    let result = if sees_nodes { serialize(&mut buffer) } else { with_nodes_hidden(|| serialize(&mut buffer)) };
    if let Err(error) = result {
        return (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response();
    }
    let mut response = Response::new(Body::from(buffer));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    if let Some(Ok(tag)) = revision.map(|revision| HeaderValue::try_from(format!("\"{revision}\""))) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response
}

/// A failure as an HTTP response.
pub struct ApiError(pub Failure);

impl<E: Into<Failure>> From<E> for ApiError {
    fn from(error: E) -> Self {
        ApiError(error.into())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let ApiError(failure) = self;
        let problem = Problem::from(&failure);
        let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, Json(problem)).into_response();
        response.extensions_mut().insert(ErrorCode(failure.refusal.code.to_string()));
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if failure.class == Class::Unauthenticated {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if failure.class == Class::Busy {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        // The gate redacts the problem by the types of the failure's reasons.
        response.extensions_mut().insert(failure);
        response
    }
}

/// JSON with the revision of its object as ETag.
pub struct WithEtag<T> {
    pub status: StatusCode,
    pub revision: u64,
    pub body: T,
}

impl<T> WithEtag<T> {
    pub fn ok(revision: u64, body: T) -> Self {
        WithEtag { status: StatusCode::OK, revision, body }
    }

    /// 201, or 200 when it was a dry run.
    pub fn created(dry_run: bool, revision: u64, body: T) -> Self {
        WithEtag { status: if dry_run { StatusCode::OK } else { StatusCode::CREATED }, revision, body }
    }
}

impl<T: Serialize> IntoResponse for WithEtag<T> {
    fn into_response(self) -> Response {
        json_response(self.status, Some(self.revision), &|buffer| serde_json::to_writer(buffer, &self.body))
    }
}

/// A response, or 204 if there is none.
pub struct OrNoContent<R>(pub Option<R>);

impl<R: IntoResponse> IntoResponse for OrNoContent<R> {
    fn into_response(self) -> Response {
        self.0.map_or_else(|| StatusCode::NO_CONTENT.into_response(), R::into_response)
    }
}

/// A 202 response with the operation and its URL in `Location`.
pub struct Accepted(pub Operation);

impl IntoResponse for Accepted {
    fn into_response(self) -> Response {
        let location = HeaderValue::from_str(&format!("/v1/operations/{}", self.0.id));
        let mut response = (StatusCode::ACCEPTED, Json(self.0)).into_response();
        if let Ok(location) = location {
            response.headers_mut().insert(header::LOCATION, location);
        }
        response
    }
}

/// The plan of a dry run, or the operation that applies it.
pub struct DeployResponse(pub DeployOutcome);

impl IntoResponse for DeployResponse {
    fn into_response(self) -> Response {
        match self.0 {
            DeployOutcome::Planned(plan) => WithEtag::ok(plan.revision, plan).into_response(),
            DeployOutcome::Started(operation) => Accepted((*operation).into()).into_response(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeName;

    #[tokio::test]
    async fn node_name_is_rendered_for_the_caller() {
        let operator = Caller::new(String::new(), Rights::Operator);
        let tenant = Caller::new(String::new(), Rights::Tenant("acme".parse().unwrap()));
        for (caller, expected) in [(Some(&operator), "\"n1\""), (Some(&tenant), "\"-\""), (None, "\"-\"")] {
            let response = render_for(caller, async { Json(NodeName::from("n1")).into_response() }).await;
            assert_eq!(axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap(), expected);
        }
    }
}
