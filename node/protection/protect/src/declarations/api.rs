//! Admin API for declarations and defaults.

use std::sync::{Arc, Weak};

use fabric::Code;
use fabric::model::Name;
use raft_store::command::Command;
use raft_store::policies::protection::{self, Protection};
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
use smartnode_api::handler::{
    ApiState, Json, JsonBody, ResourcePath, Route, TenantPath, bind_method, require_operator, retry_on_conflict,
};
use smartnode_api_types::backend::{Caller, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DeclaredProtection, UpdateProtection};

use super::shared::target_not_found;
use super::{copy_notes, rules};
use crate::handle::Protect;

const UNIT_NAME_BYTES_MAX: usize = 255;

pub(super) fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    vec![
        bind_method(ops::GetProtection, protect, get_unit),
        bind_method(ops::SetProtection, protect, set_unit),
        bind_method(ops::UnsetProtection, protect, unset_unit),
        bind_method(ops::GetTenantProtection, protect, get_tenant_default),
        bind_method(ops::SetTenantProtection, protect, set_tenant_default),
        bind_method(ops::GetClusterProtection, protect, get_cluster_default),
        bind_method(ops::SetClusterProtection, protect, set_cluster_default),
    ]
}

/// The subject of a declaration or default.
#[derive(Clone)]
enum Scope {
    Unit(Unit),
    Tenant(Name),
    Cluster,
}

/// A scope's own rules, and those that it inherits.
struct Rules {
    own: Protection,
    inherited: Protection,
    /// 0 if nothing is stored.
    revision: u64,
}

impl Rules {
    fn effective(&self) -> Protection {
        self.own.clone().inheriting(&self.inherited)
    }
}

impl Scope {
    fn tenant(&self) -> Option<&Name> {
        match self {
            Scope::Unit(unit) => Some(&unit.tenant),
            Scope::Tenant(tenant) => Some(tenant),
            Scope::Cluster => None,
        }
    }

    fn unit(&self) -> Option<&Unit> {
        if let Scope::Unit(unit) = self { Some(unit) } else { None }
    }

    /// Whether a volume of the unit is in use in the other kind of mode. Assumed for a default.
    fn may_use_other_mode(&self, state: &State, is_synchronous: bool) -> bool {
        self.unit().is_none_or(|unit| {
            let mut volumes = state.unit_members(unit).volumes.into_iter();
            volumes.any(|volume| volume.options.sync.is_some() != is_synchronous && state.is_volume_in_use(volume))
        })
    }

    fn rules(&self, state: &State) -> Rules {
        let cluster = || state.default_protection(None).map(|it| it.value).unwrap_or_default();
        let (own, inherited) = match self {
            Scope::Unit(unit) => (state.declared_protection(unit), state.inherited_protection(&unit.tenant)),
            Scope::Tenant(tenant) => {
                let parent = state.tenants.get(tenant).and_then(|record| record.parent.as_ref());
                (
                    state.default_protection(Some(tenant)),
                    parent.map_or_else(cluster, |it| state.inherited_protection(it)),
                )
            }
            Scope::Cluster => (state.default_protection(None), Protection::default()),
        };
        let revision = own.as_ref().map_or(0, |it| it.revision);
        Rules { own: own.map(|it| it.value).unwrap_or_default(), inherited, revision }
    }

    fn command(&self, own: &Protection) -> Command {
        let own = Some(own).filter(|own| **own != Protection::default());
        match self {
            Scope::Unit(unit) => protection::set(unit, own),
            Scope::Tenant(_) | Scope::Cluster => protection::set_default(self.tenant(), own),
        }
    }

    fn view(&self, current: &Rules, notes: Vec<String>) -> DeclaredProtection {
        DeclaredProtection {
            tenant: self.tenant().map(Name::to_string),
            unit: self.unit().map(Unit::to_string),
            declared: rules::view(&current.own),
            effective: rules::view(&current.effective()),
            notes,
            revision: current.revision,
        }
    }
}

/// The cluster's name for a unit's service or machine, which a project's user may give as in the compose file.
fn member_name(state: &State, unit: &Unit, given: &str) -> Result<String> {
    let members = state.unit_members(unit);
    let services = members.services.iter().map(|it| it.name.as_str());
    let names: Vec<&str> = services.chain(members.machines.iter().map(|it| it.name.as_str())).collect();
    let prefixed = format!("{}-{given}", unit.name).replace('_', "-");
    let mut candidates = [Some(given), (unit.kind == UnitKind::Project).then_some(prefixed.as_str())].into_iter();
    let found = candidates.find_map(|candidate| candidate.filter(|it| names.contains(it)));
    found.map(str::to_owned).ok_or_else(|| {
        Failure::new(Code::NotFound, format!("{unit} has no service {given}")).hint("smartnode service list")
    })
}

impl Protect {
    async fn show_rules(&self, read: &Read, scope: Scope) -> Result<Json<DeclaredProtection>> {
        self.parts.requests.prepare_read(read).await?;
        scope.tenant().map(|tenant| self.parts.requests.check_tenant(tenant)).transpose()?;
        let rules = self.read(|state| scope.rules(state));
        Ok(Json(scope.view(&rules, Vec::from_iter(self.omission_warning(&scope, &rules)))))
    }

    fn omission_warning(&self, scope: &Scope, rules: &Rules) -> Option<String> {
        let (Scope::Unit(unit), Some(_)) = (scope, rules.effective().standby) else { return None };
        Some(format!("warning: {}", self.parts.sites.standby_omissions(unit)?))
    }

    /// Checks the target and the site where they change. Unchanged ones may have come from another site, and must not
    /// block other changes here.
    fn check_references(&self, caller: &Caller, scope: &Scope, before: &Protection, after: &Protection) -> Result<()> {
        match (after.backup.as_ref().filter(|_| after.backup != before.backup), scope.tenant()) {
            (None, _) => {}
            (Some(name), Some(tenant)) => drop(self.usable_target(tenant, name)?),
            (Some(name), None) => {
                let target = self.read(|state| state.named_target(name)).ok_or_else(|| target_not_found(name))?;
                if target.is_restricted {
                    return Err(Failure::new(
                        Code::Invalid,
                        format!("backup target {name} is limited to some tenants"),
                    )
                    .hint(format!("allow all: smartnode protect target set {name} --tenants all")));
                }
            }
        }
        let old_site = before.standby.as_ref().map(|it| &it.site);
        let Some(site) = after.standby.as_ref().map(|it| &it.site).filter(|site| Some(*site) != old_site) else {
            return Ok(());
        };
        let Some(tenant) = scope.tenant() else {
            return Err(Failure::new(Code::Invalid, "the cluster's default cannot have a standby")
                .hint(format!("sites grant access by tenant; run: smartnode protect default --standby-site {site}")));
        };
        if let Scope::Unit(unit) = scope {
            self.parts.sites.check_standby_size(unit)?;
        }
        let has_volumes = match scope {
            Scope::Unit(unit) => self.read(|state| !state.unit_members(unit).volumes.is_empty()),
            Scope::Tenant(_) | Scope::Cluster => true,
        };
        self.parts.sites.check_standby_site(caller, tenant, site.as_str(), has_volumes).map(drop)
    }

    /// Replaces a scope's own rules with the result of `change`, which runs again after a concurrent change.
    async fn change_rules(
        &self,
        write: &Write,
        scope: Scope,
        change: impl Fn(&Rules) -> Result<Protection> + Send + Sync,
    ) -> Result<Json<DeclaredProtection>> {
        let (scope, change) = (&scope, &change);
        let attempt = |read: Read, write: Write| async move {
            self.parts.requests.prepare_read(&read).await?;
            self.try_change_rules(&write, scope.clone(), change).await
        };
        retry_on_conflict(write, attempt).await
    }

    async fn try_change_rules(
        &self,
        write: &Write,
        scope: Scope,
        change: &(impl Fn(&Rules) -> Result<Protection> + Sync),
    ) -> Result<Json<DeclaredProtection>> {
        scope.tenant().map(|tenant| self.parts.requests.check_tenant(tenant)).transpose()?;
        let before = self.read(|state| scope.rules(state));
        if let Some(expected) = write.if_revision.filter(|expected| *expected != before.revision) {
            let message = format!("the protection has revision {}, not {expected}", before.revision);
            return Err(Failure::new(Code::Revision, message).hint("read it again, and retry"));
        }
        let mut after = Rules { own: change(&before)?, inherited: before.inherited.clone(), revision: before.revision };
        if after.own != before.own {
            if let Scope::Unit(unit) = &scope
                && self.read(|state| state.is_unit_standby(unit))
            {
                return Err(Failure::new(Code::Conflict, format!("{unit} is a standby at this site"))
                    .hint("change its protection at the primary site"));
            }
            self.check_references(&write.caller, &scope, &before.own, &after.own)?;
            if after.own.is_synchronous() && !before.own.is_synchronous() {
                self.check_unit_hosts(scope.unit()).await?;
            }
            let command = protection::if_revision(scope.command(&after.own), before.revision);
            let revision = self.parts.requests.write_policy(write, command).await?;
            after.revision = if after.own == Protection::default() { 0 } else { revision };
        }
        let mut notes = rules::removal_notes(&before.effective(), &after.effective());
        let needs_restart = self.read(|state| scope.may_use_other_mode(state, after.own.is_synchronous()));
        notes.extend(rules::mode_note(&before.own, &after.own, scope.unit().is_some(), needs_restart));
        if let (Scope::Unit(unit), Some(count)) = (&scope, after.own.copies) {
            notes.extend(self.read(|state| copy_notes::shortage_note(state, unit, count)));
            notes.extend(copy_notes::quota_note(self, unit, count));
        }
        notes.extend(self.omission_warning(&scope, &after));
        Ok(Json(scope.view(&after, notes)))
    }
}

async fn get_unit(
    protect: Arc<Protect>,
    api: ApiState,
    read: Read,
    ResourcePath(tenant, unit): ResourcePath,
) -> Result<Json<DeclaredProtection>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    protect.parts.requests.prepare_read(&read).await?;
    let scope = Scope::Unit(protect.resolve_unit(&tenant, &unit)?);
    protect.show_rules(&Read { linearizable: false, ..read }, scope).await
}

async fn set_unit(
    protect: Arc<Protect>,
    api: ApiState,
    write: Write,
    ResourcePath(tenant, text): ResourcePath,
    JsonBody(mut update): JsonBody<UpdateProtection>,
) -> Result<Json<DeclaredProtection>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    protect.cluster.ledger().linearizable().await?;
    let is_name = |name: &str| {
        name.len() <= UNIT_NAME_BYTES_MAX && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    let unit = match Unit::parse(&tenant, &text).filter(|unit| update.allow_missing && is_name(&unit.name)) {
        Some(unit) => unit,
        None => protect.resolve_unit(&tenant, &text)?,
    };
    if let Some(given) = update.drill_service.as_mut().filter(|it| !it.is_empty() && !update.allow_missing) {
        *given = protect.read(|state| member_name(state, &unit, given))?;
    }
    let change = |current: &Rules| rules::apply(current.own.clone(), &current.inherited, &update);
    protect.change_rules(&write, Scope::Unit(unit), change).await
}

async fn unset_unit(
    protect: Arc<Protect>,
    api: ApiState,
    write: Write,
    ResourcePath(tenant, unit): ResourcePath,
) -> Result<Json<DeclaredProtection>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    protect.cluster.ledger().linearizable().await?;
    let scope = Scope::Unit(protect.resolve_unit(&tenant, &unit)?);
    protect.change_rules(&write, scope, |_| Ok(Protection::default())).await
}

async fn get_tenant_default(
    protect: Arc<Protect>,
    api: ApiState,
    read: Read,
    tenant: TenantPath,
) -> Result<Json<DeclaredProtection>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    protect.show_rules(&read, Scope::Tenant(tenant)).await
}

async fn set_default(
    protect: &Protect,
    write: &Write,
    scope: Scope,
    update: UpdateProtection,
) -> Result<Json<DeclaredProtection>> {
    if let Some(service) = update.drill_service.as_ref().filter(|service| !service.is_empty()) {
        return Err(Failure::invalid("drill_service", service, "none in a default, which applies to many units"));
    }
    protect.cluster.ledger().linearizable().await?;
    protect.change_rules(write, scope, |current| rules::apply(current.own.clone(), &current.inherited, &update)).await
}

async fn set_tenant_default(
    protect: Arc<Protect>,
    api: ApiState,
    write: Write,
    tenant: TenantPath,
    JsonBody(update): JsonBody<UpdateProtection>,
) -> Result<Json<DeclaredProtection>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    set_default(&protect, &write, Scope::Tenant(tenant), update).await
}

async fn get_cluster_default(protect: Arc<Protect>, read: Read) -> Result<Json<DeclaredProtection>> {
    require_operator(&read.caller)?;
    protect.show_rules(&read, Scope::Cluster).await
}

async fn set_cluster_default(
    protect: Arc<Protect>,
    write: Write,
    JsonBody(update): JsonBody<UpdateProtection>,
) -> Result<Json<DeclaredProtection>> {
    require_operator(&write.caller)?;
    set_default(&protect, &write, Scope::Cluster, update).await
}
