//! Query parameters and headers of operations.

use std::marker::PhantomData;

use serde_json::{Value, json};
use utoipa::PartialSchema;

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
    doc: &'static str,
    schema: fn() -> Value,
}

impl Parameter {
    pub(super) const fn new<T: PartialSchema>(name: &'static str, location: Location, doc: &'static str) -> Self {
        Parameter { name, location, doc, schema: || json!(T::schema()) }
    }

    /// The OpenAPI parameter object.
    pub(super) fn describe(&self) -> Value {
        let (place, required, schema) = match (self.location, (self.schema)()) {
            (Location::Optional, schema) => ("query", false, schema),
            (Location::Required, schema) => ("query", true, schema),
            (Location::Repeated, schema) => ("query", false, json!({ "type": "array", "items": schema })),
            (Location::Header, schema) => ("header", false, schema),
            (Location::Path, schema) => ("path", true, schema),
        };
        let parameter = json!({ "name": self.name, "in": place, "required": required, "schema": schema });
        with_description(parameter, self.doc)
    }
}

/// Removes the space that follows each `///`.
pub(super) fn doc_text(doc: &str) -> String {
    doc.lines().map(|line| line.strip_prefix(' ').unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// Adds a description to an OpenAPI object, unless it is empty.
pub(super) fn with_description(mut object: Value, doc: &str) -> Value {
    if !doc.is_empty() {
        object["description"] = doc_text(doc).into();
    }
    object
}
