//! Decides whether files or the script serve a request, and which file. Does no IO.

use hyper::StatusCode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use smartnode_js_engine::worker::WorkerFirst;

use super::pages::{File, Pages};
use super::pattern::Pattern;
use super::rules::{Redirect, Redirects, encode_unsafe};

pub(super) const PATH_BYTES_MAX: usize = 16 * 1024;
/// The characters that `encodeURIComponent` encodes, except the slash.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'!')
    .remove(b'~')
    .remove(b'*')
    .remove(b'\'')
    .remove(b'(')
    .remove(b')');

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route<'a> {
    File(File<'a>),
    /// The file is served at this other path.
    Moved(String),
    /// A rule of `_redirects`, which applies to all methods.
    Redirect(Redirect),
    /// A rule of `_redirects` rewrote the path to one without a file.
    BrokenRewrite(String),
    Missing(String),
}

#[derive(Debug)]
pub(super) struct Router {
    pub pages: Pages,
    pub redirects: Redirects,
    pub script_first: ScriptFirst,
}

/// `run_worker_first`.
#[derive(Debug)]
pub(super) enum ScriptFirst {
    Never,
    Always,
    Patterns { included: Vec<Pattern>, excluded: Vec<Pattern> },
}

impl ScriptFirst {
    pub(super) fn new(setting: &WorkerFirst) -> Self {
        match setting {
            WorkerFirst::All(true) => ScriptFirst::Always,
            WorkerFirst::All(false) => ScriptFirst::Never,
            WorkerFirst::Patterns(patterns) => {
                let glob = |pattern: &str| Pattern::glob(&decode(pattern));
                let included = patterns.iter().map(String::as_str).filter(|pattern| !pattern.starts_with('!'));
                let excluded = patterns.iter().filter_map(|pattern| pattern.strip_prefix('!'));
                ScriptFirst::Patterns { included: included.map(glob).collect(), excluded: excluded.map(glob).collect() }
            }
        }
    }
}

/// Decodes a path and merges repeated slashes.
fn decode(path: &str) -> String {
    let mut decoded = String::with_capacity(path.len());
    for next in percent_decode_str(path).decode_utf8_lossy().chars() {
        if next != '/' || !decoded.ends_with('/') {
            decoded.push(next);
        }
    }
    decoded
}

impl Router {
    /// Whether files serve a request in an app that also has a script.
    pub(super) fn bypasses_script(&self, path: &str, is_navigation: bool) -> bool {
        if path.len() > PATH_BYTES_MAX {
            return false;
        }
        let uses_fallback = match &self.script_first {
            ScriptFirst::Always => return false,
            ScriptFirst::Never => is_navigation,
            ScriptFirst::Patterns { included, excluded } => {
                let path = decode(path);
                let matches = |patterns: &[Pattern]| patterns.iter().any(|pattern| pattern.captures(&path).is_some());
                if matches(excluded) {
                    return true;
                } else if matches(included) {
                    return false;
                }
                true
            }
        };
        match self.route(path) {
            Route::Missing(path) => uses_fallback && self.pages.fallback(&path).is_some(),
            _ => true,
        }
    }

    /// Routes an encoded path. The paths in `Missing` and `BrokenRewrite` are decoded.
    pub(super) fn route(&self, path: &str) -> Route<'_> {
        match self.redirects.find(path) {
            Some(Redirect { status: StatusCode::OK, destination }) => {
                let path = decode(destination.split(['?', '#']).next().unwrap_or_default());
                self.pages.find(&path).map_or(Route::BrokenRewrite(path), |(file, _)| Route::File(file))
            }
            Some(redirect) => Route::Redirect(redirect),
            None => {
                let decoded = decode(path);
                let Some((file, served_at)) = self.pages.find(&decoded) else { return Route::Missing(decoded) };
                // A file has one spelling, or `/%61dmin` would evade the rules and the script's checks for `/admin`.
                let canonical = utf8_percent_encode(&served_at, ENCODED).to_string();
                if canonical == path { Route::File(file) } else { Route::Moved(canonical) }
            }
        }
    }
}

/// Adds the request's query to a destination that has none.
pub(super) fn with_query(destination: &str, query: Option<&str>) -> String {
    let (url, fragment) = destination.split_at(destination.find('#').unwrap_or(destination.len()));
    match query {
        Some(query) if !url.contains('?') => format!("{url}?{}{fragment}", encode_unsafe(query)),
        _ => destination.to_owned(),
    }
}
