//! A scenario: a small script of faults and expectations, each at a given time. The run has no drawn faults unless the
//! script asks for some. Workload, invariants and calm are the same as in every other run.
//!
//! ```text
//! nodes 5
//! seconds 60
//! at 10s cut leader to others       # nothing that the leader sends arrives
//! at 20s expect leader other        # another node leads
//! at 25s heal
//! ```
//!
//! `parse` reads a script. This module defines its steps, and resolves words such as `leader` to hosts.

use crate::disk::Loss;
use crate::faults::{Action, Faults};
use crate::ids::HostId;

mod parse;
mod strike;

pub use parse::{ScenarioError, decode, parse};
pub use strike::{PHASES, Strike, Victim};

/// A group of hosts, named by number or by role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Group {
    /// These hosts.
    Hosts(Vec<HostId>),
    /// The leader of the ledger.
    Leader,
    /// The first host that is not the leader.
    Follower,
    /// All hosts that the rest of the line does not name.
    Others,
}

/// An action of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deed {
    /// Blocks packets from the first group to the second, or in both directions.
    Cut {
        /// The first group.
        from: Group,
        /// The second one.
        to: Group,
        /// Whether both directions are blocked.
        both: bool,
    },
    /// Delays packets from the first group to the second by so many microseconds.
    Slow(Group, Group, u64),
    /// Puts hosts behind NAT for good.
    Hide(Group),
    /// Ends cuts and slow links.
    Heal,
    /// Power cuts of so many microseconds. Unsynced writes are lost.
    Crash(Group, u64),
    /// Kills the daemons, and restarts them after so many microseconds.
    Kill(Group, u64),
    /// Stops the daemons for so many microseconds.
    Pause(Group, u64),
    /// Stops the hosts with their clocks for so many microseconds.
    StopClock(Group, u64),
    /// Sets wall clocks, wrong by so many microseconds.
    Wall(Group, i64),
    /// Makes each sync take so many microseconds.
    SlowDisk(Group, u64),
    /// Leaves no space on the disks.
    FillDisk(Group),
    /// Makes so many syncs fail.
    FailSyncs(Group, u32),
    /// Ends all disk faults.
    Mend(Group),
    /// Ends one machine of each host, with its supervisor.
    EndMachine(Group),
    /// Makes so many starts of machines fail.
    FailStarts(Group, u32),
    /// Makes the supervisors hang for so many microseconds.
    Hang(Group, u64),
    /// Cuts the power for so many microseconds, and flips a bit of the synced data meanwhile.
    Rot(Group, u64),
    /// Cuts the power for so many microseconds. The hosts come back with empty disks.
    LoseDisk(Group, u64),
    /// Makes the nodes leave the cluster, and join again.
    Leave(Group),
    /// Gives the daemons the processor only once in so many microseconds; 0 ends that.
    Busy(Group, u64),
    /// Kills a daemon during the next move of a machine with a volume.
    Strike(Strike),
}

impl Deed {
    /// Whether it names the leader.
    pub fn names_leader(&self) -> bool {
        let (first, second) = match self {
            Deed::Cut { from, to, .. } | Deed::Slow(from, to, _) => (Some(from), Some(to)),
            Deed::Heal | Deed::Strike(_) => (None, None),
            Deed::Crash(who, _)
            | Deed::Kill(who, _)
            | Deed::Pause(who, _)
            | Deed::StopClock(who, _)
            | Deed::Wall(who, _)
            | Deed::SlowDisk(who, _)
            | Deed::FillDisk(who)
            | Deed::FailSyncs(who, _)
            | Deed::Hide(who)
            | Deed::Mend(who)
            | Deed::EndMachine(who)
            | Deed::FailStarts(who, _)
            | Deed::Hang(who, _)
            | Deed::Rot(who, _)
            | Deed::LoseDisk(who, _)
            | Deed::Busy(who, _)
            | Deed::Leave(who) => (Some(who), None),
        };
        first == Some(&Group::Leader) || second == Some(&Group::Leader)
    }
}

/// A condition that must hold at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expectation {
    /// The ledger has a leader; with `true`, another one than the script named last.
    Leader(bool),
    /// Clients of these hosts had a write acknowledged recently, or with `false` had none.
    Writes(Group, bool),
    /// There are so many voters.
    Voters(usize),
    /// The first group sees the second one as alive, or with `false` does not.
    Sees(Group, Group, bool),
    /// Every machine that should run does, exactly once.
    Machines,
    /// Every volume has the last writes of machines, and all scripted kills during moves have happened.
    Volumes,
    /// The ledger's term is at most this. It grows with each election.
    Term(u64),
}

/// The two kinds of steps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepKind {
    /// Carry out an action.
    Do(Deed),
    /// Check a condition.
    Expect(Expectation),
}

/// One line of the script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// When, in microseconds.
    pub at_us: u64,
    /// The line as written.
    pub text: String,
    /// Its action or condition.
    pub what: StepKind,
}

/// A whole script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scenario {
    /// The seed of everything that the script leaves open.
    pub seed: u64,
    /// Number of hosts.
    pub nodes: u64,
    /// Simulated seconds.
    pub seconds: u64,
    /// Kinds of faults that are drawn in addition.
    pub faults: Faults,
    /// The lines, in order of time.
    pub steps: Vec<Step>,
}

/// The hosts and their roles at a given time.
#[derive(Debug, Clone, Copy)]
pub struct Cast<'a> {
    /// All hosts.
    pub hosts: &'a [HostId],
    /// The leader of the ledger.
    pub leader: Option<HostId>,
}

impl Cast<'_> {
    /// The hosts of a group. `rest` is the other group of the line.
    ///
    /// # Errors
    /// When the group needs a leader and there is none.
    pub fn hosts(&self, who: &Group, rest: Option<&Group>) -> Result<Vec<HostId>, String> {
        match who {
            Group::Hosts(hosts) => Ok(hosts.clone()),
            Group::Leader => Ok(vec![self.leader.ok_or("nobody leads")?]),
            Group::Follower => {
                let leader = self.leader.ok_or("nobody leads")?;
                let follower = self.hosts.iter().copied().find(|host| *host != leader);
                Ok(vec![follower.ok_or("nobody follows")?])
            }
            Group::Others => {
                let named = rest.map(|rest| self.hosts(rest, None)).transpose()?.unwrap_or_default();
                Ok(self.hosts.iter().copied().filter(|host| !named.contains(host)).collect())
            }
        }
    }

    /// Every pair of different hosts, one of each group.
    ///
    /// # Errors
    /// As [`Cast::hosts`], and when there is no such pair.
    pub fn pairs(&self, from: &Group, to: &Group) -> Result<Vec<(HostId, HostId)>, String> {
        let (from, to) = (self.hosts(from, Some(to))?, self.hosts(to, Some(from))?);
        let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
        let pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
        if pairs.is_empty() { Err("there are no two hosts between which that could be".to_owned()) } else { Ok(pairs) }
    }

    fn each(&self, who: &Group, action: impl Fn(HostId) -> Action) -> Result<Vec<Action>, String> {
        Ok(self.hosts(who, None)?.into_iter().map(action).collect())
    }

    /// The world's actions for a deed.
    ///
    /// # Errors
    /// As [`Cast::hosts`].
    pub fn actions(&self, deed: &Deed) -> Result<Vec<Action>, String> {
        match deed {
            Deed::Cut { from, to, both } => {
                let mut pairs = self.pairs(from, to)?;
                if *both {
                    pairs.extend(self.pairs(to, from)?);
                }
                Ok(vec![Action::Cut(pairs)])
            }
            Deed::Slow(from, to, extra_us) => {
                let slow = |(from, to)| Action::Slow(from, to, *extra_us);
                Ok(self.pairs(from, to)?.into_iter().map(slow).collect())
            }
            Deed::Heal => Ok(vec![Action::Heal]),
            Deed::Crash(who, length_us) => self.each(who, |host| Action::Crash(host, Loss::DropAll, *length_us)),
            Deed::Kill(who, length_us) => self.each(who, |host| Action::EndDaemon(host, *length_us)),
            Deed::Pause(who, length_us) => self.each(who, |host| Action::Pause(host, *length_us)),
            Deed::StopClock(who, length_us) => self.each(who, |host| Action::StopClock(host, *length_us)),
            Deed::Wall(who, offset_us) => self.each(who, |host| Action::SetWall(host, *offset_us)),
            Deed::SlowDisk(who, sync_us) => self.each(who, |host| Action::SlowDisk(host, *sync_us)),
            Deed::FillDisk(who) => self.each(who, |host| Action::FillDisk(host, 0, true)),
            Deed::FailSyncs(who, syncs) => self.each(who, |host| Action::FailSyncs(host, *syncs)),
            Deed::Hide(who) => self.each(who, Action::Hide),
            Deed::Mend(who) => self.each(who, Action::MendDisk),
            Deed::EndMachine(who) => self.each(who, |host| Action::EndMachine(host, 0)),
            Deed::FailStarts(who, starts) => self.each(who, |host| Action::FailStarts(host, *starts)),
            Deed::Hang(who, length_us) => self.each(who, |host| Action::Hang(host, *length_us, false)),
            Deed::Rot(who, length_us) => self.each(who, |host| Action::Rot(host, *length_us)),
            Deed::LoseDisk(who, length_us) => self.each(who, |host| Action::LoseDisk(host, *length_us)),
            Deed::Leave(who) => self.each(who, Action::Leave),
            Deed::Busy(who, late_us) => self.each(who, |host| Action::Busy(host, *late_us)),
            Deed::Strike(strike) => Ok(vec![Action::Strike(*strike)]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_for_hosts_become_hosts() {
        let hosts = [HostId(1), HostId(2), HostId(3)];
        let cast = Cast { hosts: &hosts, leader: Some(HostId(2)) };
        let cut = |both| Deed::Cut { from: Group::Leader, to: Group::Others, both };
        let one_way = vec![(HostId(2), HostId(1)), (HostId(2), HostId(3))];
        assert_eq!(cast.actions(&cut(false)).unwrap(), [Action::Cut(one_way)]);
        let Action::Cut(pairs) = &cast.actions(&cut(true)).unwrap()[0] else { panic!("a cut") };
        assert_eq!(pairs.len(), 4);
        let link = Deed::Cut { from: Group::Leader, to: Group::Follower, both: false };
        assert_eq!(cast.actions(&link).unwrap(), [Action::Cut(vec![(HostId(2), HostId(1))])]);
        let nobody = Cast { leader: None, ..cast };
        assert_eq!(nobody.actions(&cut(true)).unwrap_err(), "nobody leads");
        assert_eq!(nobody.hosts(&Group::Follower, None).unwrap_err(), "nobody leads");
        let alone = Cast { hosts: &hosts[..1], leader: Some(HostId(1)) };
        assert_eq!(alone.hosts(&Group::Follower, None).unwrap_err(), "nobody follows");
        assert_eq!(nobody.actions(&Deed::Pause(Group::Others, 5)).unwrap().len(), 3, "all, where nobody is named");
        let itself = Deed::Slow(Group::Hosts(hosts[..1].to_vec()), Group::Hosts(hosts[..1].to_vec()), 5);
        assert!(cast.actions(&itself).unwrap_err().contains("no two hosts"));
    }
}
