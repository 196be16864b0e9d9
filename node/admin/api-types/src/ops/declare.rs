//! The macros that declare operations and their parameters.

/// Declares the operations of one subject. The parent module explains the fields.
macro_rules! operations {
    (
        tag: $subject_tag:literal;
        $(
            $(#[doc = $doc:literal])+
            $name:ident($($field:ident: $field_type:ty $(= $field_doc:literal)?),*) = $method:ident $path:literal {
                id: $id:literal,
                $(tag: $tag:literal,)?
                $(alias: $alias:literal,)?
                permission: $permission:expr,
                $(options: [$($options:ty),+],)?
                $(query: $query:ty,)?
                request: $request:ty $(= $request_doc:literal)?,
                response: $status:literal $response:ty $(= $response_doc:literal)?,
                $(also: [$($other_status:literal $other:ty $(= $other_doc:literal)?),+],)?
            }
        )+
    ) => {
        use super::operation::{Operation, Spec};

        $(
            $(#[doc = $doc])+
            #[derive(Debug, Clone, Copy)]
            pub struct $name;

            impl $name {
                /// Starts a call with these path fields.
                pub fn at($($field: $field_type),*) -> super::call::Call<Self, $request> {
                    let path = format!($path, $($field = super::call::encode_segment(&$field.to_string())),*);
                    super::call::Call::new(hyper::Method::$method, path)
                }
            }

            impl Operation for $name {
                type Path = operations!(@strings $($field)*);
                type Request = $request;
                type Response = $response;

                const SPEC: &'static Spec = &Spec {
                    method: stringify!($method),
                    path: $path,
                    alias: operations!(@option $($alias)?),
                    permission: $permission,
                    options: &[$($(<$options as super::parameter::Parameters>::ALL),+)?],
                    query: operations!(@option $(<$query as super::parameter::Parameters>::ALL)?),
                };
            }

            $($(impl super::parameter::Accepts<$options> for $name {})+)?
            $(impl super::parameter::Accepts<$query> for $name {})?
        )+

        pub(super) static SPECS: &[&Spec] = &[$($name::SPEC),+];

        #[cfg(feature = "openapi")]
        pub(super) fn describe(schemas: &mut super::openapi::Schemas) -> Vec<super::openapi::Description> {
            use super::openapi::Description;

            vec![$(
                Description::new($name::SPEC, $id, [$($tag,)? $subject_tag][0], concat!($($doc, "\n"),+))
                    $(.path_field::<$field_type>(stringify!($field), concat!($($field_doc)?)))*
                    .request::<$request>(schemas, concat!($($request_doc)?))
                    .response::<$response>(schemas, $status, concat!($($response_doc)?))
                    $($(.response::<$other>(schemas, $other_status, concat!($($other_doc)?)))+)?
            ),+]
        }
    };
    (@option) => { None };
    (@option $value:expr) => { Some($value) };
    (@strings $field:ident) => { String };
    (@strings $($field:ident)*) => { ($(operations!(@strings $field)),*) };
}

/// Declares sets of parameters. Each query parameter is `Optional`, `Required` or `Repeated`, and becomes a typed key.
macro_rules! parameters {
    ($(
        $(#[doc = $set_doc:literal])+
        pub struct $set:ident {
            $($(#[doc = $doc:literal])+ $location:ident $key:ident: $value:ty = $name:literal;)*
        } $(headers {
            $($(#[doc = $header_doc:literal])+ $header:literal;)+
        })?
    )+) => {$(
        $(#[doc = $set_doc])+
        #[derive(Debug, Clone, Copy)]
        pub struct $set;

        impl $set {
            $($(#[doc = $doc])+ pub const $key: super::parameter::Key<Self, $value> = super::parameter::Key::new($name);)*
        }

        impl super::parameter::Parameters for $set {
            const ALL: &'static [super::parameter::Parameter] = &[
                $(super::parameter::Parameter {
                    name: $name,
                    location: super::parameter::Location::$location,
                    #[cfg(feature = "openapi")]
                    doc: concat!($($doc, "\n"),+),
                    #[cfg(feature = "openapi")]
                    schema: super::openapi::schema_of::<$value>,
                },)*
                $($(super::parameter::Parameter {
                    name: $header,
                    location: super::parameter::Location::Header,
                    #[cfg(feature = "openapi")]
                    doc: concat!($($header_doc, "\n"),+),
                    #[cfg(feature = "openapi")]
                    schema: super::openapi::schema_of::<&str>,
                },)+)?
            ];
        }
    )+};
}
