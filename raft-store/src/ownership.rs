//! Which of two sites may run a group of machines. Pure.
//!
//! A transfer is a two-phase commit between two ledgers, and needs no clocks:
//!
//! | step | primary | standby |
//! |---|---|---|
//! | stop the machines, send the final checkpoint | `Stopping` | `Standby` |
//! | the checkpoint is durable | `Stopping` | `Prepared` |
//! | commit point, which competes with an abort in one log | `Released` | `Prepared` |
//! | the standby learns of it | `Released` | `Starting`, then `Primary` |
//! | the old primary learns of that | `Standby` | `Primary` |
//!
//! Sites send each other only committed states. Messages may be lost, repeated or late, so each rule in
//! [`Ownership::after_observing`] holds for every state that the peer has ever had.

use rkyv::{Archive, Deserialize, Serialize};

/// Far above any real generation. Keeps a faulty peer from causing an overflow.
pub const GENERATION_MAX: u64 = 1 << 48;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PhaseV1 {
    /// The only phase in which machines run.
    Primary,
    Stopping,
    Released,
    Standby,
    Prepared,
    /// This site owns the group, but has not activated its volumes yet.
    Starting,
    /// This site was the primary before its ledger was recovered or restored, which may have lost a release.
    Unconfirmed,
    /// The standby's machines and volumes are being deleted.
    Deleting,
}
pub type Phase = PhaseV1;

impl PhaseV1 {
    pub fn is_owner(self) -> bool {
        matches!(self, Phase::Primary | Phase::Stopping | Phase::Starting | Phase::Unconfirmed)
    }

    /// Whether a transfer is in progress.
    pub fn is_transferring(self) -> bool {
        matches!(self, Phase::Stopping | Phase::Released | Phase::Prepared | Phase::Starting)
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct OwnershipV1 {
    /// Increases with each change of owner.
    pub generation: u64,
    pub phase: PhaseV1,
    /// Identifies a transfer within a generation. The primary increases it with each attempt.
    pub attempt: u64,
}
pub type Ownership = OwnershipV1;

impl OwnershipV1 {
    pub fn with_phase(self, phase: Phase) -> Self {
        Ownership { phase, ..self }
    }

    /// The next state after seeing the peer's. `wins_ties` decides between two forced promotions to one generation.
    /// `is_fresh` means that the peer read its state after this site asked for it.
    pub fn after_observing(self, peer: Ownership, wins_ties: bool, is_fresh: bool) -> Self {
        use PhaseV1::*;
        let standby = Ownership { generation: peer.generation, phase: Standby, ..self };
        let is_same_generation = peer.generation == self.generation;
        match (self.phase, peer.phase) {
            _ if peer.generation > GENERATION_MAX => self,
            (Prepared, Released) if peer.attempt == self.attempt && peer.generation == self.generation + 1 => {
                peer.with_phase(Starting)
            }
            (Prepared, Primary | Unconfirmed) if is_same_generation && peer.attempt >= self.attempt => standby,
            (Released, Primary | Stopping | Unconfirmed) if peer.generation >= self.generation => standby,
            (Unconfirmed, Standby) if is_fresh && peer.generation <= self.generation => self.with_phase(Primary),
            (Deleting, _) => self,
            (_, other) if other.is_owner() && peer.generation > self.generation => standby,
            (own, other) if own.is_owner() && other.is_owner() && is_same_generation && !wins_ties => standby,
            _ => self,
        }
    }

    /// The state after the ledger has entered `epoch`, and may have lost its latest entries.
    pub fn after_recovery(self, epoch: u64) -> Self {
        match self.phase {
            Phase::Primary | Phase::Stopping | Phase::Unconfirmed => {
                Ownership { attempt: self.attempt.max(epoch << 32), ..self.with_phase(Phase::Unconfirmed) }
            }
            Phase::Starting => self.with_phase(Phase::Standby),
            _ => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::PhaseV1::*;
    use super::*;

    /// Two sites, each with every state that it has had. Any of those can reach the other at any time.
    type World = [Vec<Ownership>; 2];

    fn next_states(world: &World, site: usize) -> Vec<Ownership> {
        let (own, seen) = (*world[site].last().unwrap(), &world[1 - site]);
        let mut next: Vec<_> = seen.iter().map(|peer| own.after_observing(*peer, site == 0, false)).collect();
        let offers = seen.iter().filter(|peer| peer.phase == Stopping && peer.generation == own.generation);
        match own.phase {
            Primary if own.attempt < 3 => next.push(Ownership { attempt: own.attempt + 1, ..own.with_phase(Stopping) }),
            Stopping if seen.contains(&own.with_phase(Prepared)) => next.extend([
                own.with_phase(Primary),
                Ownership { generation: own.generation + 1, ..own.with_phase(Released) },
            ]),
            Stopping | Starting => next.push(own.with_phase(Primary)),
            Standby => next.extend(offers.map(|peer| peer.with_phase(Prepared))),
            Prepared => next.extend(offers.filter(|it| it.attempt > own.attempt).map(|it| it.with_phase(Prepared))),
            _ => {}
        }
        next
    }

    #[test]
    fn no_order_of_late_messages_gives_two_owners_or_none_for_good() {
        let start = |phase| vec![Ownership { generation: 1, phase, attempt: 0 }];
        let (mut open, mut visited) = (vec![[start(Primary), start(Standby)]], BTreeSet::new());
        while let Some(world) = open.pop() {
            let [mut a, mut b] = [0, 1].map(|site| *world[site].last().unwrap());
            assert!(!(a.phase.is_owner() && b.phase.is_owner()), "{world:?}");
            (a, b) = (a.after_observing(b, true, true), b.after_observing(a, false, true));
            assert!(a.phase.is_owner() || b.phase.is_owner(), "{world:?}");
            for site in 0..2 {
                for state in next_states(&world, site) {
                    let mut next = world.clone();
                    next[site].retain(|old| *old != state);
                    next[site].push(state);
                    if visited.insert(format!("{next:?}")) {
                        open.push(next);
                    }
                }
            }
        }
        assert!(visited.len() > 100, "{}", visited.len());
    }

    #[test]
    fn of_two_forced_promotions_exactly_one_survives() {
        let forced = Ownership { generation: 2, phase: Primary, attempt: 0 };
        assert_eq!(forced.after_observing(forced, true, false).phase, Primary);
        assert_eq!(forced.after_observing(forced, false, false).phase, Standby);
    }

    #[test]
    fn a_restored_primary_resumes_only_on_a_fresh_report_that_it_released_nothing() {
        let restored = Ownership { generation: 1, phase: Primary, attempt: 0 }.after_recovery(2);
        let peer = |generation, phase| Ownership { generation, phase, attempt: 1 };
        assert_eq!(restored.after_observing(peer(1, Standby), true, false).phase, Unconfirmed);
        assert_eq!(restored.after_observing(peer(1, Prepared), true, true).phase, Unconfirmed);
        assert_eq!(restored.after_observing(peer(3, Standby), true, true).phase, Unconfirmed);
        assert_eq!(restored.after_observing(peer(2, Primary), true, false).phase, Standby);
        assert_eq!(restored.after_observing(peer(1, Standby), true, true).phase, Primary);
        assert_eq!(peer(1, Prepared).after_observing(restored, true, false).phase, Standby);
    }
}
