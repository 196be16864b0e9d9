use proptest::prelude::*;

use super::*;

const HOLDER: NodeId = NodeId([7; 32]);

fn secs(s: f64) -> Duration {
    Duration::from_secs_f64(s)
}

fn leader_table() -> LeaseTable {
    let mut table = LeaseTable::default();
    table.become_leader(3);
    table.on_applied(secs(100.0), 3);
    table
}

#[test]
fn no_grant_before_the_terms_first_entry() {
    let mut table = LeaseTable::default();
    assert_eq!(table.grant(secs(1.0), HOLDER, 5), Err(GrantError::NotLeading));
    table.become_leader(3);
    table.on_applied(secs(1.0), 2);
    assert_eq!(table.grant(secs(1.0), HOLDER, 5), Err(GrantError::LeaderNotReady));
    table.on_applied(secs(2.0), 3);
    assert_eq!(table.grant(secs(2.0), HOLDER, 5), Ok(Grant { term: 3, ttl_ms: 6000, revision: 5 }));
    table.step_down();
    assert_eq!(table.grant(secs(2.0), HOLDER, 5), Err(GrantError::NotLeading));
    assert_eq!(table.check(secs(99.0), HOLDER, true), LeaseVerdict::Unknown);
}

#[test]
fn new_leader_waits_a_full_lease_before_expiring_any() {
    let table = leader_table();
    assert_eq!((LeaseTable::default().inherited_until(), table.inherited_until()), (None, Some(secs(106.18))));
    assert_eq!(table.check(secs(106.17), HOLDER, true), LeaseVerdict::Unknown);
    assert_eq!(table.check(secs(106.18), HOLDER, true), LeaseVerdict::Expired { term: 3 });
    assert_eq!(
        table.check(secs(100.0), HOLDER, false),
        LeaseVerdict::Expired { term: 3 },
        "no lease, nothing to wait for"
    );
}

#[test]
fn grant_lasts_for_ttl_plus_drift_margin() {
    let mut table = leader_table();
    table.grant(secs(110.0), HOLDER, 1).unwrap();
    assert_eq!(table.check(secs(116.17), HOLDER, true), LeaseVerdict::Held { until: secs(116.18) });
    assert_eq!(table.check(secs(116.18), HOLDER, true), LeaseVerdict::Expired { term: 3 });
}

#[test]
fn leases_are_short_only_in_a_small_cluster_whose_nodes_all_support_them() {
    let ttls = [(5, 3), (6, 3), (6, 60), (6, 61)].map(|(level, nodes)| ttl_for(level, nodes));
    assert_eq!(ttls, [LEASE_TTL, SHORT_LEASE_TTL, SHORT_LEASE_TTL, LEASE_TTL]);
}

#[test]
fn short_grant_does_not_shorten_an_earlier_one() {
    let mut table = leader_table();
    table.grant(secs(110.0), HOLDER, 1).unwrap();
    table.set_ttl(secs(110.0), SHORT_LEASE_TTL);
    assert_eq!(table.grant(secs(110.5), HOLDER, 1).unwrap().ttl_ms, 4_250);
    assert_eq!(table.check(secs(111.0), HOLDER, true), LeaseVerdict::Held { until: secs(116.18) });
    table.grant(secs(120.0), HOLDER, 1).unwrap();
    let until = Duration::from_micros(124_377_500);
    assert_eq!(table.check(secs(121.0), HOLDER, true), LeaseVerdict::Held { until });
}

#[test]
fn new_leader_outwaits_long_leases_if_the_ttl_has_just_decreased() {
    let inherited_ms = |mut table: LeaseTable, short_since: f64| {
        table.set_ttl(secs(short_since), SHORT_LEASE_TTL);
        table.become_leader(3);
        table.on_applied(secs(100.0), 3);
        table.inherited_until().unwrap().as_millis()
    };
    let waits = [50.0, 99.0, 100.0].map(|short_since| inherited_ms(LeaseTable::default(), short_since));
    assert_eq!(waits, [104_377, 105_180, 106_180]);
    let mut restored = LeaseTable::default();
    restored.set_ttl(secs(50.0), SHORT_LEASE_TTL);
    restored.restore_ttl(secs(99.0), SHORT_LEASE_TTL);
    assert_eq!(inherited_ms(restored, 99.0), 105_180, "a snapshot may hide long leases");
}

#[test]
fn entry_of_a_later_term_ends_the_grants() {
    let mut table = leader_table();
    table.on_applied(secs(101.0), 4);
    assert_eq!(table.grant(secs(101.0), HOLDER, 1), Err(GrantError::NotLeading));
}

#[test]
fn recent_contact_blocks_every_takeover() {
    let mut table = leader_table();
    table.record_contact(secs(200.0), HOLDER);
    assert_eq!(table.check(secs(202.9), HOLDER, false), LeaseVerdict::Held { until: secs(203.0) });
    assert_eq!(table.begin_takeover(secs(202.9), HOLDER, true), Err(LeaseVerdict::Held { until: secs(203.0) }));
    assert!(table.begin_takeover(secs(203.0), HOLDER, false).is_ok());
}

#[test]
fn non_exclusive_takeover_carries_no_term() {
    let mut table = leader_table();
    table.grant(secs(200.0), HOLDER, 1).unwrap();
    assert_eq!(
        table.begin_takeover(secs(200.0), HOLDER, false),
        Ok(0),
        "if a lease is needed after all, it is refused"
    );
    table.end_takeover(0, HOLDER);
    assert!(table.grant(secs(200.1), HOLDER, 1).is_ok(), "it concerns no lease");
}

#[test]
fn absence_blocks_takeover_until_the_node_ends_it() {
    let mut table = leader_table();
    table.record_absence(secs(200.0), HOLDER, secs(60.0));
    assert_eq!(table.check(secs(261.0), HOLDER, false), LeaseVerdict::Held { until: secs(261.8) });
    table.record_absence(secs(200.0), HOLDER, secs(1.0));
    assert_eq!(
        table.check(secs(261.0), HOLDER, true),
        LeaseVerdict::Held { until: secs(261.8) },
        "a shorter one takes nothing back"
    );
    table.end_absence(HOLDER);
    assert_eq!(table.check(secs(261.0), HOLDER, true), LeaseVerdict::Expired { term: 3 });
}

#[test]
fn renewals_wait_for_the_outcome_of_every_takeover() {
    let mut table = leader_table();
    assert_eq!(table.begin_takeover(secs(200.0), HOLDER, true), Ok(3));
    assert_eq!(table.begin_takeover(secs(200.0), HOLDER, true), Ok(3));
    table.end_takeover(3, HOLDER);
    assert_eq!(table.grant(secs(200.1), HOLDER, 1), Err(GrantError::TakeoverPending));
    table.end_takeover(2, HOLDER);
    assert_eq!(table.grant(secs(200.1), HOLDER, 1), Err(GrantError::TakeoverPending), "of another term");
    table.end_takeover(3, HOLDER);
    assert!(table.grant(secs(200.1), HOLDER, 1).is_ok());
}

#[test]
fn sweep_drops_expired_entries() {
    let mut table = leader_table();
    table.grant(secs(200.0), HOLDER, 1).unwrap();
    table.record_absence(secs(200.0), HOLDER, secs(60.0));
    table.record_contact(secs(200.0), HOLDER);
    let before = table.clone();
    table.remove_expired(secs(201.0));
    assert_eq!(table, before);
    table.remove_expired(secs(300.0));
    assert_eq!(table, leader_table());
}

#[test]
fn machine_is_frozen_or_killed_before_lease_expiry() {
    assert_eq!(phase(secs(4.4), secs(6.0)), Phase::Run);
    assert_eq!(phase(secs(4.5), secs(6.0)), Phase::Freeze);
    assert_eq!(phase(secs(5.4), secs(6.0)), Phase::Freeze);
    assert_eq!(phase(secs(5.5), secs(6.0)), Phase::KillUnlessFrozen);
}

#[test]
fn thawing_needs_a_lease_and_a_view_that_still_names_the_owner() {
    let mut holder = LeaseHolder::default();
    assert!(!holder.may_thaw(secs(1.0), 100, true), "never granted");
    holder.on_grant(secs(10.0), &Grant { term: 1, ttl_ms: 6000, revision: 50 });
    holder.on_grant(secs(9.0), &Grant { term: 1, ttl_ms: 6000, revision: 40 });
    assert_eq!(holder.deadline(), Some(secs(16.0)), "an older grant that comes late takes nothing back");
    assert!(holder.may_thaw(secs(11.0), 50, true));
    assert!(!holder.may_thaw(secs(11.0), 49, true), "the view is older than the grant");
    assert!(!holder.may_thaw(secs(11.0), 60, false), "another owner");
    assert!(!holder.may_thaw(secs(14.6), 60, true), "about to end");
    assert!(!holder.clone().begin_absence(secs(16.0), secs(12.0), secs(60.0)), "it may have been taken over already");
    assert!(holder.begin_absence(secs(15.9), secs(12.0), secs(60.0)));
    assert_eq!(holder.deadline(), Some(secs(72.0)));
    holder.end_absence();
    assert_eq!(holder.deadline(), Some(secs(16.0)));
}

/// One step of a random schedule. The arguments are milliseconds (`u16`), or select a renewal or node (`u8`).
#[derive(Debug, Clone)]
enum Step {
    Advance(u16),
    /// Advances time until the leader considers the lease expired.
    Expire,
    /// A renewal without any delay, which leaves the smallest safety margin.
    Renew,
    Send,
    Arrive(u8),
    ReadIndex(u8),
    Grant(u8),
    Respond(u8),
    Elect(u8),
    FirstEntry,
    /// The leader commits an entry after which leases are short, or long.
    SetShort(bool),
    /// A node applies the entries of `SetShort` that it lacks.
    CatchUp(u8),
    BeginTakeover,
    EndTakeover,
    PlanAbsence(u16),
    EndAbsence,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1u16..3000).prop_map(Step::Advance),
        2 => Just(Step::Expire),
        2 => Just(Step::Renew),
        4 => Just(Step::Send),
        4 => any::<u8>().prop_map(Step::Arrive),
        4 => any::<u8>().prop_map(Step::ReadIndex),
        4 => any::<u8>().prop_map(Step::Grant),
        4 => any::<u8>().prop_map(Step::Respond),
        1 => (0u8..3).prop_map(Step::Elect),
        2 => Just(Step::FirstEntry),
        5 => Just(Step::BeginTakeover),
        2 => any::<bool>().prop_map(Step::SetShort),
        2 => (0u8..3).prop_map(Step::CatchUp),
        1 => Just(Step::EndTakeover),
        1 => (1u16..10_000).prop_map(Step::PlanAbsence),
        1 => Just(Step::EndAbsence),
    ];
    proptest::collection::vec(step, 1..300)
}

/// A renewal in flight. Each stage may be delayed arbitrarily.
#[derive(Debug)]
struct Renewal {
    sent: Duration,
    leader: Option<usize>,
    confirmed: bool,
    grant: Option<Grant>,
    delivered: bool,
}

struct World {
    now_ms: f64,
    clock_rates: [f64; 4],
    tables: Vec<LeaseTable>,
    terms: [u64; 3],
    /// The node that can reach a quorum. Deposed leaders do not know that they are deposed.
    leader: usize,
    holder: LeaseHolder,
    renewals: Vec<Renewal>,
    takeover_term: Option<u64>,
    /// Per node, the term and TTL of each entry that it has yet to apply.
    unapplied: [Vec<(u64, Duration)>; 3],
}

impl World {
    fn new(rates: [f64; 4]) -> Self {
        let mut world = World {
            now_ms: 0.0,
            clock_rates: rates,
            tables: vec![LeaseTable::default(); 3],
            terms: [0; 3],
            leader: 0,
            holder: LeaseHolder::default(),
            renewals: vec![],
            takeover_term: None,
            unapplied: Default::default(),
        };
        world.elect(0);
        world
    }

    /// Reads the clock of a node; node 3 is the holder. Each clock has its own offset and drifts by up to 1 %.
    fn clock(&self, node: usize) -> Duration {
        Duration::from_secs_f64(node as f64 * 1000.0 + self.now_ms / 1000.0 * self.clock_rates[node])
    }

    fn elect(&mut self, node: usize) {
        let term = self.terms.iter().max().unwrap() + 1;
        (self.leader, self.terms[node]) = (node, term);
        self.tables[node].become_leader(term);
    }

    fn catch_up(&mut self, node: usize) {
        let now = self.clock(node);
        for (term, ttl) in std::mem::take(&mut self.unapplied[node]) {
            self.tables[node].set_ttl(now, ttl);
            self.tables[node].on_applied(now, term);
        }
    }

    fn apply_first_entry(&mut self) {
        self.catch_up(self.leader);
        let (now, term) = (self.clock(self.leader), self.terms[self.leader]);
        self.tables[self.leader].on_applied(now, term);
        // An earlier leader's takeover proposal is either committed or lost before this entry. Model it as lost, so the
        // holder keeps its machines.
        self.takeover_term = self.takeover_term.filter(|proposed_in| *proposed_in == term);
    }

    fn pick_renewal(&self, n: u8, ready: impl Fn(&Renewal) -> bool) -> Option<usize> {
        let open: Vec<usize> = (0..self.renewals.len()).filter(|i| ready(&self.renewals[*i])).collect();
        (!open.is_empty()).then(|| open[n as usize % open.len()])
    }

    fn is_lease_held(&self) -> bool {
        self.holder.deadline().is_some_and(|deadline| self.clock(3) < deadline)
    }

    /// Runs one stage of a lease renewal. Ignores other steps.
    fn step_renewal(&mut self, step: &Step) {
        match step {
            Step::Send => {
                let sent = self.clock(3);
                self.renewals.push(Renewal { sent, leader: None, confirmed: false, grant: None, delivered: false });
            }
            Step::Arrive(n) => {
                if let Some(i) = self.pick_renewal(*n, |r| r.leader.is_none()) {
                    self.renewals[i].leader = Some(*n as usize % 3);
                }
            }
            // Only the leader that reaches a quorum now completes the round.
            Step::ReadIndex(n) => {
                let leader = self.leader;
                if let Some(i) = self.pick_renewal(*n, |r| r.leader == Some(leader) && !r.confirmed) {
                    self.renewals[i].confirmed = true;
                }
            }
            Step::Grant(n) => {
                if let Some(i) = self.pick_renewal(*n, |r| r.confirmed && r.grant.is_none()) {
                    let at = self.renewals[i].leader.unwrap_or(0);
                    let now = self.clock(at);
                    self.renewals[i].grant = self.tables[at].grant(now, HOLDER, 0).ok();
                }
            }
            Step::Respond(n) => {
                if let Some(i) = self.pick_renewal(*n, |r| r.grant.is_some() && !r.delivered) {
                    let (sent, grant) = (self.renewals[i].sent, self.renewals[i].grant.unwrap());
                    self.renewals[i].delivered = true;
                    self.holder.on_grant(sent, &grant);
                }
            }
            _ => {}
        }
    }

    fn step(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::Advance(ms) => self.now_ms += f64::from(*ms),
            Step::Expire => {
                for _ in 0..800 {
                    let now = self.clock(self.leader);
                    if matches!(self.tables[self.leader].check(now, HOLDER, true), LeaseVerdict::Expired { .. }) {
                        break;
                    }
                    self.now_ms += 10.0;
                }
                return self.step(&Step::BeginTakeover);
            }
            Step::Renew => {
                let now = self.clock(self.leader);
                if let Ok(grant) = self.tables[self.leader].grant(now, HOLDER, 0) {
                    self.holder.on_grant(self.clock(3), &grant);
                }
            }
            Step::Send | Step::Arrive(_) | Step::ReadIndex(_) | Step::Grant(_) | Step::Respond(_) => {
                self.step_renewal(step)
            }
            Step::Elect(who) => self.elect(*who as usize),
            Step::FirstEntry => self.apply_first_entry(),
            Step::SetShort(is_short) => {
                let entry = (self.terms[self.leader], if *is_short { SHORT_LEASE_TTL } else { LEASE_TTL });
                self.unapplied.iter_mut().for_each(|entries| entries.push(entry));
                self.apply_first_entry();
            }
            Step::CatchUp(node) => self.catch_up(*node as usize),
            Step::BeginTakeover => {
                let now = self.clock(self.leader);
                if let Ok(term) = self.tables[self.leader].begin_takeover(now, HOLDER, true) {
                    self.takeover_term = Some(term);
                }
            }
            Step::EndTakeover => {
                if let Some(term) = self.takeover_term.take() {
                    self.tables[self.leader].end_takeover(term, HOLDER);
                    // Reset the holder: its old lease is irrelevant after a takeover. A real node learns the machine's
                    // new epoch before it gets a grant in that epoch.
                    self.holder = LeaseHolder::default();
                    self.renewals.clear();
                }
            }
            Step::PlanAbsence(ms) => {
                let (sent, length) = (self.clock(3), Duration::from_millis((*ms).into()));
                for (i, table) in self.tables.iter_mut().enumerate() {
                    let now = Duration::from_secs_f64(i as f64 * 1000.0 + self.now_ms / 1000.0 * self.clock_rates[i]);
                    table.record_absence(now, HOLDER, length);
                }
                self.holder.begin_absence(sent, sent, length);
            }
            Step::EndAbsence => {
                self.holder.end_absence();
                self.tables.iter_mut().for_each(|table| table.end_absence(HOLDER));
            }
        }
        match self.takeover_term {
            Some(_) if self.is_lease_held() => Err(format!("taken while held, after {step:?}")),
            _ => Ok(()),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Invariant I7: the holder has no valid lease from the start of a takeover until its outcome is applied.
    #[test]
    fn takeover_never_overlaps_a_held_lease(
        rates in proptest::array::uniform4(0.99f64..1.01),
        steps in steps(),
    ) {
        let mut world = World::new(rates);
        for step in &steps {
            if let Err(broken) = world.step(step) {
                prop_assert!(false, "{broken}");
            }
        }
    }
}

/// Shows that the property test can fail: with clocks beyond the allowed rates, a fast leader takes over too early.
#[test]
fn excessive_clock_drift_violates_the_invariant() {
    let mut world = World::new([1.05, 1.0, 1.0, 0.99]);
    let script = [
        Step::FirstEntry,
        Step::Advance(7000),
        Step::Send,
        Step::Arrive(0),
        Step::ReadIndex(0),
        Step::Grant(0),
        Step::Respond(0),
        Step::Advance(5950),
        Step::BeginTakeover,
    ];
    assert!(script.iter().any(|step| world.step(step).is_err()));
}
