//! The web console's files, embedded in the binary. They are plain modules, without a bundler.
//!
//! The console is an ordinary admin API client; this crate has no access to the cluster. `page/app.js` connects the
//! browser to the views, which are functions from page state to an element tree.

use std::io::Write;
use std::sync::LazyLock;

use axum::body::Body;
use axum::http::header::*;
use axum::http::{HeaderMap, Response, StatusCode};
use flate2::Compression;
use flate2::write::GzEncoder;

/// Embeds a file that the build script has gzipped.
macro_rules! compressed {
    ($name:literal) => {
        include_bytes!(concat!(env!("OUT_DIR"), "/", $name, ".gz"))
    };
}

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, compressed!($name))),*] };
}

/// JavaScript modules fetched on the initial page load.
const MODULES: &[(&str, &[u8])] = files!(
    "alarms.js" "api.js" "app.js" "apps.js" "ca.js" "certificates.js" "dom.js" "domains.js" "events.js" "files.js" "form.js" "frame.js" "images.js"
    "live.js" "log.js" "machine.js" "machines.js" "networks.js" "nodes.js" "overview.js" "palette.js" "parts.js" "people.js"
    "plots.js" "projects.js" "search.js" "secrets.js" "send.js" "services.js" "spec.js" "state.js" "usage.js"
    "volumes.js" "words.js"
    "axes.js" "backups.js" "bill.js" "diff.js" "follow-ups.js" "lifecycle.js" "links.js" "maintenance.js" "menu.js"
    "placement.js" "registries.js" "routes.js" "secret-forms.js" "tenant-policy.js" "versions.js" "yaml.js"
    "all-tenants.js" "tenant-delete.js" "tenant-switcher.js" "site-paths.js" "site-switcher.js" "sites.js"
    "drain-status.js" "member-removal.js" "releases.js" "route-traffic.js" "service-health.js" "volume-settings.js"
    "protection.js" "protection-forms.js" "catalog.js" "new-project.js" "source-forms.js" "sources.js"
);
/// Other files fetched on the initial page load.
const ASSETS: &[(&str, &[u8])] = files!("icon.svg" "style.css");
/// Files of the terminal and screen pages. xterm.js comes from npm: see `package.json`.
const TERMINAL: &[(&str, &[u8])] = &[
    ("terminal.html", compressed!("terminal.html")),
    ("terminal.js", compressed!("terminal.js")),
    ("screen.html", compressed!("screen.html")),
    ("screen.js", compressed!("screen.js")),
    ("xterm.css", compressed!("xterm.css")),
    ("xterm.js", compressed!("xterm.mjs")),
    ("xterm-fit.js", compressed!("addon-fit.mjs")),
];

/// Content Security Policy: allows only same-origin resources, forbids building HTML from strings (Trusted Types), and
/// forbids embedding in frames.
const DEFAULT_CSP: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'";
/// Content Security Policy of the terminal and screen pages. Allows same-origin framing, and the inline styles that
/// xterm.js needs.
const TERMINAL_CSP: &str =
    "default-src 'self'; style-src 'self' 'unsafe-inline'; base-uri 'none'; form-action 'none'; frame-ancestors 'self'";

struct ServedFile {
    path: String,
    text: &'static str,
    gzipped: Vec<u8>,
    etag: String,
}

impl ServedFile {
    fn new(path: String, text: &'static str) -> Self {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        // Writes to memory do not fail.
        let gzipped = encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish()).unwrap_or_default();
        ServedFile { path, text, gzipped, etag: format!("W/\"{}\"", &blake3::hash(text.as_bytes()).to_hex()[..16]) }
    }

    fn content_type(&self) -> &'static str {
        match self.path.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/html; charset=utf-8",
        }
    }
}

fn decompress(bytes: &[u8]) -> String {
    std::io::read_to_string(flate2::bufread::GzDecoder::new(bytes)).expect("the build script compressed text")
}

fn console_file((name, bytes): &(&str, &[u8])) -> ServedFile {
    ServedFile::new(format!("/console/{name}"), decompress(bytes).leak())
}

/// All files of the initial page load. The page preloads every module, so that the browser does not discover them one
/// by one.
static INITIAL_LOAD_FILES: LazyLock<Vec<ServedFile>> = LazyLock::new(|| {
    let links = MODULES.iter().map(|(name, _)| format!("<link rel=\"modulepreload\" href=\"console/{name}\">"));
    let page = include_str!("../page/index.html").replace("<!-- modules -->", &links.collect::<Vec<_>>().join("\n"));
    MODULES.iter().chain(ASSETS).map(console_file).chain([ServedFile::new("/".to_owned(), page.leak())]).collect()
});
static TERMINAL_FILES: LazyLock<Vec<ServedFile>> = LazyLock::new(|| TERMINAL.iter().map(console_file).collect());

/// Serves a console file. Returns `None` for other paths.
pub fn serve(path: &str, headers: &HeaderMap) -> Option<Response<Body>> {
    if path != "/" && !path.starts_with("/console/") {
        return None;
    }
    let matches_path = |file: &&ServedFile| file.path == path;
    let file = INITIAL_LOAD_FILES.iter().find(matches_path).or_else(|| TERMINAL_FILES.iter().find(matches_path))?;
    let header_contains =
        |name, word: &str| headers.get(name).is_some_and(|it| it.to_str().is_ok_and(|it| it.contains(word)));
    let head = Response::builder()
        .header(CONTENT_TYPE, file.content_type())
        .header(
            CONTENT_SECURITY_POLICY,
            if ["/console/terminal.html", "/console/screen.html"].contains(&path) { TERMINAL_CSP } else { DEFAULT_CSP },
        )
        .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(REFERRER_POLICY, "same-origin")
        // Force revalidation, so that a browser never mixes old and new modules after an upgrade.
        .header(CACHE_CONTROL, "no-cache")
        .header(ETAG, &file.etag)
        .header(VARY, "Accept-Encoding");
    let response = match (header_contains(IF_NONE_MATCH, &file.etag), header_contains(ACCEPT_ENCODING, "gzip")) {
        (true, _) => head.status(StatusCode::NOT_MODIFIED).body(Body::empty()),
        (_, true) => head.header(CONTENT_ENCODING, "gzip").body(file.gzipped.as_slice().into()),
        _ => head.body(file.text.into()),
    };
    response.ok()
}

#[cfg(test)]
mod tests;
