//! Runs the project's own tools: build commands, wrangler and esbuild.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use smartnode_js_engine::program::bundler::{define_require, find_esbuild, find_upwards, format_errors};
use smartnode_js_engine::program::{imports, is_installed};

use crate::config::Script;
use crate::error::{Error, Result};
use crate::files;
use crate::modules::Modules;

const BUNDLE: &str = "bundle.js";
/// The options with which wrangler runs esbuild.
const ESBUILD_FLAGS: [&str; 14] = [
    "--bundle",
    // The newest target of esbuild 0.17, which wrangler 3 installs.
    "--target=es2022",
    "--conditions=workerd,worker,browser",
    "--keep-names",
    "--loader:.js=jsx",
    "--define:process.env.NODE_ENV=\"production\"",
    "--external:cloudflare:*",
    "--external:node:*",
    "--asset-names=[hash]-[name]",
    "--sourcemap=external",
    "--sources-content=false",
    "--log-level=error",
    "--log-limit=3",
    "--color=false",
];
/// Lets a service worker import files, which it receives as bindings. Has no newline, to keep the source map valid.
const REQUIRE_BINDING: &str = r#"const require = (name) => globalThis[name.replace(/[^A-Za-z0-9]/gu, "_")]; "#;
/// The modules that packages can import without the `node:` prefix.
const NODE_MODULES: &str = "assert async_hooks buffer child_process cluster console constants crypto dgram \
    diagnostics_channel dns domain events fs http http2 https inspector module net os path perf_hooks process punycode \
    querystring readline repl stream string_decoder timers tls trace_events tty url util v8 vm wasi worker_threads zlib";

pub(crate) fn is_node_module(specifier: &str) -> bool {
    specifier.starts_with("node:") || NODE_MODULES.split(' ').any(|name| name == imports::package_name(specifier))
}

fn missing_message(position: &str, specifier: &str) -> String {
    if is_node_module(specifier) {
        return format!(
            "{position} imports the Node.js module {specifier:?}; add nodejs_compat to compatibility_flags"
        );
    }
    imports::missing_message(position, specifier)
}

/// Removes colour codes, which wrangler prints even to a pipe.
fn strip_colours(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |all, part| all + part.split_once('m').map_or(part, |(_, rest)| rest))
}

fn run_wrangler(command: &mut Command) -> Result<()> {
    // Printing the banner includes a check for updates over the network.
    let output = command.env("WRANGLER_HIDE_BANNER", "true").output();
    let output = output.map_err(|error| Error::Bundler(error.to_string()))?;
    if !output.status.success() {
        let stderr = strip_colours(&String::from_utf8_lossy(&output.stderr));
        return Err(Error::Bundler(format_errors(&stderr, missing_message)));
    }
    Ok(())
}

pub(crate) struct Tools<'a> {
    pub(crate) folder: &'a Path,
    pub(crate) environment: Option<&'a str>,
    pub(crate) allows_commands: bool,
}

impl Tools<'_> {
    /// A command that finds the project's installed tools, as under `npm run`.
    fn command(&self, program: &Path) -> Command {
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let local = self.folder.ancestors().map(|folder| folder.join("node_modules/.bin")).filter(|bin| bin.is_dir());
        let path = std::env::join_paths(local.chain(std::env::split_paths(&inherited))).unwrap_or(inherited.clone());
        let mut command = Command::new(program);
        command.current_dir(self.folder).stdin(Stdio::null()).env("PATH", path).env("WRANGLER_SEND_METRICS", "false");
        match self.environment {
            Some(environment) => command.env("CLOUDFLARE_ENV", environment),
            None => command.env_remove("CLOUDFLARE_ENV"),
        };
        command
    }

    /// Runs a shell command. Its output goes to standard error, since standard output is for the CLI's result.
    pub(crate) fn run(&self, script: &str, directory: &Path) -> Result<()> {
        if !self.allows_commands {
            return Err(Error::CommandForbidden { command: script.to_owned() });
        }
        let mut command = self.command(Path::new("sh"));
        command.args(["-c", script]).current_dir(directory).env("WRANGLER_COMMAND", "deploy").stdout(std::io::stderr());
        match command.status() {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(Error::CommandFailed { command: script.to_owned(), status }),
            Err(source) => Err(Error::CommandNotStarted { command: script.to_owned(), source }),
        }
    }

    pub(crate) fn find_wrangler(&self) -> Option<PathBuf> {
        find_upwards(self.folder, "node_modules/.bin/wrangler").filter(|_| self.allows_commands)
    }

    /// Bundles with a dry run of wrangler, which needs no account. Wrangler runs `build.command` itself.
    pub(crate) fn wrangler(&self, config: &Path, script: &Script, main: &Path, out: &Path) -> Result<Modules> {
        let mut command = self.command(&self.find_wrangler().unwrap_or_default());
        command.args(["deploy", "--dry-run", "--config"]).arg(config).arg("--outdir").arg(out);
        command.args(self.environment.map(|environment| format!("--env={environment}")));
        command.args(script.is_main_replaced.then_some(main));
        run_wrangler(&mut command)?;
        let bundle = format!("{}.js", main.file_stem().unwrap_or_default().to_string_lossy());
        let mut modules = Modules::read(out, &bundle, &script.rules)?;
        modules.add_matching(out, &script.rules, &|path| path == out.join("README.md"))?;
        Ok(modules)
    }

    /// Compiles Pages Functions, which needs no account.
    pub(crate) fn build_functions(&self, arguments: &[OsString]) -> Result<()> {
        let mut command = self.command(&self.find_wrangler().unwrap_or_default());
        run_wrangler(command.args(["pages", "functions", "build"]).args(arguments))
    }

    fn run_esbuild(&self, script: &Script, main: &Path, out: &Path, format: &str) -> Result<Modules> {
        let mut outfile = OsString::from("--outfile=");
        outfile.push(out.join(BUNDLE));
        let mut command = self.command(&find_esbuild(self.folder));
        command.arg(main).arg(outfile).arg(format).args(ESBUILD_FLAGS).args(&script.esbuild_flags);
        command.args(script.rules.data_extensions().iter().map(|extension| format!("--loader:{extension}=copy")));
        let external =
            NODE_MODULES.split(' ').filter(|name| script.has_node_compat && !is_installed(self.folder, name));
        command.args(external.map(|name| format!("--external:{name}")));
        let main = files::relative(self.folder, main);
        let output = command.current_dir(self.folder).output().map_err(|_| Error::NoBundler(main))?;
        if !output.status.success() {
            return Err(Error::Bundler(format_errors(&String::from_utf8_lossy(&output.stderr), missing_message)));
        }
        Modules::read(out, BUNDLE, &script.rules)
    }

    pub(crate) fn esbuild(&self, script: &Script, main: &Path, out: &Path) -> Result<Modules> {
        let mut modules = self.run_esbuild(script, main, out, "--format=esm")?;
        if modules.is_service_worker() {
            // A script's top-level names would replace globals and bindings.
            let mut wrapped = self.run_esbuild(script, main, out, "--format=iife")?;
            if !modules.data.is_empty() {
                wrapped.program.modules.values_mut().for_each(|code| code.insert_str(0, REQUIRE_BINDING));
                wrapped.data = modules.data;
            }
            return Ok(wrapped);
        }
        if script.has_node_compat {
            modules.program.modules.values_mut().for_each(define_require);
        }
        Ok(modules)
    }
}
