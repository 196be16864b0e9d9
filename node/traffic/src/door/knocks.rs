//! Takes knocks at a front door to a node that can decide about them, and remembers good passes for a moment.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use fabric::ids::Digest;
use fabric::model::Name;
use fabric::rpc::{Kind, Refusal, Router};
use fabric::shares::Shares;
use fabric::{records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_door::login::{KnockV1, VerdictV1, VisitorV1};
use smartnode_member::asks;
use tokio::time::Instant;

use super::passes::decide;
use crate::context::{Context, Starting, started};

/// Asks a voter about a knock.
const KNOCK: Kind = 380;
/// A pass is checked again after the first time, and holds for the second while no voter answers.
const KNOWN_FOR: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(60)];
/// Passes that are remembered.
const KNOWN_MAX: usize = 10_000;
/// Knocks under way, of all tenants and of one.
const KNOCKS_MAX: [usize; 2] = [128, 16];
/// How long a knock waits for its turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The question of [`KNOCK`]: tenant, host, and what was shown.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct KnockAskV1(Name, String, KnockV1);

/// Its answer.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct KnockAnswerV1(VerdictV1);

records!(KnockAskV1 = (587, 1), KnockAnswerV1 = (588, 1));

/// Serves [`KNOCK`].
pub fn register(router: &mut Router, starting: &Starting) {
    let here = starting.clone();
    router.on(KNOCK, move |_, body| serve(here.clone(), body));
}

async fn serve(starting: Starting, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let KnockAskV1(tenant, host, knock) = asks::read(&body)?;
    Ok(wire::encode(&KnockAnswerV1(decide(&*started(&starting)?, &tenant, &host, knock).await?)))
}

/// The knocks at one front door.
pub struct Knocks {
    context: Arc<Context>,
    known: Mutex<BTreeMap<Digest, (Instant, VisitorV1)>>,
    places: Arc<Shares<Name>>,
}

impl Knocks {
    /// For this node.
    pub fn new(context: Arc<Context>) -> Self {
        Knocks { context, known: Mutex::default(), places: Shares::new(KNOCKS_MAX[0], KNOCKS_MAX[1]) }
    }

    async fn ask(&self, tenant: &str, host: &str, knock: KnockV1) -> Option<VerdictV1> {
        let tenant: Name = tenant.parse().ok()?;
        let _place = tokio::time::timeout(TURN_TIMEOUT, self.places.wait(&tenant)).await.ok()?;
        if let Ok(verdict) = decide(&self.context, &tenant, host, knock.clone()).await {
            return Some(verdict);
        }
        let asked = self.context.cluster.ask_voters(KNOCK, wire::encode(&KnockAskV1(tenant, host.to_owned(), knock)));
        asked.await.ok().map(|KnockAnswerV1(verdict)| verdict)
    }

    /// The verdict about a knock at a host of a tenant.
    pub async fn verdict(&self, tenant: &str, host: &str, knock: KnockV1) -> VerdictV1 {
        let KnockV1::Pass(pass) = &knock else { return self.ask(tenant, host, knock).await.unwrap_or(VerdictV1::Away) };
        let (key, known) = (Digest::of(format!("{tenant} {host} {pass}").as_bytes()), || {
            self.known.lock().unwrap_or_else(PoisonError::into_inner)
        });
        let remembered = |age| {
            known().get(&key).filter(|(at, _)| at.elapsed() < age).map(|(_, visitor)| VerdictV1::Enter(visitor.clone()))
        };
        if let Some(verdict) = remembered(KNOWN_FOR[0]) {
            return verdict;
        }
        let Some(verdict) = self.ask(tenant, host, knock).await else {
            return remembered(KNOWN_FOR[1]).unwrap_or(VerdictV1::Away);
        };
        let mut known = known();
        known.remove(&key);
        if let VerdictV1::Enter(visitor) = &verdict {
            if known.len() >= KNOWN_MAX {
                known.pop_first();
            }
            known.insert(key, (Instant::now(), visitor.clone()));
        }
        verdict
    }
}
