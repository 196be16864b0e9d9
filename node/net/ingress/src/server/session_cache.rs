//! Recently verified sessions and bearer tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::Digest;
use smartnode_http_proxy::login::{AuthVerdictV1, IdentityV1};
use tokio::time::Instant;

/// How long a cached session is trusted.
const TTL: Duration = Duration::from_secs(5);
/// How long a cached session is trusted while the daemon is down or no voter responds.
const OUTAGE_TTL: Duration = Duration::from_secs(60);
const ENTRIES_MAX: usize = 10_000;

/// Keyed by the digest of tenant, host and credentials.
#[derive(Default)]
pub(super) struct SessionCache(BTreeMap<Digest, (Instant, IdentityV1)>);

impl SessionCache {
    pub(super) fn fresh(&self, key: &Digest) -> Option<AuthVerdictV1> {
        self.get(key, TTL)
    }

    /// Records the result of a check, and returns the verdict that applies.
    pub(super) fn update(&mut self, key: Digest, verdict: AuthVerdictV1) -> AuthVerdictV1 {
        if verdict == AuthVerdictV1::Unavailable {
            return self.get(&key, OUTAGE_TTL).unwrap_or(verdict);
        }
        self.0.remove(&key);
        if let AuthVerdictV1::Allow(identity) = &verdict {
            if self.0.len() >= ENTRIES_MAX {
                self.0.pop_first();
            }
            self.0.insert(key, (Instant::now(), identity.clone()));
        }
        verdict
    }

    fn get(&self, key: &Digest, age_max: Duration) -> Option<AuthVerdictV1> {
        let (at, identity) = self.0.get(key)?;
        (at.elapsed() < age_max).then(|| AuthVerdictV1::Allow(identity.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use AuthVerdictV1::{Refused, Unavailable};

    #[tokio::test(start_paused = true)]
    async fn session_survives_a_short_outage_unless_revoked() {
        let (mut cache, allow) = (SessionCache::default(), AuthVerdictV1::Allow(IdentityV1::default()));
        let (valid, revoked) = (Digest([1; 32]), Digest([2; 32]));
        for (key, verdict) in [(valid, allow.clone()), (revoked, allow.clone()), (revoked, Refused)] {
            cache.update(key, verdict);
        }
        assert_eq!(cache.fresh(&valid), Some(allow.clone()));
        tokio::time::advance(TTL).await;
        assert_eq!(cache.fresh(&valid), None);
        assert_eq!([valid, revoked].map(|key| cache.update(key, Unavailable)), [allow, Unavailable]);
        tokio::time::advance(OUTAGE_TTL - TTL).await;
        assert_eq!(cache.update(valid, Unavailable), Unavailable);
    }
}
