//! Adds a hint to refusals that would not occur once all nodes run this version.

use fabric::{Code, Refusal};
use raft_store::command::Envelope;
use raft_store::limits::FEATURE_LEVEL;
use raft_store::state::State;

use super::deletion_wait::would_succeed;

/// Whether an upgrade could resolve a refusal at all. Only then is it worth cloning the state to find out.
pub(super) fn can_help(state: &State, refusal: &Refusal) -> bool {
    // Level 0 means unknown, as on a worker.
    (1..FEATURE_LEVEL).contains(&state.settings.feature_level) && (refusal.code != Code::FeatureLevel || is_held(state))
}

/// Whether the upgrade waits for `finalize`.
fn is_held(state: &State) -> bool {
    state.is_level_held() || !state.upgrade_impacts().is_empty()
}

/// Adds an upgrade hint if the command would succeed at the latest feature level. `state` is the state in which it was
/// refused.
pub(super) fn with_upgrade_hint(refusal: Refusal, mut state: State, envelope: Envelope) -> Refusal {
    if !can_help(&state, &refusal) {
        return refusal;
    }
    if refusal.code == Code::FeatureLevel {
        let message =
            format!("this request is unavailable while feature level {} is held", state.settings.feature_level);
        return Refusal { message, hint: None, ..refusal };
    }
    let upgrade = match is_held(&state) {
        true => "finalize the upgrade to enable this: smartnode node feature-level finalize",
        false => "upgrade all nodes to enable this (`smartnode node list` shows versions)",
    };
    state.settings.feature_level = FEATURE_LEVEL;
    if !would_succeed(state, &Envelope { idempotency: None, ..envelope }) {
        return refusal;
    }
    let hint = refusal.hint.as_ref().map_or_else(|| upgrade.to_owned(), |hint| format!("{hint}; or {upgrade}"));
    refusal.hint(hint)
}

#[cfg(test)]
mod tests {
    use fabric::model::{Capacity, Desired, Name, NodeRecord, Role};
    use fabric::{ClusterId, Digest, MachineId, NodeId};
    use raft_store::command::{Actor, Ca, Command};
    use raft_store::state::EntryContext;

    use super::*;
    use crate::fixtures;

    #[test]
    fn upgrade_hint_is_added_only_if_upgrading_would_help() {
        let name = |text: &str| -> Name { text.parse().unwrap() };
        let (node, key) = (NodeId::from_public_key(&[1; 32]), [1; 32]);
        let mut state = State::default();
        let mut apply = |command| {
            let envelope = Envelope { actor: Actor::system(node), idempotency: None, at_ms: 1, command };
            let entry = EntryContext { index: state.settings.index + 1, term: 1, at_ms: 1 };
            let refused = state.apply(entry, &envelope).err();
            refused.map(|refusal| with_upgrade_hint(refusal, state.clone(), envelope))
        };
        let capacity = Capacity { cpu_millis: 4000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
        let address = "127.0.0.1:7001".to_owned();
        let first = NodeRecord { capacity, address, ..NodeRecord::new((node, key), name("n1"), Role::Voter) };
        let ca = Ca { cert_der: vec![1; 100], key_pkcs8: vec![1; 48] };
        let (cluster_id, tenant) = (ClusterId([1; 16]), name("default"));
        let init = Command::InitCluster { cluster_id, feature_level: 3, ca, node: Box::new(first), tenant };
        assert_eq!(apply(init), None);
        let mut spec = fixtures::machine(1, None).spec;
        let (image, digest) = (spec.image.clone(), Digest([1; 32]));
        let put =
            Command::PutImage { tenant: name("default"), name: image, digest, size_bytes: 1, expected_revision: None };
        assert_eq!(apply(put), None);
        spec.options.volumes = vec!["uploads:/srv".into()];
        let mut create = |n: u8, machine: &str| {
            let (id, spec) = (MachineId([n; 16]), Box::new(spec.clone()));
            apply(Command::CreateMachine {
                id,
                tenant: name("default"),
                name: name(machine),
                spec,
                desired: Desired::Running,
            })
        };
        assert_eq!(create(1, "web"), None);
        let hint = create(2, "worker").unwrap().hint.unwrap();
        assert!(hint.starts_with("others can read it: uploads:PATH:ro; or upgrade all nodes"), "{hint}");
        let refused = create(3, "web").unwrap();
        let hint = refused.hint.clone().unwrap_or_default();
        assert!(!hint.contains("upgrade"), "the name is taken in any case: {hint}");
        assert!(can_help(&state, &refused));
        state.settings.feature_level = FEATURE_LEVEL;
        assert!(!can_help(&state, &refused), "no state is copied then");
    }
}
