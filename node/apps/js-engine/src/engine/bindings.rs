//! The parts of a Workers project's manifest that the embedded engine supports.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use http_body_util::combinators::UnsyncBoxBody;
use hyper::Response;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use serde_json::Value;

use crate::database::Databases;
use crate::worker::{Binding, Manifest};

pub type FileResponse = Pin<Box<dyn Future<Output = Response<UnsyncBoxBody<Bytes, std::io::Error>>> + Send>>;
/// Serves a static asset. Returns `None` for a request that goes to the script.
pub type StaticFiles = Arc<dyn Fn(&Parts) -> Option<FileResponse> + Send + Sync>;

/// The default is an app without a manifest.
#[derive(Clone, Default)]
pub struct Bindings {
    /// The app's own variables and secrets override these.
    pub vars: BTreeMap<String, Value>,
    /// Names of KV bindings.
    pub namespaces: Vec<String>,
    pub databases: Databases,
    pub files: Option<StaticFiles>,
    /// See [`Manifest::follows_miniflare`].
    pub follows_miniflare: bool,
}

impl Bindings {
    /// The variables and KV bindings of a manifest.
    pub fn without_data(manifest: &Manifest) -> Self {
        let namespaces = manifest.bindings.iter().filter(|(_, binding)| **binding == Binding::Kv);
        let namespaces = namespaces.map(|(name, _)| name.clone()).collect();
        let follows_miniflare = manifest.follows_miniflare;
        Bindings { vars: manifest.vars.clone(), namespaces, follows_miniflare, ..Bindings::default() }
    }
}

/// Names the parts of a manifest that the embedded engine cannot serve, such as `R2 binding FILES`.
pub fn unsupported_features(manifest: &Manifest) -> Vec<String> {
    let bindings = manifest.bindings.iter().filter_map(|(name, binding)| {
        let kind = match binding {
            Binding::Kv | Binding::D1 { .. } => return None,
            Binding::R2 { .. } => "R2",
            Binding::Queue { .. } => "queue",
            Binding::DurableObject { .. } => "Durable Object",
            Binding::Service { .. } => "service",
            Binding::Assets => "assets",
            Binding::Module { .. } => "module",
            Binding::VersionMetadata { .. } => "version metadata",
            Binding::RateLimit { .. } => "rate limit",
            Binding::Hyperdrive => "Hyperdrive",
        };
        Some(format!("{kind} binding {name}"))
    });
    let mut features: Vec<String> = bindings.collect();
    features.extend(manifest.objects.keys().map(|class| format!("Durable Object class {class}")));
    features.extend(manifest.consumers.keys().map(|queue| format!("consumer of queue {queue}")));
    features.extend(manifest.entrypoints.iter().map(|class| format!("entrypoint {class}")));
    features.extend(manifest.modules.keys().map(|name| format!("module {name}")));
    features.extend(manifest.is_service_worker.then(|| "service worker syntax (addEventListener)".to_owned()));
    features
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_unsupported_bindings_are_listed() {
        let bindings = json!({
            "CACHE": { "type": "kv" },
            "MAIN": { "type": "d1", "migrations": [], "migrations_table": "d1_migrations" },
            "FILES": { "type": "r2", "bucket": "files" },
        });
        let manifest = json!({ "vars": { "A": 1 }, "bindings": bindings, "assets": {} });
        let manifest: Manifest = serde_json::from_value(manifest).unwrap();
        assert_eq!(unsupported_features(&manifest), ["R2 binding FILES"]);
        assert_eq!(Bindings::without_data(&manifest).namespaces, ["CACHE"]);
    }
}
