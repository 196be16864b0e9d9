//! All nodes add credits.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::month_of;
use parking_lot::Mutex;
use raft_store::command::Actor;
use raft_store::ledger::Ledger;
use raft_store::policies::billing::{Credit, set_credit};
use raft_store::state::State;
use rand::RngExt;

use crate::actor::Boot;
use crate::invariants::credits;
use crate::random;
use crate::software::budget::Budget;
use crate::software::history::is_full_replica;

const PAUSE_MS: std::ops::Range<u64> = 2_000..10_000;

/// The acknowledged credits. Clones share them.
#[derive(Clone, Default)]
pub struct Credits(Arc<Mutex<Vec<Credit>>>);

impl Credits {
    /// Runs on one node until the fault-free phase.
    pub async fn run(&self, boot: &Boot, ledger: &Ledger, budget: &Budget) {
        let mut rng = random::stream(boot.seed, "credits", &[]);
        let mut unacknowledged: Option<(String, Credit)> = None;
        loop {
            tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
            if boot.recorder.world_us() >= boot.calm_us {
                return;
            }
            if !is_full_replica(ledger) || !budget.try_spend() {
                continue;
            }
            // A failed write may still have been applied, so the retry sends the same id and content.
            let (id, credit) = unacknowledged.take().unwrap_or_else(|| {
                let (id, month) = (format!("{:016x}", rng.random::<u64>()), month_of(ledger.now_ms()));
                let credit = Credit { account: "default".to_owned(), month, micros: 1, reason: format!("credit {id}") };
                (id, credit)
            });
            let operator = Actor { subject: "root".to_owned(), ..Actor::system(ledger.node()) };
            let command = set_credit(&id, Some(credit.clone()));
            let result = ledger.write(operator, None, command).await.map(|applied| applied.index);
            boot.recorder.event(format_args!("credit {id}: {result:?}"));
            if result.is_ok() {
                self.0.lock().push(credit);
            } else {
                unacknowledged = Some((id, credit));
            }
        }
    }

    pub fn final_violation(&self, state: &State) -> Option<String> {
        credits::check(state, &self.0.lock())
    }
}
