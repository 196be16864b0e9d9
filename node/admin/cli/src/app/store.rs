//! Local storage for an app: a standalone key-value replica and the database file.
#![expect(clippy::disallowed_methods, reason = "makes files for an app on this host, which no seam covers")]

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fabric::model::{KV_SOCKET, Name};
use fabric::{Code, HostDirectory, KernelClock, KernelEntropy, Refusal, random_bytes};
use smartnode_kv::http::{KvHandler, serve};
use smartnode_kv::namespace::store_name;
use smartnode_kv::{Account, Replica};
use tokio::net::UnixListener;
use tokio_util::task::AbortOnDropHandle;

/// Folder for the data of an app in development, inside the app's own folder.
const DATA_DIR: &str = ".smartnode";
/// The database file name. SQLite creates the file on first use.
const DATABASE_FILE: &str = "app.sqlite";
/// Name of the default store in the replica.
const STORE_NAME: &str = "app";

/// A local key-value store, served on a Unix socket until this value is dropped.
pub(crate) struct LocalStore {
    /// The directory of the socket. It is not in the app's folder, since the path of a socket must be short.
    temp_dir: PathBuf,
    database: PathBuf,
    replica: Replica,
    _server: AbortOnDropHandle<()>,
}

impl LocalStore {
    /// An empty store, which is deleted when this value is dropped.
    pub(crate) fn empty() -> io::Result<Self> {
        LocalStore::open(None)
    }

    /// Opens an app's persistent store. `app` is the app's folder or main module.
    pub(crate) fn for_app(app: &Path) -> io::Result<Self> {
        let folder = if app.is_file() { app.parent().unwrap_or(app) } else { app };
        if !folder.is_dir() {
            // The caller reports the missing folder when it runs the app.
            return LocalStore::empty();
        }
        let data_dir = folder.join(DATA_DIR);
        DirBuilder::new().recursive(true).create(&data_dir)?;
        // Keep the data out of version control.
        fs::write(data_dir.join(".gitignore"), "*\n")?;
        LocalStore::open(Some(&data_dir))
    }

    fn open(data_dir: Option<&Path>) -> io::Result<Self> {
        let number = u64::from_le_bytes(random_bytes(&KernelEntropy));
        let temp_dir = std::env::temp_dir().join(format!("smartnode-{number:x}"));
        DirBuilder::new().mode(0o700).create(&temp_dir)?;
        let data_dir = data_dir.unwrap_or(&temp_dir);
        let (disk, database) = (HostDirectory::open(data_dir)?, data_dir.join(DATABASE_FILE));
        let listener = UnixListener::bind(temp_dir.join(KV_SOCKET))?;
        let replica = smartnode_kv::standalone(Arc::new(disk), Arc::new(KernelClock));
        let (shared, running) = (replica.clone(), replica.clone());
        let handler: KvHandler = Arc::new(move |binding, request, _| {
            let (shared, store) = (shared.clone(), LocalStore::store_id(&binding));
            Box::pin(async move { shared.handle(store?.as_str(), request).await })
        });
        let server = tokio::spawn(async move {
            tokio::join!(running.run(), serve(listener, handler, Account::standalone()));
        });
        Ok(LocalStore { temp_dir, database, replica, _server: AbortOnDropHandle::new(server) })
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The id of a binding's store in the replica.
    pub(crate) fn store_id(binding: &str) -> Result<Name, Refusal> {
        let app = STORE_NAME.parse::<Name>().map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        store_name(&app, binding)
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.temp_dir.join(KV_SOCKET)
    }

    /// A temporary directory, which is deleted when this value is dropped.
    pub(crate) fn temp_dir(&self) -> &Path {
        &self.temp_dir
    }

    pub(crate) fn database(&self) -> &Path {
        &self.database
    }
}

impl Drop for LocalStore {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.temp_dir);
    }
}

#[cfg(test)]
mod tests {
    use smartnode_js_engine::engine::{AppRequest, Engine, ResponseBody, Settings};
    use smartnode_js_engine::limits::Limits;
    use smartnode_js_engine::program::Program;

    use super::*;
    use crate::app::process::dev_settings;

    /// Pairs of a JavaScript `fetch` handler body and its expected response. Cloudflare Workers gives the same
    /// responses.
    const PROGRAMS: [(&str, &str); 9] = [
        (
            "return [await env.KV.get('none'), await env.KV.getWithMetadata('none')];",
            r#"[null,{"value":null,"metadata":null,"cacheStatus":null}]"#,
        ),
        (
            r#"await env.KV.put("a/b ü", "text", { metadata: { "é": [1] }, expirationTtl: 60 });
               const { value, metadata } = await env.KV.getWithMetadata("a/b ü"); return [value, metadata];"#,
            r#"["text",{"é":[1]}]"#,
        ),
        (
            r#"await env.KV.put("json", JSON.stringify({ a: 1 })); const all = await env.KV.get(["json", "none"], "json");
               return [await env.KV.get("json", "json"), [...all]];"#,
            r#"[{"a":1},[["json",{"a":1}],["none",null]]]"#,
        ),
        (
            r#"await env.KV.put("bytes", new Uint8Array([0, 255, 1]));
               const whole = new Uint8Array(await env.KV.get("bytes", { type: "arrayBuffer" }));
               const stream = await new Response(await env.KV.get("bytes", "stream")).bytes(); return [[...whole], [...stream]];"#,
            "[[0,255,1],[0,255,1]]",
        ),
        (
            r#"for (const key of ["l:3", "l:1", "l:2", "m"]) await env.KV.put(key, "", { metadata: key.length });
               const first = await env.KV.list({ prefix: "l:", limit: 2 });
               const rest = await env.KV.list({ prefix: "l:", limit: 2, cursor: first.cursor });
               const shown = ({ keys, list_complete }) => [keys.map(({ name, metadata }) => [name, metadata]), list_complete];
               return [shown(first), shown(rest), "cursor" in rest];"#,
            r#"[[[["l:1",3],["l:2",3]],false],[[["l:3",3]],true],false]"#,
        ),
        ("await env.KV.delete('json'); await env.KV.delete('never'); return await env.KV.get('json');", "null"),
        (
            r#"const words = async (wrong) => { try { await wrong(); return "nothing"; } catch (error) { return error.message; } };
               return [await words(() => env.KV.put("x", "", { expirationTtl: 59 })), await words(() => env.KV.get("k".repeat(513)))];"#,
            r#"["KV PUT failed: 400 invalid expiration_ttl \"59\": expected at least 60 seconds","KV GET failed: 414 key length of 513 bytes exceeds the limit of 512"]"#,
        ),
        (
            r#"await env.KV.put("large", new Uint8Array(25 << 20).fill(7, -1));
               const value = new Uint8Array(await env.KV.get("large", "arrayBuffer")); return [value.length, value.at(-1)];"#,
            "[26214400,7]",
        ),
        (
            // Sends more concurrent requests than there are connections, and opens all streams before reading any.
            r#"const names = Array.from({ length: 200 }, (_, at) => `many:${at}`);
               await Promise.all(names.map((name) => env.KV.put(name, name)));
               const streams = await Promise.all(names.slice(100).map((name) => env.KV.get(name, "stream")));
               return [(await env.KV.list({ prefix: "many:" })).keys.length, await new Response(streams[99]).text()];"#,
            r#"[200,"many:199"]"#,
        ),
    ];

    async fn fetch_responses(settings: Settings) -> Vec<String> {
        let all: String = PROGRAMS.iter().map(|(body, _)| format!("async (env) => {{\n{body}\n}},\n")).collect();
        let source = format!(
            "const programs = [{all}];\nexport default {{ async fetch(request, env) {{
              return Response.json(await programs[Number(new URL(request.url).pathname.slice(1))](env));
            }} }};"
        );
        let modules = [("main.js".to_owned(), source)].into();
        let program = Program { main: "main.js".to_owned(), modules, map: None };
        let engine = Engine::start(Arc::new(program), settings).await.unwrap();
        let mut bodies = Vec::new();
        for at in 0..PROGRAMS.len() {
            let request =
                AppRequest { method: "GET".to_owned(), url: format!("http://app/{at}"), ..AppRequest::default() };
            let response = engine.fetch(request).await.unwrap();
            let ResponseBody::Full(bytes) = response.content else { panic!("no whole answer") };
            bodies.push(String::from_utf8(bytes).unwrap());
        }
        engine.close().await;
        bodies
    }

    #[tokio::test]
    async fn local_store_serves_and_persists_keys() {
        let app = tempfile::tempdir().unwrap();
        let store = LocalStore::for_app(app.path()).unwrap();
        let settings = Settings { store: Some(store.socket()), ..dev_settings(Limits::default(), &[]) };
        for (found, (body, expected)) in fetch_responses(settings).await.iter().zip(PROGRAMS) {
            assert_eq!(found, expected, "{body}");
        }

        let temp_dir = store.temp_dir.clone();
        drop(store);
        assert!(!temp_dir.exists());
        // The data remains on disk for the next `app dev`.
        let disk = HostDirectory::open(&app.path().join(DATA_DIR)).unwrap();
        assert!(fabric::Disk::exists(&disk, smartnode_kv::DB_FILE).unwrap());
    }
}
