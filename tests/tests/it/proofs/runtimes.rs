//! Tests that workerd, Deno and Bun can run the output of `app export`, and can replace the embedded engine in `app
//! dev` with the same key-value store.
#![expect(clippy::disallowed_methods, reason = "writes the sources of an app")]

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use smartnode_tests::runtimes::{App, Runtime};
use smartnode_tests::{Cluster, poll};

const SOURCES: [(&str, &str); 3] = [
    ("lib/name.ts", "export const name: string = 'typed';"),
    ("page.txt", "data"),
    (
        "main.js",
        "import { name } from './lib/name';
         import page from './page.txt';
         export default {
           async fetch(request, env) {
             await env.KV?.put('word', 'kept');
             return new Response([name, page, await env.KV?.get('word')].join());
           },
         };",
    ),
];

/// A process that is killed with its children when the test ends.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.0.id() as i32), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// Runs a server until it responds with `expected`.
fn expect_response(cluster: &Cluster, mut command: Command, port: u16, expected: &str) {
    let _running = ChildGuard(command.stdin(Stdio::null()).process_group(0).spawn().expect("it starts"));
    let url = format!("http://127.0.0.1:{port}/");
    let fetch = || cluster.run_on(0, "curl", &["-s", &url]).stdout;
    poll::until_true(&format!("{command:?} responds"), || fetch() == expected);
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_behaves_the_same_in_other_runtimes() {
    let cluster = Cluster::with_hosts(1, "runtimes");
    let [sources, exported] = ["app", "exported"].map(|name| cluster.path(name));
    fs::create_dir_all(sources.join("lib")).unwrap();
    SOURCES.iter().for_each(|(name, text)| fs::write(sources.join(name), text).unwrap());
    cluster.cli(0, &["app", "export", sources.to_str().unwrap(), "--to", exported.to_str().unwrap()]).ok();
    let app = App { sources, exported, packed: PathBuf::new() };
    for (runtime, port) in Runtime::PEERS.into_iter().zip(9000..) {
        let standalone =
            runtime.command(&cluster, &app, port, None).expect("scripts/setup runtimes installs it by npm");
        expect_response(&cluster, standalone, port, "typed,data,");

        let (binary, port) = (runtime.binary().unwrap(), port + 100);
        let path = format!("{}:{}", binary.parent().unwrap().display(), std::env::var("PATH").unwrap());
        let mut dev = cluster.client(0, &["app", "dev", "--listen", &port.to_string(), "--engine"]);
        dev.arg(binary.file_name().unwrap()).arg(&app.sources).env("PATH", path);
        expect_response(&cluster, dev, port, "typed,data,kept");
    }
}
