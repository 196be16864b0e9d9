//! Static assets, for requests from clients and for the `ASSETS` binding.
//!
//! Files are looked up in the manifest, never in the file system, so no path can reach anything else.

pub(crate) mod content_types;
mod pages;
mod pattern;
mod routing;
mod rules;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{
    ACCEPT_RANGES, ACCESS_CONTROL_ALLOW_ORIGIN, ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, ETAG, HOST,
    HeaderMap, HeaderValue, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use smartnode_js_engine::worker::{Assets, Blob, Blobs, HtmlHandling};

use self::pages::{File, Pages};
use self::routing::{PATH_BYTES_MAX, Route, Router, ScriptFirst};
use self::rules::{HeaderRules, Redirect, Redirects};
use crate::conditional::{self, header_text};
use crate::http::{Body, full, text_response};

/// Larger content is streamed in chunks of this size.
const CHUNK_BYTES: u64 = 128 * 1024;
/// From this compatibility date, browser navigations get the `not_found_handling` page instead of the script.
const NAVIGATION_DATE: &str = "2025-04-01";

#[derive(Debug)]
pub struct Files {
    router: Router,
    headers: HeaderRules,
    blobs: Arc<Blobs>,
    navigation_prefers_files: bool,
    /// Responses follow Cloudflare Pages where that differs from Workers.
    is_pages: bool,
    warnings: Vec<String>,
}

impl Files {
    pub fn new(assets: Assets, blobs: Arc<Blobs>) -> Self {
        let (redirects, mut warnings) = Redirects::parse(&assets.redirects, assets.html_handling != HtmlHandling::None);
        let (headers, header_warnings) = HeaderRules::parse(&assets.headers);
        warnings.extend(header_warnings);
        let pages = Pages::new(assets.files, assets.html_handling, assets.not_found_handling);
        let router = Router { pages, redirects, script_first: ScriptFirst::new(&assets.run_worker_first) };
        Files { router, headers, blobs, navigation_prefers_files: true, is_pages: assets.is_pages, warnings }
    }

    /// Applies the project's compatibility settings. The default is the newest behaviour.
    pub fn with_compatibility(self, date: &str, flags: &[String]) -> Self {
        let has_flag = |name: &str| flags.iter().any(|flag| flag == name);
        let navigation_prefers_files = has_flag("assets_navigation_prefers_asset_serving")
            || (date >= NAVIGATION_DATE && !has_flag("assets_navigation_has_no_effect"));
        Files { navigation_prefers_files, ..self }
    }

    /// Without `follows`, the output of a Pages project is served like other assets, as in smartnode 0.5.
    pub fn following_miniflare(self, follows: bool) -> Self {
        Files { is_pages: self.is_pages && follows, ..self }
    }

    /// One message for each line of `_redirects` and `_headers` that is ignored.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Whether a client's request goes to [`Files::handle`] instead of the script.
    pub fn serves(&self, request: &Parts, has_script: bool) -> bool {
        let is_navigation = || request.headers.get("sec-fetch-mode").is_some_and(|mode| mode == "navigate");
        !has_script || self.router.bypasses_script(request.uri.path(), self.navigation_prefers_files && is_navigation())
    }

    pub async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let (request, _) = request.into_parts();
        let path = request.uri.path();
        if path.len() > PATH_BYTES_MAX {
            return text_response(StatusCode::URI_TOO_LONG, format!("the path exceeds {PATH_BYTES_MAX} bytes\n"));
        }
        let (file, status) = match self.router.route(path) {
            Route::File(file) => (file, StatusCode::OK),
            Route::Moved(_) if !is_read(&request) => return self.empty(&request, StatusCode::METHOD_NOT_ALLOWED),
            Route::Moved(path) if self.is_pages => {
                return self.redirect(&request, StatusCode::PERMANENT_REDIRECT, &path);
            }
            Route::Moved(path) => return self.redirect(&request, StatusCode::TEMPORARY_REDIRECT, &path),
            Route::Redirect(Redirect { status, destination }) => return self.redirect(&request, status, &destination),
            Route::Missing(path) | Route::BrokenRewrite(path) => match self.fallback(&path) {
                Some((file, is_error)) => (file, if is_error { StatusCode::NOT_FOUND } else { StatusCode::OK }),
                None if self.is_pages && !is_read(&request) => {
                    return self.empty(&request, StatusCode::METHOD_NOT_ALLOWED);
                }
                None => return self.empty(&request, StatusCode::NOT_FOUND),
            },
        };
        if !is_read(&request) {
            return self.empty(&request, StatusCode::METHOD_NOT_ALLOWED);
        }
        self.send(&request, file, status).unwrap_or_else(|error| {
            text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to read {}: {error}\n", file.name))
        })
    }

    fn fallback(&self, path: &str) -> Option<(File<'_>, bool)> {
        let pages = &self.router.pages;
        self.is_pages.then(|| pages.error_page(path)).flatten().or_else(|| pages.fallback(path))
    }

    fn empty(&self, request: &Parts, status: StatusCode) -> Response<Body> {
        let mut response = Response::new(full(""));
        *response.status_mut() = status;
        if status == StatusCode::METHOD_NOT_ALLOWED {
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        }
        self.add_headers(request, status, response.headers_mut());
        response
    }

    fn redirect(&self, request: &Parts, status: StatusCode, destination: &str) -> Response<Body> {
        let mut response = self.empty(request, status);
        let location = HeaderValue::from_bytes(routing::with_query(destination, request.uri.query()).as_bytes());
        response.headers_mut().extend(location.map(|location| (LOCATION, location)));
        response
    }

    /// Adds the default headers of Pages, and applies `_headers`.
    fn add_headers(&self, request: &Parts, status: StatusCode, headers: &mut HeaderMap) {
        if self.is_pages {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
            headers.insert(REFERRER_POLICY, HeaderValue::from_static("strict-origin-when-cross-origin"));
            if headers.contains_key(CONTENT_TYPE) {
                headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            }
        }
        let host = request.uri.host().or_else(|| header_text(&request.headers, &HOST)?.split(':').next());
        self.headers.apply(host.unwrap_or_default(), request.uri.path(), headers);
        if self.is_pages && status == StatusCode::NOT_FOUND {
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }
    }

    fn send(&self, request: &Parts, File { name, asset }: File<'_>, status: StatusCode) -> io::Result<Response<Body>> {
        let mut headers = HeaderMap::new();
        headers.insert(ETAG, HeaderValue::try_from(format!("\"{}\"", asset.etag)).map_err(io::Error::other)?);
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        if let Some(content_type) = content_types::content_type(name) {
            headers.insert(CONTENT_TYPE, HeaderValue::try_from(content_type).map_err(io::Error::other)?);
        }
        // `public` would let a shared cache store the response to an authenticated request.
        if !request.headers.contains_key(AUTHORIZATION) {
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("public, max-age=0, must-revalidate"));
        }
        self.add_headers(request, status, &mut headers);
        let conditional::Selection { status, range } =
            conditional::select(&request.headers, status, &mut headers, asset.content.bytes);
        let content = Blob { offset: asset.content.offset.saturating_add(range.start), bytes: range.end - range.start };
        let mut response = Response::new(match content.bytes {
            _ if request.method == Method::HEAD => full(""),
            // One read from the page cache costs less than a switch to another thread.
            ..=CHUNK_BYTES => full(self.blobs.read(content)?),
            _ => stream(self.blobs.clone(), content),
        });
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

fn is_read(request: &Parts) -> bool {
    matches!(request.method, Method::GET | Method::HEAD)
}

#[expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]
fn stream(blobs: Arc<Blobs>, content: Blob) -> Body {
    let chunks = futures_util::stream::try_unfold(content, move |rest| {
        let blobs = blobs.clone();
        async move {
            if rest.bytes == 0 {
                return Ok(None);
            }
            let bytes = rest.bytes.min(CHUNK_BYTES);
            let chunk = tokio::task::spawn_blocking(move || blobs.read(Blob { bytes, ..rest })).await??;
            Ok(Some((Frame::data(Bytes::from(chunk)), Blob { offset: rest.offset + bytes, bytes: rest.bytes - bytes })))
        }
    });
    StreamBody::new(chunks).boxed_unsync()
}
