//! The declared protection of units, the defaults of tenants and the cluster, and named backup targets.
//!
//! Each rule is inherited separately: from the unit's declaration, else from the default of its tenant or the nearest
//! ancestor, else from the cluster's default.

use std::collections::BTreeSet;

use fabric::model::{Name, Replication, Retention, VolumeRecord};
use serde::{Deserialize, Serialize};

use super::units::Unit;
use super::{Stored, put_or_delete, stored, wrap};
use crate::command::{Command, NamedTargetV1, Policy, PolicyCommand, PolicyKey, PolicyKind};
use crate::state::{PolicyRecord, State};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Protection {
    /// Copies of each volume on other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// The replication mode of each copied volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// A named target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyRule>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<DrillRule>,
    /// Whether an unset `backup` is off instead of inherited.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_backup: bool,
    /// Likewise for `standby`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_standby: bool,
    /// Likewise for `drill`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_drill: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyRule {
    pub site: Name,
    pub every_ms: u64,
    #[serde(default)]
    pub wait_for_peer: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrillRule {
    pub every_ms: u64,
    pub command: Vec<String>,
    /// The service in which the command runs.
    pub service: Option<String>,
}

impl Protection {
    /// Whether any rule protects something.
    pub fn is_active(&self) -> bool {
        self.copies.is_some_and(|copies| copies > 0) || self.backup.is_some() || self.standby.is_some()
    }

    /// Whether the rules ask for `sync` or `strict`.
    pub fn is_synchronous(&self) -> bool {
        self.replication.is_some_and(|mode| !mode.is_async())
    }

    /// Takes the rules that are neither set nor off from `default`.
    #[must_use]
    pub fn inheriting(mut self, default: &Protection) -> Self {
        self.copies = self.copies.or(default.copies);
        self.replication = self.replication.or(default.replication.filter(|_| self.copies != Some(0)));
        if self.backup.is_none() && !self.no_backup {
            (self.backup, self.no_backup) = (default.backup.clone(), default.no_backup);
        }
        if self.standby.is_none() && !self.no_standby {
            (self.standby, self.no_standby) = (default.standby.clone(), default.no_standby);
        }
        if self.drill.is_none() && !self.no_drill {
            (self.drill, self.no_drill) = (default.drill.clone(), default.no_drill);
        }
        self
    }

    /// Removes an inherited drill if there is no standby to try.
    fn without_idle_drill(self) -> Self {
        let has_standby = self.standby.is_some();
        Protection { drill: self.drill.filter(|_| has_standby), ..self }
    }
}

/// The mode with the stronger guarantee.
pub fn stronger_mode(one: Replication, other: Replication) -> Replication {
    if one.is_async() || other == Replication::Strict { other } else { one }
}

/// The number of copies that a volume should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyGoal {
    pub copies: u32,
    /// False if only the cluster's default asks for the copies. Their absence then raises no alert.
    pub is_promised: bool,
}

/// A backup target that tenants can use without seeing its location or credentials.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("NamedTarget({:?})", self.location)]
pub struct NamedTarget {
    /// A directory or `s3://BUCKET/PREFIX`.
    pub location: String,
    pub every_ms: u64,
    pub retention: Retention,
    /// The tenants that may use the target, with their descendants. Empty means all, unless `is_restricted` is set.
    pub tenants: Vec<Name>,
    /// Keeps the target closed after the last of its `tenants` is deleted.
    pub is_restricted: bool,
    /// The credentials and the write key, encrypted with a key derived from the CA key.
    pub sealed: Vec<u8>,
    /// Set by a cluster restore.
    pub is_paused: bool,
}

/// The content of [`NamedTargetV1::settings`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct NamedTargetSettings {
    location: String,
    every_ms: u64,
    retention: Retention,
}

pub fn protection_key(unit: &Unit) -> PolicyKey {
    PolicyKey::new(PolicyKind::Protection, Some(&unit.tenant), &unit.to_string())
}

/// The key of a tenant's default, or of the cluster's.
pub fn default_key(tenant: Option<&Name>) -> PolicyKey {
    PolicyKey::new(PolicyKind::Protection, tenant, "")
}

pub fn target_key(name: &Name) -> PolicyKey {
    PolicyKey::new(PolicyKind::NamedTarget, None, name.as_str())
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a struct with string keys serializes to JSON")
}

/// Sets or deletes a unit's declaration.
pub fn set(unit: &Unit, protection: Option<&Protection>) -> Command {
    put_or_delete(protection_key(unit), protection.map(|it| Policy::Protection(to_json(it))))
}

/// Sets or deletes the default of a tenant, or of the cluster.
pub fn set_default(tenant: Option<&Name>, protection: Option<&Protection>) -> Command {
    put_or_delete(default_key(tenant), protection.map(|it| Policy::Protection(to_json(it))))
}

/// Sets or deletes a named target.
pub fn set_target(name: &Name, target: Option<NamedTarget>) -> Command {
    let policy = target.map(|target| {
        let NamedTarget { location, every_ms, retention, tenants, is_restricted, sealed, is_paused } = target;
        let settings = to_json(&NamedTargetSettings { location, every_ms, retention });
        let tenants = (is_restricted || !tenants.is_empty()).then_some(tenants);
        Policy::NamedTarget(Box::new(NamedTargetV1 { settings, tenants, sealed, is_paused }))
    });
    put_or_delete(target_key(name), policy)
}

/// Makes one of the commands above fail if its record no longer has `revision`, which is 0 for a missing record.
pub fn if_revision(command: Command, revision: u64) -> Command {
    let Command::Policy(request) = command else { return command };
    wrap(match *request {
        PolicyCommand::Put { key, policy } => PolicyCommand::Replace { key, policy: Some(Box::new(policy)), revision },
        PolicyCommand::Delete(key) => PolicyCommand::Replace { key, policy: None, revision },
        other => other,
    })
}

fn read_protection(record: &PolicyRecord) -> Option<Stored<'_, Protection>> {
    let Policy::Protection(json) = &record.policy else { return None };
    Some(stored(record, serde_json::from_str(json).ok()?))
}

fn read_target(record: &PolicyRecord) -> Option<NamedTarget> {
    let Policy::NamedTarget(target) = &record.policy else { return None };
    let NamedTargetSettings { location, every_ms, retention } = serde_json::from_str(&target.settings).ok()?;
    Some(NamedTarget {
        location,
        every_ms,
        retention,
        tenants: target.tenants.clone().unwrap_or_default(),
        is_restricted: target.tenants.is_some(),
        sealed: target.sealed.clone(),
        is_paused: target.is_paused,
    })
}

impl State {
    /// Whether there is any declaration, default or running drill.
    pub fn has_protection(&self) -> bool {
        [PolicyKind::Protection, PolicyKind::Drill].into_iter().any(|kind| self.policies_of(kind).next().is_some())
    }

    pub fn declared_protection(&self, unit: &Unit) -> Option<Stored<'_, Protection>> {
        read_protection(self.policies.get(&protection_key(unit))?)
    }

    /// A tenant's own default, or the cluster's.
    pub fn default_protection(&self, tenant: Option<&Name>) -> Option<Stored<'_, Protection>> {
        read_protection(self.policies.get(&default_key(tenant))?)
    }

    /// All declarations and defaults.
    pub fn stored_protections(&self) -> impl Iterator<Item = Stored<'_, Protection>> + '_ {
        self.policies_of(PolicyKind::Protection).filter_map(|record| read_protection(record))
    }

    /// The defaults that apply in a tenant, nearest first.
    fn defaults_for(&self, tenant: &Name) -> Vec<Stored<'_, Protection>> {
        let tenants = self.self_and_ancestors(tenant);
        tenants.iter().map(Some).chain([None]).filter_map(|tenant| self.default_protection(tenant)).collect()
    }

    /// The rules of a unit without a declaration.
    pub fn inherited_protection(&self, tenant: &Name) -> Protection {
        self.defaults_for(tenant).iter().fold(Protection::default(), |near, far| near.inheriting(&far.value))
    }

    pub fn effective_protection(&self, unit: &Unit) -> Protection {
        self.protection_with(unit, &self.inherited_protection(&unit.tenant))
    }

    fn protection_with(&self, unit: &Unit, inherited: &Protection) -> Protection {
        let declared = self.declared_protection(unit).map(|it| it.value).unwrap_or_default();
        declared.inheriting(inherited).without_idle_drill()
    }

    /// The nearest record that applies to a unit.
    pub fn protection_source(&self, unit: &Unit) -> Option<PolicyKey> {
        let nearest = self.declared_protection(unit).or_else(|| self.defaults_for(&unit.tenant).into_iter().next());
        nearest.map(|it| it.key.clone())
    }

    /// The units of all tenants that have members and an active rule, with their effective protection.
    pub fn protected_units(&self) -> Vec<(Unit, Protection)> {
        let mut all = Vec::new();
        for tenant in self.tenants.keys() {
            let inherited = self.inherited_protection(tenant);
            if !inherited.is_active() && self.policies_in(PolicyKind::Protection, Some(tenant)).is_empty() {
                continue;
            }
            for (unit, members) in self.units_with_members(tenant) {
                let protection = self.protection_with(&unit, &inherited);
                if protection.is_active() && !members.is_empty() {
                    all.push((unit, protection));
                }
            }
        }
        all
    }

    /// The copies that a unit's rules ask of one of its volumes; `None` if no rule applies or the volume can have no
    /// copies. A count that a user stated for the volume overrides a default, and a declaration only raises it.
    pub fn copy_goal(&self, unit: &Unit, volume: &VolumeRecord) -> Option<CopyGoal> {
        if volume.options.outside.is_some() || volume.options.is_standby() || volume.snapshot_of.is_some() {
            return None;
        }
        let declared = self.declared_protection(unit).and_then(|it| it.value.copies);
        let inherited = || {
            let mut defaults = self.defaults_for(&unit.tenant).into_iter();
            defaults.find_map(|it| Some(CopyGoal { copies: it.value.copies?, is_promised: it.key.tenant.is_some() }))
        };
        match (declared, volume.stated_copies()) {
            (Some(copies), stated) => Some(CopyGoal { copies: copies.max(stated.unwrap_or(0)), is_promised: true }),
            (None, Some(copies)) => inherited().map(|_| CopyGoal { copies, is_promised: true }),
            (None, None) => inherited(),
        }
    }

    /// The mode that one of a unit's volumes should have; `None` if the unit has no such rule or the volume has no
    /// copies. A declaration sets the mode, and a default only raises it. Volumes that are written together have one
    /// mode, so the strongest rule of their units applies.
    pub fn replication_goal(&self, unit: &Unit, volume: &VolumeRecord) -> Option<Replication> {
        if volume.desired_copies == 0 || volume.options.is_standby() || volume.snapshot_of.is_some() {
            return None;
        }
        let goal_of = |unit: &Unit| {
            let inherited =
                || Some(stronger_mode(self.effective_protection(unit).replication?, volume.options.replication));
            self.declared_protection(unit).and_then(|it| it.value.replication).or_else(inherited)
        };
        let own = goal_of(unit)?;
        let volumes = self.replication_peers(volume).into_iter().chain([volume]);
        let units: BTreeSet<Unit> = volumes.flat_map(|it| self.units_of_volume(it)).collect();
        Some(units.iter().filter_map(goal_of).fold(own, stronger_mode))
    }

    pub fn named_target(&self, name: &Name) -> Option<NamedTarget> {
        read_target(self.policies.get(&target_key(name))?)
    }

    /// Sorted by name.
    pub fn named_targets(&self) -> Vec<(Name, NamedTarget)> {
        let records = self.policies_of(PolicyKind::NamedTarget);
        records.filter_map(|record| Some((record.key.name.parse().ok()?, read_target(record)?))).collect()
    }

    pub fn may_use_target(&self, tenant: &Name, target: &NamedTarget) -> bool {
        (target.tenants.is_empty() && !target.is_restricted)
            || target.tenants.iter().any(|allowed| self.is_within(tenant, allowed))
    }
}
