//! Tenants and name validation.

use std::collections::BTreeMap;

use fabric::Code;
use fabric::model::{self, Limit};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::TenantPolicy;
use crate::failure::{Failure, lowercase_hint};
use crate::json::deserialize_value;

/// Parses a name. Errors refer to `field`.
pub fn parse_name(field: &str, text: &str) -> Result<model::Name, Failure> {
    text.parse().map_err(|error: model::NameError| {
        fabric::Refusal::new(Code::Invalid, format!("{field}: {error}"))
            .field(field, text)
            .hint(lowercase_hint(text).unwrap_or_else(|| "choose another name".into()))
            .into()
    })
}

/// Rejects machine names that could not be resolved: resolvers treat numbers as addresses (inet_aton(3)) and
/// `localhost` as the local host.
pub fn check_host_name(name: &model::Name) -> Result<(), Failure> {
    let name = name.as_str();
    let (digits, radix) = name.strip_prefix("0x").map_or((name, 10), |digits| (digits, 16));
    let resolves_to = match name {
        "localhost" => "the loopback address",
        _ if digits.chars().all(|digit| digit.is_digit(radix)) => "an IP address",
        _ => return Ok(()),
    };
    let rule = format!("a name that DNS resolvers do not interpret as {resolves_to}");
    Err(Failure::invalid("name", name, rule).hint("choose another name, such as web1"))
}

/// Limits on a tenant's total machine guarantees and volumes. Absent fields are unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Quota {
    /// Total guaranteed CPU, in thousandths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u64>,
    /// Total guaranteed memory, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Number of machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machines: Option<u32>,
    /// Total provisioned size of volumes and snapshots, including copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
}

impl Quota {
    pub fn limits(self) -> [Limit; 4] {
        let Quota { cpu_millis, memory_bytes, machines, volume_bytes } = self;
        [
            Limit::CpuMillis(cpu_millis),
            Limit::MemoryBytes(memory_bytes),
            Limit::Machines(machines),
            Limit::VolumeBytes(volume_bytes),
        ]
    }
}

impl From<Quota> for model::Quota {
    fn from(Quota { cpu_millis, memory_bytes, machines, volume_bytes }: Quota) -> Self {
        model::Quota { cpu_millis, memory_bytes, machines, later: model::QuotaExtension { volume_bytes } }
    }
}

impl From<model::Quota> for Quota {
    fn from(model::Quota { cpu_millis, memory_bytes, machines, later: extension }: model::Quota) -> Self {
        Quota { cpu_millis, memory_bytes, machines, volume_bytes: extension.volume_bytes }
    }
}

/// A tenant's quota usage, including subtenants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Used))]
pub struct QuotaUsage {
    /// Guaranteed CPU, in thousandths of a core.
    pub cpu_millis: u64,
    /// Guaranteed memory.
    pub memory_bytes: u64,
    /// Number of machines.
    pub machines: u32,
    /// Total provisioned size of volumes and snapshots, including copies.
    pub volume_bytes: u64,
}

/// A request to create a tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateTenant {
    /// Tenant name, unique in the cluster.
    pub name: String,
    /// Parent tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Resource quota.
    #[serde(default)]
    pub quota: Quota,
    /// Additional limits by name, such as `services` or `machine_disk_bytes`. Null means unlimited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, Option<u64>>,
    /// The complete list of ports that the tenant's tokens may publish, such as `8000-8099` or `192.0.2.7:443`.
    /// Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<String>>,
    /// The complete list of private subnets that the tenant may reach. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
    /// Whether the tenant is restricted: default limits apply and private addresses are blocked. New tenants are
    /// restricted by default. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guarded: Option<bool>,
}

/// A tenant update. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateTenant {
    /// Quota fields to change. Null removes a limit. A limit below current usage blocks new resources but does not
    /// affect existing ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quota: BTreeMap<String, Value>,
    /// Additional limits by name, such as `services` or `machine_disk_bytes`. Null means unlimited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, Option<u64>>,
    /// The complete list of ports that the tenant's tokens may publish, such as `8000-8099` or `192.0.2.7:443`.
    /// Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<String>>,
    /// The complete list of private subnets that the tenant may reach. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
    /// Whether the tenant is restricted: default limits apply and private addresses are blocked. New tenants are
    /// restricted by default. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guarded: Option<bool>,
    /// Never schedule the tenant's machines on shared nodes. Setting this field also clears the `isolation-ended`
    /// alert. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_dedicated: Option<bool>,
    /// Whether the tenant and its subtenants may build images in the cluster. Operators only. Cannot be combined with
    /// `require_dedicated`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_builds: Option<bool>,
}

impl UpdateTenant {
    /// The limits that change. Fails on unknown fields and wrong types.
    pub fn changed_limits(&self) -> serde_json::Result<Vec<Limit>> {
        let fields = Value::Object(self.quota.clone().into_iter().collect());
        let all = ["cpu_millis", "memory_bytes", "machines", "volume_bytes"]
            .into_iter()
            .zip(deserialize_value::<Quota>(fields)?.limits());
        Ok(all.filter(|(name, _)| self.quota.contains_key(*name)).map(|(_, limit)| limit).collect())
    }
}

/// A tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Tenant {
    /// Tenant name.
    pub name: String,
    /// Parent tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Resource quota.
    pub quota: Quota,
    /// Quota usage.
    #[serde(default)]
    pub used: QuotaUsage,
    /// Isolation policy.
    #[serde(default)]
    #[serde(rename = "walls")]
    pub policy: TenantPolicy,
    /// Creation time.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

impl From<model::TenantRecord> for Tenant {
    fn from(record: model::TenantRecord) -> Self {
        Tenant {
            name: record.name.to_string(),
            parent: record.parent.map(|parent| parent.to_string()),
            quota: record.quota.into(),
            used: QuotaUsage::default(),
            policy: TenantPolicy::default(),
            created_ms: record.created_ms,
            revision: record.revision,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn update_changes_only_the_listed_limits() {
        let limits =
            |quota: Value| serde_json::from_value::<UpdateTenant>(json!({ "quota": quota })).unwrap().changed_limits();
        let changed = limits(json!({ "machines": 3, "memory_bytes": null })).unwrap();
        assert_eq!(changed, [Limit::MemoryBytes(None), Limit::Machines(Some(3))]);
        assert_eq!(limits(json!({})).unwrap(), []);
        assert!(limits(json!({ "colour": 3 })).unwrap_err().to_string().starts_with("unknown field `colour`"));
        assert!(limits(json!({ "machines": -1 })).is_err());
    }

    #[test]
    fn numeric_and_localhost_machine_names_are_rejected() {
        for (name, is_valid) in [
            ("web", true),
            ("0day", true),
            ("1-2", true),
            ("0xyz", true),
            ("localhost", false),
            ("1234", false),
            ("0x7f000001", false),
        ] {
            let result = check_host_name(&name.parse().unwrap());
            assert_eq!(result.is_ok(), is_valid, "{name}");
            assert!(result.err().is_none_or(|failure| failure.refusal.message.contains(name)), "{name}");
        }
    }

    #[test]
    fn lowercase_hint_appears_only_if_case_is_the_problem() {
        assert_eq!(parse_name("node", "N1").unwrap_err().refusal.hint.as_deref(), Some("use a lowercase name: n1"));
        assert_eq!(parse_name("node", "N_1").unwrap_err().refusal.hint.as_deref(), Some("choose another name"));
    }
}
