//! Query parameters and headers of operations.

use std::marker::PhantomData;

/// A set of parameters, declared with `parameters!`.
pub trait Parameters {
    const ALL: &'static [Parameter];
}

/// An operation that takes the parameter set `P`.
#[diagnostic::on_unimplemented(message = "the operation `{Self}` does not declare the parameters `{P}`")]
pub trait Accepts<P> {}

/// A query parameter of the set `P`, with values of type `T`.
pub struct Key<P, T> {
    pub name: &'static str,
    types: PhantomData<fn() -> (P, T)>,
}

impl<P, T> Key<P, T> {
    pub(super) const fn new(name: &'static str) -> Self {
        Key { name, types: PhantomData }
    }
}

/// Where and how often a request contains a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Location {
    /// At most once in the query.
    Optional,
    /// Once in the query.
    Required,
    /// Any number of times in the query.
    Repeated,
    Header,
    Path,
}

#[derive(Debug)]
pub struct Parameter {
    pub name: &'static str,
    pub location: Location,
    #[cfg(feature = "openapi")]
    pub(super) doc: &'static str,
    #[cfg(feature = "openapi")]
    pub(super) schema: fn() -> serde_json::Value,
}
