//! `--engine`: runs an app under workerd, Deno or Bun. The engine runs the output of `app export`, with the app's
//! key-value store. workerd runs this way only for versions without a manifest.
#![expect(clippy::disallowed_methods, reason = "writes files for an app's own process, which no seam covers")]

use std::fs;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use smartnode_js_engine::export::{self, LocalRun};
use smartnode_js_engine::program::Program;
use smartnode_js_engine::server::Listen;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::args::{AppServerArgs, Engine};
use crate::errors::app_error;
use crate::process::load_variables;

/// Directory for the exported app, under the temp directory.
const EXPORT_DIR: &str = "smartnode-engine";

impl Engine {
    pub fn name(self) -> &'static str {
        match self {
            Engine::Quickjs => "quickjs",
            Engine::Workerd => "workerd",
            Engine::Deno => "deno",
            Engine::Bun => "bun",
        }
    }

    /// The `app-server` flags that select this engine.
    pub fn flags(self, binary: &Path) -> Vec<String> {
        let binary = binary.to_string_lossy().into_owned();
        vec!["--engine".to_owned(), self.name().to_owned(), "--engine-program".to_owned(), binary]
    }

    /// Refuses a Unix socket, on which only the embedded engine and supervised workerd listen.
    pub fn tcp_address(self, listen: &Listen) -> Result<SocketAddr> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deno_arguments_include_the_listen_address() {
        let listen = "127.0.0.1:8787".parse().unwrap();
        let args = Engine::Deno.arguments(listen, Path::new("/run/kv.sock")).join(" ");
        assert!(args.contains("--allow-write=/run/kv.sock --host 127.0.0.1 --port 8787"), "{args}");
    }
}
