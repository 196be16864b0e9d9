//! Tenants, and names in general.

use std::collections::BTreeMap;

use fabric::model::{self, Limit};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::TenantPolicy;
use crate::extract::read_value;
use crate::failure::{Failure, lowercase_hint};

/// Parses a name that stands in `field`.
///
/// # Errors
/// `invalid`, with the field and the rule.
pub fn parse_name(field: &str, text: &str) -> Result<model::Name, Failure> {
    text.parse().map_err(|error: model::NameError| {
        fabric::rpc::Refusal::new("invalid", format!("{field}: {error}"))
            .field(field, text)
            .hint(lowercase_hint(text).unwrap_or_else(|| "choose another name".into()))
            .into()
    })
}

/// Refuses a name under which a new machine could not be looked up: resolvers take numbers for addresses (inet_aton(3))
/// and `localhost` for the host that asks.
///
/// # Errors
/// `invalid`.
pub fn check_host_name(name: &model::Name) -> Result<(), Failure> {
    let name = name.as_str();
    let (digits, radix) = name.strip_prefix("0x").map_or((name, 10), |digits| (digits, 16));
    let resolves_to = match name {
        "localhost" => "the machine that asks for it",
        _ if digits.chars().all(|digit| digit.is_digit(radix)) => "an IP address",
        _ => return Ok(()),
    };
    let rule = format!("programs take {name:?} for {resolves_to}, so that no machine can be found by it");
    Err(Failure::invalid("name", name, rule).hint("choose another name, such as web1"))
}

/// What a tenant may guarantee to its machines in all, and have of volumes; what is absent has no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Quota {
    /// Thousandths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u64>,
    /// Bytes of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machines: Option<u32>,
    /// Bytes of volumes and snapshots, with their copies, by their sizes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
}

impl Quota {
    /// All its limits.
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

/// What a tenant uses of its limits, together with the tenants below it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Used))]
pub struct QuotaUsage {
    /// Thousandths of a core that its machines are guaranteed.
    pub cpu_millis: u64,
    /// Bytes of memory that its machines are guaranteed.
    pub memory_bytes: u64,
    /// Machines.
    pub machines: u32,
    /// Bytes of volumes and snapshots, with their copies, by their sizes.
    pub volume_bytes: u64,
}

/// A tenant to be made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateTenant {
    /// Its name, unique in the cluster.
    pub name: String,
    /// The tenant above it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Its limits.
    #[serde(default)]
    pub quota: Quota,
    /// Further limits by their names, such as `services` or `machine_disk_bytes`: null is no limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, Option<u64>>,
    /// All ports that its tokens may publish, such as `8000-8099` or `192.0.2.7:443`. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<String>>,
    /// All private subnets that it may reach. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
    /// The usual limits hold for it, and private addresses are closed to it, as for every new tenant. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guarded: Option<bool>,
}

/// Changes to a tenant; what is absent stays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateTenant {
    /// Fields of its quota: null takes a limit away. One below what the tenant uses stops nothing, and refuses what is new.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quota: BTreeMap<String, Value>,
    /// Further limits by their names, such as `services` or `machine_disk_bytes`: null is no limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, Option<u64>>,
    /// All ports that its tokens may publish, such as `8000-8099` or `192.0.2.7:443`. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<String>>,
    /// All private subnets that it may reach. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
    /// The usual limits hold for it, and private addresses are closed to it, as for every new tenant. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guarded: Option<bool>,
    /// Never schedule the tenant's machines on shared nodes. Setting it also clears `isolation-ended`. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_dedicated: Option<bool>,
}

impl UpdateTenant {
    /// The limits that change.
    ///
    /// # Errors
    /// As for a quota that is read: for unknown fields and wrong types.
    pub fn limits(&self) -> serde_json::Result<Vec<Limit>> {
        let fields = Value::Object(self.quota.clone().into_iter().collect());
        let all = ["cpu_millis", "memory_bytes", "machines", "volume_bytes"]
            .into_iter()
            .zip(read_value::<Quota>(fields)?.limits());
        Ok(all.filter(|(name, _)| self.quota.contains_key(*name)).map(|(_, limit)| limit).collect())
    }
}

/// A tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Tenant {
    /// Its name.
    pub name: String,
    /// The tenant above it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Its limits.
    pub quota: Quota,
    /// What it uses of them.
    #[serde(default)]
    pub used: QuotaUsage,
    /// What keeps it apart from other tenants.
    #[serde(default)]
    #[serde(rename = "walls")]
    pub policy: TenantPolicy,
    /// When it was made.
    pub created_ms: u64,
    /// Its revision, as in the ETag.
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
        let limits = |quota: Value| serde_json::from_value::<UpdateTenant>(json!({ "quota": quota })).unwrap().limits();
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
        assert_eq!(parse_name("node", "N1").unwrap_err().refusal.hint.as_deref(), Some("names are in lower case: n1"));
        assert_eq!(parse_name("node", "N_1").unwrap_err().refusal.hint.as_deref(), Some("choose another name"));
    }
}
