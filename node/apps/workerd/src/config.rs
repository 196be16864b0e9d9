//! Generates workerd's configuration. Pure.
//!
//! Names are quoted, code is embedded from numbered files, and variables are passed in the environment, so nothing that
//! a user wrote is parsed as configuration.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::{Deserialize, Serialize};
use serde_json::json;
use smartnode_bindings::{hyperdrive, r2, version};
use smartnode_http_escape::edge_headers;
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::{
    Binding, Blob, Consumer, Manifest, ModuleKind, UPGRADE_HELD_VARIABLE, hyperdrive_secret,
};

use crate::background;
use crate::error::Error;

/// The socket for requests from clients.
pub(crate) const HTTP_SOCKET: &str = "http";
/// The socket for scheduled events and queue batches.
pub(crate) const EVENTS_SOCKET: &str = "events";
/// Answers 404 without running JavaScript.
pub(crate) const PROBE_FILE: &str = "probe.sock";
pub(crate) const BINDINGS_FILE: &str = "bindings.sock";
/// Holds an index into [`Config::routes`].
pub(crate) const ROUTE_HEADER: &str = "x-smartnode-route";
/// An empty directory.
pub(crate) const PROBE_DIR: &str = "empty";
/// A link to the directory of Durable Objects.
pub(crate) const OBJECTS_DIR: &str = "objects";

/// For apps without a wrangler file.
const DEFAULT_DATE: &str = "2025-01-01";
/// Linux limits the size of an environment, so variables beyond this total are embedded from files.
const ENVIRONMENT_BYTES_MAX: usize = 100 << 10;
/// The watchdog counts connections, which Linux reports in enough detail only for TCP.
const PRIVATE_ADDRESS: &str = "127.0.0.1:0";
const RPC_OPTIONS: &str = "style = proxy, capnpConnectHost = \"rpc\"";
const LOOPBACK: [&str; 4] = ["127.0.0.0/8", "::1/128", "::ffff:7f00:0/104", "64:ff9b::7f00:0/104"];
/// The ranges that [`EgressPolicy`] always blocks.
const BLOCKED: [&str; 11] = [
    "0.0.0.0/8",
    "169.254.0.0/16",
    "224.0.0.0/4",
    "255.255.255.255/32",
    "::/128",
    "fe80::/10",
    "ff00::/8",
    "64:ff9b::/104",
    "64:ff9b::a9fe:0/112",
    "64:ff9b::e000:0/100",
    "64:ff9b::ffff:ffff/128",
];

pub(crate) struct Input<'a> {
    pub program: &'a Program,
    /// The module that workerd runs.
    pub main: &'a str,
    pub manifest: &'a Manifest,
    pub variables: &'a BTreeMap<String, String>,
    pub egress_policy: EgressPolicy,
    pub heap_bytes: usize,
    /// Adds the worker that delivers events. It costs start time and memory.
    pub has_events: bool,
    /// Adds a socket for each entrypoint.
    pub accepts_calls: bool,
    /// Clients connect to workerd itself, so nothing else removes the headers that they must not set.
    pub is_direct: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Config<'a> {
    pub text: String,
    /// Embedded files, each named by [`embedded_file`].
    pub files: Vec<Content<'a>>,
    pub environment: Vec<(String, &'a str)>,
    pub routes: Vec<Route>,
    /// Other apps, each reached through the socket [`peer_file`].
    pub peers: Vec<Peer>,
    pub socket_count: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content<'a> {
    Text(&'a str),
    Blob(Blob),
}

/// A binding that the supervisor serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Route {
    Kv { binding: String },
    D1 { binding: String },
    R2 { bucket: String },
    Queue { queue: String, delay_secs: u32 },
    Assets,
    Cache,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Peer {
    pub app: String,
    pub target: Target,
}

/// The part of an app that another app connects to. Sent between apps, so it must stay compatible.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum Target {
    Entrypoint {
        name: Option<String>,
    },
    /// A queue that the app consumes.
    Queue {
        name: String,
        delay_secs: u32,
    },
    Store {
        key: String,
        store: Store,
    },
}

/// A store on the volume of another app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum Store {
    Database {
        name: String,
    },
    Bucket {
        name: String,
    },
    Queue {
        name: String,
    },
    /// Receives the batches of a queue.
    Consumer {
        queue: String,
        settings: Consumer,
    },
}

pub(crate) fn embedded_file(index: usize) -> String {
    format!("file-{index}")
}

pub(crate) fn peer_file(index: usize) -> String {
    format!("peer-{index}.sock")
}

pub(crate) fn entrypoint_socket(name: Option<&str>) -> String {
    format!("entrypoint-{}", name.unwrap_or("default"))
}

/// A Cap'n Proto string literal. Its escapes differ from JSON's: there is no `\u`.
fn quote(text: &str) -> String {
    let mut literal = String::from('"');
    for byte in text.bytes() {
        let _ = match byte {
            b' '..=b'~' if !matches!(byte, b'"' | b'\\') => literal.write_char(byte.into()),
            _ => write!(literal, "\\x{byte:02x}"),
        };
    }
    literal + "\""
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(",\n  "))
}

fn own_entrypoint(name: Option<&str>) -> String {
    match name.filter(|name| *name != "default") {
        Some(name) => format!("(name = \"app\", entrypoint = {})", quote(name)),
        None => "\"app\"".to_owned(),
    }
}

struct Builder<'a> {
    input: &'a Input<'a>,
    config: Config<'a>,
    services: Vec<String>,
    /// The modules that implement bindings, by name.
    extensions: BTreeMap<&'static str, String>,
    environment_bytes: usize,
}

pub(crate) fn generate<'a>(input: &'a Input<'a>) -> Result<Config<'a>, Error> {
    let mut builder = Builder {
        input,
        config: Config::default(),
        services: vec![],
        extensions: BTreeMap::new(),
        environment_bytes: 0,
    };
    builder.add_app()?;
    builder.add_internal_services();
    let sockets = builder.sockets();
    let heap_flag = quote(&format!("--max-old-space-size={}", (input.heap_bytes >> 20).max(1)));
    Ok(Config {
        socket_count: sockets.len(),
        text: format!(
            "using Workerd = import \"/workerd/workerd.capnp\";\nconst config :Workerd.Config = (\n\
             v8Flags = [{heap_flag}],\nlogging = (structuredLogging = true),\nservices = {},\nsockets = {},\n\
             extensions = [(modules = {})]);\n",
            list(builder.services),
            list(sockets),
            list(builder.extensions.into_values())
        ),
        ..builder.config
    })
}

impl<'a> Builder<'a> {
    fn embed(&mut self, content: Content<'a>) -> String {
        self.config.files.push(content);
        format!("embed \"{}\"", embedded_file(self.config.files.len() - 1))
    }

    /// Adds a service that forwards to the supervisor. Returns its quoted name.
    fn route(&mut self, route: Route) -> String {
        let index = self.config.routes.len();
        self.config.routes.push(route);
        self.services.push(format!(
            "(name = \"route-{index}\", external = (address = \"unix:{BINDINGS_FILE}\", http = (style = proxy, \
             injectRequestHeaders = [(name = \"{ROUTE_HEADER}\", value = \"{index}\")])))"
        ));
        format!("\"route-{index}\"")
    }

    /// Adds a service that forwards to another app. Returns its quoted name.
    fn peer(&mut self, app: &str, target: Target) -> String {
        let index = self.config.peers.len();
        self.config.peers.push(Peer { app: app.to_owned(), target });
        let address = format!("unix:{}", peer_file(index));
        let service =
            format!("(name = \"peer-{index}\", external = (address = \"{address}\", http = ({RPC_OPTIONS})))");
        self.services.push(service);
        format!("\"peer-{index}\"")
    }

    /// A binding whose value a module creates from the `inner` bindings. The app cannot import that module.
    fn wrapped(&mut self, module: &'static str, source: &'static str, inner: &[String]) -> String {
        if !self.extensions.contains_key(module) {
            let source = self.embed(Content::Text(source));
            self.extensions
                .insert(module, format!("(name = \"smartnode:{module}\", internal = true, esModule = {source})"));
        }
        let inner = inner.join("), (");
        format!("wrapped = (moduleName = \"smartnode:{module}\", innerBindings = [({inner})])")
    }

    fn add_app(&mut self) -> Result<(), Error> {
        let manifest = self.input.manifest;
        let (code, bindings, cache) = (self.code(), list(self.bindings()?), self.route(Route::Cache));
        let mut flags: Vec<String> = manifest.compatibility_flags.iter().map(|flag| quote(flag)).collect();
        let date = match manifest.compatibility_date.as_str() {
            "" if flags.is_empty() => {
                flags.push(quote("nodejs_compat"));
                DEFAULT_DATE
            }
            "" => DEFAULT_DATE,
            date => date,
        };
        let mut objects = String::new();
        if !manifest.objects.is_empty() {
            let classes = list(manifest.objects.iter().map(|(name, class)| {
                format!(
                    "(className = {}, uniqueKey = {}, enableSql = {})",
                    quote(name),
                    quote(&class.key),
                    class.has_sql
                )
            }));
            objects =
                format!(", durableObjectNamespaces = {classes}, durableObjectStorage = (localDisk = \"objects\")");
            self.services.push(format!("(name = \"objects\", disk = (path = \"{OBJECTS_DIR}\", writable = true))"));
        }
        self.services.push(format!(
            "(name = \"app\", worker = ({code}, compatibilityDate = {}, compatibilityFlags = {}, bindings = {bindings}, \
             cacheApiOutbound = {cache}{objects}))",
            quote(date),
            list(flags)
        ));
        Ok(())
    }

    fn code(&mut self) -> String {
        let Input { program, main, manifest, .. } = *self.input;
        let source = Content::Text(program.modules.get(main).map_or("", String::as_str));
        if manifest.is_service_worker {
            return format!("serviceWorkerScript = {}", self.embed(source));
        }
        // workerd runs the first module.
        let mut modules = vec![(main, "esModule", source)];
        let others = program.modules.iter().filter(|(name, _)| *name != main);
        modules.extend(others.map(|(name, source)| (name.as_str(), "esModule", Content::Text(source))));
        modules.extend(manifest.modules.iter().map(|(name, module)| {
            let field = match module.kind {
                ModuleKind::CommonJs => "commonJsModule",
                ModuleKind::Wasm => "wasm",
                ModuleKind::Text => "text",
                ModuleKind::Data => "data",
                ModuleKind::Json => "json",
            };
            (name.as_str(), field, Content::Blob(module.content))
        }));
        let entry = |(name, field, content): (&str, &str, _)| {
            format!("(name = {}, {field} = {})", quote(name), self.embed(content))
        };
        format!("modules = {}", list(modules.into_iter().map(entry)))
    }

    /// Bindings override variables, which override the manifest's variables.
    fn bindings(&mut self) -> Result<Vec<String>, Error> {
        let Input { manifest, variables, .. } = *self.input;
        let mut values = BTreeMap::new();
        for (name, value) in &manifest.vars {
            let value = match value.as_str().filter(|text| !text.contains('\0')) {
                Some(text) => format!("text = {}", quote(text)),
                None => format!("json = {}", quote(&value.to_string())),
            };
            values.insert(name, value);
        }
        let urls: Vec<String> = manifest.hyperdrive_secrets().collect();
        let is_hidden = |name: &String| urls.contains(name) || r2::is_credential(manifest, name);
        for (name, value) in variables.iter().filter(|(name, _)| !is_hidden(name)) {
            values.insert(name, self.variable(value));
        }
        for (name, binding) in &manifest.bindings {
            values.insert(name, self.binding(name, binding)?);
        }
        Ok(values.into_iter().map(|(name, value)| format!("(name = {}, {value})", quote(name))).collect())
    }

    /// Any variable may be a secret, so it stays off the disk if the environment can hold it.
    fn variable(&mut self, value: &'a str) -> String {
        if value.contains('\0') {
            return format!("json = {}", quote(&serde_json::Value::from(value).to_string()));
        }
        if self.environment_bytes + value.len() > ENVIRONMENT_BYTES_MAX {
            return format!("text = {}", self.embed(Content::Text(value)));
        }
        self.environment_bytes += value.len();
        let name = format!("BINDING_{}", self.config.environment.len());
        self.config.environment.push((name.clone(), value));
        format!("fromEnvironment = \"{name}\"")
    }

    /// Without its secret, the binding is null: the test start of a deployment cannot read stored secrets.
    fn hyperdrive(&mut self, name: &str) -> Result<String, Error> {
        let (secret, variables) = (hyperdrive_secret(name), self.input.variables);
        let Some(url) = variables.get(&secret) else { return Ok("json = \"null\"".to_owned()) };
        hyperdrive::check_url(url).map_err(|problem| Error::ConnectionString { secret, problem })?;
        let needs_tls = hyperdrive::needs_tls(url) && !variables.contains_key(UPGRADE_HELD_VARIABLE);
        let inner =
            [format!("name = \"url\", {}", self.variable(url)), format!("name = \"needsTls\", json = \"{needs_tls}\"")];
        Ok(self.wrapped("hyperdrive", include_str!("hyperdrive.js"), &inner))
    }

    fn binding(&mut self, name: &str, binding: &Binding) -> Result<String, Error> {
        Ok(match binding.clone() {
            Binding::Kv => format!("kvNamespace = {}", self.route(Route::Kv { binding: name.to_owned() })),
            Binding::D1 { .. } if self.input.manifest.is_service_worker => {
                return Err(Error::DatabaseInServiceWorker(name.to_owned()));
            }
            Binding::D1 { .. } => format!(
                "wrapped = (moduleName = \"cloudflare-internal:d1-api\", innerBindings = [(name = \"fetcher\", service = {})])",
                self.route(Route::D1 { binding: name.to_owned() })
            ),
            Binding::R2 { bucket } => format!("r2Bucket = {}", self.route(Route::R2 { bucket })),
            Binding::Queue { queue, delay_secs, .. } => {
                format!("queue = {}", self.route(Route::Queue { queue, delay_secs }))
            }
            Binding::DurableObject { class } => format!("durableObjectNamespace = (className = {})", quote(&class)),
            Binding::Service { app: None, entrypoint } => {
                format!("service = {}", own_entrypoint(entrypoint.as_deref()))
            }
            Binding::Service { app: Some(app), entrypoint } => {
                format!("service = {}", self.peer(&app, Target::Entrypoint { name: entrypoint }))
            }
            Binding::Assets => format!("service = {}", self.route(Route::Assets)),
            Binding::VersionMetadata { created_ms } => {
                format!("json = {}", quote(&version::metadata(created_ms).to_string()))
            }
            Binding::RateLimit { namespace, limit, period_secs } => {
                let settings = json!({ "namespace": namespace, "limit": limit, "period": period_secs });
                let inner = format!("name = \"settings\", json = {}", quote(&settings.to_string()));
                self.wrapped("rate-limit", include_str!("rate_limit.js"), &[inner])
            }
            Binding::Hyperdrive => self.hyperdrive(name)?,
            Binding::Module { module } => {
                let found = self.input.manifest.modules.get(&module);
                let (field, content) = match found.map(|found| (found.kind, found.content)) {
                    Some((ModuleKind::Wasm, content)) => ("wasmModule", content),
                    Some((ModuleKind::Text, content)) => ("text", content),
                    Some((ModuleKind::Data, content)) => ("data", content),
                    Some((ModuleKind::Json, content)) => ("json", content),
                    _ => return Err(Error::MissingModule { binding: name.to_owned(), module }),
                };
                format!("{field} = {}", self.embed(Content::Blob(content)))
            }
        })
    }

    fn add_internal_services(&mut self) {
        let loopback = LOOPBACK.iter().filter(|_| !self.input.egress_policy.allow_loopback);
        // Address ranges never match Unix sockets, which workerd's own class "private" would admit.
        self.services.push(format!(
            "(name = \"internet\", network = (allow = [\"0.0.0.0/0\", \"::/0\"], deny = {}, \
             tlsOptions = (trustBrowserCas = true)))",
            list(BLOCKED.iter().chain(loopback).map(|range| quote(range)))
        ));
        self.services.push(format!("(name = \"probe\", disk = (path = \"{PROBE_DIR}\"))"));
        if self.input.has_events {
            let source = self.embed(Content::Text(include_str!("events.js")));
            self.services.push(format!(
                "(name = \"events\", worker = (modules = [(name = \"events.js\", esModule = {source})], \
                 compatibilityDate = \"{DEFAULT_DATE}\", compatibilityFlags = [\"service_binding_extra_handlers\"], \
                 bindings = [(name = \"APP\", service = \"app\")]))"
            ));
        }
    }

    /// No socket sets `cfBlobHeader`, so workerd builds `request.cf` itself and clients cannot forge it.
    fn sockets(&self) -> Vec<String> {
        let socket = |name: &str, address: &str, options: &str, service: &str| {
            format!("(name = {}, address = \"{address}\", http = ({options}), service = {service})", quote(name))
        };
        // A header without a value is removed.
        let mut removed = vec![smartnode_bindings::cache::NAMESPACE_HEADER.to_string()];
        if self.input.is_direct {
            removed.extend(edge_headers::all().map(str::to_owned));
        }
        let removed = list(removed.iter().map(|name| format!("(name = {})", quote(name))));
        let options = format!("forwardedProtoHeader = \"X-Forwarded-Proto\", injectRequestHeaders = {removed}");
        let mut sockets = vec![
            socket(HTTP_SOCKET, PRIVATE_ADDRESS, &options, "\"app\""),
            socket("probe", &format!("unix:{PROBE_FILE}"), "", "\"probe\""),
        ];
        if self.input.has_events {
            sockets.push(socket(EVENTS_SOCKET, PRIVATE_ADDRESS, "", "\"events\""));
        }
        if self.input.main == background::MAIN_MODULE {
            sockets.push(socket(
                background::SOCKET,
                PRIVATE_ADDRESS,
                "",
                &own_entrypoint(Some(background::ENTRYPOINT)),
            ));
        }
        if self.input.accepts_calls {
            let named = self.input.manifest.entrypoints.iter().filter(|name| *name != "default");
            for name in std::iter::once(None).chain(named.map(|name| Some(name.as_str()))) {
                sockets.push(socket(&entrypoint_socket(name), PRIVATE_ADDRESS, RPC_OPTIONS, &own_entrypoint(name)));
            }
        }
        sockets
    }
}
