//! Resolves and loads modules: the Web API library, compiled to bytecode at build time, and the app's modules, compiled
//! at startup. Untrusted bytecode is never loaded.

use std::sync::Arc;

use rquickjs::loader::{Bundle, ImportAttributes, Loader, Resolver};
use rquickjs::module::Declared;
use rquickjs::{Ctx, Exception, Module, Object, Result, embed};

use crate::program::{Program, data_module, imports, is_script, to_javascript};

/// Each module is listed after those that it imports.
static LIBRARY: Bundle = embed! {
    "smartnode:native": "web/native.js",
    "smartnode:anchors": "web/anchors.js",
    "smartnode:repairs": "web/repairs.js",
    "smartnode:intl": "web/intl.js",
    "smartnode:cldr": "../third_party/cldr/locales.js",
    "smartnode:locales": "web/locales.js",
    "smartnode:dates": "web/dates.js",
    "smartnode:numbers": "web/numbers.js",
    "smartnode:order": "web/order.js",
    "smartnode:console": "web/console.js",
    "smartnode:timers": "web/timers.js",
    "smartnode:events": "web/events.js",
    "smartnode:streams": "../third_party/web-streams-polyfill/ponyfill.mjs",
    "smartnode:pattern": "../third_party/urlpattern-polyfill/urlpattern.js",
    "smartnode:url": "web/url.js",
    "smartnode:text": "web/text.js",
    "smartnode:blob": "web/blob.js",
    "smartnode:http": "web/http.js",
    "smartnode:selectors": "web/selectors.js",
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

/// Makes Cargo rebuild this package when these files change: it does not see which files the macro above reads.
const _: [&str; 36] = [
    include_str!("../../web/native.js"),
    include_str!("../../web/anchors.js"),
    include_str!("../../web/repairs.js"),
    include_str!("../../web/intl.js"),
    include_str!("../../../third_party/cldr/locales.js"),
    include_str!("../../web/locales.js"),
    include_str!("../../web/dates.js"),
    include_str!("../../web/numbers.js"),
    include_str!("../../web/order.js"),
    include_str!("../../web/console.js"),
    include_str!("../../web/timers.js"),
    include_str!("../../web/events.js"),
    include_str!("../../web/url.js"),
    include_str!("../../web/text.js"),
    include_str!("../../web/blob.js"),
    include_str!("../../web/socket.js"),
    include_str!("../../web/http.js"),
    include_str!("../../web/selectors.js"),
    include_str!("../../web/html.js"),
    include_str!("../../web/coding.js"),
    include_str!("../../web/edge.js"),
    include_str!("../../web/fetch.js"),
    include_str!("../../web/kv.js"),
    include_str!("../../web/database.js"),
    include_str!("../../web/keys.js"),
    include_str!("../../web/crypto.js"),
    include_str!("../../web/clone.js"),
    include_str!("../../web/compression.js"),
    include_str!("../../web/caches.js"),
    include_str!("../../web/buffer.js"),
    include_str!("../../web/emitter.js"),
    include_str!("../../web/util.js"),
    include_str!("../../web/hashes.js"),
    include_str!("../../web/async.js"),
    include_str!("../../web/require.js"),
    include_str!("../../web/main.js"),
];

const LIBRARY_PREFIX: &str = "smartnode:";
/// The library module that calls the app.
pub const MAIN: &str = "smartnode:main";

/// Loads a library module on demand and returns its exports. Library modules never await, so they are fully evaluated
/// on return.
pub fn load<'js>(ctx: Ctx<'js>, name: String) -> Result<Object<'js>> {
    // The parser leaves a pending error when it first mistakes a regex for a division, as in `if (a) /#/.test(b)`.
    ctx.catch();
    let mut library = LIBRARY;
    let (module, promise) = library.load(&ctx, &name, None)?.eval()?;
    promise.result::<()>().transpose()?;
    module.namespace()
}

/// The modules of one app.
#[derive(Clone)]
pub struct Modules(pub Arc<Program>);

impl Resolver for Modules {
    fn resolve<'js>(
        &mut self,
        ctx: &Ctx<'js>,
        base: &str,
        name: &str,
        _attributes: Option<ImportAttributes<'js>>,
    ) -> Result<String> {
        // An empty base means that the host imports the module directly.
        if name.starts_with(LIBRARY_PREFIX) && (base.is_empty() || base.starts_with(LIBRARY_PREFIX)) {
            return Ok(name.to_owned());
        }
        if let Some(builtin) = imports::library_module(name) {
            // Only bundled code is transformed to propagate async context: see `program::bundler`.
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
        let source = to_javascript(name, source).map_err(|message| Exception::throw_message(ctx, &message))?;
        let declared = Module::declare(ctx.clone(), name, source)?;
        declared.meta()?.set("url", format!("file:///{name}"))?;
        Ok(declared)
    }
}
