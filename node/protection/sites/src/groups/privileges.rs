//! Workloads with host devices or added capabilities from another site.
//!
//! Only operators may create those, and a site acts as a member. Such a workload can take over its host, so a site that
//! an operator has trusted with them gains nothing more by writing them as an operator.

use fabric::model::Name;
use serde_json::Value;
use smartnode_api_types::backend::{Caller, Result, Rights};
use smartnode_api_types::failure::Failure;

use crate::grant::{Granted, require_member};
use crate::handle::Sites;

#[derive(Debug, PartialEq, Eq)]
enum SpecWrite {
    Create,
    Update(Name),
}

/// Recognizes the creation or update of a machine or service. `path` is relative to the tenant.
fn spec_write(method: &str, path: &str) -> Option<SpecWrite> {
    match (method, path.split_once('/')) {
        ("POST", None) if matches!(path, "machines" | "services") => Some(SpecWrite::Create),
        ("PATCH", Some(("machines" | "services", name))) => name.parse().ok().map(SpecWrite::Update),
        _ => None,
    }
}

fn adds_privileges(body: &Value) -> bool {
    let spec = body["spec"].get("machine").unwrap_or(&body["spec"]);
    ["cap_add", "devices"].into_iter().any(|field| spec[field].as_array().is_some_and(|list| !list.is_empty()))
}

impl Sites {
    /// The caller for a request that a site sends on its own behalf.
    pub(crate) fn site_caller(&self, granted: &Granted, method: &str, path: &str, body: &Value) -> Result<Caller> {
        let (site, tenant, member) = (granted.site(), granted.tenant(), granted.caller().clone());
        let Some(write) = spec_write(method, path) else { return Ok(member) };
        self.read(|state| {
            let has_privileges = |name: &Name| {
                let template = state.service(tenant, name).map(|service| &service.spec.machine);
                template
                    .or(state.machine_by_name(tenant, name).map(|it| &it.spec))
                    .is_some_and(|it| it.options.is_privileged())
            };
            let is_needed = adds_privileges(body) || matches!(&write, SpecWrite::Update(name) if has_privileges(name));
            if is_needed && state.link_claims(site).allows_privileges && require_member(state, site, tenant).is_ok() {
                return Ok(Caller::new(member.subject, Rights::Operator));
            }
            if adds_privileges(body) {
                return Err(Failure::denied("the link does not allow host devices or added capabilities")
                    .hint(format!("an operator there can run: smartnode site update {site} --privileged")));
            }
            Ok(member)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_writes_of_specs_can_carry_privileges() {
        assert_eq!(spec_write("POST", "services"), Some(SpecWrite::Create));
        assert_eq!(spec_write("PATCH", "machines/db"), Some(SpecWrite::Update("db".parse().unwrap())));
        for (method, path) in [("POST", "machines/db/exec"), ("PATCH", "machines/../../nodes"), ("POST", "tokens")] {
            assert_eq!(spec_write(method, path), None, "{path}");
        }
        assert!(adds_privileges(&json!({ "spec": { "machine": { "cap_add": ["NET_ADMIN"] } } })));
        assert!(adds_privileges(&json!({ "spec": { "devices": ["/dev/fuse"] } })));
        assert!(
            !adds_privileges(&json!({ "spec": { "cap_add": null, "devices": [] } })) && !adds_privileges(&json!(1))
        );
    }
}
