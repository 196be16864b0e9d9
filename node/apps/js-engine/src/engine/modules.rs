//! Resolves and loads modules: the Web API library, compiled to bytecode at build time, and the app's modules, compiled
//! at startup. Untrusted bytecode is never loaded.

use std::sync::Arc;

use flate2::bufread::GzDecoder;
use rquickjs::loader::{Bundle, ImportAttributes, Loader, Resolver};
use rquickjs::module::Declared;
use rquickjs::{Ctx, Exception, Module, Object, Result};

use crate::program::{Program, data_module, imports, is_script, to_javascript};

include!(concat!(env!("OUT_DIR"), "/polyfills.rs"));

/// Each module is listed after those that it imports.
static LIBRARY: Bundle = embed_with_polyfills! {
    "smartnode:native": "web/native.js",
    "smartnode:anchors": "web/anchors.js",
    "smartnode:repairs": "web/repairs.js",
    "smartnode:console": "web/console.js",
    "smartnode:intl": "web/intl.js",
    "smartnode:locales": "web/locales.js",
    "smartnode:dates": "web/dates.js",
    "smartnode:numbers": "web/numbers.js",
    "smartnode:order": "web/order.js",
    "smartnode:timers": "web/timers.js",
    "smartnode:events": "web/events.js",
    "smartnode:url": "web/url.js",
    "smartnode:text": "web/text.js",
    "smartnode:blob": "web/blob.js",
    "smartnode:http": "web/http.js",
    "smartnode:html": "web/html.js",
    "smartnode:coding": "web/coding.js",
    "smartnode:edge": "web/edge.js",
    "smartnode:fetch": "web/fetch.js",
    "smartnode:socket": "web/socket.js",
    "smartnode:kv": "web/kv.js",
    "smartnode:database": "web/database.js",
    "smartnode:keys": "web/keys.js",
    "smartnode:crypto": "web/crypto.js",
    "smartnode:clone": "web/clone.js",
    "smartnode:compression": "web/compression.js",
    "smartnode:caches": "web/caches.js",
    "smartnode:buffer": "web/buffer.js",
    "smartnode:emitter": "web/emitter.js",
    "smartnode:util": "web/util.js",
    "smartnode:hashes": "web/hashes.js",
    "smartnode:async": "web/async.js",
    "smartnode:require": "web/require.js",
    "smartnode:main": "web/main.js",
};

/// The CLDR tables are string literals, which parse quickly, so they are embedded as compressed source.
const CLDR_GZIP: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/locales.js.gz"));
const CLDR: &str = "smartnode:cldr";

const LIBRARY_PREFIX: &str = "smartnode:";
/// The library module that calls the app.
pub(crate) const MAIN: &str = "smartnode:main";

/// Loads a library module on demand and returns its exports. Library modules never await, so they are fully evaluated
/// on return.
pub(crate) fn load<'js>(ctx: Ctx<'js>, name: String) -> Result<Object<'js>> {
    // Clear any pending exception. The parser leaves one behind when it first mistakes a regex for a division, as in
    // `if (a) /#/.test(b)`.
    ctx.catch();
    let mut library = LIBRARY;
    let declared = match name.as_str() {
        CLDR => Module::declare(ctx.clone(), CLDR, std::io::read_to_string(GzDecoder::new(CLDR_GZIP))?)?,
        _ => library.load(&ctx, &name, None)?,
    };
    let (module, promise) = declared.eval()?;
    promise.result::<()>().transpose()?;
    module.namespace()
}

/// The modules of one app.
#[derive(Clone)]
pub(crate) struct Modules(pub Arc<Program>);

impl Resolver for Modules {
    fn resolve<'js>(
        &mut self,
        ctx: &Ctx<'js>,
        base: &str,
        name: &str,
        _attributes: Option<ImportAttributes<'js>>,
    ) -> Result<String> {
        // `base` is empty when Rust code imports the module, instead of another module.
        if name.starts_with(LIBRARY_PREFIX) && (base.is_empty() || base.starts_with(LIBRARY_PREFIX)) {
            return Ok(name.to_owned());
        }
        if let Some(builtin) = imports::library_module(name) {
            // `node:async_hooks` works only in bundled apps (those with a source map), because the bundler rewrites
            // code to propagate the async context. See `program::bundler`.
            return match builtin == imports::ASYNC_HOOKS && self.0.map.is_none() {
                true => Err(Exception::throw_message(ctx, &imports::needs_bundler_message(base, name))),
                false => Ok(builtin.to_owned()),
            };
        }
        let exists = |name: &str| self.0.modules.contains_key(name);
        let found = match base.is_empty() {
            true => Some(name.to_owned()).filter(|name| exists(name)),
            false if imports::is_relative(name) => imports::resolve(base, name, exists),
            false => None,
        };
        found.ok_or_else(|| Exception::throw_message(ctx, &imports::missing_message(base, name)))
    }
}

impl Loader for Modules {
    fn load<'js>(
        &mut self,
        ctx: &Ctx<'js>,
        name: &str,
        attributes: Option<ImportAttributes<'js>>,
    ) -> Result<Module<'js, Declared>> {
        if name.starts_with(LIBRARY_PREFIX) {
            let mut library = LIBRARY;
            return library.load(ctx, name, attributes);
        }
        let source = self.0.modules.get(name).map(String::as_str).unwrap_or_default();
        if !is_script(name) {
            return Module::declare(ctx.clone(), name, data_module(name, source));
        }
        let source = to_javascript(name, source).map_err(|error| Exception::throw_message(ctx, &error.to_string()))?;
        let declared = Module::declare(ctx.clone(), name, source)?;
        declared.meta()?.set("url", format!("file:///{name}"))?;
        Ok(declared)
    }
}
