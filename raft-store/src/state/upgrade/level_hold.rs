//! The hold on the feature level. While it exists, no leader raises the level, so nodes can return to their previous
//! version.
//!
//! The hold is a setting. Below level 7 it is stored as a cluster-wide alert mute, which is what 0.6 reads. Only this
//! file knows that encoding.

use fabric::model::Name;
use fabric::{Code, Refusal};

use super::State;
use crate::command::{Command, Outcome, Policy, PolicyCommand, PolicyKey, PolicyKind, SettingCommand};

const MUTE_NAME: &str = "upgrade-hold";
/// The start of the year 9000.
const NEVER_MS: u64 = 221_845_392_000_000;

fn mute_key() -> PolicyKey {
    PolicyKey::new(PolicyKind::Mute, None, MUTE_NAME)
}

impl PolicyKey {
    /// Whether the key is reserved for the hold, and so names no policy.
    pub(crate) fn is_reserved(&self) -> bool {
        self.kind == PolicyKind::Mute && self.tenant.is_none() && self.name == MUTE_NAME
    }
}

impl State {
    /// Whether the feature level is held. Always false on a worker, which has neither settings nor policies.
    pub fn is_level_held(&self) -> bool {
        self.settings.extension.is_level_held || self.policies.contains_key(&mute_key())
    }

    /// The command that sets or releases the hold. It remains valid if the level rises before it is applied. Releasing
    /// a level that is not held may fail with `not-found`.
    pub fn level_hold_command(&self, is_held: bool) -> Command {
        if self.has_safe_defaults() {
            return Command::Setting(Box::new(SettingCommand::HoldLevel { is_held }));
        }
        let command = if is_held {
            let policy = Policy::Mute { until_ms: NEVER_MS, reason: "holds the feature level".into() };
            PolicyCommand::Put { key: mute_key(), policy }
        } else {
            PolicyCommand::Delete(mute_key())
        };
        Command::Policy(Box::new(command))
    }

    /// Checks that a user may set or delete a mute with this name.
    ///
    /// # Errors
    /// `conflict`: the name is reserved.
    pub fn check_mute_name(tenant: Option<&Name>, name: &str) -> Result<(), Refusal> {
        if !PolicyKey::new(PolicyKind::Mute, tenant, name).is_reserved() {
            return Ok(());
        }
        Err(Refusal::new(Code::Conflict, format!("the name {name} is reserved for the hold on the feature level"))
            .hint("smartnode node feature-level hold, or smartnode node feature-level finalize"))
    }

    /// Whether the hold has an expiry, after which setting any mute would remove it.
    pub(crate) fn has_expiring_level_hold(&self) -> bool {
        let mute = self.policy(PolicyKind::Mute, None, MUTE_NAME);
        matches!(mute, Some(Policy::Mute { until_ms, .. }) if *until_ms < NEVER_MS)
    }

    /// Ends the hold in a restored cluster, whose state the previous version may misread.
    pub(crate) fn remove_level_hold(&mut self) {
        self.settings.extension.is_level_held = false;
        self.policies.remove(&mute_key());
    }

    pub(in crate::state) fn set_level_hold(&mut self, is_held: bool) -> Outcome {
        self.settings.extension.is_level_held = is_held;
        Outcome::Done { revision: self.revision() }
    }

    /// Applies a hold or release that was proposed before its sender saw the level rise. `None` for other commands.
    pub(in crate::state) fn apply_late_level_hold(&mut self, command: &PolicyCommand) -> Option<Outcome> {
        if !self.has_safe_defaults() {
            return None;
        }
        match command {
            PolicyCommand::Put { key, .. } if key.is_reserved() => Some(self.set_level_hold(true)),
            PolicyCommand::Delete(key) if key.is_reserved() => Some(self.set_level_hold(false)),
            _ => None,
        }
    }
}

pub(super) fn convert(state: &mut State) {
    state.settings.extension.is_level_held = state.policies.remove(&mute_key()).is_some();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::SAFE_DEFAULTS_LEVEL;
    use crate::state::tests::{World, name};

    fn set_held(world: &mut World, is_held: bool) {
        let command = world.state.level_hold_command(is_held);
        world.ok(command);
        assert_eq!(world.state.is_level_held(), is_held);
    }

    #[test]
    fn hold_keeps_the_released_encoding_but_is_not_listed_as_a_mute() {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
        set_held(&mut world, true);
        let released = Policy::Mute { until_ms: 221_845_392_000_000, reason: "holds the feature level".into() };
        assert_eq!(world.state.policy(PolicyKind::Mute, None, "upgrade-hold"), Some(&released));
        assert!(!world.state.settings.extension.is_level_held);
        assert!(!world.state.has_expiring_level_hold());
        assert_eq!(world.state.mutes().count(), 0);
        set_held(&mut world, false);
    }

    #[test]
    fn raising_the_level_converts_the_hold_to_a_setting() {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
        set_held(&mut world, true);
        world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
        assert!(world.state.settings.extension.is_level_held);
        set_held(&mut world, false);
        set_held(&mut world, true);
        assert!(!world.state.policies.contains_key(&mute_key()));
        world.state.remove_level_hold();
        assert!(!world.state.is_level_held());
    }

    #[test]
    fn commands_from_before_the_level_rose_change_the_setting() {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
        let before = world.state.clone();
        world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
        for is_held in [true, false] {
            world.ok(before.level_hold_command(is_held));
            assert_eq!(world.state.settings.extension.is_level_held, is_held);
            assert!(!world.state.policies.contains_key(&mute_key()));
        }
    }

    #[test]
    fn only_the_cluster_wide_mute_name_is_reserved() {
        assert_eq!(State::check_mute_name(None, MUTE_NAME).unwrap_err().code, Code::Conflict);
        assert_eq!(State::check_mute_name(Some(&name("default")), MUTE_NAME), Ok(()));
        assert_eq!(State::check_mute_name(None, "all"), Ok(()));
    }
}
