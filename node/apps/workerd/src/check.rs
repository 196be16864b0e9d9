//! The test start of an app, before it is deployed or replaces a running version.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Deserialize;
use smartnode_bindings::d1::Databases;
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::limits::Limits;
use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::Manifest;

use crate::app::{Bundle, PACKED_FILE, Peers, Settings, add_default_bindings};
use crate::config::{self, Input};
use crate::error::{Error, StartError};
use crate::process::{Launch, Process, RunDir};
use crate::services::migrate;

const WRAPPER_MODULE: &str = "smartnode-check.js";
/// Becomes the main module of an app that exports [`Checked::constants`].
const EXPORTS_MODULE: &str = "smartnode-exports.js";
/// Starts the line that `check.js` logs.
const REPORT_PREFIX: &str = "smartnode-exports ";

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Checked {
    /// Named exports that other apps can bind to.
    pub entrypoints: Vec<String>,
    /// Named exports that are neither functions nor objects, with which workerd refuses to start.
    pub constants: Vec<String>,
    pub has_scheduled: bool,
    /// Set if top-level code threw an exception that a missing secret may have caused. The other fields are then
    /// guessed from the source text.
    #[serde(skip)]
    pub inconclusive: Option<StartError>,
}

impl Checked {
    /// Prepares the checked app to run.
    pub fn apply(&self, program: &mut Program, manifest: &mut Manifest) {
        manifest.entrypoints.clone_from(&self.entrypoints);
        box_constants(program, &self.constants);
    }
}

/// Adds a main module that exports these values as objects. The app's own modules still import the original values.
fn box_constants(program: &mut Program, names: &[String]) {
    if names.is_empty() {
        return;
    }
    let app = quote(&format!("./{}", program.main));
    let mut source =
        format!("import * as app from {app};\nexport * from {app};\nexport default app.default ?? {{}};\n");
    for (index, name) in names.iter().map(|name| quote(name)).enumerate() {
        source += &format!("const value{index} = Object(app[{name}]);\nexport {{ value{index} as {name} }};\n");
    }
    program.modules.insert(EXPORTS_MODULE.to_owned(), source);
    // The manifest has the same source map under the name of its module.
    (program.main, program.map) = (EXPORTS_MODULE.to_owned(), None);
}

fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Applies the migrations of the app in `bundle_dir` to empty databases, and loads it in workerd. The app's output is
/// discarded.
pub async fn check(
    bundle_dir: &Path,
    binary: &Path,
    limits: Limits,
    variables: &BTreeMap<String, String>,
) -> Result<Checked, Error> {
    let mut bundle = Bundle::read(&bundle_dir.join(PACKED_FILE))?;
    if bundle.manifest.is_static {
        return Ok(Checked::default());
    }
    let report = Arc::new(OnceLock::<Checked>::new());
    let reported = report.clone();
    let settings = Settings {
        binary: Some(binary.to_owned()),
        limits,
        egress_policy: EgressPolicy::default(),
        variables: variables.clone(),
        // These only add the default bindings. Top-level code cannot use bindings, so nothing serves them.
        kv_socket: Some(PathBuf::new()),
        data_dir: Some(PathBuf::new()),
        peers: Peers::Network { accepts_calls: false },
        is_development: false,
        log: Arc::new(move |_, line| {
            let checked = line.strip_prefix(REPORT_PREFIX).and_then(|json| serde_json::from_str::<Checked>(json).ok());
            let _ = checked.map(|checked| reported.set(checked));
        }),
    };
    add_default_bindings(&mut bundle.manifest, &settings);
    let guessed = guess_exports(&bundle);
    let reads_secrets_early = may_read_secrets_at_start(&bundle);
    let mut started = start(bundle.clone(), &settings).await;
    if let Some(reported) = report.get().filter(|reported| !reported.constants.is_empty()) {
        box_constants(Arc::make_mut(&mut bundle.program), &reported.constants);
        started = start(bundle, &settings).await;
    }
    match started {
        Ok(()) => Ok(report.get().cloned().unwrap_or(guessed)),
        Err(Error::Start(error @ StartError::Exception(_))) if reads_secrets_early => {
            Ok(Checked { inconclusive: Some(error), ..guessed })
        }
        Err(error) => Err(error),
    }
}

async fn start(mut bundle: Bundle, settings: &Settings) -> Result<(), Error> {
    if !bundle.manifest.is_service_worker {
        wrap(Arc::make_mut(&mut bundle.program));
    }
    let (bundle, run_dir) = (&bundle, &RunDir::new()?);
    let data_dir = &run_dir.path().join("data");
    std::fs::create_dir(data_dir).map_err(Error::file(data_dir))?;
    let databases = Databases::open(data_dir, &bundle.manifest).map_err(Error::file(data_dir))?;
    migrate(&databases, bundle, &settings.log).await?;
    let input = Input {
        program: &bundle.program,
        main: if bundle.manifest.is_service_worker { &bundle.program.main } else { WRAPPER_MODULE },
        manifest: &bundle.manifest,
        variables: &settings.variables,
        egress_policy: settings.egress_policy,
        heap_bytes: settings.limits.memory_bytes,
        has_events: false,
        accepts_calls: false,
        is_direct: false,
    };
    let config = config::generate(&input)?;
    run_dir.write(&config, bundle, data_dir).map_err(Error::file(run_dir.path()))?;
    let launch = Launch { bundle, settings, config: &config, run_dir, address: None };
    Process::start(&launch).await?.stop(Duration::ZERO).await;
    Ok(())
}

fn wrap(program: &mut Program) {
    let specifier = quote(&format!("./{}", program.main));
    program.modules.insert(WRAPPER_MODULE.to_owned(), include_str!("check.js").replace("\"./MAIN\"", &specifier));
    program.modules.insert("smartnode-log.js".to_owned(), "export default console.log.bind(console);".to_owned());
}

/// Only these give top-level code access to variables. In a service worker, they are globals.
fn may_read_secrets_at_start(bundle: &Bundle) -> bool {
    let imports_env = |source: &String| {
        source.match_indices("cloudflare:workers").any(|(at, _)| {
            let statement = source[..at].rsplit("import").next().unwrap_or_default();
            statement.contains("env") || statement.contains('*')
        })
    };
    bundle.manifest.is_service_worker
        || bundle.mentions("process.env")
        || bundle.program.modules.values().any(imports_env)
}

fn guess_exports(bundle: &Bundle) -> Checked {
    let main = bundle.program.modules.get(&bundle.program.main).map_or("", String::as_str);
    Checked { entrypoints: guess_entrypoints(main), has_scheduled: bundle.mentions("scheduled"), ..Checked::default() }
}

/// Finds exported classes that extend `WorkerEntrypoint`, as people and esbuild write them.
pub fn guess_entrypoints(source: &str) -> Vec<String> {
    let export_list = source.rsplit_once("export {").and_then(|(_, rest)| rest.split('}').next()).unwrap_or_default();
    let class_name = |(at, _): (usize, &str)| {
        let words: Vec<&str> = source[..at].split_whitespace().rev().take(3).collect();
        match words[..] {
            [name, "class", "export"] => Some(name.to_owned()),
            [name, "class", ..] | ["class", "=", name] => {
                export_list.split(',').any(|export| export.trim() == name).then(|| name.to_owned())
            }
            _ => None,
        }
    };
    source.match_indices(" extends WorkerEntrypoint").filter_map(class_name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exported_entrypoints_are_guessed() {
        let source = "export class A extends WorkerEntrypoint {}\nvar B = class extends WorkerEntrypoint {};\n\
                      class C extends WorkerEntrypoint {}\nexport default class extends WorkerEntrypoint {}\n\
                      export {\n  B,\n  D\n};";
        assert_eq!(guess_entrypoints(source), ["A", "B"]);
    }
}
