//! `--engine`: runs an app under workerd, Deno or Bun, found in the project's npm packages or in `PATH`. The engine
//! runs the output of `app export`, with the app's key-value store. workerd runs this way only for versions without a
//! manifest.
#![expect(clippy::disallowed_methods, reason = "writes and reads files for an app's own process, which no seam covers")]

use std::fs::{self, File};
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use smartnode_js_engine::export::{self, LocalRun};
use smartnode_js_engine::program::Program;
use smartnode_js_engine::server::{Listen, SourceWatcher};
use smartnode_settings::error::{CliError, Exit, Result};

use super::args::{AppServerArgs, DevArgs, Engine};
use super::errors::app_error;
use super::process::{entry_path, find_project, load_variables, spawn_app_server};
use super::store::LocalStore;

/// Directory for the exported app, under the temp directory.
const EXPORT_DIR: &str = "smartnode-engine";

const ELF_MAGIC: [u8; 4] = *b"\x7fELF";
const MACH_O_MAGIC: [u8; 4] = 0xfeed_facf_u32.to_le_bytes();
/// The start of a binary that this host can run.
const LOCAL_MAGIC: [u8; 4] = if cfg!(target_os = "macos") { MACH_O_MAGIC } else { ELF_MAGIC };

/// Distinguishes a binary from a wrapper script, and from a binary for another operating system.
fn has_magic(path: &Path, expected: [u8; 4]) -> bool {
    let mut magic = [0; 4];
    File::open(path).is_ok_and(|mut file| file.read_exact(&mut magic).is_ok()) && magic == expected
}

impl Engine {
    pub fn name(self) -> &'static str {
        match self {
            Engine::Quickjs => "quickjs",
            Engine::Workerd => "workerd",
            Engine::Deno => "deno",
            Engine::Bun => "bun",
        }
    }

    /// Paths under `node_modules` where npm installs the binary. If install scripts are disabled, `.bin` may hold a
    /// wrapper script instead.
    fn npm_paths(self) -> &'static [&'static str] {
        match self {
            Engine::Quickjs => &[],
            Engine::Workerd => &[
                ".bin/workerd",
                "@cloudflare/workerd-linux-64/bin/workerd",
                "@cloudflare/workerd-linux-arm64/bin/workerd",
            ],
            Engine::Deno => &[".bin/deno", "@deno/linux-x64-glibc/deno", "@deno/linux-arm64-glibc/deno"],
            Engine::Bun => &[".bin/bun", "@oven/bun-linux-x64/bin/bun", "@oven/bun-linux-aarch64/bin/bun"],
        }
    }

    /// Finds the Linux binary to upload with the app in this folder.
    pub fn find_binary(self, app: &Path) -> Result<PathBuf> {
        self.find_with_magic(app, ELF_MAGIC).map_err(|error| match LOCAL_MAGIC {
            ELF_MAGIC => error,
            _ => CliError::new(error.exit, format!("no Linux binary of {} in node_modules or PATH", self.name()))
                .hint("download the Linux release for the nodes' architecture, and append its directory to PATH"),
        })
    }

    fn find_with_magic(self, app: &Path, magic: [u8; 4]) -> Result<PathBuf> {
        let (app, name) = (std::path::absolute(app)?, self.name());
        let path = std::env::var_os("PATH").unwrap_or_default();
        let packages = app.ancestors().map(|folder| folder.join("node_modules"));
        let local =
            packages.flat_map(|packages| self.npm_paths().iter().map(move |candidate| packages.join(candidate)));
        let global = std::env::split_paths(&path).map(|folder| folder.join(name));
        let mut candidates = local.chain(global).filter_map(|candidate| candidate.canonicalize().ok());
        candidates.find(|path| has_magic(path, magic)).ok_or_else(|| {
            let message = format!("{name} not found in node_modules or PATH");
            CliError::new(Exit::NotFound, message).hint(format!("npm install --save-dev {name}"))
        })
    }

    /// The `app-server` flags that select this engine.
    pub fn flags(self, binary: &Path) -> Vec<String> {
        let binary = binary.to_string_lossy().into_owned();
        vec!["--engine".to_owned(), self.name().to_owned(), "--engine-program".to_owned(), binary]
    }

    fn tcp_address(self, listen: &Listen) -> Result<SocketAddr> {
        match listen {
            Listen::Tcp(address) => Ok(*address),
            Listen::Unix(_) => {
                let message = format!("{} cannot listen on a Unix socket: expected PORT or ADDRESS:PORT", self.name());
                Err(CliError::new(Exit::Usage, message))
            }
        }
    }

    fn arguments(self, listen: SocketAddr, store: &Path) -> Vec<String> {
        let strings = |strings: &[&str]| -> Vec<String> { strings.iter().map(|arg| (*arg).to_owned()).collect() };
        let store = store.display();
        match self {
            Engine::Quickjs => vec![],
            Engine::Workerd => strings(&["serve", "worker.capnp"]),
            Engine::Bun => strings(&["serve.js"]),
            Engine::Deno => {
                let (host, port) = (listen.ip().to_string(), listen.port().to_string());
                let [read, write] = ["read", "write"].map(|right| format!("--allow-{right}={store}"));
                strings(&["serve", "--allow-net", &read, &write, "--host", &host, "--port", &port, "serve.js"])
            }
        }
    }
}

/// Replaces this process by the engine. Returns only if that fails.
pub(crate) fn exec_engine(engine: Engine, args: AppServerArgs) -> Result<()> {
    let program = match (&args.packed, &args.folder) {
        (Some(file), _) => Program::unpack(file).map_err(app_error)?,
        (None, folder) => Program::load(folder.as_deref().unwrap_or(Path::new("."))).map_err(app_error)?,
    };
    let listen = engine.tcp_address(&args.listen.listen)?;
    let (store, path) = (args.kv.unwrap_or_default(), args.engine_program.unwrap_or_default());
    let local_run = LocalRun { listen, store_socket: &store, allow_loopback: args.loopback };
    let files = export::files(&program, &load_variables(args.secrets.as_deref())?, Some(&local_run));
    let folder = std::env::temp_dir().join(EXPORT_DIR);
    let _ = fs::remove_dir_all(&folder);
    for (name, text) in files.map_err(|error| CliError::new(Exit::Failed, error.to_string()))? {
        let file = folder.join(name);
        fs::create_dir_all(file.parent().unwrap_or(&folder))?;
        fs::write(file, text)?;
    }
    let mut command = Command::new(path);
    command.arg0(engine.name()).args(engine.arguments(listen, &store)).current_dir(&folder);
    command.env("DENO_DIR", folder.join("deno")).env("DENO_NO_UPDATE_CHECK", "1");
    Err(command.exec().into())
}

/// Runs `app dev --engine`, and restarts the engine whenever the sources change. Exits are not reported here, since the
/// engine prints its own errors.
pub(crate) async fn run_dev(engine: Engine, args: &DevArgs, store: &LocalStore) -> Result<()> {
    engine.tcp_address(&args.listen.listen)?;
    let flags = engine.flags(&engine.find_with_magic(&args.source.folder, LOCAL_MAGIC)?);
    let app = entry_path(&args.source, find_project(&args.source)?.as_ref());
    let mut sources = SourceWatcher::new(&args.source.folder);
    loop {
        let mut child = spawn_app_server(args, &app, store, &flags)?;
        sources.changed().await;
        let _ = child.kill().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_local_engine_takes_precedence() {
        let folder = tempfile::tempdir().unwrap();
        let (app, bin) = (folder.path().join("src"), folder.path().join("node_modules/.bin"));
        fs::create_dir_all(&app).unwrap();
        fs::create_dir_all(&bin).unwrap();
        fs::write(bin.join("workerd"), b"#!/usr/bin/env node").unwrap();
        assert_ne!(Engine::Workerd.find_binary(&app).ok(), Some(bin.join("workerd")));
        let package = folder.path().join("node_modules/@cloudflare/workerd-linux-64/bin");
        fs::create_dir_all(&package).unwrap();
        fs::write(package.join("workerd"), b"\x7fELF...").unwrap();
        assert_eq!(Engine::Workerd.find_binary(&app).unwrap(), package.join("workerd").canonicalize().unwrap());
        fs::write(bin.join("workerd"), b"\x7fELF...").unwrap();
        assert_eq!(Engine::Workerd.find_binary(&app).unwrap(), bin.join("workerd").canonicalize().unwrap());
    }

    #[test]
    fn deno_arguments_include_the_listen_address() {
        let listen = "127.0.0.1:8787".parse().unwrap();
        let args = Engine::Deno.arguments(listen, Path::new("/run/kv.sock")).join(" ");
        assert!(args.contains("--allow-write=/run/kv.sock --host 127.0.0.1 --port 8787"), "{args}");
    }
}
