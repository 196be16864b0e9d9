//! The clock and async runtime for openraft: tokio's, slowed down by [`AdaptiveTimeouts`].
//!
//! openraft reads the time through a global function, but a process may run several ledgers. Each ledger's clock is
//! therefore task-local and inherited by the tasks that it spawns. Other tasks, such as a client that calls `wait`, use
//! the normal clock. Retry delays ([`PacedRuntime::sleep`]) always use real time.

use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{AdaptiveTimeouts, STRETCH_NONE};

type Base = DeterministicRng<TokioRuntime>;

tokio::task_local! {
    static LEDGER_CLOCK: Arc<PacedClock>;
}

/// The clock of one ledger.
#[derive(Debug)]
pub(crate) struct PacedClock {
    started: Instant,
    state: Mutex<ClockState>,
}

#[derive(Debug)]
struct ClockState {
    timeouts: AdaptiveTimeouts,
    /// The current timeout multiplier, in percent. It took effect at real time `real_base`, when this clock read
    /// `paced_base`.
    stretch: u32,
    real_base: Instant,
    paced_base: Instant,
}

impl PacedClock {
    /// A clock with normal speed.
    pub(crate) fn new() -> Arc<Self> {
        let now = Instant::now();
        let state = ClockState {
            timeouts: AdaptiveTimeouts::default(),
            stretch: STRETCH_NONE,
            real_base: now,
            paced_base: now,
        };
        Arc::new(PacedClock { started: now, state: Mutex::new(state) })
    }

    /// The state of the clock, with its speed updated to `now`.
    fn state(&self, now: Instant) -> MutexGuard<'_, ClockState> {
        let mut state = self.state.lock();
        let stretch = state.timeouts.stretch_percent(now.saturating_duration_since(self.started));
        if stretch != state.stretch {
            (state.paced_base, state.real_base, state.stretch) = (state.paced_time_at(now), now, stretch);
        }
        state
    }

    fn record(&self, update: impl FnOnce(&mut AdaptiveTimeouts, Duration)) {
        let now = Instant::now();
        update(&mut self.state(now).timeouts, now.saturating_duration_since(self.started));
    }

    /// Records the latency of a heartbeat or vote request.
    pub(crate) fn record_latency(&self, took: Duration) {
        self.record(|timeouts, now| timeouts.record_latency(now, took));
    }

    /// Records a gap in the current leader's heartbeats, or the delay of a timer.
    pub(crate) fn record_gap(&self, length: Duration) {
        self.record(|timeouts, now| timeouts.record_gap(now, length));
    }

    pub(crate) fn record_term(&self, term: u64) {
        self.record(|timeouts, now| timeouts.record_term(now, term));
    }

    /// The present time-outs, in percent of the normal ones.
    pub(crate) fn stretch_percent(&self) -> u32 {
        self.state(Instant::now()).stretch
    }

    /// The real duration of a time-out of this length at the present speed.
    pub(crate) fn real_duration(&self, length: Duration) -> Duration {
        apply_stretch(length, self.stretch_percent())
    }

    fn now(&self) -> PacedInstant {
        let real = Instant::now();
        PacedInstant { paced: self.state(real).paced_time_at(real), real }
    }

    /// The real time at which this clock will show `deadline`, at its present speed.
    fn to_real_instant(&self, deadline: PacedInstant) -> Instant {
        let now = Instant::now();
        let state = self.state(now);
        let current = state.paced_time_at(now);
        match deadline.paced.checked_duration_since(current) {
            Some(left) => now + apply_stretch(left, state.stretch),
            None => now - (current - deadline.paced),
        }
    }
}

impl ClockState {
    fn paced_time_at(&self, real: Instant) -> Instant {
        self.paced_base + real.saturating_duration_since(self.real_base) * STRETCH_NONE / self.stretch
    }
}

/// Multiplies `length` by `stretch` percent. Rounds up, so that a sleep never ends before the slowed clock reaches its
/// deadline.
fn apply_stretch(length: Duration, stretch: u32) -> Duration {
    length.saturating_mul(stretch).saturating_add(Duration::from_nanos(u64::from(STRETCH_NONE) - 1)) / STRETCH_NONE
}

/// An instant on a ledger's clock. Also stores the real time, to compute its age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PacedInstant {
    paced: Instant,
    real: Instant,
}

impl Add<Duration> for PacedInstant {
    type Output = Self;
    fn add(self, length: Duration) -> Self {
        PacedInstant { paced: self.paced + length, real: self.real + length }
    }
}

impl AddAssign<Duration> for PacedInstant {
    fn add_assign(&mut self, length: Duration) {
        self.paced += length;
        self.real += length;
    }
}

impl Sub<Duration> for PacedInstant {
    type Output = Self;
    fn sub(self, length: Duration) -> Self {
        PacedInstant { paced: self.paced - length, real: self.real - length }
    }
}

impl SubAssign<Duration> for PacedInstant {
    fn sub_assign(&mut self, length: Duration) {
        self.paced -= length;
        self.real -= length;
    }
}

impl Sub for PacedInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        self.paced - earlier.paced
    }
}

impl openraft_rt::Instant for PacedInstant {
    fn now() -> Self {
        LEDGER_CLOCK.try_with(|pace| pace.now()).unwrap_or_else(|_| {
            let now = Instant::now();
            PacedInstant { paced: now, real: now }
        })
    }

    fn checked_add(&self, length: Duration) -> Option<Self> {
        Some(PacedInstant { paced: self.paced.checked_add(length)?, real: self.real.checked_add(length)? })
    }

    fn checked_sub(&self, length: Duration) -> Option<Self> {
        Some(PacedInstant { paced: self.paced.checked_sub(length)?, real: self.real.checked_sub(length)? })
    }

    /// Returns the elapsed real time. Unlike paced time, this is also correct outside the ledger's tasks, where metrics
    /// are read.
    fn elapsed(&self) -> Duration {
        self.real.elapsed()
    }
}

/// The runtime whose clock is [`PacedClock`].
#[derive(Debug)]
pub(crate) struct PacedRuntime(Base);

impl PacedRuntime {
    /// Runs `future` with `pace` as the ledger's clock and `seed` as its RNG seed. Tasks that it spawns inherit the
    /// clock.
    pub(crate) fn scope<F: Future>(pace: Arc<PacedClock>, seed: u64, future: F) -> impl Future<Output = F::Output> {
        LEDGER_CLOCK.scope(pace, Base::scope(seed, future))
    }
}

impl AsyncRuntime for PacedRuntime {
    type JoinError = <Base as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Base as AsyncRuntime>::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = PacedInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <Base as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <Base as AsyncRuntime>::Mpsc;
    type Watch = <Base as AsyncRuntime>::Watch;
    type Oneshot = <Base as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Base as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match LEDGER_CLOCK.try_with(Arc::clone) {
            Ok(pace) => Base::spawn(LEDGER_CLOCK.scope(pace, future)),
            Err(_) => Base::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(duration)
    }

    fn sleep_until(deadline: PacedInstant) -> Self::Sleep {
        tokio::time::sleep_until(to_real_instant(deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        let length = LEDGER_CLOCK.try_with(|pace| pace.real_duration(duration)).unwrap_or(duration);
        tokio::time::timeout(length, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: PacedInstant, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(to_real_instant(deadline), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Base::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Base::thread_rng()
    }

    fn new(threads: usize) -> Self {
        PacedRuntime(Base::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

fn to_real_instant(deadline: PacedInstant) -> Instant {
    LEDGER_CLOCK.try_with(|pace| pace.to_real_instant(deadline)).unwrap_or(deadline.paced)
}

#[cfg(test)]
mod tests {
    use openraft_rt::Instant as _;
    use tokio::time::advance;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Runs a test as a task of a ledger, on a paused clock.
    fn in_ledger<T>(pace: Arc<PacedClock>, test: impl Future<Output = T>) -> impl Future<Output = T> {
        PacedRuntime::scope(pace, 1, test)
    }

    #[tokio::test(start_paused = true)]
    async fn clock_matches_tokio_when_not_stretched() {
        let pace = PacedClock::new();
        in_ledger(pace, async {
            let (started, now) = (PacedInstant::now(), Instant::now());
            advance(ms(1_234)).await;
            assert_eq!((PacedInstant::now() - started, PacedInstant::now().paced), (ms(1_234), now + ms(1_234)));
            PacedRuntime::sleep_until(PacedInstant::now() + ms(100)).await;
            assert_eq!(now.elapsed(), ms(1_334));
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn stretched_clock_lengthens_timeouts_but_not_elapsed() {
        let pace = PacedClock::new();
        in_ledger(pace.clone(), async {
            pace.record_latency(ms(320));
            assert_eq!(pace.stretch_percent(), 400);
            let (started, now) = (PacedInstant::now(), Instant::now());
            assert!(PacedRuntime::timeout(ms(100), std::future::pending::<()>()).await.is_err());
            assert_eq!(now.elapsed(), ms(400));
            assert_eq!((PacedInstant::now() - started, started.elapsed()), (ms(100), ms(400)));
            PacedRuntime::sleep_until(PacedInstant::now() + ms(50)).await;
            assert_eq!(now.elapsed(), ms(600));
            // A task that is started by one of the ledger's tasks has the same clock.
            let task = PacedRuntime::spawn(async {
                PacedRuntime::timeout(ms(50), std::future::pending::<()>()).await.is_err()
            });
            assert!(task.await.unwrap() && now.elapsed() == ms(800));
        })
        .await;
        let now = Instant::now();
        assert!(PacedRuntime::timeout(ms(100), std::future::pending::<()>()).await.is_err());
        assert_eq!(now.elapsed(), ms(100), "others have the usual one");
    }

    #[tokio::test(start_paused = true)]
    async fn clock_is_monotonic_across_speed_changes() {
        let pace = PacedClock::new();
        in_ledger(pace.clone(), async {
            let mut last = PacedInstant::now();
            for took in [10, 700, 20, 90, 300, 5_000, 1].into_iter().cycle().take(70) {
                pace.record_latency(ms(took));
                let next = PacedInstant::now();
                assert!(next >= last);
                last = next;
                advance(ms(took)).await;
            }
        })
        .await;
    }
}
