//! JavaScript runtimes for comparison, each run as a process on a host. workerd, Deno and Bun run the output of
//! `smartnode app export`.
#![expect(clippy::disallowed_methods, reason = "reads and writes the files of an app")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::{Cluster, http, smartnode};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Runtime {
    Smartnode,
    /// The runtime of Cloudflare Workers.
    Workerd,
    Deno,
    Bun,
}

/// Deploys a clone of `app` under each name, as `app deploy` would. The app must be reachable only through the ingress.
/// Each clone has the domain `NAME.example.org` and no instance before its first request.
pub fn deploy_clones(cluster: &Cluster, app: &str, names: impl Iterator<Item = String>) {
    let socket = cluster.lab.host(0).admin_socket();
    let mut spec = cluster.get(0, &format!("/v1/tenants/default/services/{app}")).expect("the app")["spec"].take();
    spec["replicas"] = 0.into();
    for name in names {
        spec["machine"]["domains"] = json!([format!("{name}.example.org=8080")]);
        spec["machine"]["labels"] = json!({ "app": name });
        spec["machine"]["kv"] = json!(name);
        let body = json!({ "name": name, "spec": spec }).to_string();
        let response = http::request(&socket, "POST", "/v1/tenants/default/services", &[], &body);
        assert!((200..300).contains(&response.status), "{response:?}");
    }
}

/// An app's sources and build outputs.
#[derive(Debug)]
pub struct App {
    pub sources: PathBuf,
    /// The packed app, as it is deployed.
    pub packed: PathBuf,
    /// The exported app, for the other runtimes.
    pub exported: PathBuf,
}

impl App {
    /// The greeting app that `smartnode app init` creates.
    pub fn new(cluster: &Cluster) -> Result<Self> {
        let [sources, exported, packed] = ["app", "exported", "app.json"].map(|name| cluster.path(name));
        let path = sources.to_str().context("a path")?;
        cluster.cli(0, &["app", "init", path]).ok();
        cluster.cli(0, &["app", "export", path, "--to", exported.to_str().context("a path")?]).ok();
        let main = std::fs::read_to_string(sources.join("main.js"))?;
        std::fs::write(&packed, json!({ "main": "main.js", "modules": { "main.js": main } }).to_string())?;
        Ok(App { sources, packed, exported })
    }
}

impl Runtime {
    /// The runtimes that smartnode is compared with.
    pub const PEERS: [Runtime; 3] = [Runtime::Workerd, Runtime::Deno, Runtime::Bun];

    /// Name shown in the results.
    pub fn name(self) -> &'static str {
        match self {
            Runtime::Smartnode => "smartnode",
            Runtime::Workerd => "workerd 1.20261211.1",
            Runtime::Deno => "Deno 2.9.6",
            Runtime::Bun => "Bun 1.5.0",
        }
    }

    /// Path of the runtime's binary. `scripts/setup runtimes` installs the peers.
    pub fn binary(self) -> Result<PathBuf> {
        let path = match self {
            Runtime::Smartnode => return Ok(smartnode()),
            Runtime::Workerd => "workerd/workerd",
            Runtime::Deno => "runtimes/node_modules/@deno/linux-x64-glibc/deno",
            Runtime::Bun => "runtimes/node_modules/@oven/bun-linux-x64/bin/bun",
        };
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("a package has a parent")?;
        let binary = root.join("target/tools").join(path);
        ensure!(binary.exists(), "{} is not installed", binary.display());
        Ok(binary)
    }

    /// The command that serves the app on a loopback port of the first host, pinned to `core` if given.
    pub fn command(self, cluster: &Cluster, app: &App, port: u16, core: Option<usize>) -> Result<Command> {
        let binary = self.binary()?;
        let mut command = match core {
            Some(core) => {
                let mut command = cluster.command_on(0, "taskset");
                command.args(["--cpu-list", &core.to_string()]).arg(binary);
                command
            }
            None => cluster.command_on(0, binary.to_str().context("a path")?),
        };
        let port = port.to_string();
        match self {
            Runtime::Smartnode => {
                command.arg("app-server").arg("--packed").arg(&app.packed).args(["--listen", &port]);
            }
            Runtime::Workerd => {
                let address = format!("http=127.0.0.1:{port}");
                command.arg("serve").arg(app.exported.join("worker.capnp")).args(["--socket-addr", &address]);
            }
            Runtime::Deno => {
                command.env("DENO_DIR", cluster.path("deno")).env("DENO_NO_UPDATE_CHECK", "1");
                command.args(["serve", "--allow-env", "--allow-net", "--host", "127.0.0.1", "--port", &port]);
                command.arg(app.exported.join("serve.js"));
            }
            Runtime::Bun => {
                command.env("PORT", &port).arg(app.exported.join("serve.js"));
            }
        }
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Ok(command)
    }
}
