//! Tracks the work that an app passes to `waitUntil`, which workerd does not wait for when it stops.
//!
//! A generated main module re-exports the app, and adds an entrypoint that only the supervisor reaches. An open request
//! to that entrypoint reports whether work is pending, and keeps a stopping workerd alive.

use std::fmt::Write as _;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;

use crate::app::Bundle;

pub(crate) const MAIN_MODULE: &str = "smartnode-main.js";
pub(crate) const ENTRYPOINT: &str = "__smartnode";
pub(crate) const SOCKET: &str = "background";
const WORKERS_MODULE: &str = "cloudflare:workers";
/// As long as [`WORKERS_MODULE`], so that source maps stay valid when it takes that name's place.
const TRACKER_MODULE: &str = "./smartnode-job.js";

/// Adds [`MAIN_MODULE`], if the app can use `waitUntil` and has modules.
pub(crate) fn instrument(bundle: &mut Bundle) {
    if bundle.manifest.is_static || bundle.manifest.is_service_worker || !bundle.mentions("waitUntil") {
        return;
    }
    let main = main_module(&bundle.program.main, bundle.manifest.objects.keys());
    let modules = &mut Arc::make_mut(&mut bundle.program).modules;
    let file = TRACKER_MODULE.trim_start_matches("./");
    let mut links = Vec::new();
    for (name, source) in modules.iter_mut() {
        // workerd's module registries agree only on relative imports.
        if redirect_imports(source)
            && let Some((directory, _)) = name.rsplit_once('/')
        {
            let root = "../".repeat(name.matches('/').count());
            links.push((format!("{directory}/{file}"), format!("export * from \"{root}{file}\";")));
        }
    }
    modules.extend(links);
    modules.insert(file.to_owned(), include_str!("background.js").to_owned());
    modules.insert(MAIN_MODULE.to_owned(), main);
}

/// Durable Objects have their own class of context, which only their constructors receive.
fn main_module<'a>(app: &str, object_classes: impl Iterator<Item = &'a String>) -> String {
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    let app = quote(&format!("./{app}"));
    let mut source = format!(
        "import {{ control, trackContexts }} from \"{TRACKER_MODULE}\";\nimport * as app from {app};\n\
         export * from {app};\nexport {{ control as {ENTRYPOINT} }};\n"
    );
    let mut default = "app.default ?? {}".to_owned();
    for (index, name) in object_classes.enumerate() {
        let quoted = quote(name);
        let _ = writeln!(
            source,
            "const object{index} = {{ {quoted}: class extends (app[{quoted}] ?? Object) {{ \
             constructor(context, env) {{ trackContexts(context); super(context, env); }} }} }}[{quoted}];"
        );
        match name.as_str() {
            "default" => default = format!("object{index}"),
            _ => source += &format!("export {{ object{index} as {quoted} }};\n"),
        }
    }
    source + &format!("export default {default};\n")
}

/// Makes each `import { waitUntil } from "cloudflare:workers"` use the tracker. Returns whether there is one.
fn redirect_imports(source: &mut String) -> bool {
    let is_import = |at: &usize| {
        let before = source[..*at].strip_suffix(['"', '\'']).and_then(|it| it.trim_end().strip_suffix("from"));
        let names = before.and_then(|it| it.trim_end().strip_suffix('}')?.rsplit_once('{'));
        names.is_some_and(|(start, names)| start.trim_end().ends_with("import") && names.contains("waitUntil"))
    };
    let positions: Vec<usize> = source.match_indices(WORKERS_MODULE).map(|(at, _)| at).filter(is_import).collect();
    for at in &positions {
        source.replace_range(*at..at + WORKERS_MODULE.len(), TRACKER_MODULE);
    }
    !positions.is_empty()
}

/// An open request to [`ENTRYPOINT`].
pub(crate) struct Watch(Lines<BufReader<TcpStream>>);

impl Watch {
    /// Returns when workerd has started to respond.
    async fn request(port: u16, path: &str) -> io::Result<Self> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: app\r\nConnection: close\r\n\r\n").as_bytes()).await?;
        let mut lines = BufReader::new(stream).lines();
        match lines.next_line().await? {
            Some(status) if status.starts_with("HTTP/1.1 20") => Ok(Watch(lines)),
            status => Err(io::Error::other(format!("unexpected response {:?}", status.unwrap_or_default()))),
        }
    }

    pub(crate) async fn open(port: u16) -> io::Result<Self> {
        Watch::request(port, "/watch").await
    }

    /// Waits for a report without pending work, or for the end of the process.
    pub(crate) async fn wait_until_idle(mut self) {
        // The reports so far are outdated, and so may be the one that is on its way.
        while self.0.get_ref().get_ref().try_read(&mut [0; 4096]).is_ok_and(|length| length > 0) {}
        let buffered = self.0.get_ref().buffer().len();
        self.0.get_mut().consume(buffered);
        let mut idle_reports = 0;
        while idle_reports < 2
            && let Ok(Some(line)) = self.0.next_line().await
        {
            match line.as_str() {
                "idle" => idle_reports += 1,
                "busy" => idle_reports = 0,
                // A header or a chunk size.
                _ => {}
            }
        }
    }
}

/// Makes a new process track the calls of `ctx.waitUntil`.
pub(crate) async fn start_tracking(port: u16) -> io::Result<()> {
    Watch::request(port, "/start").await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_imports_of_wait_until_are_redirected() {
        assert_eq!(TRACKER_MODULE.len(), WORKERS_MODULE.len());
        for (source, is_redirected) in [
            ("import { env, waitUntil as later } from \"cloudflare:workers\";", true),
            ("import{waitUntil as a}from'cloudflare:workers'", true),
            ("waitUntil(); import { env } from \"cloudflare:workers\";", false),
            ("log({ waitUntil }, \"cloudflare:workers\");", false),
        ] {
            let mut rewritten = source.to_owned();
            assert_eq!(redirect_imports(&mut rewritten), is_redirected, "{source}");
            assert_eq!(rewritten.contains(TRACKER_MODULE), is_redirected, "{source}");
        }
    }
}
