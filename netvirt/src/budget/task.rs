//! Charges the CPU time of a future's polls to an account.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::time::ClockId;
use tokio::task::{JoinHandle, coop};
use tokio::time::Instant;

use super::Account;

/// Reading a thread's CPU time is a system call, so only one poll in this many is measured until a tenant is limited.
/// A prime does not fall into step with the polls of a request.
const SAMPLE_PERIOD: u32 = 31;
/// Tokio allows 128 I/O operations per poll, which take a bulk stream several milliseconds. A limited task forfeits
/// this many, so that other tenants get the thread sooner.
const FORFEITED_OPERATIONS: u32 = 120;

thread_local! {
    /// The account of the metered task that this thread is polling, if any.
    static CURRENT: RefCell<Option<Account>> = const { RefCell::new(None) };
    static POLLS: Cell<u32> = const { Cell::new(0) };
}

/// A task that is charged to an account, and is not polled while that account is in debt. It must not hold a lock that
/// other tenants need across an `await`.
pub struct Metered<T> {
    future: Pin<Box<dyn Future<Output = T> + Send>>,
    meter: Meter,
}

struct Meter {
    account: Account,
    admission: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

/// Wraps a task's future. It uses the calling task's account until it calls [`Account::charge_task`].
pub fn metered<T>(future: impl Future<Output = T> + Send + 'static) -> Metered<T> {
    let account = CURRENT.with_borrow(Clone::clone).unwrap_or_default();
    Metered { future: Box::pin(future), meter: Meter { account, admission: None } }
}

/// Spawns a [`metered`] task.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(metered(future))
}

impl<T> Future for Metered<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Metered { future, meter } = self.get_mut();
        let weight = ready!(meter.poll_admission(context));
        let _scope = Scope::enter(&mut meter.account, weight);
        future.as_mut().poll(context)
    }
}

impl Meter {
    /// Returns the number of polls that the next one stands for, or 0 if it is not measured.
    fn poll_admission(&mut self, context: &mut Context<'_>) -> Poll<u32> {
        if self.admission.is_none() && !self.account.is_limited() {
            let polls = (POLLS.get() + 1) % SAMPLE_PERIOD;
            POLLS.set(polls);
            return Poll::Ready(if polls == 0 { SAMPLE_PERIOD } else { 0 });
        }
        let account = self.account.clone();
        ready!(
            self.admission.get_or_insert_with(|| Box::pin(async move { account.admit().await })).as_mut().poll(context)
        );
        self.admission = None;
        // A nested future must not forfeit the rest, or it would never make progress.
        if CURRENT.with_borrow(Option::is_none) {
            for _ in 0..FORFEITED_OPERATIONS {
                ready!(coop::poll_proceed(context)).made_progress();
            }
        }
        Poll::Ready(1)
    }
}

/// Makes an account current for one poll, and charges it on drop.
struct Scope<'a> {
    account: &'a mut Account,
    outer: Option<Account>,
    weight: u32,
    stopwatch: Option<Stopwatch>,
}

impl<'a> Scope<'a> {
    fn enter(account: &'a mut Account, weight: u32) -> Self {
        let outer = CURRENT.replace(Some(std::mem::take(account)));
        Scope { account, outer, weight, stopwatch: (weight > 0).then(Stopwatch::start) }
    }
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        *self.account = CURRENT.replace(self.outer.take()).unwrap_or_default();
        if let Some(stopwatch) = &self.stopwatch {
            self.account.charge(stopwatch.elapsed() * self.weight);
        }
    }
}

struct Stopwatch {
    started_at: Instant,
    cpu_time: Duration,
}

impl Stopwatch {
    fn start() -> Self {
        Stopwatch { started_at: Instant::now(), cpu_time: thread_cpu_time() }
    }

    /// CPU time excludes preemption on a busy host. Capping it by Tokio's clock makes it zero in the simulator.
    fn elapsed(&self) -> Duration {
        thread_cpu_time().saturating_sub(self.cpu_time).min(self.started_at.elapsed())
    }
}

fn thread_cpu_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_or(Duration::ZERO, Duration::from)
}

impl Account {
    /// Charges the calling [`metered`] task to this account, starting with the current poll. Has no effect in other
    /// tasks.
    pub fn charge_task(&self) {
        CURRENT.with_borrow_mut(|current| {
            if let Some(current) = current
                && current.0.as_ref().map(Arc::as_ptr) != self.0.as_ref().map(Arc::as_ptr)
            {
                *current = self.clone();
            }
        });
    }

    /// Charges a future's CPU time but never delays it, so the future may hold shared locks. Call [`Account::admit`]
    /// first.
    pub async fn measure<T>(&self, mut future: Pin<&mut (dyn Future<Output = T> + Send + '_)>) -> T {
        let poll = |context: &mut Context<'_>| {
            let stopwatch = self.0.is_some().then(Stopwatch::start);
            let result = future.as_mut().poll(context);
            self.charge(stopwatch.map_or(Duration::ZERO, |stopwatch| stopwatch.elapsed()));
            result
        };
        std::future::poll_fn(poll).await
    }
}
