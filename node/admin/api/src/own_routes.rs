//! The routes that need nothing from the node but its rules of access: liveness, the version and permission checks.

use fabric::model::Name;

use crate::backend::Read;
use crate::extract::Params;
use crate::failure::Class;
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::rights::roles;
use crate::route::{Route, bind};
use crate::shared::ApiState;
use crate::types::{AccessDecision, Version, parse_name};

pub(crate) fn routes() -> Vec<Route> {
    vec![bind(ops::CheckHealth, healthz), bind(ops::GetVersion, version), bind(ops::CanI, can_i)]
}

async fn healthz() -> &'static str {
    "ok\n"
}

async fn version(_: Params<ops::GetVersion>) -> Json<Version> {
    Json(Version::current())
}

async fn can_i(api: ApiState, read: Read, params: Params<ops::CanI>) -> ApiResult<Json<AccessDecision>> {
    let verb = params.get::<String>(ops::CanIQuery::VERB, "a verb")?.unwrap_or_default();
    let resource = params.get::<String>(ops::CanIQuery::RESOURCE, "a resource kind")?.unwrap_or_default();
    let (kind, name) = resource.split_once('/').map_or((&*resource, None), |(kind, name)| (kind, Some(name)));
    let (verb, kind) = roles::normalize(&verb, kind);
    let name = name.map(|name| parse_name(kind, name)).transpose()?;
    let tenant = params.get::<Name>(ops::CanIQuery::TENANT, "a tenant name")?;
    let decision = roles::check_permission(&read.caller, verb, kind).and_then(|()| match (&tenant, &name) {
        (Some(tenant), name) => {
            api.check_tenant(&read.caller, tenant)?;
            name.as_ref().map_or(Ok(()), |name| api.check_resource(&read.caller, tenant, kind, name))
        }
        (None, _) => Ok(()),
    });
    match decision {
        Ok(()) => Ok(Json(AccessDecision { allowed: true, reason: None })),
        Err(failure) if matches!(failure.class, Class::Denied | Class::NotFound) => {
            Ok(Json(AccessDecision { allowed: false, reason: Some(failure.refusal.message) }))
        }
        Err(failure) => Err(failure.into()),
    }
}
