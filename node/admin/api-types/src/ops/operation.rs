//! The information that a declaration provides about an operation.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use utoipa::PartialSchema;

use super::content::{Content, JsonContent, Schemas};
use super::parameter::{Location, Parameter, doc_text, with_description};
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

/// An operation's entry in the OpenAPI document.
pub struct Description {
    pub spec: &'static Spec,
    path_fields: Vec<Parameter>,
    object: Value,
}

impl Description {
    pub(super) fn new(spec: &'static Spec, id: &str, tag: &str, doc: &str) -> Self {
        let (summary, details) = doc.split_once("\n\n").unwrap_or((doc, ""));
        let object = json!({ "operationId": id, "tags": [tag], "summary": doc_text(summary) });
        Description { spec, path_fields: Vec::new(), object: with_description(object, details) }
    }

    pub(super) fn path_field<T: PartialSchema>(mut self, name: &'static str, doc: &'static str) -> Self {
        self.path_fields.push(Parameter::new::<T>(name, Location::Path, doc));
        self
    }

    pub(super) fn request<C: Content>(mut self, schemas: &mut Schemas, doc: &str) -> Self {
        if let Some((media_type, schema)) = C::describe(schemas) {
            self.object["requestBody"] =
                with_description(json!({ "content": { media_type: { "schema": schema } } }), doc);
            if C::IS_REQUIRED {
                self.object["requestBody"]["required"] = true.into();
            }
        }
        self
    }

    pub(super) fn response<C: Content>(mut self, schemas: &mut Schemas, status: u16, doc: &str) -> Self {
        let response = match C::describe(schemas) {
            Some((media_type, schema)) => json!({ "content": { media_type: { "schema": schema } } }),
            None => json!({}),
        };
        self.object["responses"][status.to_string()] = with_description(response, doc);
        self
    }

    /// The OpenAPI operation object.
    pub fn into_json(mut self) -> Value {
        let (options, query) = (self.spec.options.iter().copied().flatten(), self.spec.query.unwrap_or_default());
        let parameters: Vec<Value> = options.chain(&self.path_fields).chain(query).map(Parameter::describe).collect();
        if !parameters.is_empty() {
            self.object["parameters"] = parameters.into();
        }
        self.object
    }
}
