//! Lookups and API calls that all controllers and handlers of this package use.

use fabric::model::Name;
use fabric::{Code, random_bytes};
use raft_store::policies::protection::NamedTarget;
use raft_store::policies::units::Unit;
use raft_store::state::encryption::target_label;
use smartnode_api_types::backend::{Caller, Method, Result, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{Call, JsonOperation};
use smartnode_api_types::types::BackupTarget;
use smartnode_secrets::decrypt_policy;

use crate::handle::Protect;

/// The subject of the controllers' audit entries.
const CONTROLLER_SUBJECT: &str = "protection";

/// Finds the unit that `NAME` or `KIND/NAME` refers to. A unit of which only the declaration remains comes last.
fn select_unit(units: Vec<Unit>, text: &str, has_members: impl Fn(&Unit) -> bool) -> Result<Unit> {
    let mut matches: Vec<Unit> = units.into_iter().filter(|it| it.name == text || it.to_string() == text).collect();
    if matches.len() > 1 && matches.iter().any(&has_members) {
        matches.retain(has_members);
    }
    if matches.len() > 1 {
        let names: Vec<String> = matches.iter().map(Unit::to_string).collect();
        return Err(Failure::new(Code::Invalid, format!("the name {text} is ambiguous"))
            .hint(format!("use one of: {}", names.join(", "))));
    }
    matches.pop().ok_or_else(|| {
        Failure::new(Code::NotFound, format!("no project, app, service or machine is named {text:?}"))
            .hint("list them with: smartnode protect status")
    })
}

pub(super) fn target_not_found(name: &Name) -> Failure {
    Failure::new(Code::NotFound, format!("backup target {name} not found"))
        .hint("list the available targets with: smartnode protect target list")
}

impl Protect {
    /// `text` is `NAME` or `KIND/NAME`. Fails if it is unknown or ambiguous.
    pub(crate) fn resolve_unit(&self, tenant: &Name, text: &str) -> Result<Unit> {
        self.parts.requests.check_tenant(tenant)?;
        self.read(|state| {
            select_unit(state.units(tenant), text, |unit| !state.unit_members(unit).is_empty()).map_err(|failure| {
                let name = text.rsplit('/').next().and_then(|name| name.parse::<Name>().ok());
                let owner = name.and_then(|name| match state.service(tenant, &name) {
                    Some(service) => state.unit_of_service(service),
                    None => state.unit_of_machine(state.machine_by_name(tenant, &name)?),
                });
                match owner.filter(|_| failure.refusal.code == Code::NotFound) {
                    Some(owner) => Failure::new(Code::NotFound, format!("{text} is part of {owner}"))
                        .hint(format!("use {owner}, which is protected as a whole")),
                    None => failure,
                }
            })
        })
    }

    /// A target without its credentials. To a tenant that may not use it, it does not exist.
    pub(crate) fn usable_target(&self, tenant: &Name, name: &Name) -> Result<NamedTarget> {
        let target = self.read(|state| state.named_target(name).filter(|it| state.may_use_target(tenant, it)));
        target.ok_or_else(|| target_not_found(name))
    }

    /// A target with its credentials and write key. Fails if the tenant may not use it, or this node has no CA key.
    pub(crate) fn open_target(&self, tenant: &Name, name: &Name) -> Result<(NamedTarget, BackupTarget)> {
        let target = self.usable_target(tenant, name)?;
        let credentials = self.decrypt_target(name, &target)?;
        Ok((target, credentials))
    }

    pub(crate) fn decrypt_target(&self, name: &Name, target: &NamedTarget) -> Result<BackupTarget> {
        let json = self.read(|state| decrypt_policy(state, &target_label(name.as_str()), &target.sealed))?;
        json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(|| {
            Failure::new(Code::Failed, format!("failed to decrypt the credentials of backup target {name}"))
                .hint(format!("an operator can set them again: smartnode protect target set {name} --to TARGET"))
        })
    }

    /// The caller for a controller's admin API requests: a member of the tenant.
    pub(crate) fn controller_caller(&self, tenant: &Name) -> Caller {
        Caller::new(format!("{CONTROLLER_SUBJECT}@{}", self.cluster.name()), Rights::Tenant(tenant.clone()))
    }

    /// Sends a request to this node's admin API, and parses the response.
    pub(crate) async fn call<O: JsonOperation>(&self, caller: &Caller, call: Call<O>) -> Result<O::Output> {
        let body = self.send(caller, call).await?;
        let body: &[u8] = if body.is_empty() { b"null" } else { &body };
        serde_json::from_slice(body)
            .map_err(|error| Failure::internal(format!("failed to parse API response: {error}")))
    }

    /// Like [`Protect::call`], for any operation. Returns the response body.
    pub(crate) async fn send<O>(&self, caller: &Caller, call: Call<O>) -> Result<bytes::Bytes> {
        let new_key = || fabric::Digest(random_bytes(&*self.cluster.seams().entropy)).to_string();
        let key = (call.method() != Method::GET).then(new_key);
        self.api()?.request(caller, call.method(), call.target(), call.http_body(), key.as_deref()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_needs_its_kind_only_if_it_is_ambiguous() {
        let tenant: Name = "acme".parse().unwrap();
        let units = ["project/shop", "service/shop", "app/blog", "project/blog"]
            .map(|text| Unit::parse(&tenant, text).unwrap());
        let select = |text: &str| match select_unit(units.to_vec(), text, |unit| *unit != units[3]) {
            Ok(unit) => unit.to_string(),
            Err(failure) => failure.refusal.code.to_string(),
        };
        assert_eq!(select("blog"), "app/blog");
        assert_eq!(select("project/blog"), "project/blog");
        assert_eq!(select("service/shop"), "service/shop");
        assert_eq!(select("shop"), Code::Invalid.as_str());
        assert_eq!(select("machine/blog"), Code::NotFound.as_str());
    }
}
