//! Limits how often unknown tokens make this node query the leader.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

/// Minimum time between the starts of two queries.
const QUERY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time that a request waits, for example on a node that is cut off.
const WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
struct LastQuery {
    started_at: Option<Instant>,
    /// False if its request was dropped or timed out.
    has_finished: bool,
}

/// Runs one query at a time. All requests that arrive during a query share the next one.
#[derive(Default)]
pub(crate) struct CatchUp(Mutex<LastQuery>);

impl CatchUp {
    /// Returns once a query that started after this call has finished, or after [`WAIT_MAX`].
    pub(crate) async fn run<F: Future>(&self, query: impl FnOnce() -> F) {
        let arrived_at = Instant::now();
        let shared = async {
            let mut last = self.0.lock().await;
            if let Some(started_at) = last.started_at {
                if last.has_finished && started_at > arrived_at {
                    return;
                }
                sleep_until(started_at + QUERY_INTERVAL).await;
            }
            *last = LastQuery { started_at: Some(Instant::now()), has_finished: false };
            query().await;
            last.has_finished = true;
        };
        let _ = timeout(WAIT_MAX, shared).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_share_a_query_and_wait_for_a_bounded_time() {
        let (catch_up, queries) = (Arc::new(CatchUp::default()), Arc::new(AtomicUsize::new(0)));
        let mut requests = JoinSet::new();
        for _ in 0..1_000 {
            let (catch_up, queries) = (catch_up.clone(), queries.clone());
            requests.spawn(async move {
                catch_up.run(|| std::future::ready(queries.fetch_add(1, Ordering::Relaxed))).await;
            });
        }
        requests.join_all().await;
        // The first query may have started before the other requests arrived, so they need a second one.
        assert_eq!(queries.load(Ordering::Relaxed), 2);

        assert!(timeout(2 * WAIT_MAX, catch_up.run(std::future::pending::<()>)).await.is_ok());
    }
}
