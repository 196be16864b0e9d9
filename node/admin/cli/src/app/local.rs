//! The `app` commands that need no cluster: init, dev, test and export.
#![expect(clippy::disallowed_methods, reason = "reads and writes files of the user, which no seam covers")]

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;

use fabric::human;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use smartnode_app_server::{configure_bindings, console_logger, stop_signal};
use smartnode_js_engine::database::Database;
use smartnode_js_engine::engine::{Log, Settings};
use smartnode_js_engine::limits::Limits;
use smartnode_js_engine::program::{Program, imports, locate_main};
use smartnode_js_engine::testing::{self, TestCounts};
use smartnode_js_engine::worker::{BLOBS_FILE, Manifest};
use smartnode_js_engine::{export, template};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_wrangler::{Build, has_migrations};

use super::args::{DevArgs, Engine, SourceArgs};
use super::errors::{app_error, program_error};
use super::process::{app_folder, dev_settings, dev_variables, entry_path, find_project, spawn_app_server};
use super::store::LocalStore;
use super::watch::Watcher;
use super::{dev, engine};
use crate::flags::{Global, Output};
use crate::output;

const RESTART_DELAY: Duration = Duration::from_secs(1);
/// CPU time limit for tests; higher than for requests.
const TEST_CPU_LIMIT: Duration = Duration::from_secs(30);

/// Completes on SIGTERM or SIGINT.
type Stop<'a> = futures_util::future::BoxFuture<'a, ()>;

/// Creates an app from an example. Returns the message to print.
pub(crate) fn init(folder: &Path, example: &str) -> Result<String> {
    let files = template::files(example);
    if let Some((name, _)) = files.iter().find(|(name, _)| folder.join(name).exists()) {
        let message = format!("{} already exists; nothing was written", folder.join(name).display());
        return Err(CliError::new(Exit::Conflict, message).hint("choose another directory"));
    }
    let write_error = |error| CliError::unusable_path(folder, &error);
    std::fs::create_dir_all(folder).map_err(write_error)?;
    for (name, text) in files {
        std::fs::write(folder.join(name), text).map_err(write_error)?;
    }
    let folder = folder.display();
    Ok(format!(
        "Created an app in {folder}\nRun it locally: smartnode app dev {folder}\nDeploy it: smartnode app deploy \
         {folder}\n"
    ))
}

/// Writes the manifest that the embedded engine uses to `directory`. An app has one if it has a wrangler file or
/// migrations.
fn write_manifest(source: &SourceArgs, skips_migrations: bool, directory: &Path) -> Result<Option<Manifest>> {
    let project = find_project(source)?;
    if project.is_none() && !has_migrations(&source.folder) {
        return Ok(None);
    }
    // A running app keeps reading the blobs that it has opened.
    let _ = fs::remove_file(directory.join(BLOBS_FILE));
    let built = match project {
        Some(project) => project.describe(directory).map(|mut build| {
            build.manifest.follows_miniflare = true;
            build
        }),
        None => Build::without_config(&source.folder, &Program::default(), true, directory),
    };
    let mut build = built.map_err(app_error)?;
    if skips_migrations {
        build.manifest.remove_migrations();
    }
    build.write(directory).map(|()| Some(build.manifest)).map_err(app_error)
}

/// Refuses tests for vitest, which most Workers projects have, instead of failing on their imports.
fn check_test_runner(folder: &Path, modules: &[String]) -> Result<()> {
    let uses_vitest = |module: &&String| {
        let source = fs::read_to_string(folder.join(module)).unwrap_or_default();
        imports::find_specifiers(&source).iter().any(|name| ["vitest", "cloudflare:test"].contains(name))
    };
    let Some(module) = modules.iter().find(uses_vitest) else { return Ok(()) };
    Err(CliError::new(Exit::Failed, format!("{module} is written for vitest, which `app test` does not support"))
        .hint("npx vitest run"))
}

pub(crate) async fn test(format: Output, source: SourceArgs) -> Result<()> {
    let modules = testing::find_test_modules(&source.folder);
    if modules.is_empty() {
        let message = format!("no tests found in {}: expected *.test.js or *.test.ts files", source.folder.display());
        return Err(CliError::new(Exit::NotFound, message));
    }
    check_test_runner(&source.folder, &modules)?;
    let variables = dev_variables(&source)?;
    let limits = Limits { cpu: TEST_CPU_LIMIT, wall_time: 2 * TEST_CPU_LIMIT, ..Limits::default() };
    let mut total = TestCounts::default();
    let log: Log = match output::is_structured(format) {
        true => std::sync::Arc::new(|_: bool, message: &str| output::print_diagnostic(message)),
        false => console_logger(),
    };
    for module in modules {
        log(false, &module);
        let store = LocalStore::empty()?;
        let mut settings =
            Settings { store: Some(store.socket()), log: log.clone(), ..dev_settings(limits, &variables) };
        let directory = store.temp_dir();
        match write_manifest(&source, false, directory)? {
            Some(manifest) => {
                configure_bindings(&mut settings, &manifest, directory, Some(directory)).await?;
            }
            None => settings.database = Some(Database::open(store.database().to_owned())?),
        }
        let counts = testing::run(&source.folder, &module, settings).await.map_err(app_error)?;
        total = TestCounts { passed: total.passed + counts.passed, failed: total.failed + counts.failed };
    }
    let passed = format!("{} passed", human::count(total.passed as usize, "test"));
    if output::is_structured(format) {
        output::print_details(format, &json!({ "passed": total.passed, "failed": total.failed }), "")?;
    } else if total.failed == 0 {
        output::print(&format!("{passed}\n"))?;
    }
    match total.failed {
        0 => Ok(()),
        failed => Err(CliError::new(Exit::Failed, format!("{passed}, {failed} failed"))),
    }
}

/// Exports an app for another JavaScript engine. Returns the message to print.
pub(crate) fn export(source: &SourceArgs, to: &Path) -> Result<String> {
    let project = find_project(source)?;
    if project.is_some() {
        output::print_diagnostic("warning: the export omits the variables, bindings and assets of the wrangler file");
    }
    let program = Program::load(&entry_path(source, project.as_ref())).map_err(app_error)?;
    let variables = source.environment.iter().cloned().collect();
    let files =
        export::files(&program, &variables, None).map_err(|error| CliError::new(Exit::Failed, error.to_string()))?;
    if to.exists() {
        return Err(CliError::new(Exit::Conflict, format!("{} already exists; nothing was written", to.display())));
    }
    for (name, text) in files {
        let path = to.join(name);
        let parent = path.parent().unwrap_or(to);
        std::fs::create_dir_all(parent)
            .and_then(|()| std::fs::write(&path, text))
            .map_err(|error| CliError::unusable_path(&path, &error))?;
    }
    Ok(format!("Exported the app to {}; see its README.md for how to run it\n", to.display()))
}

/// Runs `app dev`. A wrangler file selects workerd.
pub(crate) async fn dev(global: &Global, args: DevArgs) -> Result<()> {
    if !args.source.folder.exists() {
        return Err(CliError::new(Exit::NotFound, format!("directory {} not found", args.source.folder.display())));
    }
    let mut stop = stop_signal()?;
    let has_project = find_project(&args.source)?.is_some();
    // The embedded engine reports a missing main module itself, and waits for one.
    if let Some(hint) = locate_main(&args.source.folder).err().and_then(|error| program_error(error).hint)
        && !has_project
        && args.engine.is_none()
    {
        output::print_diagnostic(&format!("hint: {hint}"));
    }
    let store = LocalStore::for_app(app_folder(&args.source.folder))?;
    match args.engine.unwrap_or(if has_project { Engine::Workerd } else { Engine::Quickjs }) {
        Engine::Quickjs => {}
        Engine::Workerd => {
            let unavailable = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                result = dev::run(&args, &store, global.quiet) => result?,
            };
            if args.engine.is_some() {
                return Err(unavailable);
            }
            output::print_diagnostic(&format!(
                "warning: running on QuickJS, since workerd is unavailable: {unavailable}"
            ));
            unavailable.hint.iter().for_each(|hint| output::print_diagnostic(&format!("hint: {hint}")));
        }
        engine @ (Engine::Deno | Engine::Bun) => {
            return tokio::select! {
                biased;
                () = stop => Ok(()),
                result = engine::run_dev(engine, &args, &store) => result,
            };
        }
    }
    dev_embedded(global, &args, &store, stop).await
}

/// Waits until the manifest differs from `current`, and returns the new one.
async fn next_manifest(args: &DevArgs, directory: &Path, current: Option<&Manifest>) -> Option<Manifest> {
    let mut watcher = Watcher::new(&args.source);
    loop {
        watcher.changed().await;
        match write_manifest(&args.source, args.skip_migrations, directory) {
            Ok(manifest) if manifest.as_ref() != current => return manifest,
            Ok(_) => {}
            Err(error) => dev::print_error(&error),
        }
    }
}

/// Runs the app in a child process, so that it can be restarted after a crash. The child reloads the code itself.
async fn dev_embedded(global: &Global, args: &DevArgs, store: &LocalStore, mut stop: Stop<'_>) -> Result<()> {
    let directory = store.temp_dir();
    let mut manifest = write_manifest(&args.source, args.skip_migrations, directory)?;
    loop {
        let flags: Vec<String> = manifest.iter().map(|_| format!("--manifest-dir={}", directory.display())).collect();
        let app = entry_path(&args.source, find_project(&args.source)?.as_ref());
        let mut child = spawn_app_server(args, &app, store, &flags)?;
        let status = tokio::select! {
            biased;
            () = &mut stop => None,
            status = child.wait() => Some(status?),
            next = next_manifest(args, directory, manifest.as_ref()) => {
                manifest = next;
                child.kill().await?;
                continue;
            }
        };
        let Some(status) = status else {
            if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
            }
            child.wait().await?;
            return Ok(());
        };
        let Some(number) = status.signal() else {
            // The child process has already printed its error.
            let message = format!("the app exited with code {}", status.code().unwrap_or_default());
            return if status.success() { Ok(()) } else { Err(CliError::new(Exit::Failed, message)) };
        };
        if !global.quiet {
            let message = format!("the app was killed by signal {number} (possibly out of memory); restarting");
            output::print_diagnostic(&message);
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_examples_pass_their_tests() {
        for (example, _) in template::EXAMPLES {
            let folder = tempfile::tempdir().unwrap();
            init(folder.path(), example).unwrap();
            let result = test(Output::Table, SourceArgs::for_folder(folder.path())).await;
            assert!(result.is_ok(), "{example}: {result:?}");
        }
    }

    #[test]
    fn init_and_export_do_not_overwrite_files() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().join("shop");
        init(&folder, "hello").unwrap();
        assert!(folder.join("main.test.js").exists());
        assert_eq!(init(&folder, "hello").unwrap_err().exit, Exit::Conflict);
        let source = SourceArgs::for_folder(&folder);
        export(&source, &folder.join("out")).unwrap();
        assert!(folder.join("out/app/main.js").exists() && folder.join("out/worker.capnp").exists());
        assert_eq!(export(&source, &folder.join("out")).unwrap_err().exit, Exit::Conflict);
    }
}
