//! Invariant I57: a machine may act for a git source only if it has the command that the source gave its follower.
//!
//! Source: docs/guides/git.md.

use raft_store::state::State;
use smartnode_api_types::types::GIT_FOLLOWER_COMMAND;

/// Describes the first violation in a complete replica.
pub fn check(state: &State) -> Option<String> {
    state.machines.values().find_map(|machine| {
        let (tenant, source) = state.git_source_of_machine(machine.id, machine.placement?.node)?;
        let (name, command) = (&machine.name, &machine.spec.command);
        (*command != [GIT_FOLLOWER_COMMAND])
            .then(|| format!("I57: machine {name} runs {command:?}, and may act for the source {tenant}/{source}"))
    })
}
