//! Admin API for named backup targets.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::{BackupPlan, BackupSchedule, Name, Retention};
use fabric::{Code, Refusal};
use raft_store::policies::protection::{NamedTarget, if_revision, set_target, target_key};
use raft_store::state::State;
use raft_store::state::encryption::target_label;
use smartnode_api::handler::{
    Json, JsonBody, PathParams, Route, StatusCode, bind_method, require_operator, require_operator_or_tenant,
    retry_on_conflict,
};
use smartnode_api_types::backend::{Query, Read, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    BackupTarget, List, NamedBackupTarget, RULE_OFF, SetBackupTarget, UpdateBackupSchedule, parse_name,
};
use smartnode_repository::{BackupKey, RepoError};
use smartnode_secrets::encrypt_policy;
use smartnode_volumes::{ScheduleSecrets, open_backup_target};

use super::shared::target_not_found;
use crate::handle::Protect;

const INTERVAL_DEFAULT_MS: u64 = 86_400_000;
const KEEP_DEFAULT: u32 = 7;
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const TENANTS_MAX: usize = 256;
const LISTED_USERS_MAX: usize = 100;
/// The values of `--backup` that name no target.
const RESERVED_NAMES: [&str; 2] = [RULE_OFF, "inherit"];

pub(super) fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    vec![
        bind_method(ops::ListBackupTargets, protect, list),
        bind_method(ops::SetBackupTarget, protect, set),
        bind_method(ops::DeleteBackupTarget, protect, delete),
    ]
}

fn tenant_view(name: &Name, target: &NamedTarget) -> NamedBackupTarget {
    let Retention { last: keep, hourly: keep_hourly, daily: keep_daily, weekly: keep_weekly } = target.retention;
    NamedBackupTarget {
        name: name.to_string(),
        every_ms: target.every_ms,
        keep,
        keep_hourly,
        keep_daily,
        keep_weekly,
        paused: target.is_paused,
        ..NamedBackupTarget::default()
    }
}

fn operator_view(state: &State, name: &Name, target: &NamedTarget) -> NamedBackupTarget {
    let users = state.stored_protections().filter(|it| it.value.backup.as_ref() == Some(name));
    let used_by = users.take(LISTED_USERS_MAX).map(|it| match (&it.key.tenant, it.key.name.as_str()) {
        (None, _) => "the cluster's default".to_owned(),
        (Some(tenant), "") => format!("the default of tenant {tenant}"),
        (Some(tenant), unit) => format!("{unit} of tenant {tenant}"),
    });
    NamedBackupTarget {
        to: Some(target.location.clone()),
        tenants: target.is_restricted.then(|| target.tenants.iter().map(Name::to_string).collect()),
        used_by: used_by.collect(),
        ..tenant_view(name, target)
    }
}

async fn list(protect: Arc<Protect>, read: Read, query: Query) -> Result<Json<List<NamedBackupTarget>>> {
    require_operator_or_tenant(&read.caller)?;
    protect.parts.requests.prepare_read(&read).await?;
    let views: Vec<_> = protect.read(|state| {
        let view = |(name, target): (Name, NamedTarget)| match &read.caller.rights {
            Rights::Tenant(own) => {
                let has_descendant = target.tenants.iter().any(|tenant| state.is_within(tenant, own));
                (has_descendant || state.may_use_target(own, &target)).then(|| tenant_view(&name, &target))
            }
            _ => Some(operator_view(state, &name, &target)),
        };
        state.named_targets().into_iter().filter_map(view).map(|view| (view.name.clone(), view)).collect()
    });
    let page = protect.parts.requests.paginate(&query, views.into_iter());
    Ok(Json(List::from_page(page, |target: &NamedBackupTarget| target.name.clone())))
}

/// Replaces a secret key with the two values that are derived from it, so that no node stores the key.
fn without_secret_key(mut place: BackupTarget) -> Result<BackupTarget> {
    if place.session_token.is_some() {
        return Err(Failure::new(Code::Invalid, "scheduled backups cannot use temporary credentials")
            .hint("use an access key without a session token"));
    }
    if place.recipient.is_empty() {
        let key = place.write_key.parse::<BackupKey>();
        let key = key.map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
        (place.recipient, place.write_key) = key.write_key().parts();
    }
    Ok(place)
}

impl Protect {
    fn existing_tenants(&self, names: &[String]) -> Result<Vec<Name>> {
        if names.len() > TENANTS_MAX {
            return Err(Failure::invalid("tenants", names.len(), format!("at most {TENANTS_MAX} tenants")));
        }
        let mut tenants = names.iter().map(|name| parse_name("tenants", name)).collect::<Result<Vec<Name>>>()?;
        tenants.iter().try_for_each(|tenant| self.parts.requests.check_tenant(tenant))?;
        tenants.sort();
        tenants.dedup();
        Ok(tenants)
    }

    /// Fails unless this node can list the target.
    async fn probe_target(&self, name: &Name, target: &NamedTarget) -> Result<()> {
        let store = open_backup_target(&self.decrypt_target(name, target)?, self.cluster.seams().clock.clone());
        let store = store.map_err(Refusal::from)?;
        match tokio::time::timeout(PROBE_TIMEOUT, store.list_folders()).await {
            Ok(listed) => Ok(listed.map(drop).map_err(|error| Refusal::from(RepoError::from(error)))?),
            Err(_) => Err(Failure::new(Code::Backup, format!("backup target {} did not respond", target.location))
                .hint("check --endpoint, and that the nodes can reach it")),
        }
    }

    /// Merges and validates the settings as for the schedule of a volume.
    fn updated_target(&self, name: &Name, request: SetBackupTarget) -> Result<NamedTarget> {
        let SetBackupTarget { place, every_ms, keep, keep_hourly, keep_daily, keep_weekly, tenants, resume } = request;
        let (place, stored) = (place.map(without_secret_key).transpose()?, self.read(|state| state.named_target(name)));
        let has_place = place.is_some();
        let credentials = match &stored {
            // A new place also repairs a target whose credentials cannot be decrypted.
            Some(stored) if has_place => self.decrypt_target(name, stored).unwrap_or_default(),
            Some(stored) => self.decrypt_target(name, stored)?,
            None if has_place => BackupTarget::default(),
            None => {
                return Err(target_not_found(name).hint("to create it, pass --to s3://BUCKET/PREFIX or --to DIRECTORY"));
            }
        };
        let retention = Retention { last: KEEP_DEFAULT, ..Retention::default() };
        let current =
            stored.unwrap_or(NamedTarget { every_ms: INTERVAL_DEFAULT_MS, retention, ..NamedTarget::default() });
        let mut secrets = ScheduleSecrets { target: credentials, periods: current.retention, ..Default::default() };
        let plan = BackupPlan::new(current.location, current.every_ms, current.retention.last, Vec::new());
        let update =
            UpdateBackupSchedule { place, every_ms, keep, keep_hourly, keep_daily, keep_weekly, ..Default::default() };
        let plan = secrets.update(&self.cluster, name.as_str(), BackupSchedule::from_plan(&plan), update)?;
        let (is_restricted, tenants) = match tenants {
            Some(names) => (!names.is_empty(), self.existing_tenants(&names)?),
            None => (current.is_restricted, current.tenants),
        };
        let json = serde_json::to_vec(&secrets.target).map_err(|error| Failure::internal(error.to_string()))?;
        let (label, entropy) = (target_label(name.as_str()), &*self.cluster.seams().entropy);
        Ok(NamedTarget {
            location: plan.target.clone(),
            every_ms: plan.interval_ms,
            retention: secrets.retention(&plan),
            tenants,
            is_restricted,
            sealed: self.read(|state| encrypt_policy(state, &label, json, entropy))?,
            is_paused: current.is_paused && !resume && !has_place,
        })
    }
}

async fn set(
    protect: Arc<Protect>,
    write: Write,
    PathParams(name): PathParams<String>,
    JsonBody(request): JsonBody<SetBackupTarget>,
) -> Result<Json<NamedBackupTarget>> {
    require_operator(&write.caller)?;
    if RESERVED_NAMES.contains(&name.as_str()) {
        return Err(Failure::invalid("name", name, "a name other than none and inherit"));
    }
    let name = parse_name("name", &name)?;
    let (protect, name, request) = (&protect, &name, &request);
    let attempt = |_: Read, write: Write| async move {
        protect.cluster.ledger().linearizable().await?;
        let stored = protect.read(|state| state.policies.get(&target_key(name)).map_or(0, |it| it.revision));
        let target = protect.updated_target(name, request.clone())?;
        if request.place.is_some() {
            protect.probe_target(name, &target).await?;
        }
        let command = if_revision(set_target(name, Some(target.clone())), write.if_revision.unwrap_or(stored));
        protect.parts.requests.set_policy(&write, command).await?;
        Ok(Json(protect.read(|state| operator_view(state, name, &target))))
    };
    retry_on_conflict(&write, attempt).await
}

async fn delete(protect: Arc<Protect>, write: Write, PathParams(name): PathParams<String>) -> Result<StatusCode> {
    require_operator(&write.caller)?;
    protect.parts.requests.set_policy(&write, set_target(&parse_name("name", &name)?, None)).await?;
    Ok(StatusCode::NO_CONTENT)
}
