//! Per-tenant budgets for CPU time that a node spends outside the tenant's cgroup, in proxies and in the admin API.
//!
//! Each tenant has a token bucket of CPU time. An empty bucket delays the tenant only while another tenant is active
//! and within its own budget. A tenant that is alone, or among equally busy ones, runs at full speed.

mod bucket;
mod task;
#[cfg(test)]
mod tests;

use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fabric::LoadSource;
use fabric::model::Name;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::bucket::Bucket;
pub use self::task::{Metered, metered, spawn};

/// Minimum interval between decisions on which tenants to limit.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// The highest rate, in thousandths of a core, since all tenants may share one thread.
const MILLICORES_MAX: u64 = 500;
/// An account without handles is removed after this long without work.
const RETENTION: Duration = Duration::from_secs(3600);

/// The size of each tenant's budget. The higher of the two rates applies.
#[derive(Debug, Clone, Copy)]
struct Allowance {
    /// Percentage of all the host's cores.
    host_percent: u64,
    /// Percentage of the CPU that the tenant's machines on this node are guaranteed.
    guarantee_percent: u64,
    /// CPU time that a tenant can save up.
    burst: Duration,
}

impl Allowance {
    const PROXY: Self = Allowance { host_percent: 5, guarantee_percent: 50, burst: Duration::from_millis(500) };
    const API: Self = Allowance { host_percent: 1, guarantee_percent: 5, burst: Duration::from_secs(1) };

    fn millicores(self, cores: u64, guaranteed_millis: u64) -> u64 {
        let of_host = cores.max(1) * 10 * self.host_percent;
        of_host.max(guaranteed_millis * self.guarantee_percent / 100).min(MILLICORES_MAX)
    }
}

/// All tenants' accounts for one kind of work.
pub struct Budgets {
    /// Names the work in metrics.
    kind: &'static str,
    allowance: Allowance,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tenants: Vec<Arc<Tenant>>,
    reviewed_at: Option<Instant>,
    loads: Option<LoadSource>,
    /// 0 without a load source, so that the simulator does not depend on its host.
    cores: u64,
}

struct Tenant {
    /// `None` stands for all unrestricted tenants, which are never delayed.
    name: Option<Name>,
    bucket: Mutex<Bucket>,
    is_limited: AtomicBool,
    /// Delayed work waits here in order, so that only the first in line needs a timer.
    queue: Semaphore,
}

impl Budgets {
    fn new(kind: &'static str, allowance: Allowance) -> Arc<Self> {
        Arc::new(Budgets { kind, allowance, state: Mutex::default() })
    }

    /// The budgets of a process that serves published ports and the ingress.
    pub fn for_proxy() -> Arc<Self> {
        Self::new("proxy", Allowance::PROXY)
    }

    /// The daemon's budgets for carrying proxied connections between nodes.
    pub fn for_tunnel() -> Arc<Self> {
        Self::new("tunnel", Allowance::PROXY)
    }

    pub fn for_api() -> Arc<Self> {
        Self::new("api", Allowance::API)
    }

    /// Also protects tenants whose machines are active without causing work here, for example behind DNAT. The source is
    /// read only while a tenant has used up its budget.
    pub fn watch_machines(&self, loads: Option<LoadSource>) {
        let mut state = self.state.lock();
        if loads.is_some() {
            state.cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        }
        state.loads = loads;
    }

    /// The account of a restricted top-level tenant, or with `None` the account that unrestricted tenants share.
    pub fn account(self: &Arc<Self>, payer: Option<&Name>) -> Account {
        let State { tenants, cores, .. } = &mut *self.state.lock();
        let at = tenants.binary_search_by(|tenant| tenant.name.as_ref().cmp(&payer)).unwrap_or_else(|at| {
            let bucket =
                Mutex::new(Bucket::new(self.allowance.millicores(*cores, 0), self.allowance.burst, Instant::now()));
            let tenant = Tenant { name: payer.cloned(), bucket, is_limited: false.into(), queue: Semaphore::new(1) };
            tenants.insert(at, Arc::new(tenant));
            at
        });
        Account(Some(Arc::new(Handle { budgets: self.clone(), tenant: tenants[at].clone() })))
    }

    /// Decides which tenants are limited, if a decision is due.
    fn review(&self, now: Instant) {
        let Some(mut state) = self.state.try_lock() else { return };
        let elapsed = now - *state.reviewed_at.get_or_insert(now);
        if elapsed < REVIEW_INTERVAL {
            return;
        }
        state.reviewed_at = Some(now);
        let State { tenants, loads, cores, .. } = &mut *state;
        tenants.retain(|tenant| Arc::strong_count(tenant) > 1 || now - tenant.bucket.lock().charged_at < RETENTION);
        let (mut exhausted, mut has_neighbour) = (Vec::new(), false);
        for tenant in tenants.iter() {
            let mut bucket = tenant.bucket.lock();
            let is_active = bucket.close_window(now, elapsed);
            if tenant.name.is_some() && bucket.is_low(now) {
                exhausted.push(tenant);
            } else {
                has_neighbour |= is_active;
                tenant.is_limited.store(false, Ordering::Relaxed);
            }
        }
        let loads = loads.as_mut().filter(|_| !exhausted.is_empty()).map(|read| read()).unwrap_or_default();
        has_neighbour |= loads.iter().any(|load| load.is_active && !exhausted.iter().any(|it| it.name == load.tenant));
        for tenant in exhausted {
            let guaranteed = loads.iter().find(|it| it.tenant == tenant.name).map_or(0, |it| it.guaranteed_millis);
            tenant.bucket.lock().millicores = self.allowance.millicores(*cores, guaranteed);
            tenant.is_limited.store(has_neighbour, Ordering::Relaxed);
        }
    }

    /// Appends each restricted tenant's CPU time and delay in the OpenMetrics text format.
    pub fn encode_metrics(&self, out: &mut String) {
        self.encode_counter(out, "cpu", "CPU time charged to a tenant", |bucket| bucket.used);
        self.encode_counter(out, "throttled", "Time that a tenant waited for its budget", |bucket| bucket.throttled);
    }

    fn encode_counter(&self, out: &mut String, name: &str, help: &str, value: fn(&Bucket) -> Duration) {
        let family = format!("smartnode_{}_{name}_seconds", self.kind);
        // Writing to a String does not fail.
        let _ = writeln!(out, "# HELP {family} {help}.\n# TYPE {family} counter");
        for tenant in &self.state.lock().tenants {
            let Some(name) = &tenant.name else { continue };
            let _ = writeln!(out, "{family}_total{{tenant=\"{name}\"}} {}", value(&tenant.bucket.lock()).as_secs_f64());
        }
    }
}

impl fmt::Debug for Budgets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind)
    }
}

/// A tenant's budget. The default account is free. Accounts compare equal, since they are not configuration.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Account")]
pub struct Account(Option<Arc<Handle>>);

struct Handle {
    budgets: Arc<Budgets>,
    tenant: Arc<Tenant>,
}

impl Account {
    /// Deducts CPU time that was spent for the tenant.
    pub fn charge(&self, cost: Duration) {
        let Some(handle) = self.0.as_ref().filter(|_| !cost.is_zero()) else { return };
        let now = Instant::now();
        handle.tenant.bucket.lock().charge(now, cost, self.is_limited());
        handle.budgets.review(now);
    }

    fn is_limited(&self) -> bool {
        self.0.as_ref().is_some_and(|handle| handle.tenant.is_limited.load(Ordering::Relaxed))
    }

    /// Waits until the tenant may start more work.
    pub async fn admit(&self) {
        let Some(handle) = self.0.as_ref().filter(|_| self.is_limited()) else { return };
        let _first_in_line = handle.tenant.queue.acquire().await;
        while self.is_limited() {
            let since = Instant::now();
            let delay = handle.tenant.bucket.lock().delay(since);
            if delay.is_zero() {
                return;
            }
            tokio::time::sleep(delay.min(REVIEW_INTERVAL)).await;
            let now = Instant::now();
            handle.tenant.bucket.lock().throttled += now - since;
            handle.budgets.review(now);
        }
    }
}

impl PartialEq for Account {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Account {}
