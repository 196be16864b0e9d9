//! Commands for the cluster as a whole: creation, feature level, CAs and join tokens.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::limits::{TOKEN_TTL_MAX, TOKEN_USES_MAX, TOKENS_MAX};
use fabric::model::{Name, NodeRecord, Quota, Role, TenantRecord};
use fabric::{ClusterId, Code, Digest, Refusal, TokenId, reason};

use super::{CaRecord, State, TokenRecord, check_name};
use crate::command::{Ca, Command, Outcome};
use crate::limits::{CA_BYTES_MAX, CAS_MAX, PRUNED_PER_ENTRY_MAX, TOKEN_GRACE};

pub(super) fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

impl State {
    pub(super) fn init_cluster(
        &mut self,
        cluster_id: ClusterId,
        feature_level: u32,
        ca: &Ca,
        node: &NodeRecord,
        tenant: &Name,
    ) -> Result<Outcome, Refusal> {
        if self.is_initialized() {
            // `init` resends the command after a crash between the entry and its response.
            return match self.nodes.get(&node.id) {
                Some(record) if self.settings.cluster_id == cluster_id => {
                    Ok(Outcome::Admitted { node: Box::new(record.clone()) })
                }
                _ => Err(Refusal::new(
                    Code::AlreadyInitialized,
                    reason!(ClusterExists, self.settings.cluster_id.short()),
                )
                .field("cluster_id", cluster_id)
                .hint(reason!(JoinExistingCluster))),
            };
        }
        check_ca(ca)?;
        check_name("tenant", tenant)?;
        self.check_node(node)?;
        if node.role != Role::Voter {
            return Err(Refusal::new(Code::Invalid, reason!(FirstNodeRole)).field("role", "worker"));
        }
        self.settings.cluster_id = cluster_id;
        self.settings.epoch = 1;
        self.settings.feature_level = feature_level;
        self.trust_ca(ca);
        let tenant = TenantRecord {
            name: tenant.clone(),
            parent: None,
            quota: Quota::default(),
            created_ms: self.now_ms(),
            revision: self.revision(),
        };
        self.tenants.insert(tenant.name.clone(), tenant);
        Ok(self.insert_node(node, Role::Voter))
    }

    pub(super) fn set_feature_level(&mut self, level: u32) -> Result<Outcome, Refusal> {
        let current = self.settings.feature_level;
        if level < current {
            return Err(Refusal::new(Code::Invalid, reason!(FeatureLevelLowered, current)).field("level", level));
        }
        self.begin_sink_handover(level);
        self.record_loopback_routes(level);
        let had_safe_defaults = self.has_safe_defaults();
        self.settings.feature_level = level;
        if self.has_safe_defaults() && !had_safe_defaults {
            self.convert_to_safe_defaults();
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Checks that the cluster's feature level allows a command.
    ///
    /// # Errors
    /// `feature-level`: some nodes do not support the command yet.
    pub fn check_level(&self, command: &Command) -> Result<(), Refusal> {
        let (needed, current) = (command.needs_level(), self.settings.feature_level);
        // A node that does not know the cluster's feature level yet leaves the check to the leader.
        if needed <= current || current == 0 {
            return Ok(());
        }
        Err(Refusal::new(Code::FeatureLevel, reason!(FeatureLevelTooLow))
            .field("feature_level", format!("{current}, needed is {needed}"))
            .hint(reason!(UpgradeNodes)))
    }

    pub(super) fn add_ca(&mut self, ca: &Ca) -> Result<Outcome, Refusal> {
        check_ca(ca)?;
        if let Some(existing) = self.cas.get(&Digest::of(&ca.cert_der)) {
            return Ok(Outcome::Done { revision: existing.revision });
        }
        if self.cas.len() >= CAS_MAX {
            return Err(Refusal::new(Code::Limit, reason!(CaLimit, CAS_MAX)).hint(reason!(FinishRotation)));
        }
        self.trust_ca(ca);
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn trust_ca(&mut self, ca: &Ca) {
        let record = CaRecord {
            cert_der: ca.cert_der.clone(),
            key_pkcs8: Some(ca.key_pkcs8.clone()),
            added_ms: self.now_ms(),
            revision: self.revision(),
        };
        self.cas.insert(Digest::of(&ca.cert_der), record);
    }

    pub(super) fn create_token(
        &mut self,
        id: TokenId,
        secret_hash: Digest,
        role: Role,
        uses: u32,
        ttl_ms: u64,
    ) -> Result<Outcome, Refusal> {
        if !(1..=TOKEN_USES_MAX).contains(&uses) {
            return Err(Refusal::new(Code::Invalid, reason!(JoinTokenUses, TOKEN_USES_MAX)).field("uses", uses));
        }
        if !(1_000..=millis(TOKEN_TTL_MAX)).contains(&ttl_ms) {
            let days = TOKEN_TTL_MAX.as_secs() / (24 * 3600);
            return Err(
                Refusal::new(Code::Invalid, reason!(JoinTokenTtl, days)).field("ttl", format!("{} s", ttl_ms / 1000))
            );
        }
        if self.tokens.contains_key(&id) {
            return Err(Refusal::new(Code::Exists, reason!(JoinTokenExists, id.short())));
        }
        let prunable = self.prunable_tokens();
        if self.tokens.len() - prunable.len() >= TOKENS_MAX {
            return Err(Refusal::new(Code::Limit, reason!(JoinTokenLimit, TOKENS_MAX)).hint(reason!(RevokeJoinTokens)));
        }
        for id in prunable {
            self.tokens.remove(&id);
        }
        let (now, revision) = (self.now_ms(), self.revision());
        let token = TokenRecord {
            id,
            secret_hash,
            role,
            max_uses: uses,
            admitted: BTreeSet::new(),
            created_ms: now,
            expires_ms: now.saturating_add(ttl_ms),
            revision,
        };
        self.tokens.insert(id, token);
        Ok(Outcome::Done { revision })
    }

    pub(super) fn revoke_token(&mut self, id: TokenId) -> Result<Outcome, Refusal> {
        match self.tokens.remove(&id) {
            Some(_) => Ok(Outcome::Removed),
            None => Err(Refusal::new(Code::NotFound, reason!(JoinTokenNotFound, id.short()))
                .field("token", id)
                .hint(reason!(ListJoinTokens))),
        }
    }

    /// Tokens that have expired long enough ago to be removed.
    fn prunable_tokens(&self) -> Vec<TokenId> {
        let now = self.now_ms();
        let is_prunable = |token: &&TokenRecord| token.expires_ms.saturating_add(millis(TOKEN_GRACE)) <= now;
        self.tokens.values().filter(is_prunable).take(PRUNED_PER_ENTRY_MAX).map(|token| token.id).collect()
    }

    /// Looks up the token that a joining node presents.
    ///
    /// # Errors
    /// `token-wrong`: no token has this id and secret.
    pub fn check_token(&self, id: TokenId, secret_hash: Digest) -> Result<&TokenRecord, Refusal> {
        let wrong = || Refusal::new(Code::TokenWrong, reason!(JoinTokenWrong)).hint(reason!(CopyOrCreateToken));
        // A constant-time comparison is not needed, because this compares hashes and not secrets.
        self.tokens.get(&id).filter(|token| token.secret_hash == secret_hash).ok_or_else(wrong)
    }
}

fn check_ca(ca: &Ca) -> Result<(), Refusal> {
    for (field, bytes) in [("cert_der", &ca.cert_der), ("key_pkcs8", &ca.key_pkcs8)] {
        if !(1..=CA_BYTES_MAX).contains(&bytes.len()) {
            return Err(Refusal::new(Code::Invalid, reason!(CaLength, field, CA_BYTES_MAX))
                .field(field, format!("{} bytes", bytes.len())));
        }
    }
    Ok(())
}
