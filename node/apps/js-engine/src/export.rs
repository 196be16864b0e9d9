//! `app export`: writes an app as a folder for workerd, Deno and Bun. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};
use smartnode_http_escape::edge_headers;

use crate::program::{Program, SyntaxError};

/// Options for when smartnode runs the exported app itself.
#[derive(Debug, Clone, Copy)]
pub struct LocalRun<'a> {
    /// The address on which the app listens.
    pub listen: SocketAddr,
    /// Path of the key-value store's socket.
    pub store_socket: &'a Path,
    /// Allows `fetch` to reach processes on the same host.
    pub allow_loopback: bool,
}

fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// Additional workerd services: internet access and the key-value store.
fn workerd_services(run: &LocalRun<'_>) -> String {
    let store = quoted(&format!("unix:{}", run.store_socket.display()));
    let local = if run.allow_loopback { ", \"local\"" } else { "" };
    format!(
        ",\n    (name = \"internet\", network = (allow = [\"public\", \"private\"{local}], tlsOptions = (trustBrowserCas = true))),\n    \
         (name = \"kv\", external = (address = {store}, http = ()))"
    )
}

/// Builds the workerd configuration. workerd treats the first module as the main one.
fn workerd_config(program: &Program, variables: &BTreeMap<String, String>, run: Option<&LocalRun<'_>>) -> String {
    let main = &program.main;
    let others = program.modules.keys().filter(|name| *name != main);
    let modules = std::iter::once(main)
        .chain(others)
        .map(|name| format!("    (name = {}, esModule = embed {}),\n", quoted(name), quoted(&format!("app/{name}"))));
    let bindings =
        variables.iter().map(|(name, value)| format!("    (name = {}, text = {}),\n", quoted(name), quoted(value)));
    let listen = run.map_or_else(|| "*:8080".to_owned(), |run| run.listen.to_string());
    let services = run.map(workerd_services).unwrap_or_default();
    let store = run.map_or("", |_| "    (name = \"KV\", kvNamespace = \"kv\"),\n");
    format!(
        "using Workerd = import \"/workerd/workerd.capnp\";\n\n\
         const config :Workerd.Config = (\n  \
           services = [(name = \"app\", worker = .app){services}],\n  \
           sockets = [(name = \"http\", address = \"{listen}\", http = (), service = \"app\")],\n\
         );\n\n\
         const app :Workerd.Worker = (\n  \
           compatibilityDate = \"2025-01-01\",\n  \
           compatibilityFlags = [\"nodejs_compat\"],\n  \
           modules = [\n{}  ],\n  \
           bindings = [\n{}{store}  ],\n\
         );\n",
        modules.collect::<String>(),
        bindings.collect::<String>()
    )
}

/// The script that Deno and Bun run.
fn server_script(program: &Program, variables: &BTreeMap<String, String>, run: Option<&LocalRun<'_>>) -> String {
    let variables = serde_json::to_string(variables).unwrap_or_default();
    let serve = match run {
        Some(LocalRun { listen, .. }) => {
            let listen = json!({ "hostname": listen.ip().to_string(), "port": listen.port() }).to_string();
            include_str!("../template/here.js").replace("LISTEN", &listen)
        }
        None => include_str!("../template/serve.js").to_owned(),
    };
    serve.replace("MAIN", &program.main).replace("VARIABLES", &variables)
}

/// The counterpart of [`crate::client_headers`] for Deno and Bun.
fn client_headers_script() -> String {
    let address_names = json!(edge_headers::ADDRESS).to_string();
    let edge_names = Value::from_iter(edge_headers::all()).to_string();
    let script = include_str!("../template/client-headers.js");
    script.replace("ADDRESS_NAMES", &address_names).replace("EDGE_NAMES", &edge_names)
}

/// Builds `env.KV` for Deno and Bun: the library's `web/kv.js`, with its imports replaced by `template/kv.js`.
fn kv_script(run: &LocalRun<'_>) -> String {
    let prelude = include_str!("../template/kv.js").replace("\"PATH\"", &quoted(&run.store_socket.to_string_lossy()));
    let library = include_str!("../web/kv.js").lines().filter(|line| !line.starts_with("import "));
    library.fold(prelude, |all, line| all + line + "\n")
}

/// Returns the name and content of each exported file. An error in a module is reported with file, line and column.
pub fn files(
    program: &Program,
    variables: &BTreeMap<String, String>,
    run: Option<&LocalRun<'_>>,
) -> Result<Vec<(String, String)>, SyntaxError> {
    let program = &program.link()?;
    let configuration = workerd_config(program, variables, run);
    let mut files: Vec<_> =
        program.modules.iter().map(|(name, source)| (format!("app/{name}"), source.clone())).collect();
    files.push(("worker.capnp".to_owned(), configuration));
    files.push(("serve.js".to_owned(), server_script(program, variables, run)));
    files.push(("client-headers.js".to_owned(), client_headers_script()));
    files.extend(run.map(|run| ("kv.js".to_owned(), kv_script(run))));
    files.push(("README.md".to_owned(), include_str!("../template/README.md").to_owned()));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_are_rewritten_to_exact_file_names() {
        let modules = [
            ("src/main.ts", "import { a } from './lib';\nimport data from \"../data.json\";\nimport h from 'hono';"),
            ("src/lib.ts", "export const a: number = 1;"),
            ("data.json", "{}"),
        ];
        let modules = modules.map(|(name, source)| (name.to_owned(), source.to_owned())).into();
        let program = Program { main: "src/main.ts".into(), modules, map: None };
        let files: BTreeMap<_, _> =
            files(&program, &[("A".to_owned(), "b\"".to_owned())].into(), None).unwrap().into_iter().collect();
        let main =
            "import { a } from './../src/lib.ts';\nimport data from \"./../data.json.js\";\nimport h from 'hono';";
        assert_eq!(files["app/src/main.ts"], main);
        assert_eq!(files["app/data.json.js"], "export default JSON.parse(\"{}\");");
        assert!(
            files["serve.js"].contains("\"./app/src/main.ts\"") && files["serve.js"].contains(r#"...{"A":"b\""},"#)
        );
        assert!(!files.contains_key("kv.js"));
        assert!(files["client-headers.js"].contains("\"cf-access-authenticated-user-email\""));
        let capnp = &files["worker.capnp"];
        let at = |text: &str| capnp.find(text).unwrap_or_else(|| panic!("no {text} in {capnp}"));
        assert!(at("embed \"app/src/main.ts\"") < at("embed \"app/data.json.js\""));
        assert!(at(r#"(name = "A", text = "b\"")"#) > 0);
    }

    #[test]
    fn locally_run_export_is_bound_to_its_store() {
        let modules = [("main.js".to_owned(), "export default {};".to_owned())].into();
        let program = Program { main: "main.js".into(), modules, map: None };
        let listen = "127.0.0.1:8787".parse().unwrap();
        let run = LocalRun { listen, store_socket: Path::new("/run/kv.sock"), allow_loopback: true };
        let files: BTreeMap<_, _> = files(&program, &BTreeMap::new(), Some(&run)).unwrap().into_iter().collect();
        let capnp = &files["worker.capnp"];
        for part in ["address = \"127.0.0.1:8787\"", "\"unix:/run/kv.sock\"", "kvNamespace = \"kv\"", "\"local\""] {
            assert!(capnp.contains(part), "no {part} in {capnp}");
        }
        assert!(
            files["serve.js"].contains(r#"...{"hostname":"127.0.0.1","port":8787}, fetch:"#),
            "{}",
            files["serve.js"]
        );
        let store = &files["kv.js"];
        assert!(store.contains(r#"SOCKET = "/run/kv.sock""#) && store.contains("export class KVNamespace"));
        assert!(!store.contains("\nimport "), "{store}");
    }
}
