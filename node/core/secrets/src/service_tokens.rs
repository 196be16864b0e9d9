//! API tokens with which services query their own state. They are derived from the CA key and the service, so no node
//! stores them.

use fabric::model::{Name, ServiceRecord};
use fabric::{Code, Refusal};
use raft_store::state::State;

use crate::keys;

/// Context of the key derivation. Changing it invalidates all tokens.
const PURPOSE: &str = "smartnode tokens of services v1";

/// Computes the MAC in a service's token. It covers the token generation, so rotation invalidates older tokens. Tokens
/// issued before version 0.5 have no generation.
fn mac(key: &[u8; 32], service: &ServiceRecord) -> blake3::Hash {
    let ServiceRecord { tenant, name, created_ms, .. } = service;
    let generation = service.options.token_generation.map(|index| format!("/{index}")).unwrap_or_default();
    blake3::keyed_hash(key, format!("{tenant}/{name}/{created_ms}{generation}").as_bytes())
}

/// A service's token. `None` without a CA key.
pub(crate) fn derive_token(state: &State, service: &ServiceRecord) -> Option<String> {
    let keys = keys::derive_keys(state, PURPOSE, &[]);
    Some(format!("{}.{}.{}", service.tenant, service.name, mac(keys.first()?, service)))
}

/// Returns the tenant and name of a token's service, if it still has API access.
pub fn verify_service_token(state: &State, token: &str) -> Result<(Name, Name), Refusal> {
    let keys = keys::derive_keys(state, PURPOSE, &[]);
    if keys.is_empty() {
        return Err(Refusal::new(Code::Unreachable, "no voter is available").hint("try again in a moment"));
    }
    let verify = || {
        let mut parts = token.split('.');
        let (tenant, name) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let presented = blake3::Hash::from_hex(parts.next()?).ok()?;
        let service = state.service(&tenant, &name).filter(|service| service.spec.machine.options.api)?;
        keys.iter().any(|key| mac(key, service) == presented).then_some((tenant, name))
    };
    verify().ok_or_else(|| {
        Refusal::new(Code::Unauthenticated, "invalid service token")
            .hint("use the token in /run/secrets/smartnode-token, available in services created with --api")
    })
}

#[cfg(test)]
mod tests {
    use fabric::Digest;
    use fabric::model::ServiceSpec;
    use raft_store::state::CaRecord;

    use super::*;
    use smartnode_cluster::fixtures;

    #[test]
    fn token_is_valid_until_rotated_or_api_is_disabled() {
        let mut state = State::default();
        let mut web = fixtures::service(ServiceSpec::new(fixtures::machine(1, None).spec));
        web.spec.machine.options.api = true;
        let key = (web.tenant.clone(), web.name.clone());
        assert_eq!(derive_token(&state, &web), None);
        assert_eq!(
            verify_service_token(&state, "default.web.00").unwrap_err().code,
            Code::Unreachable,
            "another node knows"
        );
        let ca = |n: u8| CaRecord { cert_der: vec![n], key_pkcs8: Some(vec![n; 40]), added_ms: 0, revision: n.into() };
        state.cas.insert(Digest([1; 32]), ca(1));
        state.services.insert(key.clone(), web.clone());
        let issued = derive_token(&state, &web).unwrap();
        state.cas.insert(Digest([2; 32]), ca(2));
        assert_eq!(verify_service_token(&state, &issued), Ok(key.clone()), "a newer CA changes nothing");
        let refused = |state: &State, token: &str| verify_service_token(state, token).unwrap_err().code;
        for other in ["", "default.web", "default.web.00", &issued.replace("web", "db"), &format!("{issued}0")] {
            assert_eq!(refused(&state, other), Code::Unauthenticated, "{other}");
        }
        web.created_ms += 1;
        state.services.insert(key.clone(), web.clone());
        assert_eq!(refused(&state, &issued), Code::Unauthenticated, "it was made again");
        let issued = derive_token(&state, &web).unwrap();
        let released = format!("default/web/{}", web.created_ms);
        assert_eq!(mac(&[7; 32], &web), blake3::keyed_hash(&[7; 32], released.as_bytes()));
        web.rotate_token(9, 0);
        state.services.insert(key.clone(), web.clone());
        assert_eq!(refused(&state, &issued), Code::Unauthenticated, "rotated");
        let issued = derive_token(&state, &web).unwrap();
        assert_eq!(verify_service_token(&state, &issued), Ok(key.clone()));
        web.spec.machine.options.api = false;
        state.services.insert(key, web);
        assert_eq!(refused(&state, &issued), Code::Unauthenticated, "it wants none any more");
    }
}
