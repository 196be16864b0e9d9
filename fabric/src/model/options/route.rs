//! Options of an ingress route. They follow its domain: `api.example.org=50051 protocol=h2c timeout=5m`.

mod access;
mod backend;
mod display;
mod headers;
mod units;

use std::fmt;

use super::domain::Domain;
use super::host_name::parse_host;
use crate::model::Subnet;
use crate::model::check::Invalid;
use crate::model::check::rule::{ENTRY_BYTES_MAX, LIST_MAX, check_at_most, invalid};
use crate::reason;
use crate::reason::{HIDDEN, Reason};

pub use access::{AuthUrl, BasicUser, RequestRate};
pub use backend::{BackendProtocol, BackendVerify, KeepAlive, RouteSource};
use headers::parse_header;
use units::parse_seconds;

/// Maximum values of most repeatable options.
const REPEATS_MAX: usize = 16;
const SUBNETS_MAX: usize = 64;
const USERS_MAX: usize = 32;
const REPEATABLE: &str = "open header allow basic-auth auth-header request-header keep-header verify-ca verify-pin";

/// The destination of a redirect: `[SCHEME://]HOST[:PORT][/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// `None` keeps the scheme of the request, and by default its port.
    pub scheme: Option<&'static str>,
    pub host: String,
    pub port: Option<u16>,
    /// Replaces the route's path prefix.
    pub path: String,
}

impl Redirect {
    fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Some("http"), rest),
            Some(("https", rest)) => (Some("https"), rest),
            Some(_) => return None,
            None => (None, text),
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port > 0)?)),
            None => (authority, None),
        };
        let Domain { host, path, .. } = parse_address(host, path).filter(|_| !host.contains('*'))?;
        Some(Redirect { scheme, host, port, path })
    }
}

impl fmt::Display for Redirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scheme.iter().try_for_each(|scheme| write!(f, "{scheme}://"))?;
        f.write_str(&self.host)?;
        self.port.iter().try_for_each(|port| write!(f, ":{port}"))?;
        f.write_str(&self.path)
    }
}

/// How the ingress handles the requests of one route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteOptions {
    pub protocol: BackendProtocol,
    /// Time for a machine to start its response. `None` uses the ingress's default.
    pub timeout_seconds: Option<u32>,
    pub redirect: Option<Redirect>,
    pub sticky: bool,
    pub strip_prefix: bool,
    /// With `strip_prefix`: forwards `/app` instead of redirecting it to `/app/`.
    pub no_slash_redirect: bool,
    pub compress: bool,
    /// Behind a login: accepts a member's token in `Authorization`.
    pub bearer: bool,
    /// Behind a login: forwards CORS preflight requests, which never carry credentials.
    pub preflight: bool,
    /// Behind a login: path prefixes that need none. The empty prefix matches all paths.
    pub open_paths: Vec<String>,
    /// Names and values of response headers. An empty value removes the header.
    pub headers: Vec<(String, String)>,
    /// Client addresses that may use the route. Empty allows all.
    pub allow: Vec<Subnet>,
    pub rate: Option<RequestRate>,
    /// Requests that a client may send at once. `None` uses the requests of one period of `rate`.
    pub burst: Option<u32>,
    /// Empty requires no password. A user may have several, so that one can be rotated.
    pub basic_auth: Vec<BasicUser>,
    pub forward_auth: Option<AuthUrl>,
    /// Lower-case names of headers that are copied from the authentication service's response to the request.
    pub auth_headers: Vec<String>,
    /// Names and values of request headers. An empty value removes the header.
    pub request_headers: Vec<(String, String)>,
    /// Lower-case names of headers that are normally removed, but are kept if a trusted proxy sent them.
    pub keep_headers: Vec<String>,
    pub max_body_bytes: Option<u64>,
    /// Receives the whole request body before it is forwarded with a length.
    pub buffer: bool,
    /// `None` uses the ingress's default.
    pub keep_alive: Option<KeepAlive>,
    /// Serves plain HTTP instead of redirecting to HTTPS, even with a certificate, a password or a login.
    pub allow_http: bool,
    /// `None` accepts any certificate.
    pub verify: Option<BackendVerify>,
    pub no_access_log: bool,
    /// In a spec, `None` depends on the age of the route. In the ingress table, use [`Self::is_from_loopback`].
    pub source: Option<RouteSource>,
}

impl RouteOptions {
    /// Parses space-separated options.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let mut options = RouteOptions::default();
        let words = split_words(text).ok_or_else(|| invalid_route(text, reason!(RouteQuote)))?;
        let mut seen = Vec::new();
        for word in &words {
            let (name, value) = word.split_once('=').map_or((&word[..], None), |(name, value)| (name, Some(value)));
            if seen.contains(&name) && !REPEATABLE.split(' ').any(|repeatable| repeatable == name) {
                return Err(invalid_route(word, reason!(RouteOptionOnce)));
            }
            seen.push(name);
            options.set(name, value).map_err(|rule| invalid_route(word, rule))?;
        }
        check_at_most("domains", options.open_paths.len(), REPEATS_MAX, "open paths")?;
        check_at_most("domains", options.headers.len(), REPEATS_MAX, "headers")?;
        check_at_most("domains", options.allow.len(), SUBNETS_MAX, "allowed subnets")?;
        check_at_most("domains", options.basic_auth.len(), USERS_MAX, "users")?;
        check_at_most("domains", options.auth_headers.len(), REPEATS_MAX, "auth headers")?;
        check_at_most("domains", options.request_headers.len(), REPEATS_MAX, "request headers")?;
        check_at_most("domains", options.keep_headers.len(), REPEATS_MAX, "kept headers")?;
        let trusted = options.verify.as_ref().map_or(0, |verify| verify.authorities.len() + verify.pins.len());
        check_at_most("domains", trusted, REPEATS_MAX, "trusted certificates")?;
        Ok(options)
    }

    /// Whether the ingress connects from 127.0.0.1. Only for options from the ingress table, in which the ledger has
    /// resolved the default. A ledger below feature level 6 names no source.
    #[inline]
    pub fn is_from_loopback(&self) -> bool {
        self.source != Some(RouteSource::Network)
    }

    /// Whether clients send a password or another service's session with their requests.
    pub fn authenticates(&self) -> bool {
        !self.basic_auth.is_empty() || self.forward_auth.is_some()
    }

    /// The names of the options that keep requests from a machine. Linked sites exchange them.
    pub fn protections(&self) -> Vec<String> {
        let all = [
            ("allow", !self.allow.is_empty()),
            ("rate", self.rate.is_some()),
            ("basic-auth", !self.basic_auth.is_empty()),
            ("forward-auth", self.forward_auth.is_some()),
            ("max-body", self.max_body_bytes.is_some()),
        ];
        all.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned()).collect()
    }

    /// Whether an ingress of feature level 5 supports all of these options.
    fn fits_level_5(&self) -> bool {
        let RouteOptions { protocol, timeout_seconds, sticky, strip_prefix, compress, bearer, preflight, .. } = *self;
        let supported = RouteOptions {
            protocol,
            timeout_seconds,
            redirect: self.redirect.clone().filter(|redirect| !redirect.path.contains('%')),
            sticky,
            strip_prefix,
            compress,
            bearer,
            preflight,
            open_paths: self.open_paths.iter().filter(|path| !path.contains('%')).cloned().collect(),
            headers: self.headers.clone(),
            ..RouteOptions::default()
        };
        *self == supported
    }

    fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), Reason> {
        let text = value.unwrap_or_default();
        let flag = || match value.unwrap_or("true").to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(true),
            "false" | "no" | "off" => Ok(false),
            _ => Err(reason!(RouteFlag)),
        };
        match name {
            "protocol" => self.protocol = BackendProtocol::parse(text).ok_or(reason!(RouteProtocol))?,
            "timeout" => self.timeout_seconds = Some(parse_seconds(text).ok_or(reason!(RouteTimeout))?),
            "redirect" => self.redirect = Some(Redirect::parse(text).ok_or(reason!(RouteRedirect))?),
            "sticky" => self.sticky = flag()?,
            "strip-prefix" => self.strip_prefix = flag()?,
            "slash-redirect" => self.no_slash_redirect = !flag()?,
            "compress" => self.compress = flag()?,
            "bearer" => self.bearer = flag()?,
            "preflight" => self.preflight = flag()?,
            "open" => {
                let address = parse_address("host", text).filter(|_| text.starts_with('/') && !text.contains('*'));
                self.open_paths.push(address.ok_or(reason!(RouteOpenPath))?.path);
            }
            "header" => self.headers.push(parse_header(text)?),
            "allow" => {
                for subnet in text.split(',') {
                    self.allow.push(access::parse_subnet(subnet.trim())?);
                }
            }
            "rate" => self.rate = Some(RequestRate::parse(text).ok_or(reason!(RouteRate))?),
            "burst" => self.burst = Some(access::parse_requests(text).ok_or(reason!(RouteBurst))?),
            "basic-auth" => self.basic_auth.push(BasicUser::parse(text)?),
            "forward-auth" => self.forward_auth = Some(AuthUrl::parse(text).ok_or(reason!(RouteForwardAuth))?),
            "auth-header" => self.auth_headers.push(headers::parse_name(text)?),
            "request-header" => self.request_headers.push(headers::parse_request_header(text)?),
            "keep-header" => self.keep_headers.push(headers::parse_name(text)?),
            "max-body" => self.max_body_bytes = Some(units::parse_bytes(text).ok_or(reason!(RouteMaxBody))?),
            "buffer" => self.buffer = flag()?,
            "keep-alive" => self.keep_alive = Some(KeepAlive::parse(text).ok_or(reason!(RouteKeepAlive))?),
            "allow-http" => self.allow_http = flag()?,
            "verify" if flag().is_ok_and(|is_set| !is_set) => {}
            "verify" => {
                let name = parse_host(text).filter(|name| !name.contains('*')).ok_or(reason!(RouteVerifyName));
                self.verify.get_or_insert_default().server_name = if flag().is_ok() { None } else { Some(name?) };
            }
            "verify-ca" => {
                let authority = backend::parse_authority(text).ok_or(reason!(RouteVerifyCa))?;
                self.verify.get_or_insert_default().authorities.push(authority);
            }
            "verify-pin" => {
                let pin = backend::parse_pin(text).ok_or(reason!(RouteVerifyPin))?;
                self.verify.get_or_insert_default().pins.push(pin);
            }
            "access-log" => self.no_access_log = !flag()?,
            "source" => self.source = Some(RouteSource::parse(text).ok_or(reason!(RouteSourceName))?),
            _ => return Err(reason!(RouteOptionName)),
        }
        Ok(())
    }

    /// Rejects options that lack an option which they depend on, or that contradict each other.
    fn check_combination(&self) -> Result<(), Reason> {
        let has_tls = matches!(self.protocol, BackendProtocol::Https | BackendProtocol::H2);
        let changes_request = !self.request_headers.is_empty() || !self.keep_headers.is_empty() || self.buffer;
        match &self.verify {
            _ if self.redirect.is_some() && (changes_request || self.keep_alive.is_some()) => {
                Err(reason!(RouteRedirectOnly))
            }
            _ if self.burst.is_some() && self.rate.is_none() => Err(reason!(RouteOptionNeeds, "rate", "burst")),
            _ if !self.auth_headers.is_empty() && self.forward_auth.is_none() => {
                Err(reason!(RouteOptionNeeds, "forward-auth", "auth-header"))
            }
            _ if self.no_slash_redirect && !self.strip_prefix => {
                Err(reason!(RouteOptionNeeds, "strip-prefix", "slash-redirect"))
            }
            Some(_) if !has_tls => Err(reason!(RouteOptionNeeds, "protocol=https or protocol=h2", "verify")),
            Some(verify) if !verify.authorities.is_empty() && !verify.pins.is_empty() => Err(reason!(RouteCaOrPin)),
            _ => Ok(()),
        }
    }

    /// Rejects options that can have no effect on a route with this path prefix.
    fn check_applicable(&self, prefix: &str) -> Result<(), Reason> {
        let forwards = self.protocol != BackendProtocol::Http || self.timeout_seconds.is_some();
        if self.redirect.is_some() && (forwards || self.sticky || self.strip_prefix || self.compress) {
            return Err(reason!(RouteRedirectOnly));
        }
        self.check_combination()?;
        if self.strip_prefix && prefix.is_empty() {
            return Err(reason!(RouteNeedsPath));
        }
        match self.open_paths.iter().all(|path| has_path_prefix(path, prefix)) {
            true => Ok(()),
            false => Err(reason!(RouteOpenOutside, prefix)),
        }
    }
}

/// Whether `path` starts with the whole segments of `prefix`.
#[inline]
pub fn has_path_prefix(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| prefix.is_empty() || rest.is_empty() || rest.starts_with('/'))
}

/// Validates one entry of a spec's `domains`, and returns it with its options in canonical form.
pub fn normalize_route(text: &str) -> Result<Domain, Invalid> {
    if text.contains(' ') {
        check_at_most("domains", text.len(), ENTRY_BYTES_MAX, "bytes")?;
    }
    let domain = Domain::parse(text).ok_or_else(|| {
        invalid_route(text, if Domain::has_invalid_path(text) { reason!(RoutePath) } else { reason!(RouteSyntax) })
    })?;
    let options = RouteOptions::parse(&domain.options)?;
    options.check_applicable(&domain.path).map_err(|rule| invalid_route(text, rule))?;
    Ok(Domain { options: options.to_string(), ..domain })
}

/// Validates a spec's `domains`, which must be in canonical form.
pub(super) fn check_routes(entries: &[String]) -> Result<(), Invalid> {
    check_at_most("domains", entries.len(), LIST_MAX, "entries")?;
    let mut earlier: Vec<Domain> = Vec::new();
    for text in entries {
        let route = normalize_route(text)?;
        if route.to_string() != *text {
            return Err(invalid_route(text, reason!(RouteSyntax)));
        }
        if earlier.iter().any(|it| it.host == route.host && it.path == route.path && it.options != route.options) {
            return Err(invalid_route(text, reason!(RouteOnce)));
        }
        earlier.push(route);
    }
    Ok(())
}

/// Hides the password hashes and request header values in a text that ends with route options. Returns `None` if it
/// has neither.
pub fn hide_route_secrets(text: &str) -> Option<String> {
    let start = ["basic-auth=", "request-header="].into_iter().filter_map(|name| text.find(name)).min()?;
    let (public, rest) = text.split_at(start);
    let Ok(mut options) = RouteOptions::parse(rest) else { return Some(format!("{public}{HIDDEN}")) };
    let hashes = options.basic_auth.iter_mut().map(|user| &mut user.hash);
    for secret in hashes.chain(options.request_headers.iter_mut().map(|(_, value)| value)) {
        HIDDEN.clone_into(secret);
    }
    Some(format!("{public}{options}"))
}

/// Whether a valid entry of `domains` uses syntax that feature level 6 introduced.
pub(super) fn needs_level_6(text: &str) -> bool {
    let (address, options) = text.split_once(' ').unwrap_or((text, ""));
    address.contains('%') || RouteOptions::parse(options).is_ok_and(|options| !options.fits_level_5())
}

fn invalid_route(text: &str, rule: Reason) -> Invalid {
    // The value may be a plain password, which must not reach logs or the audit trail.
    let text = text.split_once("basic-auth=").map_or(text.to_owned(), |(before, _)| format!("{before}basic-auth=..."));
    invalid("domains", format!("{text:?}"), rule)
}

fn parse_address(host: &str, path: &str) -> Option<Domain> {
    let address = format!("{host}{path}");
    Domain::parse(&address).filter(|_| !address.contains([' ', '=']))
}

/// Splits at spaces outside double quotes. Inside them, a backslash escapes the next character.
fn split_words(text: &str) -> Option<Vec<String>> {
    let (mut words, mut is_quoted, mut characters) = (vec![String::new()], false, text.chars());
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => words.last_mut()?.push(characters.next()?),
            ' ' | '\n' if !is_quoted => words.push(String::new()),
            _ => words.last_mut()?.push(character),
        }
    }
    words.retain(|word| !word.is_empty());
    (!is_quoted).then_some(words)
}

#[cfg(test)]
mod tests;
