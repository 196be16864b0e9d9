//! The engine's thread. It waits for events, dispatches them to JavaScript, and aborts requests that exceed their
//! limits.
//!
//! "The library" is the built-in JavaScript in `web/`, which implements the Web APIs and calls the app.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use rquickjs::function::IntoArgs;
use rquickjs::{Coerced, Context, Ctx, Error, Function, Module, Object, Persistent, Runtime, Value};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_tungstenite::tungstenite::Message;

use super::modules::{MAIN, Modules};
use super::native::{native_functions, to_array_buffer};
use super::state::State;
use super::timers::TimerId;
use super::{Event, Fault, Settings};
use crate::egress::Egress;
use crate::limits::{Limits, STACK_BYTES};
use crate::program::{LocationMap, Program};

/// CPU time for cleaning up after a request that was interrupted.
const CLEANUP_BUDGET: Duration = Duration::from_millis(50);
/// Consecutive interruptions after which the engine is abandoned, since its JavaScript cannot be stopped.
const INTERRUPTIONS_MAX: u32 = 20;
/// No garbage collection runs below this heap size. A newly started app stays under it and has no garbage yet.
const GC_THRESHOLD_BYTES: usize = 1 << 20;
/// Measuring memory usage is slow, so it is done only periodically.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Released text: QuickJS's error message when the interrupt handler stops a script. It is matched exactly, so do not
/// reword it.
const QUICKJS_INTERRUPTED: &str = "interrupted";
/// Released text: QuickJS's error message at the memory limit. It is matched exactly, so do not reword it.
const QUICKJS_OUT_OF_MEMORY: &str = "out of memory";

/// The channels and handles of the engine's thread.
pub(crate) struct EngineChannels {
    /// Sends the responses to the app's outgoing requests back to this thread.
    pub inbox: Sender<Event>,
    /// Events for the app.
    pub events: Receiver<Event>,
    /// See [`super::Engine::needs_restart`].
    pub needs_restart: Arc<AtomicBool>,
    /// Executes the app's outgoing requests.
    pub tokio: Handle,
    /// Dropped when the thread exits, which notifies the receiver.
    pub exit_signal: oneshot::Sender<()>,
}

/// An input to the JavaScript.
enum Input {
    Event(Event),
    TimerDue(TimerId),
    /// These requests have no response, and no pending I/O could produce one.
    Stalled(Vec<u32>),
}

/// The JavaScript engine is in an unrecoverable state and must be replaced.
struct EngineLost;

/// A loaded app and its QuickJS runtime. Fields are dropped in declaration order, and no JavaScript value may outlive
/// `runtime`.
struct Script {
    handlers: Persistent<Object<'static>>,
    context: Context,
    runtime: Runtime,
    state: Rc<State>,
    limits: Limits,
}

/// Runs an app until its handle is dropped.
pub(crate) fn run(
    program: &Arc<Program>,
    settings: Settings,
    channels: EngineChannels,
    ready: oneshot::Sender<Result<(), Fault>>,
) {
    let _running = channels.exit_signal;
    let outbound = Egress::new(channels.tokio, &settings, channels.inbox.clone());
    let state = Rc::new(State::new(&settings, LocationMap::new(program), outbound, channels.inbox));
    let script = match Script::new(program, &settings, &state) {
        Ok(script) => script,
        Err(fault) => {
            let _ = ready.send(Err(state.map_locations(fault)));
            return;
        }
    };
    if ready.send(Ok(())).is_ok() {
        script.serve(&channels.events, &channels.needs_restart);
    }
}

/// Calls an event handler of the library.
fn invoke<'js, A: IntoArgs<'js>>(handlers: &Object<'js>, name: &str, arguments: A) -> rquickjs::Result<()> {
    handlers.get::<_, Function<'js>>(name)?.call(arguments)
}

/// The library's function that handles rejected promises.
fn rejection_handler(
    ctx: &Ctx<'_>,
    handlers: &Persistent<Object<'static>>,
) -> rquickjs::Result<Persistent<Function<'static>>> {
    let reject: Function<'_> = handlers.clone().restore(ctx)?.get("reject")?;
    Ok(Persistent::save(ctx, reject))
}

/// Formats a thrown value, using the library if possible.
fn format_thrown<'js>(ctx: &Ctx<'js>, handlers: Option<&Object<'js>>, thrown: &Value<'js>) -> String {
    let describe = handlers.and_then(|handlers| handlers.get::<_, Function<'js>>("describe").ok());
    if let Some(Ok(description)) = describe.map(|describe| describe.call::<_, String>((thrown.clone(),))) {
        return description;
    }
    // The library's formatter may have failed for the same reason as the app, such as running out of memory. Discard
    // its exception.
    let _ = ctx.catch();
    let Some(object) = thrown.as_object() else { return "the app threw a value that is not an Error".to_owned() };
    let text = |name: &str| object.get::<_, Coerced<String>>(name).map(|text| text.0).unwrap_or_default();
    format!("{}{}", app_location(&text("stack")), text("message"))
}

/// The first app location in a stack trace, followed by a colon.
fn app_location(stack: &str) -> String {
    let locations = stack.lines().filter(|line| !line.contains("smartnode:"));
    let locations = locations.filter_map(|line| line.trim().rsplit([' ', '(']).next());
    let in_app = locations.map(|location| location.trim_end_matches(')')).find(|location| {
        let mut parts = location.rsplit(':');
        let are_numbers = parts.by_ref().take(2).filter(|part| part.parse::<u32>().is_ok()).count() == 2;
        are_numbers && parts.next().is_some()
    });
    in_app.map(|location| format!("{location}: ")).unwrap_or_default()
}

impl Script {
    /// Sets up the engine and runs the app's modules.
    fn new(program: &Arc<Program>, settings: &Settings, state: &Rc<State>) -> Result<Self, Fault> {
        let limits = settings.limits;
        let failed = |error: Error| Fault::App(format!("failed to start the JavaScript engine: {error}"));
        let runtime = Runtime::new().map_err(failed)?;
        runtime.set_memory_limit(limits.memory_bytes);
        runtime.set_max_stack_size(STACK_BYTES);
        runtime.set_gc_threshold(GC_THRESHOLD_BYTES);
        runtime.set_loader(Modules(program.clone()), Modules(program.clone()));
        let meter_state = state.clone();
        runtime.set_interrupt_handler(Some(Box::new(move || meter_state.meter.is_spent())));
        let context = Context::full(&runtime).map_err(failed)?;
        let variables = settings.environment_json();
        state.begin_event(0);
        let handlers = context.with(|ctx| initialize(&ctx, program, state, variables, limits))?;
        let tracker_state = state.clone();
        let reject = context.with(|ctx| rejection_handler(&ctx, &handlers)).map_err(failed)?;
        runtime.set_host_promise_rejection_tracker(Some(Box::new(move |ctx, promise, reason, is_handled| {
            tracker_state.has_unhandled_rejection.set(true);
            if let Ok(reject) = reject.clone().restore(&ctx) {
                let _ = reject.call::<_, ()>((promise, reason, is_handled));
            }
        })));
        Ok(Script { handlers, context, runtime, state: state.clone(), limits })
    }

    /// Handles events until the last request after [`Event::Stop`] has finished, or the engine must be abandoned.
    fn serve(&self, events: &Receiver<Event>, needs_restart: &AtomicBool) {
        let (mut is_stopping, mut last_was_timer, mut last_check) = (false, false, Instant::now());
        while !(is_stopping && self.state.is_idle()) {
            let input = match self.next_input(events, &mut last_was_timer) {
                Some(Input::Event(event @ (Event::CloseSockets | Event::Stop))) => {
                    is_stopping |= matches!(event, Event::Stop);
                    self.state.close_all_sockets();
                    continue;
                }
                Some(input) => input,
                None => return,
            };
            if self.dispatch(input).is_err() {
                needs_restart.store(true, Ordering::Relaxed);
                self.state.log(true, "failed to interrupt the app; restarting");
                return;
            }
            if last_check.elapsed() >= MEMORY_CHECK_INTERVAL || self.state.maybe_out_of_memory.take() {
                last_check = Instant::now();
                self.check_memory(needs_restart);
            }
        }
    }

    /// Waits for the next input. Alternates between events and timers, so that neither starves the other.
    fn next_input(&self, events: &Receiver<Event>, last_was_timer: &mut bool) -> Option<Input> {
        loop {
            if std::mem::take(last_was_timer) {
                if let Ok(event) = events.try_recv() {
                    return Some(Input::Event(event));
                }
            } else if let Some((due, owner)) = self.state.take_due(Instant::now()) {
                *last_was_timer = true;
                self.state.begin_event(owner);
                return Some(Input::TimerDue(due));
            } else if let Ok(event) = events.try_recv() {
                return Some(Input::Event(event));
            }
            let stalled = self.state.take_stalled(Instant::now());
            if !stalled.is_empty() {
                return Some(Input::Stalled(stalled));
            }
            let received = match self.state.next_due() {
                Some(at) => events.recv_timeout(at.saturating_duration_since(Instant::now())),
                None => events.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match received {
                Ok(event) => return Some(Input::Event(event)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
    }

    /// Flags the engine for replacement before it runs out of memory, if most memory is still in use after garbage
    /// collection.
    fn check_memory(&self, needs_restart: &AtomicBool) {
        let used = |runtime: &Runtime| usize::try_from(runtime.memory_usage().malloc_size).unwrap_or(0);
        let threshold = self.limits.memory_bytes / 4 * 3;
        if used(&self.runtime) > threshold {
            self.runtime.run_gc();
            if used(&self.runtime) > threshold && !needs_restart.swap(true, Ordering::Relaxed) {
                self.state.log(
                    true,
                    &format!(
                        "the app still uses more than {} MiB after garbage collection; restarting",
                        threshold >> 20
                    ),
                );
            }
        }
    }

    /// Hands an input to the JavaScript, and runs all jobs that follow from it.
    fn dispatch(&self, input: Input) -> Result<(), EngineLost> {
        match &input {
            Input::Event(event) => {
                let Some(owner) = self.owning_request(event) else { return Ok(()) };
                self.state.begin_event(owner);
            }
            Input::Stalled(_) => {
                let gc_start = Instant::now();
                self.runtime.run_gc();
                self.state.record_gc(gc_start, Instant::now());
                self.state.begin_event(0);
            }
            Input::TimerDue(_) => {}
        }
        let result = self.context.with(|ctx| {
            let Ok(handlers) = self.handlers.clone().restore(&ctx) else { return Err(EngineLost) };
            if let Err(error) = self.deliver(&ctx, &handlers, input) {
                let thrown = take_exception(&ctx, error);
                self.handle_uncaught(&ctx, &handlers, &thrown);
            }
            self.run_jobs(&ctx, &handlers)
        });
        self.state.end_event();
        result
    }

    /// The request that an event belongs to; none if the event is for a call that has ended.
    fn owning_request(&self, event: &Event) -> Option<u32> {
        match event {
            Event::Request { id, .. }
            | Event::Scheduled { id, .. }
            | Event::ChunkConsumed { id }
            | Event::ClientGone { id } => Some(*id),
            Event::ResponseHead { call, .. }
            | Event::ResponseChunk { call, .. }
            | Event::CallFailed { call, .. }
            | Event::DatabaseResult { call, .. } => self.state.call_owner(*call),
            Event::SocketMessage { socket, .. } | Event::SocketClosed { socket, .. } => {
                self.state.socket_owner(*socket)
            }
            Event::CloseSockets | Event::Stop => None,
        }
    }

    fn deliver<'js>(&self, ctx: &Ctx<'js>, handlers: &Object<'js>, input: Input) -> rquickjs::Result<()> {
        let event = match input {
            Input::TimerDue(TimerId::Timer(id)) => return invoke(handlers, "fire", (id,)),
            Input::TimerDue(TimerId::Request(id)) => {
                self.state.handle_timeout(id);
                let input = invoke(handlers, "end", (id,));
                self.state.remove_request(id);
                return input;
            }
            Input::Stalled(ids) => return ids.into_iter().try_for_each(|id| invoke(handlers, "lost", (id,))),
            Input::Event(event) => event,
        };
        match event {
            Event::Request { id, request, reply } => {
                self.state.register_request(id, reply, Instant::now());
                let body = if request.body.is_empty() { None } else { Some(to_array_buffer(ctx, &request.body)?) };
                invoke(handlers, "request", (id, request.method, request.url, request.headers, body))
            }
            Event::Scheduled { id, cron, at_ms, reply } => {
                self.state.register_request(id, reply, Instant::now());
                invoke(handlers, "scheduled", (id, cron, at_ms as f64))
            }
            Event::ChunkConsumed { id } => invoke(handlers, "taken", (id,)),
            Event::ClientGone { id } => invoke(handlers, "gone", (id,)),
            Event::ResponseHead { call, status, reason, url, headers } => {
                invoke(handlers, "head", (call, status, reason, url, headers))
            }
            Event::ResponseChunk { call, content } => {
                if content.is_none() {
                    self.state.cancel_call(call);
                }
                let content = content.map(|content| to_array_buffer(ctx, &content)).transpose()?;
                invoke(handlers, "piece", (call, content))
            }
            Event::CallFailed { call, message } => {
                self.state.cancel_call(call);
                invoke(handlers, "fail", (call, message))
            }
            Event::DatabaseResult { call, json } => {
                self.state.cancel_call(call);
                invoke(handlers, "found", (call, json))
            }
            Event::SocketMessage { socket, message, ack } => {
                drop(ack);
                match message {
                    Message::Text(text) => invoke(handlers, "heard", (socket, text.as_str())),
                    message => invoke(handlers, "heard", (socket, to_array_buffer(ctx, &message.into_data())?)),
                }
            }
            Event::SocketClosed { socket, code, reason, is_clean } => {
                self.state.remove_socket(socket, Instant::now());
                invoke(handlers, "ended", (socket, code, reason, is_clean))
            }
            Event::CloseSockets | Event::Stop => Ok(()),
        }
    }

    /// Runs pending jobs until there are none.
    fn run_jobs<'js>(&self, ctx: &Ctx<'js>, handlers: &Object<'js>) -> Result<(), EngineLost> {
        let mut interruptions = 0;
        while interruptions <= INTERRUPTIONS_MAX {
            let thrown = match ctx.drain_jobs() {
                Err(error) => error.into_value(ctx).ok(),
                // Report unhandled promise rejections, now that every job that could have handled them has run.
                Ok(()) if self.state.has_unhandled_rejection.take() => {
                    invoke(handlers, "report", ()).err().map(|error| take_exception(ctx, error))
                }
                Ok(()) => return Ok(()),
            };
            interruptions += u32::from(thrown.is_some_and(|thrown| self.handle_uncaught(ctx, handlers, &thrown)));
        }
        Err(EngineLost)
    }

    /// Logs an uncaught error. An uncatchable error means that a limit was exceeded: the request is aborted and `true`
    /// is returned.
    fn handle_uncaught<'js>(&self, ctx: &Ctx<'js>, handlers: &Object<'js>, thrown: &Value<'js>) -> bool {
        if !thrown.is_uncatchable_error() {
            self.state.log(true, &format_thrown(ctx, Some(handlers), thrown));
            return false;
        }
        let owner = self.state.current_request();
        let fault = limit_fault(thrown, self.limits);
        self.state
            .maybe_out_of_memory
            .set(self.state.maybe_out_of_memory.get() || matches!(fault, Fault::Memory { .. }));
        self.state.meter.begin(CLEANUP_BUDGET);
        self.state.fail(owner, fault);
        if invoke(handlers, "end", (owner,)).is_err() {
            let _ = ctx.catch();
        }
        self.state.remove_request(owner);
        true
    }
}

/// Converts an error to a JavaScript value. A Rust error is converted by throwing and catching it.
fn take_exception<'js>(ctx: &Ctx<'js>, error: Error) -> Value<'js> {
    if !error.is_exception() {
        let _ = rquickjs::Exception::throw_message(ctx, &error.to_string());
    }
    ctx.catch()
}

/// Identifies which limit the engine enforced. QuickJS reports it only in the message.
fn limit_fault(thrown: &Value<'_>, limits: Limits) -> Fault {
    let text = |name: &str| {
        let object = thrown.as_object()?;
        object.get::<_, Coerced<String>>(name).ok().map(|text| text.0)
    };
    let (message, location) = (text("message").unwrap_or_default(), app_location(&text("stack").unwrap_or_default()));
    match message.as_str() {
        QUICKJS_INTERRUPTED => Fault::Cpu { location, limit: limits.cpu },
        QUICKJS_OUT_OF_MEMORY => Fault::Memory { location, limit: limits.memory_bytes >> 20 },
        _ => Fault::App(format!("{location}{message}")),
    }
}

/// Loads the library and the app, and connects them.
fn initialize(
    ctx: &Ctx<'_>,
    program: &Program,
    state: &Rc<State>,
    variables: String,
    limits: Limits,
) -> Result<Persistent<Object<'static>>, Fault> {
    let handlers = load_library(ctx, state).map_err(|error| startup_fault(ctx, None, error, program, limits))?;
    let started = start_app(ctx, &handlers, program, variables);
    started.map_err(|error| startup_fault(ctx, Some(&handlers), error, program, limits))?;
    Ok(Persistent::save(ctx, handlers))
}

fn load_library<'js>(ctx: &Ctx<'js>, state: &Rc<State>) -> rquickjs::Result<Object<'js>> {
    ctx.globals().set("smartnodeNative", native_functions(ctx, state)?)?;
    let library: Object<'js> = Module::import(ctx, MAIN)?.finish()?;
    library.get("on")
}

fn start_app<'js>(
    ctx: &Ctx<'js>,
    handlers: &Object<'js>,
    program: &Program,
    variables: String,
) -> rquickjs::Result<()> {
    let exports: Object<'js> = Module::import(ctx, program.main.as_str())?.finish()?;
    invoke(handlers, "start", (exports, variables))
}

fn startup_fault<'js>(
    ctx: &Ctx<'js>,
    handlers: Option<&Object<'js>>,
    error: Error,
    program: &Program,
    limits: Limits,
) -> Fault {
    if let Error::WouldBlock = error {
        let description = "top-level await cannot wait for I/O or timers; move it into the fetch handler";
        return Fault::App(format!("{}: {description}", program.main));
    }
    let thrown = take_exception(ctx, error);
    if thrown.is_uncatchable_error() {
        return limit_fault(&thrown, limits);
    }
    let description = format_thrown(ctx, handlers, &thrown);
    // Module errors from the host have no source location and need no `Error: ` prefix.
    Fault::App(description.strip_prefix("Error: ").unwrap_or(&description).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_the_first_app_frame() {
        let stack = "    at pieceOf (smartnode:http:120:3)\n    at map (native)\n    at fetch (src/main.ts:3:11)\n    at x (a.js:1:1)";
        assert_eq!(app_location(stack), "src/main.ts:3:11: ");
        assert_eq!(app_location("    at main.js:7:2\n"), "main.js:7:2: ");
        assert_eq!(app_location("    at f (native)"), "");
    }
}
