//! Forwards requests to machines, and their answers to clients.
//!
//! A request waits while no machine is ready, so that clients notice a restart, a move or a takeover only as a delay.
//! If a machine does not accept the request, another one gets it. If a machine fails after it may have received the
//! request, another one gets it only if the request is idempotent (RFC 9110, section 9.2.2) and has no body.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Method, Request, Response, StatusCode, Uri, Version, header};
use hyper_util::rt::TokioIo;
use netvirt::proxy::{self, Patience};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use fabric::shares::Shares;

use crate::body::{Progress, Reply, Upload};
use crate::choice::{choose, is_meant};
use crate::clients::{Clients, Guest, LoginRate};
use crate::forwarded::TrustedProxies;
use crate::headers::{self, Origin};
use crate::heard::Heard;
use crate::limits::*;
use crate::load::Busy;
use crate::login::{self, KnockV1, VerdictV1, VisitorV1};
use crate::pages;
use crate::pool::{Lent, Pool, Sender};
use crate::table::{MachinePort, Site, Table, Target, host_of};
use crate::{Duplex, Ways};

/// Path at which an ACME server looks for its challenge (RFC 8555, section 8.3).
const CHALLENGES: &str = "/.well-known/acme-challenge/";
/// The port of HTTPS that addresses need not name.
const HTTPS_PORT: u16 = 443;

/// Forwards requests.
pub struct Gateway {
    pub(crate) ways: Arc<dyn Ways>,
    pub(crate) tables: watch::Receiver<Arc<Table>>,
    /// Proxies that say for whom they ask.
    pub(crate) trusted: TrustedProxies,
    pub(crate) clients: Clients,
    pub(crate) logins: LoginRate,
    pub(crate) pool: Pool,
    /// Requests that wait for their answers, by tenant.
    pub(crate) waiting: Arc<Shares<Arc<str>>>,
    /// Counts requests, so that machines take turns.
    pub(crate) turn: AtomicUsize,
    /// Counts machines that became ready while requests waited for them.
    pub(crate) arrivals: watch::Sender<u64>,
    /// Connections that were upgraded to another protocol.
    pub(crate) changed: TaskTracker,
    /// Cancelled when the door closes, which ends these connections.
    pub(crate) stop: CancellationToken,
}

/// For whom a request is made.
struct Visitor {
    guest: Arc<Guest>,
    /// By which the client has come.
    scheme: &'static str,
    /// The port of HTTPS, if the client may be sent there.
    https: Option<u16>,
}

/// The address that a client requests.
struct RequestedUrl {
    /// Host and port, as the client wrote them.
    authority: String,
    host: String,
    path: String,
}

impl RequestedUrl {
    fn of(request: &Request<Incoming>) -> Option<Self> {
        let uri = request.uri();
        let authority = match uri.authority() {
            Some(authority) => authority.as_str(),
            None => {
                let mut hosts = request.headers().get_all(header::HOST).iter();
                // Two `Host` headers are ambiguous.
                let host = hosts.next().filter(|_| hosts.next().is_none())?;
                host.to_str().ok()?
            }
        };
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._[]:".contains(&byte);
        if authority.is_empty() || !authority.bytes().all(is_plain) {
            return None;
        }
        Some(RequestedUrl { authority: authority.to_owned(), host: host_of(authority), path: uri.path().to_owned() })
    }
}

/// A request that may have to be sent more than once.
struct Message {
    parts: Parts,
    /// None once it was sent to a machine that failed: only requests without a body are repeated then.
    body: Option<Upload>,
    may_repeat: bool,
}

impl Message {
    fn next(&mut self) -> (Request<Upload>, Arc<Progress>) {
        let body = self.body.take().unwrap_or_else(Upload::empty);
        let progress = body.progress();
        (Request::from_parts(self.parts.clone(), body), progress)
    }
}

/// Why a machine gave no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExchangeFailure {
    /// The machine has not received the request.
    Unsent,
    /// The machine may have received the request.
    Lost,
    /// The machine takes too long to answer.
    Late,
    /// The client takes too long to send the request.
    Slow,
}

/// The head of a machine's answer, with the connection that brings its body.
struct MachineAnswer {
    response: Response<Incoming>,
    lent: Lent,
    busy: Busy,
}

impl Gateway {
    /// Answers a request that came by `scheme`.
    pub async fn answer(
        &self,
        guest: &Arc<Guest>,
        scheme: &'static str,
        request: Request<Incoming>,
    ) -> Response<Reply> {
        let begun = Instant::now();
        let Some(asked) = RequestedUrl::of(&request) else {
            return unread(request, pages::page(StatusCode::BAD_REQUEST));
        };
        let table = self.tables.borrow().clone();
        let Some(site) = table.sites.get(&asked.host) else {
            return unread(request, pages::page(StatusCode::NOT_FOUND));
        };
        let answer = match self.visitor(guest, scheme, table.https, request.headers()) {
            Some(visitor) => self.serve(visitor, &asked, site, request).await,
            None => unread(request, pages::page(StatusCode::TOO_MANY_REQUESTS)),
        };
        site.measured.count(answer.status().as_u16(), begun.elapsed());
        answer
    }

    async fn serve(
        &self,
        Visitor { guest, scheme, https }: Visitor,
        asked: &RequestedUrl,
        site: &Site,
        request: Request<Incoming>,
    ) -> Response<Reply> {
        if let Some(answer) = aside(scheme, asked, site, https, &request) {
            return unread(request, answer);
        }
        let Some(_share) = self.waiting.take(&site.tenant) else {
            return unread(request, pages::page(StatusCode::SERVICE_UNAVAILABLE));
        };
        let origin = Origin { client: guest.address, scheme, authority: &asked.authority };
        let Some(_asking) = guest.ask() else { return unread(request, pages::page(StatusCode::TOO_MANY_REQUESTS)) };
        let mut known = None;
        if site.has_login {
            if request.uri().path().starts_with(login::OWN) && !self.logins.admit(guest.address) {
                return unread(request, pages::page(StatusCode::TOO_MANY_REQUESTS));
            }
            let knock = |knock| self.ways.knock(&site.tenant, &asked.host, knock);
            let verdict = if let Some(pass) = login::pass_in(&request, scheme) {
                knock(KnockV1::Pass(pass)).await
            } else {
                VerdictV1::Refused
            };
            match verdict {
                VerdictV1::Enter(visitor) => known = Some(visitor),
                VerdictV1::Away => return unread(request, pages::page(StatusCode::SERVICE_UNAVAILABLE)),
                _ => return login::answer(&format!("{scheme}://{}", asked.authority), request, knock).await,
            }
        }
        site.billed.fetch_add(1, Ordering::Relaxed);
        self.pass(&guest, (origin, known), asked, request).await
    }

    /// For whom a request is made: a trusted proxy asks for its clients. None when such a client has too many requests.
    fn visitor(
        &self,
        guest: &Arc<Guest>,
        scheme: &'static str,
        https: Option<u16>,
        headers: &HeaderMap,
    ) -> Option<Visitor> {
        let Some(client) = self.trusted.client_of(headers, guest.address) else {
            return Some(Visitor { guest: guest.clone(), scheme, https });
        };
        let is_itself = client.address == guest.address;
        let guest = if is_itself { guest.clone() } else { Arc::new(self.clients.admit(client.address)?) };
        // Clients come to ports of the proxy. If it does not say by which scheme, they may have used HTTPS already, and a
        // redirect would lead them in a circle.
        let https = https.and(client.scheme).map(|_| HTTPS_PORT);
        Some(Visitor { guest, scheme: client.scheme.unwrap_or(scheme), https })
    }

    async fn pass(
        &self,
        guest: &Arc<Guest>,
        (origin, known): (Origin<'_>, Option<VisitorV1>),
        asked: &RequestedUrl,
        mut request: Request<Incoming>,
    ) -> Response<Reply> {
        let upgrades = headers::upgrade_of(request.headers()).is_some();
        let client = upgrades.then(|| (upgrade::on(&mut request), guest.clone()));
        let (mut parts, body) = request.into_parts();
        let body = Upload::new(&parts, body);
        headers::to_machine(&mut parts.headers, origin);
        known.iter().for_each(|visitor| login::introduce(&mut parts.headers, visitor));
        if !body.is_end_stream() && body.size_hint().exact().is_none() {
            // Without this, hyper sends no body with `GET`, though some services want one.
            parts.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        parts.uri = parts.uri.path_and_query().map_or_else(Uri::default, |path| Uri::from(path.clone()));
        parts.version = Version::HTTP_11;
        parts.extensions.clear();
        let may_repeat = parts.method.is_idempotent() && body.is_end_stream();
        let mut message = Message { parts, body: Some(body), may_repeat };
        match self.reach(asked, &mut message).await {
            Ok(reached) => self.hand_back(reached, client),
            Err(status) => pages::page(status),
        }
    }

    /// Finds a machine that answers.
    async fn reach(&self, asked: &RequestedUrl, message: &mut Message) -> Result<MachineAnswer, StatusCode> {
        let (mut tables, mut arrivals) = (self.tables.clone(), self.arrivals.subscribe());
        let deadline = Instant::now() + WAIT_MAX;
        let (mut failed, mut lost) = (Vec::new(), 0);
        let mut outcome = StatusCode::SERVICE_UNAVAILABLE;
        loop {
            let table = tables.borrow_and_update().clone();
            let site = table.sites.get(&asked.host).ok_or(StatusCode::NOT_FOUND)?;
            let (beginning, targets) = site.lead(&asked.path).ok_or(StatusCode::NOT_FOUND)?;
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            if site.asleep.get(beginning).is_some_and(|parts| parts.iter().any(|part| is_meant(*part, turn))) {
                self.wake(&asked.host, beginning);
            }
            let Some(target) = choose(targets, &failed, turn) else {
                if Instant::now() >= deadline {
                    return Err(outcome);
                }
                failed.clear();
                self.wait_for(targets);
                tokio::select! {
                    biased;
                    Ok(()) = tables.changed() => {}
                    Ok(()) = arrivals.changed() => {}
                    () = sleep(AGAIN) => {}
                }
                continue;
            };
            match self.exchange(target, message).await {
                Ok(reached) => return Ok(reached),
                Err(ExchangeFailure::Late) => return Err(StatusCode::GATEWAY_TIMEOUT),
                Err(ExchangeFailure::Slow) => return Err(StatusCode::REQUEST_TIMEOUT),
                Err(ExchangeFailure::Unsent) => {}
                Err(ExchangeFailure::Lost) => {
                    lost += 1;
                    if !message.may_repeat || lost >= LOST_MAX {
                        return Err(StatusCode::BAD_GATEWAY);
                    }
                    outcome = StatusCode::BAD_GATEWAY;
                }
            }
            target.load.avoid();
            failed.push(target.place);
        }
    }

    /// Has a machine started for a service that has none. Does not wait for it: this request may find another machine.
    fn wake(&self, host: &str, path: &str) {
        let (ways, host, path) = (self.ways.clone(), host.to_owned(), path.to_owned());
        tokio::spawn(async move { ways.wake(&host, &path).await });
    }

    /// Asks the nodes of machines that are not ready yet to report when they are, once for all waiting requests. A node
    /// reports by accepting a connection, which the first of these requests then uses.
    fn wait_for(&self, targets: &[Target]) {
        let meant = targets.iter().filter(|target| target.share[0] < target.share[1]);
        for target in meant.take(AWAITED_MAX) {
            let Some(awaited) = target.load.wait() else { continue };
            let (ways, pool, arrivals, place) =
                (self.ways.clone(), self.pool.clone(), self.arrivals.clone(), target.place);
            tokio::spawn(async move {
                let Ok(stream) = ways.connect_when_ready(place).await else { return };
                let Some(sender) = speak(place, stream).await else { return };
                pool.put(place, sender);
                awaited.is_ready();
                arrivals.send_modify(|count| *count = count.wrapping_add(1));
            });
        }
    }

    /// Sends the request to one machine: on an idle connection to it, or on a new one.
    async fn exchange(&self, target: &Target, message: &mut Message) -> Result<MachineAnswer, ExchangeFailure> {
        let (busy, place) = (target.load.begin(), target.place);
        let longest = if message.may_repeat { IDLE_MAX } else { IDLE_ONCE_MAX };
        while let Some(sender) = self.pool.take(place, longest) {
            match self.ask(sender, place, message).await {
                Ok((response, lent)) => return Ok(MachineAnswer { response, lent, busy }),
                // The machine has closed this idle connection. That is no failure, and the next idle one may still
                // work.
                Err(ExchangeFailure::Unsent) => {}
                Err(ExchangeFailure::Lost) if message.may_repeat => break,
                Err(failed) => return Err(failed),
            }
        }
        let sender = self.dial(place).await.ok_or(ExchangeFailure::Unsent)?;
        let (response, lent) = self.ask(sender, place, message).await?;
        Ok(MachineAnswer { response, lent, busy })
    }

    async fn dial(&self, place: MachinePort) -> Option<Sender> {
        let connected = timeout(CONNECT_TIMEOUT, self.ways.connect(place)).await;
        let stream = match connected {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                tracing::debug!(machine = %place.machine.short(), %error, "does not take a connection");
                return None;
            }
            Err(_) => return None,
        };
        speak(place, stream).await
    }

    /// Sends a request, and waits for the head of its answer.
    async fn ask(
        &self,
        mut sender: Sender,
        place: MachinePort,
        message: &mut Message,
    ) -> Result<(Response<Incoming>, Lent), ExchangeFailure> {
        if !matches!(timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(()))) {
            return Err(ExchangeFailure::Unsent);
        }
        let (request, progress) = message.next();
        let answer = {
            let sending = sender.try_send_request(request);
            tokio::pin!(sending);
            loop {
                let deadline = progress.deadline();
                tokio::select! {
                    biased;
                    answer = &mut sending => break answer,
                    () = sleep_until(deadline) => if progress.deadline() == deadline {
                        return Err(if progress.has_ended() { ExchangeFailure::Late } else { ExchangeFailure::Slow });
                    },
                }
            }
        };
        match answer {
            Ok(response) => Ok((response, Lent { pool: self.pool.clone(), place, sender, progress })),
            Err(mut error) => match error.take_message() {
                Some(request) => {
                    message.body = Some(request.into_body());
                    Err(ExchangeFailure::Unsent)
                }
                None => Err(ExchangeFailure::Lost),
            },
        }
    }

    /// Forwards a machine's answer to the client, and joins both connections if they change to another protocol.
    fn hand_back(&self, reached: MachineAnswer, client: Option<(OnUpgrade, Arc<Guest>)>) -> Response<Reply> {
        let MachineAnswer { mut response, lent, busy } = reached;
        *response.version_mut() = Version::HTTP_11;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            headers::to_client(response.headers_mut(), false);
            return response.map(|body| Reply::of(body, lent, busy));
        }
        // The client has asked for no other protocol: the answer is invalid.
        let Some((client, guest)) = client else { return pages::page(StatusCode::BAD_GATEWAY) };
        let machine = upgrade::on(&mut response);
        let stop = self.stop.clone();
        self.changed.spawn(async move {
            // An upgraded connection counts as a connection of its client, and as a request of the machine, for as long
            // as it lasts.
            let _counted = (guest, busy);
            let joined = async {
                let (client, machine) = tokio::try_join!(client, machine).ok()?;
                proxy::join(TokioIo::new(client), TokioIo::new(machine), Patience::DEFAULT).await.ok()
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                // Either end may break the connection at any time.
                _ = joined => {}
            }
        });
        headers::to_client(response.headers_mut(), true);
        response.map(|_| Reply::Words(None))
    }
}

/// Begins to speak HTTP on a connection to a machine.
async fn speak(place: MachinePort, stream: Box<dyn Duplex>) -> Option<Sender> {
    let stream = TokioIo::new(Heard::new(stream));
    let shaken = http1::Builder::new().max_header_size(HEAD_BYTES_MAX).handshake(stream).await;
    let (sender, connection) = shaken.ok()?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(machine = %place.machine.short(), %error, "a connection to a machine broke");
        }
    });
    Some(sender)
}

/// Answers a request without reading its body.
fn unread(request: Request<Incoming>, answer: Response<Reply>) -> Response<Reply> {
    let (parts, body) = request.into_parts();
    drop(Upload::new(&parts, body));
    answer
}

/// Answers that need no machine: ACME challenges, refusals, and redirects to HTTPS.
fn aside(
    scheme: &str,
    asked: &RequestedUrl,
    site: &Site,
    https: Option<u16>,
    request: &Request<Incoming>,
) -> Option<Response<Reply>> {
    let token = asked.path.strip_prefix(CHALLENGES).filter(|token| is_token(token));
    if let (Some(thumbprint), Some(token)) = (&site.thumbprint, token) {
        return Some(pages::challenge(format!("{token}.{thumbprint}")));
    }
    let method = request.method();
    if *method == Method::CONNECT {
        return Some(pages::page(StatusCode::METHOD_NOT_ALLOWED));
    }
    // A domain with a certificate is served by HTTPS only.
    let port = https.filter(|_| scheme == "http" && site.key.is_some())?;
    let port = if port == HTTPS_PORT { String::new() } else { format!(":{port}") };
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    Some(pages::redirect(method.is_safe(), &format!("https://{}{port}{path}", asked.host)))
}

/// Whether a text can be a token of an ACME challenge (RFC 8555, section 8.1): no other text is echoed to clients.
fn is_token(text: &str) -> bool {
    (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
