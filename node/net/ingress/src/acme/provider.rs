//! DNS providers, which publish challenges in the operator's zones, and the tenants that may use them.

use std::time::Duration;

use fabric::random_bytes;
use raft_store::command::OwnershipProof;
use raft_store::state::{AcmeDns, State};
use smartnode_cluster::Cluster;

use super::hook::{self, HookError};
use super::rfc2136::{Server, Update, UpdateError};
use super::subject::Subject;

/// Tenants read these messages, so they contain no addresses, paths or command output.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProviderError {
    #[error(transparent)]
    Update(#[from] UpdateError),
    #[error(transparent)]
    Hook(#[from] HookError),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Add,
    Remove,
}

#[derive(PartialEq, Eq)]
pub(super) enum Method {
    Rfc2136(Server),
    Hook { program: String, arguments: Vec<String> },
}

#[derive(PartialEq, Eq)]
pub(super) struct Provider {
    pub zones: Vec<String>,
    pub propagation_delay: Duration,
    pub method: Method,
}

impl Provider {
    /// The longest zone that contains the domain.
    pub(super) fn zone_of(&self, domain: &str) -> Option<&str> {
        let contains = |zone: &&str| domain.strip_suffix(*zone).is_some_and(|it| it.is_empty() || it.ends_with('.'));
        self.zones.iter().map(String::as_str).filter(contains).max_by_key(|zone| zone.len())
    }

    /// Adds or removes one TXT value. Others stay, since a domain and its wildcard share the record's name.
    pub(super) async fn update(
        &self,
        cluster: &Cluster,
        action: Action,
        domain: &str,
        value: &str,
    ) -> Result<(), ProviderError> {
        let (name, is_removal) = (&format!("{}.", AcmeDns::challenge_name(domain)), action == Action::Remove);
        match &self.method {
            Method::Rfc2136(server) => {
                let zone = self.zone_of(domain).ok_or(UpdateError::Name)?;
                let id = random_bytes(&*cluster.seams().entropy);
                server.send(&Update { id, zone, name, value, is_removal }, cluster.now_ms() / 1000).await?;
            }
            Method::Hook { program, arguments } => {
                let verb = if is_removal { "cleanup" } else { "present" };
                let all: Vec<&str> = arguments.iter().map(String::as_str).chain([verb, name.as_str(), value]).collect();
                hook::run(program, &all).await?;
            }
        }
        Ok(())
    }
}

/// The operator's credentials can validate any name in a zone, so the tenant must show its right separately. A route
/// is not enough, because it outlives the ownership. Neither is control of a web server.
fn owns_dns_name(state: &State, Subject { tenant, domain }: Subject<'_>) -> bool {
    state.domain_of(domain).is_some_and(|owner| {
        owner.proof != OwnershipProof::Http && owner.lapsed_ms.is_none() && state.is_within(tenant, &owner.tenant)
    })
}

/// The provider with the longest matching zone, if the tenant owns the domain.
pub(super) fn find_provider<'a>(
    providers: &'a [Provider],
    cluster: &Cluster,
    subject: Subject<'_>,
) -> Option<&'a Provider> {
    let matching = providers.iter().filter_map(|it| Some((it.zone_of(subject.domain)?.len(), it)));
    let (_, provider) = matching.max_by_key(|(length, _)| *length)?;
    cluster.ledger().read(|state| owns_dns_name(state, subject)).then_some(provider)
}

#[cfg(test)]
mod tests {
    use fabric::model::Name;
    use raft_store::state::DomainRecord;

    use super::*;

    #[test]
    fn only_the_current_owner_may_use_a_provider() {
        let mut state = State::default();
        for (host, tenant, proof, lapsed_ms) in [
            ("a.test", "shop", OwnershipProof::Granted, None),
            ("x.a.test", "other", OwnershipProof::Granted, None),
            ("dns.test", "shop", OwnershipProof::Dns, None),
            ("lapsed.test", "shop", OwnershipProof::Dns, Some(1)),
            ("http.test", "shop", OwnershipProof::Http, None),
        ] {
            let (host, tenant) = (host.to_owned(), tenant.parse().unwrap());
            state.domains.insert(host.clone(), DomainRecord { host, tenant, proof, created_ms: 0, lapsed_ms });
        }
        let tenant = &"shop".parse::<Name>().unwrap();
        let owns = |domain: &str| owns_dns_name(&state, Subject { tenant, domain });
        assert_eq!(["a.test", "y.a.test", "*.dns.test"].map(owns), [true; 3]);
        assert_eq!(["x.a.test", "*.x.a.test", "lapsed.test", "http.test", "free.test", "*.test"].map(owns), [false; 6]);
    }
}
