//! The daemon's threads for tenants' connections between nodes, which must not delay Raft or lease renewals.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::{Builder, EnterGuard, Runtime};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static RUNTIME: OnceLock<Option<Runtime>> = OnceLock::new();

/// Allows the threads to start on first use. The simulator never calls this, so its tasks stay on one thread.
pub fn enable_traffic_threads() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// The number of threads for proxying: half of the cores, since the host mainly runs machines.
pub fn traffic_thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))
}

/// Tasks and sockets that are created while the guard exists belong to the traffic threads.
pub fn enter_traffic_threads() -> Option<EnterGuard<'static>> {
    let start = || {
        let built = Builder::new_multi_thread()
            .worker_threads(traffic_thread_count())
            .thread_name("traffic")
            .enable_all()
            .build();
        built.inspect_err(|error| tracing::warn!(%error, "failed to start the traffic threads")).ok()
    };
    IS_ENABLED.load(Ordering::Relaxed).then(|| RUNTIME.get_or_init(start))?.as_ref().map(Runtime::enter)
}

/// Calls `create` on behalf of the traffic threads if `is_traffic` is set.
pub(crate) fn enter_if<T>(is_traffic: bool, create: impl FnOnce() -> T) -> T {
    let _runtime = is_traffic.then(enter_traffic_threads);
    create()
}
