//! Binds handlers to declared operations. [`bind`] and [`bind_method`] compile only if the handler's path, query,
//! request and response types are those of the declaration.

use std::sync::{Arc, Weak};

use axum::body::{Body, Bytes};
use axum::extract::{Extension, FromRequest, FromRequestParts, Request};
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use fabric::Code;

use crate::backend::{Query, Read, Write};
use crate::extract::{BulkBody, JsonBody, Params, PathParams};
use crate::failure::Failure;
pub use crate::hooks::Route;
use crate::ops::content::{self, Binary, Download, Empty, Events, JsonContent, Lines, OpenMetrics, Text, Upgrade};
use crate::ops::{Accepts, DryRun, ListOptions, Operation, Spec};
use crate::respond::{Accepted, ApiError, ApiResult, DeployResponse, Json, OrNoContent, WithEtag};
use crate::shared::{ApiState, ResourcePath, TenantPath};
use crate::types;

pub(crate) fn bind<O, H, Args, T>(_: O, handler: H) -> Route
where
    O: Operation,
    H: Implements<O, Args> + Handler<T, ApiState>,
    T: 'static,
{
    Route { spec: O::SPEC, handler: on(method_filter(O::SPEC), handler) }
}

/// Binds a method of a package's handle. The method takes `self: Arc<Self>` and then the arguments of a handler.
pub fn bind_method<O: Operation, S, Args>(_: O, handle: &Weak<S>, method: impl HandlerMethod<O, S, Args>) -> Route {
    Route { spec: O::SPEC, handler: method.into_router(method_filter(O::SPEC), handle.clone()) }
}

fn method_filter(spec: &Spec) -> MethodFilter {
    let filter = spec.method.parse::<Method>().ok().and_then(|method| method.try_into().ok());
    filter.expect("operations use standard methods")
}

/// A method of the handle `S` with the arguments `Args` that matches the operation `O`.
#[diagnostic::on_unimplemented(message = "the arguments or the result of this handler do not match `{O}`")]
pub trait HandlerMethod<O, S, Args> {
    fn into_router(self, filter: MethodFilter, handle: Weak<S>) -> MethodRouter<ApiState>;
}

/// A handler with the arguments `Args` that matches the operation `O`.
pub(crate) trait Implements<O, Args> {}

/// An argument that a handler of `O` may take, and that does not read the body.
#[diagnostic::on_unimplemented(message = "the declaration of `{O}` does not allow the argument `{Self}`")]
pub(crate) trait Argument<O> {}

/// The last argument of a handler of `O`, which reads the request body `C`, if there is one.
#[diagnostic::on_unimplemented(message = "`{O}` declares the request `{C}`, but its handler takes `{Self}`")]
pub(crate) trait LastArgument<O, C> {}

/// A handler's result that produces the response body `C`.
#[diagnostic::on_unimplemented(message = "the operation declares the response `{C}`, but its handler returns `{Self}`")]
pub(crate) trait Produces<C> {}

impl<O: Operation<Request = Empty>, H: FnOnce() -> F, F: Future<Output: Produces<O::Response>>> Implements<O, ()>
    for H
{
}

/// Implements both traits for one number of arguments.
macro_rules! implements {
    ($($name:ident: $argument:ident),*) => {
        impl<O, H, F, $($argument,)* Last> Implements<O, ($($argument,)* Last,)> for H
        where
            O: Operation,
            H: FnOnce($($argument,)* Last) -> F,
            F: Future<Output: Produces<O::Response>>,
            $($argument: Argument<O>,)*
            Last: LastArgument<O, O::Request>,
        {
        }

        impl<O, S, H, F, R, Via, $($argument,)* Last> HandlerMethod<O, S, (Via, $($argument,)* Last)> for H
        where
            O: Operation,
            S: Send + Sync + 'static,
            H: FnOnce(Arc<S>, $($argument,)* Last) -> F + Clone + Send + Sync + 'static,
            F: Future<Output = Result<R, Failure>> + Send + 'static,
            R: Produces<O::Response> + IntoResponse + 'static,
            Via: 'static,
            $($argument: Argument<O> + FromRequestParts<ApiState> + Send + 'static,)*
            Last: LastArgument<O, O::Request> + FromRequest<ApiState, Via> + Send + 'static,
        {
            fn into_router(self, filter: MethodFilter, handle: Weak<S>) -> MethodRouter<ApiState> {
                let handler = move |$($name: $argument,)* last: Last| async move {
                    let Some(handle) = handle.upgrade() else {
                        return ApiError(Failure::new(Code::NotReady, "the node has stopped")).into_response();
                    };
                    self(handle, $($name,)* last).await.map_err(ApiError).into_response()
                };
                on::<_, (Via, $($argument,)* Last), ApiState>(filter, handler)
            }
        }
    };
}

implements!();
implements!(a: A);
implements!(a: A, b: B);
implements!(a: A, b: B, c: C);
implements!(a: A, b: B, c: C, d: D);

impl<O> Argument<O> for ApiState {}
impl<O, T> Argument<O> for Extension<T> {}
impl<O> Argument<O> for HeaderMap {}
impl<O> Argument<O> for Read {}
impl<O: DryRun> Argument<O> for Write {}
impl<O: Accepts<ListOptions>> Argument<O> for Query {}
impl<O> Argument<O> for Params<O> {}
impl<O: Operation<Path = T>, T> Argument<O> for PathParams<T> {}
impl<O: Operation<Path = (String, String)>> Argument<O> for ResourcePath {}
impl<O: Operation<Path = String>> Argument<O> for TenantPath {}

impl<O, A: Argument<O>> LastArgument<O, Empty> for A {}
impl<O, T> LastArgument<O, content::Json<T>> for JsonBody<T> {}
impl<O, T> LastArgument<O, content::OptionalJson<T>> for JsonBody<Option<T>> {}
impl<O, T> LastArgument<O, content::Json<T>> for BulkBody<T> {}
impl<O> LastArgument<O, Binary> for Body {}
impl<O> LastArgument<O, Binary> for Bytes {}
// An upgrade needs the whole request, so its handler parses the body itself.
impl<O: Operation<Response = Upgrade>> Argument<O> for Request {}
impl<O: Operation<Response = Upgrade>, T> LastArgument<O, content::Json<T>> for Request {}

impl<C, R: Produces<C>> Produces<C> for ApiResult<R> {}
impl<C, R: Produces<C>> Produces<C> for OrNoContent<R> {}
// The first element sets the status or headers.
impl<C, Head, R: Produces<C>> Produces<C> for (Head, R) {}
impl<C: JsonContent<Value = T>, T> Produces<C> for Json<T> {}
impl<C: JsonContent<Value = T>, T> Produces<C> for WithEtag<T> {}
impl Produces<content::Json<types::Operation>> for Accepted {}
impl Produces<content::Json<types::Operation>> for DeployResponse {}
impl Produces<Empty> for StatusCode {}
impl Produces<Text> for &'static str {}
impl Produces<OpenMetrics> for Response {}
impl<T> Produces<Events<T>> for Response {}
impl<T> Produces<Lines<T>> for Response {}
impl Produces<Download> for Response {}
impl Produces<Upgrade> for Response {}
