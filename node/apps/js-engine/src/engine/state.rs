//! Tracks in-flight requests: their response channels and resource usage.
//!
//! A call is an outbound `fetch`, `env.KV` or `env.DB` operation. Each call, timer and WebSocket has an owner: the
//! request that started it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use super::meter::CpuMeter;
use super::timers::{TimerId, Timers};
use super::{AppRequest, AppResponse, BodyStream, Event, Fault, Log, Reply, ResponseBody, Settings};
use crate::egress::{Call, Egress, Redirect, is_websocket_upgrade};
use crate::limits::{CACHE_MEMORY_DIVISOR, Limits, SOCKET_QUEUE_BYTES_MAX, SOCKETS_MAX, STORE_QUERIES_MAX, TIMERS_MAX};
use crate::program::LocationMap;
use crate::socket::{Socket, SocketHandle, pair};

/// A limit that the app reached. JavaScript receives it as a `RangeError`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LimitError {
    #[error("the app exceeded the limit of {TIMERS_MAX} timers")]
    Timers,
    #[error("the request exceeded the limit of {max} fetch calls")]
    Subrequests { max: u32 },
    #[error("the app exceeded the limit of {SOCKETS_MAX} WebSockets")]
    Sockets,
    #[error("the request exceeded the limit of {STORE_QUERIES_MAX} env.KV and env.DB operations")]
    Queries,
}

#[derive(Debug)]
struct ActiveRequest {
    reply: Option<Reply>,
    chunks: Option<mpsc::UnboundedSender<Result<Vec<u8>, Fault>>>,
    /// Remaining CPU time.
    cpu_left: Duration,
    subrequests: u32,
    /// Number of key-value store and database queries so far.
    store_queries: u32,
    /// The request has set a timer, started a call or opened a websocket.
    has_async_work: bool,
    /// The WebSocket that the request was upgraded to. While it is open, the request's CPU and call limits are reset
    /// for every event.
    socket: Option<u32>,
}

/// State shared by the event loop and the native functions. Both run on the engine's thread.
pub(crate) struct State {
    /// CPU time of the event that is being handled.
    pub meter: CpuMeter,
    /// A promise was rejected without a handler.
    pub has_unhandled_rejection: Cell<bool>,
    /// The app may have run out of memory.
    pub maybe_out_of_memory: Cell<bool>,
    limits: Limits,
    log: Log,
    source_map: LocationMap,
    egress: Egress,
    inbox: Sender<Event>,
    /// The request whose event is being handled. 0 for work outside any request, such as startup.
    current_request: Cell<u32>,
    requests: RefCell<BTreeMap<u32, ActiveRequest>>,
    timers: RefCell<Timers>,
    calls: RefCell<BTreeMap<u32, (u32, Call)>>,
    /// Websockets share their id space with calls. An outbound websocket has the id of the call that opened it.
    sockets: RefCell<BTreeMap<u32, (u32, SocketHandle)>>,
    last_call_id: Cell<u32>,
    /// Requests that still had no response after their last event.
    unanswered: RefCell<BTreeSet<u32>>,
    /// Earliest time of the next garbage collection for [`State::take_stalled`].
    next_gc: Cell<Option<Instant>>,
}

/// Limits the garbage collections that detect stalled requests to about `1 / GC_TIME_DIVISOR` of the engine's time.
const GC_TIME_DIVISOR: u32 = 20;

/// A lower bound on the CPU time needed to exhaust the memory with small objects, given that each allocation takes tens
/// of nanoseconds. Used by [`State::reject`] to recognize an out-of-memory failure.
fn min_fill_time(memory_bytes: usize) -> Duration {
    const BYTES_PER_MICROSECOND: u64 = 8 << 10;
    Duration::from_micros(memory_bytes as u64 / BYTES_PER_MICROSECOND)
}

impl State {
    pub(crate) fn new(settings: &Settings, source_map: LocationMap, egress: Egress, inbox: Sender<Event>) -> Self {
        State {
            meter: CpuMeter::default(),
            has_unhandled_rejection: Cell::new(false),
            maybe_out_of_memory: Cell::new(false),
            limits: settings.limits,
            log: settings.log.clone(),
            source_map,
            egress,
            inbox,
            current_request: Cell::new(0),
            requests: RefCell::default(),
            timers: RefCell::default(),
            calls: RefCell::default(),
            sockets: RefCell::default(),
            last_call_id: Cell::new(0),
            unanswered: RefCell::default(),
            next_gc: Cell::default(),
        }
    }

    /// Prints the app's output, with bundle locations mapped to source locations.
    pub(crate) fn log(&self, is_error: bool, message: &str) {
        (self.log)(is_error, &self.source_map.map_locations(message));
    }

    /// Maps the bundle locations in a fault to source locations.
    pub(crate) fn map_locations(&self, fault: Fault) -> Fault {
        let remap = |message: &str| self.source_map.map_locations(message);
        match fault {
            Fault::App(message) => Fault::App(remap(&message)),
            Fault::Cpu { location, limit } => Fault::Cpu { location: remap(&location), limit },
            Fault::Memory { location, limit } => Fault::Memory { location: remap(&location), limit },
            fault => fault,
        }
    }

    /// Starts handling an event for request `owner`, which is charged for all work until [`Self::end_event`].
    pub(crate) fn begin_event(&self, owner: u32) {
        self.current_request.set(owner);
        let mut running = self.requests.borrow_mut();
        let left = running.get_mut(&owner).map(|running| {
            if running.socket.is_some() {
                (running.cpu_left, running.subrequests, running.store_queries) = (self.limits.cpu, 0, 0);
            }
            running.cpu_left
        });
        self.meter.begin(left.unwrap_or(self.limits.cpu));
    }

    /// The request whose event is being handled.
    pub(crate) fn current_request(&self) -> u32 {
        self.current_request.get()
    }

    /// Charges the CPU time of the event to its request.
    pub(crate) fn end_event(&self) {
        if let Some(running) = self.requests.borrow_mut().get_mut(&self.current_request.get()) {
            running.cpu_left = running.cpu_left.saturating_sub(self.meter.used());
            if running.reply.is_some() {
                self.unanswered.borrow_mut().insert(self.current_request.get());
            }
        }
    }

    /// Takes the requests that have no response and no pending I/O or timers. They may be stuck: only a garbage
    /// collection shows whether another request could still settle their promise.
    pub(crate) fn take_stalled(&self, now: Instant) -> Vec<u32> {
        if self.unanswered.borrow().is_empty() || self.next_gc.get().is_some_and(|next| now < next) {
            return vec![];
        }
        let running = self.requests.borrow();
        let is_stalled = |id: &u32| {
            let Some(running) = running.get(id).filter(|running| running.reply.is_some()) else { return false };
            !running.has_async_work || (self.calls_of(*id).is_empty() && self.timers.borrow().owned_by(*id).is_empty())
        };
        self.unanswered.take().into_iter().filter(is_stalled).collect()
    }

    /// Delays the next garbage collection in proportion to the duration of the last one.
    pub(crate) fn record_gc(&self, started: Instant, now: Instant) {
        self.next_gc.set(Some(now + now.saturating_duration_since(started) * GC_TIME_DIVISOR));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.requests.borrow().is_empty()
    }

    pub(crate) fn register_request(&self, id: u32, reply: Reply, now: Instant) {
        let (reply, left) = (Some(reply), self.limits.cpu);
        let running = ActiveRequest {
            reply,
            chunks: None,
            cpu_left: left,
            subrequests: 0,
            store_queries: 0,
            has_async_work: false,
            socket: None,
        };
        self.requests.borrow_mut().insert(id, running);
        self.timers.borrow_mut().set(TimerId::Request(id), now + self.limits.wall_time, id);
    }

    /// Sends the response, or only its head if the body is streamed.
    pub(crate) fn respond(&self, id: u32, status: u16, headers: Vec<String>, body: Option<Vec<u8>>, now: Instant) {
        let mut running = self.requests.borrow_mut();
        let Some(running) = running.get_mut(&id) else { return };
        let Some(reply) = running.reply.take() else { return };
        running.cpu_left = self.limits.cpu;
        let content = match body {
            Some(bytes) => {
                self.timers.borrow_mut().set(TimerId::Request(id), now + self.limits.wall_time, id);
                ResponseBody::Full(bytes)
            }
            None => {
                // Streamed responses have no time limit.
                self.timers.borrow_mut().clear(TimerId::Request(id));
                let (sender, chunks) = mpsc::unbounded_channel();
                running.chunks = Some(sender);
                ResponseBody::Stream(BodyStream { id, inbox: self.inbox.clone(), chunks })
            }
        };
        let _ = reply.send(Ok(AppResponse { status, headers, content }));
    }

    /// Sends a chunk of a streamed response.
    pub(crate) fn send_chunk(&self, id: u32, bytes: Vec<u8>) {
        if let Some(running) = self.requests.borrow_mut().get_mut(&id) {
            running.cpu_left = self.limits.cpu;
            if let Some(chunks) = &running.chunks {
                let _ = chunks.send(Ok(bytes));
            }
        }
    }

    /// Ends a streamed response, successfully or with an error.
    pub(crate) fn finish_stream(&self, id: u32, error: Option<String>, now: Instant) {
        if let Some(running) = self.requests.borrow_mut().get_mut(&id)
            && let Some(chunks) = running.chunks.take()
        {
            self.timers.borrow_mut().set(TimerId::Request(id), now + self.limits.wall_time, id);
            if let Some(message) = error {
                self.log(true, &message);
                let _ = chunks.send(Err(Fault::App(message)));
            }
        }
    }

    /// Fails a request with an error thrown by the app.
    ///
    /// The engine throws `null` when it has no memory left for an error object, but the app can throw `null` too. It is
    /// treated as out of memory only if the request used enough CPU time to have filled the memory.
    pub(crate) fn reject(&self, id: u32, message: String, is_null: bool) {
        self.maybe_out_of_memory.set(self.maybe_out_of_memory.get() || is_null);
        let left = self.requests.borrow().get(&id).map_or(self.limits.cpu, |running| running.cpu_left);
        let used = self.limits.cpu.saturating_sub(left) + self.meter.used();
        let fault = match is_null && used >= min_fill_time(self.limits.memory_bytes) {
            true => Fault::Memory { location: String::new(), limit: self.limits.memory_bytes >> 20 },
            false => Fault::App(message),
        };
        self.fail(id, fault);
    }

    /// Fails a request before or during its response.
    pub(crate) fn fail(&self, id: u32, fault: Fault) {
        let fault = self.map_locations(fault);
        (self.log)(true, &fault.to_string());
        for (_, handle) in self.sockets.borrow().values().filter(|(owner, _)| *owner == id) {
            handle.close(1011, "internal app error");
        }
        let mut running = self.requests.borrow_mut();
        let Some(running) = running.get_mut(&id) else { return };
        if let Some(chunks) = running.chunks.take() {
            let _ = chunks.send(Err(fault.clone()));
        }
        if let Some(reply) = running.reply.take() {
            let _ = reply.send(Err(fault));
        }
    }

    /// Handles a timeout, either of the response or of background work after the response.
    pub(crate) fn handle_timeout(&self, id: u32) {
        let is_answered = self.requests.borrow().get(&id).is_none_or(|running| running.reply.is_none());
        let limit = self.limits.wall_time;
        if is_answered {
            self.log(true, &format!("cancelled waitUntil tasks still running {limit:?} after the response"));
            return;
        }
        let is_waiting = !self.timers.borrow().owned_by(id).is_empty() || !self.calls_of(id).is_empty();
        let why = if is_waiting { "" } else { ": the handler is awaiting a promise that can never settle" };
        self.fail(id, Fault::Timeout { limit, why });
    }

    fn calls_of(&self, owner: u32) -> Vec<u32> {
        let (calls, sockets) = (self.calls.borrow(), self.sockets.borrow());
        let owners = calls.iter().map(|(call, (owner, _))| (call, owner));
        let owners = owners.chain(sockets.iter().map(|(socket, (owner, _))| (socket, owner)));
        owners.filter(|(_, theirs)| **theirs == owner).map(|(call, _)| *call).collect()
    }

    /// Removes a request and cancels its pending work. Returns its timer ids and call ids, or `None` if it never
    /// started any.
    pub(crate) fn remove_request(&self, id: u32) -> Option<(Vec<u32>, Vec<u32>)> {
        let ended = self.requests.borrow_mut().remove(&id);
        self.unanswered.borrow_mut().remove(&id);
        let mut timers = self.timers.borrow_mut();
        timers.clear(TimerId::Request(id));
        ended.filter(|running| running.has_async_work)?;
        let ended = timers.owned_by(id);
        ended.iter().for_each(|timer| timers.clear(TimerId::Timer(*timer)));
        let dropped = self.calls_of(id);
        dropped.iter().for_each(|call| self.cancel_call(*call));
        self.sockets.borrow_mut().retain(|_, (owner, _)| *owner != id);
        Some((ended, dropped))
    }

    /// Sets a timer for the app. Fails if there are too many.
    pub(crate) fn set_timer(&self, id: u32, wait: Duration, now: Instant) -> Result<(), LimitError> {
        let mut timers = self.timers.borrow_mut();
        if timers.count() >= TIMERS_MAX {
            return Err(LimitError::Timers);
        }
        timers.set(TimerId::Timer(id), now + wait, self.current_request.get());
        self.mark_async_work(self.current_request.get());
        Ok(())
    }

    pub(crate) fn clear_timer(&self, id: u32) {
        self.timers.borrow_mut().clear(TimerId::Timer(id));
    }

    /// When the next timer is due or [`State::take_stalled`] may run again, whichever is earlier.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let gc_at = self.next_gc.get().filter(|_| !self.unanswered.borrow().is_empty());
        self.timers.borrow().next_deadline().into_iter().chain(gc_at).min()
    }

    /// Takes a timer that is due, with the request that it belongs to.
    pub(crate) fn take_due(&self, now: Instant) -> Option<(TimerId, u32)> {
        self.timers.borrow_mut().take_due(now)
    }

    /// Starts a `fetch`. Fails if the current request has reached its subrequest limit.
    pub(crate) fn start_fetch(&self, request: AppRequest, redirect: Redirect) -> Result<u32, LimitError> {
        let max = self.limits.subrequests;
        if !self.try_increment(|running| &mut running.subrequests, max) {
            return Err(LimitError::Subrequests { max });
        }
        if !is_websocket_upgrade(&request.headers) {
            return Ok(self.start_call(|call| self.egress.start_fetch(call, request, redirect, None)));
        }
        let owner = self.current_request.get();
        let (call, socket) = self.create_socket(owner)?;
        self.calls.borrow_mut().insert(call, (owner, self.egress.start_fetch(call, request, redirect, Some(socket))));
        Ok(call)
    }

    /// Records that a request has started work that must be cancelled when it ends.
    fn mark_async_work(&self, owner: u32) {
        if let Some(running) = self.requests.borrow_mut().get_mut(&owner) {
            running.has_async_work = true;
        }
    }

    /// Creates a WebSocket for a request. Returns its id and the [`Socket`] that drives the network connection.
    fn create_socket(&self, owner: u32) -> Result<(u32, Socket), LimitError> {
        let mut sockets = self.sockets.borrow_mut();
        if sockets.len() >= SOCKETS_MAX {
            return Err(LimitError::Sockets);
        }
        let id = self.next_id();
        let (handle, socket) = pair(id, self.inbox.clone());
        sockets.insert(id, (owner, handle));
        self.mark_async_work(owner);
        Ok((id, socket))
    }

    /// Upgrades a request to a websocket and returns the socket id. The request lasts as long as the websocket. Fails
    /// if there are too many websockets.
    pub(crate) fn upgrade(&self, id: u32, headers: Vec<String>) -> Result<u32, LimitError> {
        let (number, socket) = self.create_socket(id)?;
        if let Some(running) = self.requests.borrow_mut().get_mut(&id)
            && let Some(reply) = running.reply.take()
        {
            running.socket = Some(number);
            self.timers.borrow_mut().clear(TimerId::Request(id));
            let _ = reply.send(Ok(AppResponse { status: 101, headers, content: ResponseBody::Socket(socket) }));
        }
        Ok(number)
    }

    /// The request that a websocket belongs to.
    pub(crate) fn socket_owner(&self, socket: u32) -> Option<u32> {
        self.sockets.borrow().get(&socket).map(|(owner, _)| *owner)
    }

    /// Sends a message through a websocket.
    pub(crate) fn send_message(&self, socket: u32, message: Message) {
        let is_sent = self.sockets.borrow().get(&socket).is_none_or(|(_, handle)| handle.try_send(message));
        if !is_sent {
            let max_mib = SOCKET_QUEUE_BYTES_MAX >> 20;
            self.log(
                true,
                &format!("closed a WebSocket: the peer is not reading and the send queue exceeded {max_mib} MiB"),
            );
        }
    }

    pub(crate) fn close_socket(&self, socket: u32, code: u16, reason: &str) {
        if let Some((_, handle)) = self.sockets.borrow().get(&socket) {
            handle.close(code, reason);
        }
    }

    /// Closes all websockets because the app is stopping or restarting.
    pub(crate) fn close_all_sockets(&self) {
        self.sockets.borrow().values().for_each(|(_, handle)| handle.close(1001, "the app is stopping or restarting"));
    }

    /// Removes a closed websocket. If it came from an upgraded request, starts the timeout for that request's
    /// `waitUntil` promises.
    pub(crate) fn remove_socket(&self, socket: u32, now: Instant) {
        let Some((owner, _)) = self.sockets.borrow_mut().remove(&socket) else { return };
        if let Some(running) = self.requests.borrow_mut().get_mut(&owner)
            && running.socket == Some(socket)
        {
            running.socket = None;
            self.timers.borrow_mut().set(TimerId::Request(owner), now + self.limits.wall_time, owner);
        }
    }

    /// Capacity of the app's `caches`, in bytes.
    pub(crate) fn cache_bytes(&self) -> f64 {
        (self.limits.memory_bytes / CACHE_MEMORY_DIVISOR) as f64
    }

    /// Starts a key-value store query. Fails if the current request has reached its query limit.
    pub(crate) fn query_store(&self, request: AppRequest) -> Result<u32, LimitError> {
        self.charge_query()?;
        Ok(self.start_call(|call| self.egress.query_store(call, request)))
    }

    /// Starts a database query. Shares its limit with [`State::query_store`].
    pub(crate) fn query_database(&self, binding: &str, query: String) -> Result<u32, LimitError> {
        self.charge_query()?;
        Ok(self.start_call(|call| self.egress.query_database(call, binding, query)))
    }

    fn charge_query(&self) -> Result<(), LimitError> {
        match self.try_increment(|running| &mut running.store_queries, STORE_QUERIES_MAX) {
            true => Ok(()),
            false => Err(LimitError::Queries),
        }
    }

    /// Increments a counter of the current request. Returns false if the counter has already reached `max`.
    fn try_increment(&self, count: impl Fn(&mut ActiveRequest) -> &mut u32, max: u32) -> bool {
        let mut running = self.requests.borrow_mut();
        let Some(count) = running.get_mut(&self.current_request.get()).map(count) else { return true };
        let is_allowed = *count < max;
        *count += u32::from(is_allowed);
        is_allowed
    }

    fn start_call(&self, begin: impl FnOnce(u32) -> Call) -> u32 {
        let call = self.next_id();
        self.calls.borrow_mut().insert(call, (self.current_request.get(), begin(call)));
        self.mark_async_work(self.current_request.get());
        call
    }

    fn next_id(&self) -> u32 {
        let call = self.last_call_id.get().wrapping_add(1);
        self.last_call_id.set(call);
        call
    }

    /// The request that a call belongs to.
    pub(crate) fn call_owner(&self, call: u32) -> Option<u32> {
        self.calls.borrow().get(&call).map(|(owner, _)| *owner)
    }

    /// Requests the next chunk of a `fetch` response.
    pub(crate) fn request_chunk(&self, call: u32) {
        if let Some((_, call)) = self.calls.borrow().get(&call) {
            let _ = call.pull.send(());
        }
    }

    pub(crate) fn cancel_call(&self, call: u32) {
        if let Some((_, call)) = self.calls.borrow_mut().remove(&call) {
            call.task.abort();
        }
    }
}
