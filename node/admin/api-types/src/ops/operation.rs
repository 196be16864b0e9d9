//! The information that a declaration provides about an operation.

use serde::de::DeserializeOwned;

use super::content::{Content, JsonContent};
use super::parameter::{Location, Parameter};
use super::permission::Permission;

/// An operation of the admin API. Not to be confused with [`crate::types::Operation`], the record of background work.
pub trait Operation {
    /// The path fields as the server extracts them: a string, or a tuple of strings.
    type Path;
    type Request: Content;
    /// The body of a successful response.
    type Response: Content;

    const SPEC: &'static Spec;
}

/// An operation whose response is one JSON value.
pub trait JsonOperation {
    type Output: DeserializeOwned;
}

impl<O: Operation<Response: JsonContent<Value: DeserializeOwned>>> JsonOperation for O {
    type Output = <O::Response as JsonContent>::Value;
}

/// The parts of a declaration that the server needs at run time.
#[derive(Debug)]
pub struct Spec {
    /// The HTTP method, in upper case.
    pub method: &'static str,
    /// The path template, such as `/v1/nodes/{node}`.
    pub path: &'static str,
    pub alias: Option<&'static str>,
    /// `None` if the operation needs no token.
    pub permission: Option<Permission>,
    pub(super) options: &'static [&'static [Parameter]],
    pub(super) query: Option<&'static [Parameter]>,
}

impl Spec {
    /// The path template, then its alias.
    pub fn paths(&self) -> impl Iterator<Item = &'static str> {
        [self.path].into_iter().chain(self.alias)
    }

    /// The query parameters that the operation accepts.
    pub fn query_parameters(&self) -> impl Iterator<Item = &'static Parameter> {
        let all = self.options.iter().copied().chain(self.query).flatten();
        all.filter(|parameter| parameter.location != Location::Header)
    }
}
