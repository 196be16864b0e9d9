//! A scenario: a small script of faults and expectations, each at a given time. The run has no random faults unless the
//! script enables them. Workloads, invariants and the final fault-free phase are the same as in every other run.
//!
//! ```text
//! nodes 5
//! seconds 60
//! at 10s cut leader to others       # drop all packets from the leader
//! at 20s expect leader other        # another node leads
//! at 25s heal
//! ```
//!
//! `parse` reads a script. This module defines its steps, and resolves words such as `leader` to hosts.

use crate::disk::WriteLoss;
use crate::faults::{Action, Faults};
use crate::ids::HostId;
use crate::site::Site;

mod move_kill;
mod parse;
mod requests;
mod sites;

pub use move_kill::{MoveKill, PHASES, Victim};
pub use parse::{ScenarioError, decode, parse};
pub use requests::{DatabaseRequest, HostRequest, Layout, Request};
pub use sites::{Interrupt, InterruptTarget, SiteStep, TransferStep};

/// A group of hosts, named by number or by role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostGroup {
    Hosts(Vec<HostId>),
    /// The leader of the ledger.
    Leader,
    /// The first host that is not the leader.
    Follower,
    /// All hosts that the rest of the line does not name.
    Others,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScriptAction {
    /// Blocks packets from the first group to the second, or in both directions.
    Cut {
        from: HostGroup,
        to: HostGroup,
        /// Whether both directions are blocked.
        bidirectional: bool,
    },
    /// Delays packets from the first group to the second by the given microseconds.
    Slow(HostGroup, HostGroup, u64),
    /// Puts hosts behind NAT permanently.
    EnableNat(HostGroup),
    /// Ends cuts and slow links.
    Heal,
    /// Cuts the power for the given microseconds. Unsynced writes are lost.
    Crash(HostGroup, u64),
    /// Kills the daemons and restarts them after the given microseconds.
    Kill(HostGroup, u64),
    /// Pauses the daemons for the given microseconds.
    Pause(HostGroup, u64),
    /// Pauses the hosts and their clocks for the given microseconds.
    StopClock(HostGroup, u64),
    /// Skews wall clocks by the given microseconds.
    SkewClock(HostGroup, i64),
    /// Sets the sync latency, in microseconds.
    SlowDisk(HostGroup, u64),
    /// Leaves no space on the disks.
    FillDisk(HostGroup),
    /// Fails the given number of syncs.
    FailSyncs(HostGroup, u32),
    /// Clears all disk faults.
    RepairDisk(HostGroup),
    /// Kills one machine and its supervisor on each host.
    KillMachine(HostGroup),
    /// Fails the given number of machine starts.
    FailStarts(HostGroup, u32),
    /// Hangs the supervisors for the given microseconds.
    Hang(HostGroup, u64),
    /// Cuts the power for the given microseconds and flips a bit of synced data.
    BitRot(HostGroup, u64),
    /// Cuts the power for the given microseconds. The hosts come back with empty disks.
    LoseDisk(HostGroup, u64),
    /// Makes the nodes leave the cluster, and join again.
    Leave(HostGroup),
    /// Schedules the daemons only once per interval, in microseconds; 0 clears the fault.
    Busy(HostGroup, u64),
    /// Kills a daemon during the next move of a machine with a volume.
    MoveKill(MoveKill),
    /// Moves or promotes a group between sites.
    Site(SiteStep),
    Database(DatabaseRequest),
    Host(HostRequest, HostGroup),
}

impl ScriptAction {
    pub fn targets_leader(&self) -> bool {
        let (first, second) = match self {
            ScriptAction::Cut { from, to, .. } | ScriptAction::Slow(from, to, _) => (Some(from), Some(to)),
            ScriptAction::Heal | ScriptAction::MoveKill(_) | ScriptAction::Site(_) | ScriptAction::Database(_) => {
                (None, None)
            }
            ScriptAction::Crash(group, _)
            | ScriptAction::Kill(group, _)
            | ScriptAction::Pause(group, _)
            | ScriptAction::StopClock(group, _)
            | ScriptAction::SkewClock(group, _)
            | ScriptAction::SlowDisk(group, _)
            | ScriptAction::FillDisk(group)
            | ScriptAction::FailSyncs(group, _)
            | ScriptAction::EnableNat(group)
            | ScriptAction::RepairDisk(group)
            | ScriptAction::KillMachine(group)
            | ScriptAction::FailStarts(group, _)
            | ScriptAction::Hang(group, _)
            | ScriptAction::BitRot(group, _)
            | ScriptAction::LoseDisk(group, _)
            | ScriptAction::Busy(group, _)
            | ScriptAction::Host(_, group)
            | ScriptAction::Leave(group) => (Some(group), None),
        };
        first == Some(&HostGroup::Leader) || second == Some(&HostGroup::Leader)
    }
}

/// A condition that must hold at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expectation {
    /// The ledger has a leader. With `true`, it must differ from the last leader that the script targeted.
    Leader(bool),
    /// Clients on these hosts have (`true`) or have not (`false`) had a write acknowledged recently.
    Writes(HostGroup, bool),
    /// The number of voters.
    Voters(usize),
    /// The first group does (`true`) or does not (`false`) consider the second group alive.
    Sees(HostGroup, HostGroup, bool),
    /// Every machine that should run has exactly one running instance.
    Machines,
    /// Every volume contains its latest writes, and all scripted kills during moves have fired.
    Volumes,
    /// The Raft term is at most this value, which bounds the number of elections.
    Term(u64),
    /// These hosts behind NAT were recently sent packets over a relay channel.
    Relayed(HostGroup),
    /// The group with a standby has one running primary, at this site if one is given, and no transfer in progress.
    Primary(Option<Site>),
    /// The database runs on one of these hosts, or nowhere.
    Database(Option<HostGroup>),
    /// The counter with this name is above zero.
    Reached(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepKind {
    Do(ScriptAction),
    Expect(Expectation),
}

/// One line of the script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Simulated time of the step.
    pub at_us: u64,
    /// The line as written.
    pub text: String,
    pub kind: StepKind,
}

impl Step {
    /// Whether the step expects a counter with this prefix to be reached.
    pub fn expects_counter(&self, prefix: &str) -> bool {
        matches!(&self.kind, StepKind::Expect(Expectation::Reached(name)) if name.starts_with(prefix))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scenario {
    /// Seeds everything that the script does not specify.
    pub seed: u64,
    /// Number of hosts.
    pub nodes: u64,
    /// Whether the hosts form linked sites instead of one cluster.
    pub has_sites: bool,
    /// The database that the script operates, in place of the random operators.
    pub database: Option<Layout>,
    /// Simulated seconds.
    pub seconds: u64,
    /// Kinds of random faults to inject in addition.
    pub faults: Faults,
    /// The lines, in order of time.
    pub steps: Vec<Step>,
}

/// The hosts and their roles at a given time.
#[derive(Debug, Clone, Copy)]
pub struct HostRoles<'a> {
    pub hosts: &'a [HostId],
    /// The leader of the ledger.
    pub leader: Option<HostId>,
}

/// Why a script step cannot be performed or checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    #[error("no leader")]
    NoLeader,
    #[error("no follower")]
    NoFollower,
    #[error("the step requires two distinct hosts")]
    NoHostPair,
    #[error("the step has no effect in the current state")]
    NoEffect,
    #[error("no earlier step targeted a leader")]
    NoPreviousLeader,
    #[error("clients stop writing 7 s before the end of the run")]
    WritesEnded,
    #[error("no host has a ledger")]
    NoLedger,
    #[error("the cluster cannot currently tolerate losing {host}")]
    HostRequired { host: HostId },
    #[error("{host} cannot leave because it is down or has no peers")]
    CannotLeave { host: HostId },
}

impl HostRoles<'_> {
    /// Resolves a group to hosts. `rest` is the other group on the script line, which `others` excludes.
    ///
    /// # Errors
    /// Fails if the group needs a leader or follower and there is none.
    pub fn resolve(&self, group: &HostGroup, rest: Option<&HostGroup>) -> Result<Vec<HostId>, StepError> {
        match group {
            HostGroup::Hosts(hosts) => Ok(hosts.clone()),
            HostGroup::Leader => Ok(vec![self.leader.ok_or(StepError::NoLeader)?]),
            HostGroup::Follower => {
                let leader = self.leader.ok_or(StepError::NoLeader)?;
                let follower = self.hosts.iter().copied().find(|host| *host != leader);
                Ok(vec![follower.ok_or(StepError::NoFollower)?])
            }
            HostGroup::Others => {
                let named = rest.map(|rest| self.resolve(rest, None)).transpose()?.unwrap_or_default();
                Ok(self.hosts.iter().copied().filter(|host| !named.contains(host)).collect())
            }
        }
    }

    /// Every pair of distinct hosts, one from each group. Fails if a group cannot be resolved or there is no such pair.
    pub fn pairs(&self, from: &HostGroup, to: &HostGroup) -> Result<Vec<(HostId, HostId)>, StepError> {
        let (from, to) = (self.resolve(from, Some(to))?, self.resolve(to, Some(from))?);
        let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
        let pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
        if pairs.is_empty() { Err(StepError::NoHostPair) } else { Ok(pairs) }
    }

    fn per_host(&self, group: &HostGroup, action: impl Fn(HostId) -> Action) -> Result<Vec<Action>, StepError> {
        Ok(self.resolve(group, None)?.into_iter().map(action).collect())
    }

    /// Translates a script action into the fault actions that the simulator executes.
    pub fn actions(&self, action: &ScriptAction) -> Result<Vec<Action>, StepError> {
        match action {
            ScriptAction::Cut { from, to, bidirectional: both } => {
                let mut pairs = self.pairs(from, to)?;
                if *both {
                    pairs.extend(self.pairs(to, from)?);
                }
                Ok(vec![Action::Cut(pairs)])
            }
            ScriptAction::Slow(from, to, extra_us) => {
                let slow = |(from, to)| Action::Slow(from, to, *extra_us);
                Ok(self.pairs(from, to)?.into_iter().map(slow).collect())
            }
            ScriptAction::Heal => Ok(vec![Action::Heal]),
            ScriptAction::Crash(group, length_us) => {
                self.per_host(group, |host| Action::Crash(host, WriteLoss::DropAll, *length_us))
            }
            ScriptAction::Kill(group, length_us) => self.per_host(group, |host| Action::EndDaemon(host, *length_us)),
            ScriptAction::Pause(group, length_us) => self.per_host(group, |host| Action::Pause(host, *length_us)),
            ScriptAction::StopClock(group, length_us) => {
                self.per_host(group, |host| Action::StopClock(host, *length_us))
            }
            ScriptAction::SkewClock(group, offset_us) => self.per_host(group, |host| Action::SetWall(host, *offset_us)),
            ScriptAction::SlowDisk(group, sync_us) => self.per_host(group, |host| Action::SlowDisk(host, *sync_us)),
            ScriptAction::FillDisk(group) => self.per_host(group, |host| Action::FillDisk(host, 0, true)),
            ScriptAction::FailSyncs(group, syncs) => self.per_host(group, |host| Action::FailSyncs(host, *syncs)),
            ScriptAction::EnableNat(group) => self.per_host(group, Action::Hide),
            ScriptAction::RepairDisk(group) => self.per_host(group, Action::RepairDisk),
            ScriptAction::KillMachine(group) => self.per_host(group, |host| Action::EndMachine(host, 0)),
            ScriptAction::FailStarts(group, starts) => self.per_host(group, |host| Action::FailStarts(host, *starts)),
            ScriptAction::Hang(group, length_us) => self.per_host(group, |host| Action::Hang(host, *length_us, false)),
            ScriptAction::BitRot(group, length_us) => self.per_host(group, |host| Action::Rot(host, *length_us)),
            ScriptAction::LoseDisk(group, length_us) => self.per_host(group, |host| Action::LoseDisk(host, *length_us)),
            ScriptAction::Leave(group) => self.per_host(group, Action::Leave),
            ScriptAction::Busy(group, late_us) => self.per_host(group, |host| Action::Busy(host, *late_us)),
            ScriptAction::MoveKill(kill) => Ok(vec![Action::Strike(*kill)]),
            ScriptAction::Database(request) => Ok(vec![Action::Request(Request::Database(*request))]),
            ScriptAction::Host(request, group) => {
                self.per_host(group, |host| Action::Request(Request::Host(*request, host)))
            }
            ScriptAction::Site(step) => Ok(vec![Action::Site(*step)]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_groups_resolve_to_hosts() {
        let hosts = [HostId(1), HostId(2), HostId(3)];
        let roles = HostRoles { hosts: &hosts, leader: Some(HostId(2)) };
        let cut = |both| ScriptAction::Cut { from: HostGroup::Leader, to: HostGroup::Others, bidirectional: both };
        let outbound = vec![(HostId(2), HostId(1)), (HostId(2), HostId(3))];
        assert_eq!(roles.actions(&cut(false)).unwrap(), [Action::Cut(outbound)]);
        let Action::Cut(pairs) = &roles.actions(&cut(true)).unwrap()[0] else { panic!("a cut") };
        assert_eq!(pairs.len(), 4);
        let link = ScriptAction::Cut { from: HostGroup::Leader, to: HostGroup::Follower, bidirectional: false };
        assert_eq!(roles.actions(&link).unwrap(), [Action::Cut(vec![(HostId(2), HostId(1))])]);
        let leaderless = HostRoles { leader: None, ..roles };
        assert_eq!(leaderless.actions(&cut(true)).unwrap_err(), StepError::NoLeader);
        assert_eq!(leaderless.resolve(&HostGroup::Follower, None).unwrap_err(), StepError::NoLeader);
        let alone = HostRoles { hosts: &hosts[..1], leader: Some(HostId(1)) };
        assert_eq!(alone.resolve(&HostGroup::Follower, None).unwrap_err(), StepError::NoFollower);
        assert_eq!(
            leaderless.actions(&ScriptAction::Pause(HostGroup::Others, 5)).unwrap().len(),
            3,
            "the default is all"
        );
        let itself =
            ScriptAction::Slow(HostGroup::Hosts(hosts[..1].to_vec()), HostGroup::Hosts(hosts[..1].to_vec()), 5);
        assert_eq!(roles.actions(&itself).unwrap_err(), StepError::NoHostPair);
    }
}
