//! Enforces the access rules of routes: allow lists, rate limits, basic authentication and forward authentication.

mod forward_auth;
mod passwords;
mod rate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::Digest;
use fabric::model::{AuthUrl, BasicUser};
use http_body_util::BodyExt;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use self::passwords::PasswordVerifier;
use self::rate::{Allowance, RateTable};
use crate::access_log::Cause;
use crate::body::{ClientBody, ResponseBody};
use crate::credentials::{BASIC_CHALLENGE, BasicCredentials};
use crate::headers::Origin;
use crate::limits::*;
use crate::login::exceptions;
use crate::pages;
use crate::policy::Policy;
use crate::table::{Table, VirtualHost};

/// Sends requests to authentication services.
#[async_trait]
pub(crate) trait AuthTransport: Sync {
    fn table(&self) -> Arc<Table>;

    /// Sends a request without a body to a machine of `host`. `None` if none responds.
    async fn send_auth_request(&self, host: &str, request: Parts) -> Option<Response<ResponseBody>>;
}

/// Why a request is refused.
pub(crate) enum Denial {
    Address,
    TooManyRules,
    Rate {
        retry_after: Duration,
        cause: Cause,
    },
    Password,
    Unavailable,
    /// The forward authentication URL is not a usable route of the tenant.
    UnknownService,
    /// The authentication service's own response, such as a redirect to its login page.
    Service(Box<Response<ResponseBody>>),
}

impl Denial {
    pub(crate) fn into_response(self) -> Response<ResponseBody> {
        match self {
            Denial::Address => Cause::AddressDenied.tag(pages::error_page(StatusCode::FORBIDDEN)),
            Denial::TooManyRules => Cause::AuthDenied.tag(pages::error_page(StatusCode::BAD_REQUEST)),
            Denial::Rate { retry_after, cause } => {
                let mut response = pages::error_page(StatusCode::TOO_MANY_REQUESTS);
                let seconds = retry_after.as_secs() + u64::from(retry_after.subsec_nanos() > 0);
                response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
                cause.tag(response)
            }
            Denial::Password => {
                let text = "401 Unauthorized\n\nA valid user name and password are required.\n";
                let mut response = pages::text(StatusCode::UNAUTHORIZED, text);
                response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(BASIC_CHALLENGE));
                Cause::AuthDenied.tag(response)
            }
            Denial::Unavailable => Cause::AuthUnavailable.tag(pages::error_page(StatusCode::SERVICE_UNAVAILABLE)),
            Denial::UnknownService => Cause::NoAuthRoute.tag(pages::error_page(StatusCode::SERVICE_UNAVAILABLE)),
            Denial::Service(response) => Cause::AuthDenied.tag(*response),
        }
    }
}

/// The rules that a request must pass. Once it has, this becomes a request extension.
#[derive(Clone)]
pub(crate) struct Admission {
    tenant: Arc<str>,
    has_login: bool,
    policies: Vec<Arc<Policy>>,
    /// Identify the authenticated user to the machine.
    headers: HeaderMap,
    /// Set by the authentication service for the client, for example to refresh a session.
    pub cookies: Vec<HeaderValue>,
}

impl Admission {
    pub(crate) fn new(vhost: &VirtualHost, path: &str) -> Self {
        Admission {
            tenant: vhost.tenant.clone(),
            has_login: vhost.requires_login,
            policies: vhost.policies_for(path),
            headers: HeaderMap::new(),
            cookies: Vec::new(),
        }
    }

    pub(crate) fn has_allow_list(&self) -> bool {
        self.policies.iter().any(|policy| !policy.options.allow.is_empty())
    }

    pub(crate) fn authenticates(&self) -> bool {
        self.policies.iter().any(|policy| policy.options.authenticates())
    }

    /// Whether these rules include all that `vhost` has for the path.
    pub(crate) fn covers(&self, vhost: &VirtualHost, path: &str) -> bool {
        self.tenant == vhost.tenant
            && (self.has_login || !vhost.requires_login)
            && vhost.policies_for(path).iter().all(|policy| self.policies.contains(policy))
    }

    fn copy_from_service(&mut self, response: &HeaderMap, names: &[String]) {
        self.cookies.extend(response.get_all(header::SET_COOKIE).iter().cloned());
        for name in names.iter().filter_map(|name| name.parse::<HeaderName>().ok()) {
            self.headers.remove(&name);
            for value in response.get_all(&name) {
                self.headers.append(&name, value.clone());
            }
        }
    }
}

/// Removes the headers with which a client could claim an identity, or a path with other rules. A server that trusts
/// them on one route also trusts them on the others. `kept` names those that a trusted proxy may set.
pub(crate) fn remove_claims(vhost: &VirtualHost, headers: &mut HeaderMap, kept: &[String]) {
    let named = vhost.policies.auth_headers().filter(|name| !matches!(*name, "authorization" | "cookie"));
    forward_auth::remove_headers(headers, named.chain(["x-original-url", "x-rewrite-url"]));
    if vhost.policies.has_forward_auth() && !vhost.has_legacy_auth {
        forward_auth::remove_identity(headers, kept);
    }
}

/// Adds the headers that identify the user. Call it after rewriting the client's headers.
pub(crate) fn set_verified_headers(request: &mut Parts) {
    if let Some(admission) = request.extensions.get_mut::<Admission>() {
        request.headers.extend(std::mem::take(&mut admission.headers));
    }
}

/// Whether a request has passed the current rules, which can change while it waits for a machine.
pub(crate) fn is_still_admitted(request: &Parts, vhost: &VirtualHost, path: &str) -> bool {
    request.extensions.get::<Admission>().is_some_and(|passed| passed.covers(vhost, path))
}

#[derive(Default)]
pub(crate) struct AccessControl {
    rates: Mutex<RateTable>,
    password_attempts: Mutex<RateTable>,
    /// Queues of requests with the same client, domain and credentials.
    equal_attempts: Mutex<BTreeMap<Digest, Arc<tokio::sync::Mutex<()>>>>,
    passwords: PasswordVerifier,
}

impl AccessControl {
    pub(crate) fn prune(&self) {
        let now = Instant::now();
        self.rates.lock().prune(now);
        self.password_attempts.lock().prune(now);
        self.equal_attempts.lock().retain(|_, queue| Arc::strong_count(queue) > 1);
        self.passwords.prune(now);
    }

    /// Applies allow lists and rate limits.
    pub(crate) fn check_client(&self, vhost: &VirtualHost, rules: &Admission, client: IpAddr) -> Result<(), Denial> {
        if rules.policies.len() > POLICIES_PER_REQUEST_MAX {
            return Err(Denial::TooManyRules);
        }
        if !rules.policies.iter().all(|policy| policy.allows(client)) {
            return Err(Denial::Address);
        }
        let allowances = rules.policies.iter().filter_map(|policy| {
            let rate = policy.options.rate?;
            let interval = Duration::from_secs(rate.period_seconds.into()) / rate.requests.max(1);
            let burst = policy.options.burst.unwrap_or(rate.requests);
            Some(Allowance::new([&vhost.name, &policy.prefix], client, interval, burst))
        });
        // A limit that several machines declare counts once.
        for allowance in allowances.collect::<BTreeSet<_>>() {
            let charged = self.rates.lock().charge(&vhost.tenant, allowance, Instant::now());
            charged.map_err(|retry_after| Denial::Rate { retry_after, cause: Cause::RateLimit })?;
        }
        Ok(())
    }

    /// Applies basic and forward authentication, and removes the credentials that must not reach the machine.
    pub(crate) async fn authenticate(
        &self,
        transport: &dyn AuthTransport,
        vhost: &VirtualHost,
        origin: Origin<'_>,
        admission: &mut Admission,
        request: &mut Request<ClientBody>,
    ) -> Result<(), Denial> {
        let (policies, mut consumed) = (admission.policies.clone(), Vec::new());
        for policy in &policies {
            let options = &policy.options;
            if exceptions::is_exempt(options, request) {
                exceptions::restrict(request.headers_mut());
                continue;
            }
            if !options.basic_auth.is_empty() {
                let user = self.check_password(vhost, origin.client, &options.basic_auth, request.headers()).await?;
                if !vhost.requires_login {
                    admission.headers.insert("x-forwarded-user", user);
                }
                consumed.push("authorization");
            }
            if let Some(url) = &options.forward_auth {
                let check = forward_auth::describe(request, origin, url, vhost).ok_or(Denial::UnknownService)?;
                let second = forward_auth::with_method(&check, request.method());
                let response = call_service(transport, vhost, url, check).await?;
                // A service may admit anonymous requests by the method of the check, and ignore X-Forwarded-Method.
                if let Some(second) = second
                    && !vhost.has_legacy_auth
                    && !forward_auth::names_user(&response, &options.auth_headers)
                {
                    call_service(transport, vhost, url, second).await?;
                }
                admission.copy_from_service(&response, &options.auth_headers);
                consumed.extend(options.auth_headers.iter().map(String::as_str));
            }
        }
        forward_auth::remove_headers(request.headers_mut(), consumed.into_iter());
        Ok(())
    }

    /// Returns the user's name.
    async fn check_password(
        &self,
        vhost: &VirtualHost,
        client: IpAddr,
        users: &[BasicUser],
        headers: &HeaderMap,
    ) -> Result<HeaderValue, Denial> {
        let credentials = headers.get(header::AUTHORIZATION).and_then(BasicCredentials::parse);
        let credentials = credentials.ok_or(Denial::Password)?;
        // Equal requests wait for each other, so that a page with many resources needs only one attempt at a time.
        let scope = format!("{} {client} {}:", vhost.name, credentials.user);
        let key = Digest::of(&[scope.as_bytes(), credentials.password.as_slice()].concat());
        let queue = Arc::clone(self.equal_attempts.lock().entry(key).or_default());
        let _first = timeout(AUTH_TIMEOUT, queue.lock_owned()).await.map_err(|_| Denial::Unavailable)?;
        // Attempts count before the cache is read. Otherwise a client could test passwords at the speed of the cache.
        let attempt = Allowance::new([&vhost.name, ""], client, PASSWORD_ATTEMPT_INTERVAL, PASSWORD_ATTEMPTS_MAX);
        let charged = self.password_attempts.lock().charge(&vhost.tenant, attempt, Instant::now());
        charged.map_err(|retry_after| Denial::Rate { retry_after, cause: Cause::ClientLimit })?;
        if !self.passwords.verify(vhost, client, users, &credentials).await.ok_or(Denial::Unavailable)? {
            return Err(Denial::Password);
        }
        self.password_attempts.lock().refund(&vhost.tenant, attempt);
        HeaderValue::from_bytes(credentials.user.as_bytes()).map_err(|_| Denial::Password)
    }
}

/// Returns the response headers if the authentication service admits the request.
async fn call_service(
    transport: &dyn AuthTransport,
    vhost: &VirtualHost,
    url: &AuthUrl,
    mut request: Parts,
) -> Result<HeaderMap, Denial> {
    let (table, path, deadline) = (transport.table(), request.uri.path(), Instant::now() + AUTH_TIMEOUT);
    let service = forward_auth::find_service(&table, vhost, url).filter(|service| service.route(path).is_some());
    // The service's own rules apply only to clients, so checks cannot recurse.
    request.extensions.insert(Admission::new(service.ok_or(Denial::UnknownService)?, path));
    let method = request.method.clone();
    let response = timeout_at(deadline, transport.send_auth_request(&url.host, request)).await;
    let response = response.ok().flatten().ok_or(Denial::Unavailable)?;
    if forward_auth::admits(&method, response.status()) {
        let (head, body) = response.into_parts();
        // The connection can be reused only after the body has been read.
        let _ = timeout_at(deadline, discard(body)).await;
        return Ok(head.headers);
    }
    match response.status().as_u16() {
        300..500 => Err(Denial::Service(Box::new(response))),
        _ => Err(Denial::Unavailable),
    }
}

async fn discard(mut body: ResponseBody) {
    let mut bytes = 0;
    while bytes <= AUTH_BODY_BYTES_MAX {
        let Some(Ok(frame)) = body.frame().await else { return };
        bytes += frame.data_ref().map_or(0, |data| data.len());
    }
}
