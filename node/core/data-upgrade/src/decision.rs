//! Decides what a node in the migration mode does next.

use fabric::{Code, Refusal};
use raft_store::limits::{MIN_LEVEL, feature_level_of};

const FORCE_HINT: &str = "stop the daemon on one voter, and run `smartnode start --force-upgrade` there";

/// Another node that membership reports as running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LiveNode {
    pub name: String,
    /// `None` until its gossip has arrived.
    pub version: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub level: u32,
    /// Whether a leader has just confirmed that `level` and `is_held` are current.
    pub has_quorum: bool,
    pub is_held: bool,
    pub live_nodes: Vec<LiveNode>,
    /// The names of the Raft members that are not running.
    pub absent_members: Vec<String>,
    /// Whether the operator has forced the upgrade, and this node has had the time to discover all live nodes.
    pub may_force: bool,
}

/// Why the feature level has not reached the floor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Blocker {
    NoQuorum,
    Hold,
    AbsentMembers(Vec<String>),
    /// The leader has yet to act.
    Leader,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Finish,
    /// A node that this version cannot work with is running.
    Exit {
        node: String,
        version: String,
    },
    /// Raise the level to the floor, despite a hold or absent members.
    Force,
    Wait(Blocker),
}

pub(crate) fn decide(facts: Facts) -> Decision {
    if facts.level >= MIN_LEVEL {
        return Decision::Finish;
    }
    let are_versions_known = facts.live_nodes.iter().all(|node| node.version.is_some());
    for LiveNode { name, version } in facts.live_nodes {
        if let Some(version) = version
            && feature_level_of(&version).is_none_or(|level| level < MIN_LEVEL)
        {
            return Decision::Exit { node: name, version };
        }
    }
    if !facts.has_quorum {
        Decision::Wait(Blocker::NoQuorum)
    } else if facts.may_force && are_versions_known {
        Decision::Force
    } else if facts.is_held {
        Decision::Wait(Blocker::Hold)
    } else if !facts.absent_members.is_empty() {
        Decision::Wait(Blocker::AbsentMembers(facts.absent_members))
    } else {
        Decision::Wait(Blocker::Leader)
    }
}

impl Blocker {
    /// The response to API clients.
    pub(crate) fn refusal(&self) -> Refusal {
        let waiting = |cause: &str| {
            Refusal::new(Code::NotReady, format!("this node is waiting to upgrade data of an earlier version: {cause}"))
        };
        match self {
            Blocker::NoQuorum => waiting("no majority of the voters is reachable").hint(
                "start this version on the other nodes; if a majority is lost, first recover the quorum with the \
                 earlier version",
            ),
            Blocker::Hold => waiting("the feature level is held")
                .hint(format!("to upgrade anyway, with no way back to the earlier version, {FORCE_HINT}")),
            Blocker::AbsentMembers(names) => waiting(&format!("Raft members are down: {}", names.join(", ")))
                .hint(format!("start this version on them. To upgrade without them, {FORCE_HINT}")),
            Blocker::Leader => waiting("the leader has not raised the feature level yet")
                .hint("try again in a moment; if this persists, check the logs of the voters"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live(version: Option<&str>) -> Vec<LiveNode> {
        vec![LiveNode { name: "n2".to_owned(), version: version.map(str::to_owned) }]
    }

    fn old_cluster() -> Facts {
        let live_nodes = live(Some(env!("CARGO_PKG_VERSION")));
        Facts { level: MIN_LEVEL - 1, has_quorum: true, live_nodes, ..Facts::default() }
    }

    #[test]
    fn mode_ends_at_the_floor_even_under_a_hold() {
        assert_eq!(decide(Facts { level: MIN_LEVEL, is_held: true, ..Facts::default() }), Decision::Finish);
        assert_eq!(decide(old_cluster()), Decision::Wait(Blocker::Leader));
        assert_eq!(decide(Facts::default()), Decision::Wait(Blocker::NoQuorum));
    }

    #[test]
    fn hold_and_absent_member_block_until_forced() {
        let absent = || vec!["n3".to_owned()];
        assert_eq!(decide(Facts { is_held: true, ..old_cluster() }), Decision::Wait(Blocker::Hold));
        let decision = decide(Facts { absent_members: absent(), ..old_cluster() });
        assert_eq!(decision, Decision::Wait(Blocker::AbsentMembers(absent())));
        let forced = Facts { is_held: true, absent_members: absent(), may_force: true, ..old_cluster() };
        assert_eq!(decide(forced), Decision::Force);
    }

    #[test]
    fn force_needs_a_quorum_and_no_old_node() {
        let forced = || Facts { may_force: true, ..old_cluster() };
        assert_eq!(decide(Facts { has_quorum: false, ..forced() }), Decision::Wait(Blocker::NoQuorum));
        assert_eq!(decide(Facts { live_nodes: live(None), ..forced() }), Decision::Wait(Blocker::Leader));
        let exit = Decision::Exit { node: "n2".to_owned(), version: "0.5.0".to_owned() };
        assert_eq!(decide(Facts { live_nodes: live(Some("0.5.0")), ..forced() }), exit);
    }
}
