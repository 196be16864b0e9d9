//! Nodes that are down or short of something, voters that are missing, and backups of the cluster itself.

use std::time::Duration;

use fabric::human;
use fabric::model::{NodeRecord, NodeState, overdue};
use raft_store::state::State;
use smartnode_api::backend::Liveness;
use smartnode_api::types::TroubleKind;
use smartnode_member::address::says_unreached;
use smartnode_member::owners::is_absent;
use smartnode_member::room;

use super::{NodeSeen, Observed, Quorum, Trouble};

/// Runnable tasks for each core, in thousandths, from which on a host is overloaded.
const OVERLOAD_MILLIS: u32 = 3_000;
/// A host is short of memory with less than this share of what it offers, in percent.
const MEMORY_LEFT_PERCENT: u64 = 5;

/// Problems with voters and with the connection to a leader.
pub fn quorum(observed: &Observed) -> Vec<Trouble> {
    let Some(Quorum { tolerance, words, wanted, alive, cut_off_ms }) = &observed.quorum else { return Vec::new() };
    let trouble = |name: &str, code, reason: String, next: &str| Trouble {
        kind: TroubleKind::Cluster,
        tenant: None,
        name: name.to_owned(),
        code,
        reason,
        since_ms: None,
        next: next.to_owned(),
    };
    let mut all = Vec::new();
    if tolerance.is_none() {
        all.push(trouble("voters", "writes-stopped", words.clone(), "smartnode doctor"));
    } else if alive < wanted {
        all.push(trouble("voters", "voters", format!("{alive} of {wanted} vote; {words}"), "smartnode node list"));
    }
    if let Some(ms) = cut_off_ms {
        let age = human::duration(Duration::from_millis(*ms));
        let words =
            format!("this node has heard no leader for {age}: what it tells of machines and services is as old");
        all.push(trouble("ledger", "cut-off", words, "smartnode doctor"));
    }
    all
}

/// Whether the cluster's own backups are late or have failed.
pub fn backups(wished: &State, now_ms: u64) -> Option<Trouble> {
    let reason = overdue(wished.settings.later.backup.as_deref()?, now_ms)?;
    Some(Trouble {
        kind: TroubleKind::Cluster,
        tenant: None,
        name: "backup".to_owned(),
        code: "backup",
        reason,
        since_ms: None,
        next: "smartnode backup --schedule".to_owned(),
    })
}

/// A resource of which a node reports to be short.
fn strained(said: &NodeState) -> Option<(&'static str, String)> {
    if room::says_full(said) {
        return Some(("disk", "its disk is nearly full: no machine starts there".to_owned()));
    }
    let (left, offered) = (said.memory_available_bytes, said.capacity.memory_bytes);
    // Zero means that the host does not report it.
    if left > 0 && left < offered / 100 * MEMORY_LEFT_PERCENT {
        return Some(("memory", format!("{} of memory are left", human::bytes(left))));
    }
    let tasks = f64::from(said.load_millis) / 1000.0;
    (said.load_millis >= OVERLOAD_MILLIS)
        .then(|| ("overload", format!("it is overloaded: {tasks:.1} tasks want each core")))
}

/// Problems of a node that answers: code, reason and remedy.
fn ails(name: &str, seen: &NodeSeen, now_ms: u64) -> Vec<(&'static str, String, String)> {
    let mut all = Vec::new();
    let there = |command: &str| format!("on {name}: {command}");
    if let Some(said) = &seen.said {
        if says_unreached(said) {
            let words = "no other node can open a connection to it".to_owned();
            all.push(("unreached", words, there("smartnode doctor")));
        }
        all.extend(strained(said).map(|(code, reason)| {
            let next = match code {
                "disk" => there("du -xhd1 /var/lib/smartnode | sort -h"),
                _ => format!("smartnode node inspect {name}"),
            };
            (code, reason, next)
        }));
    }
    if let Some(ahead_ms) = seen.ailing.clock_ahead_ms {
        let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
        let by = human::duration(Duration::from_millis(ahead_ms.unsigned_abs()));
        all.push(("clock", format!("its clock is {by} {side} the cluster's"), there("timedatectl set-ntp true")));
    }
    if let Some(ends_ms) = seen.ailing.certificate_ends_ms {
        let words = match ends_ms.checked_sub(now_ms) {
            Some(left) => format!("its certificate ends in {}", human::duration(Duration::from_millis(left))),
            None => "its certificate has ended".to_owned(),
        };
        all.push(("certificate", format!("{words}, and was not renewed"), there("smartnode doctor")));
    }
    all
}

fn of_node(record: &NodeRecord, seen: &NodeSeen, now_ms: u64) -> Vec<Trouble> {
    let name = record.name.to_string();
    let trouble = |code, reason, since_ms, next| Trouble {
        kind: TroubleKind::Node,
        tenant: None,
        name: name.clone(),
        code,
        reason,
        since_ms,
        next,
    };
    if matches!(seen.liveness, Liveness::Down | Liveness::Unknown) {
        if is_absent(record, now_ms) {
            return Vec::new();
        }
        let next = format!("on {name}: smartnode start --detach; if it is gone for good: smartnode node remove {name}");
        let words = format!("it is down: it does not answer at {}", record.address);
        return vec![trouble("node-down", words, Some(seen.since_ms), next)];
    }
    ails(&name, seen, now_ms).into_iter().map(|(code, reason, next)| trouble(code, reason, None, next)).collect()
}

/// Problems of all nodes. An announced absence is not one.
pub fn nodes(wished: &State, observed: &Observed, now_ms: u64) -> Vec<Trouble> {
    let seen = wished.nodes.values().filter_map(|record| Some((record, observed.nodes.get(&record.id)?)));
    seen.flat_map(|(record, seen)| of_node(record, seen, now_ms)).collect()
}
