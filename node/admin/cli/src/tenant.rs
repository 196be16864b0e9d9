//! `tenant create`, `update`, `list`, `inspect` and `delete`.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::Bound;
use serde_json::{Value, json};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Tenant, UpdateTenant};
use smartnode_settings::error::{CliError, Exit};

use super::flags::PlainListArgs;
use super::lists::print_all;
use super::output::{self, Row};
use super::session::Session;
use super::update_helpers::{OrNone, cores_or_none, or_none, size_or_none};
use crate::arg_error::ArgError;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum TenantCommand {
    /// Create a tenant
    Create {
        /// Name of the tenant.
        name: String,
        /// Parent tenant
        #[arg(long, value_name = "NAME")]
        parent: Option<String>,
        #[command(flatten)]
        limits: LimitFlags,
    },
    /// Change a tenant's quotas and network policy
    ///
    /// Existing resources are kept even if they exceed the new limits.
    Update {
        /// Name of the tenant.
        name: String,
        /// Never schedule the tenant's machines on shared nodes, even if it has no dedicated node
        #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true)]
        require_dedicated: Option<bool>,
        /// Allow the tenant and its subtenants to build images in the cluster, in machines that can mount file systems
        #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, conflicts_with = "require_dedicated")]
        allow_builds: Option<bool>,
        #[command(flatten)]
        limits: LimitFlags,
    },
    /// List tenants and their quota usage
    #[command(visible_alias = "ls")]
    List(PlainListArgs),
    /// Show a tenant's quotas, usage and policy
    Inspect {
        /// Name of the tenant.
        name: String,
    },
    /// Delete a tenant
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the tenant.
        name: String,
        /// Also delete its subtenants and all their resources, including volumes; repeat the command to resume
        #[arg(long)]
        cascade: bool,
    },
}

fn parse_count(text: &str) -> Result<OrNone<u32>, ArgError> {
    or_none(text, |text| text.parse::<u32>().map_err(|_| ArgError::Expected("a number, or none")))
}

/// Parses `--limit NAME=VALUE`. The name may use dashes and omit the `bytes` suffix.
fn parse_limit(text: &str) -> Result<(String, Option<u64>), ArgError> {
    let (name, max) = text.split_once('=').ok_or(ArgError::Expected("NAME=LIMIT, such as services=500"))?;
    let name = name.trim().to_ascii_lowercase().replace('-', "_");
    let bound = Bound::from_name(&name).or_else(|| Bound::from_name(&format!("{name}_bytes")));
    let bound = bound.ok_or(ArgError::UnknownLimit)?;
    let max = match bound.is_in_bytes() {
        true => size_or_none(max.trim())?.0,
        false => parse_count(max.trim())?.0.map(u64::from),
    };
    Ok((bound.name().to_owned(), max))
}

#[derive(Debug, Args)]
pub struct LimitFlags {
    /// Maximum number of machines, or "none" for no limit
    #[arg(long, value_name = "N", value_parser = parse_count)]
    machines: Option<OrNone<u32>>,
    /// Quota of guaranteed CPU cores, or "none" for no limit
    #[arg(long, value_name = "CORES", value_parser = cores_or_none)]
    cpu: Option<OrNone<u32>>,
    /// Quota of guaranteed memory, such as 16GiB, or "none" for no limit
    #[arg(long, value_name = "SIZE", value_parser = size_or_none)]
    memory: Option<OrNone<u64>>,
    /// Storage quota, including copies and snapshots, or "none" for no limit
    #[arg(long, value_name = "SIZE", value_parser = size_or_none)]
    volumes: Option<OrNone<u64>>,
    /// Set another limit, such as services=500, machine-disk=20GiB or traffic=none; tenant inspect lists them all
    /// (repeatable)
    #[arg(long, value_name = "NAME=LIMIT", value_parser = parse_limit)]
    limit: Vec<(String, Option<u64>)>,
    /// Ports that the tenant may publish, such as 8000-8099,192.0.2.7:443, or "none"; replaces the current list
    #[arg(long, value_name = "PORTS", value_delimiter = ',')]
    ports: Option<Vec<String>>,
    /// Private subnets outside the cluster that the tenant may reach, such as 10.1.0.0/16, "none" or "all"; replaces
    /// the current list
    #[arg(long = "allow-egress", value_name = "SUBNETS", value_delimiter = ',')]
    reach: Option<Vec<String>>,
    /// Apply the default limits and block private networks (the default for new tenants)
    #[arg(long = "restricted",
        value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true)]
    guarded: Option<bool>,
}

impl LimitFlags {
    fn into_update(mut self) -> UpdateTenant {
        let expand = |items: Vec<String>| {
            let all =
                items.iter().flat_map(|item| if item == "all" { vec!["0.0.0.0/0", "::/0"] } else { vec![item.trim()] });
            all.filter(|item| *item != "none").map(str::to_owned).collect()
        };
        let (ports, reach) = (self.ports.take().map(expand), self.reach.take().map(expand));
        UpdateTenant {
            limits: self.limit.drain(..).collect(),
            ports,
            reach,
            guarded: self.guarded,
            require_dedicated: None,
            allow_builds: None,
            quota: self.into_quota_patch(),
        }
    }

    /// Builds the quota patch from the flags. A null value removes a limit.
    fn into_quota_patch(self) -> BTreeMap<String, Value> {
        let fields = [
            ("machines", self.machines.map(|max| json!(max.0))),
            ("cpu_millis", self.cpu.map(|max| json!(max.0))),
            ("memory_bytes", self.memory.map(|max| json!(max.0))),
            ("volume_bytes", self.volumes.map(|max| json!(max.0))),
        ];
        fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

/// A tenant's use of one resource, and its limit.
struct QuotaRow {
    resource: &'static str,
    used: u64,
    max: Option<u64>,
    format: fn(u64) -> String,
}

fn quota_usage(Tenant { quota, used, .. }: &Tenant) -> [QuotaRow; 4] {
    let machines = (u64::from(used.machines), quota.machines.map(u64::from));
    let usage =
        |resource, (used, max): (u64, Option<u64>), format: fn(u64) -> String| QuotaRow { resource, used, max, format };
    [
        usage("machines", machines, |count| count.to_string()),
        usage("cpu", (used.cpu_millis, quota.cpu_millis), human::cpu),
        usage("memory", (used.memory_bytes, quota.memory_bytes), human::bytes),
        usage("volumes", (used.volume_bytes, quota.volume_bytes), human::bytes),
    ]
}

impl QuotaRow {
    fn text(&self) -> String {
        let used = (self.format)(self.used);
        self.max.map_or_else(|| used.clone(), |max| format!("{used} of {}", (self.format)(max)))
    }
}

impl Row for Tenant {
    const COLUMNS: &'static [&'static str] =
        &["name", "parent", "machines", "cpu", "memory", "volumes", "images", "created"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let mut cells = vec![self.name.clone(), self.parent.clone().unwrap_or_else(|| "-".into())];
        cells.extend(quota_usage(self).iter().map(QuotaRow::text));
        // Includes the read-only directories of projects, which count towards this limit and not as volumes.
        let image_bytes = self.policy.limits.get("image_bytes").and_then(|limit| limit.used);
        cells.push(image_bytes.map_or_else(|| "-".into(), human::bytes));
        cells.push(human::age(now_ms, self.created_ms));
        cells
    }
}

/// Returns a warning if the tenant's current usage exceeds its new limits.
fn over_quota_warning(tenant: &Tenant) -> Option<String> {
    let is_over = |usage: &QuotaRow| usage.max.is_some_and(|max| usage.used > max);
    let over =
        quota_usage(tenant).into_iter().filter(is_over).map(|usage| format!("{} {}", usage.resource, usage.text()));
    let extra = tenant.policy.limits.iter().filter(|(_, it)| it.most.is_some_and(|max| it.used > Some(max)));
    let over = over.chain(extra.map(|(name, _)| name.clone())).collect::<Vec<_>>().join(", ");
    (!over.is_empty()).then(|| {
        format!(
            "warning: tenant {} exceeds its new quota ({over}); existing resources are kept, but no more can be added",
            tenant.name
        )
    })
}

async fn delete_with_resources(session: &mut Session, name: &str) -> Result<(), CliError> {
    // A repeated request with an idempotency key must reach the node even if the tenant is already gone.
    if session.global.dry_run || !session.global.yes || session.global.idempotency_key.is_none() {
        let preview = session.client.call(ops::PurgeTenant::at(name).dry_run(true)).await?;
        let text = format!("deleting tenant {name} also deletes:\n  {}", preview.notes.join("\n  "));
        if session.global.dry_run {
            session.report_dry_run();
            return output::print_object(session.global.output, &preview, name, || format!("{text}\n"));
        }
        session.explain_and_confirm(&text, &format!("Delete tenant {name} and all its resources"))?;
    }
    let operation = session.write(ops::PurgeTenant::at(name)).await?;
    session.follow_operation(operation).await?;
    session.report_done(&format!("tenant {name} deleted"))
}

pub(crate) async fn run(session: &mut Session, command: TenantCommand) -> Result<(), CliError> {
    let output = session.global.output;
    match command {
        TenantCommand::Create { name, parent, limits } => {
            let mut body = json!(limits.into_update());
            (body["name"], body["parent"]) = (json!(name), json!(parent));
            let tenant = session.write(ops::CreateTenant::at().partial_body(&body)).await?;
            output::print_name(output, &tenant, &tenant.name)
        }
        TenantCommand::Update { name, require_dedicated, allow_builds, limits } => {
            let body = UpdateTenant { require_dedicated, allow_builds, ..limits.into_update() };
            if body == UpdateTenant::default() {
                return Err(CliError::new(Exit::Usage, "nothing to update").hint("smartnode tenant update --help"));
            }
            let tenant = session.write(ops::UpdateTenant::at(&name).body(&body)).await?;
            over_quota_warning(&tenant).iter().for_each(|warning| session.info(warning));
            output::print_name(output, &tenant, &tenant.name)
        }
        TenantCommand::List(_) => print_all(session, ops::ListTenants::at().full_page()).await,
        TenantCommand::Inspect { name } => {
            let tenant = session.client.call(ops::GetTenant::at(&name)).await?;
            output::print_details(output, &tenant, &name)
        }
        TenantCommand::Delete { name, cascade: true } => delete_with_resources(session, &name).await,
        TenantCommand::Delete { name, cascade: false } => {
            session.confirm(&format!("Delete tenant {name}"))?;
            session
                .write_no_response(ops::DeleteTenant::at(&name))
                .await
                .map_err(|error| crate::hints::for_tenant(error, &name))?;
            session.report_done(&format!("tenant {name} deleted"))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use smartnode_api_types::types::{Quota, QuotaUsage, TenantLimit};

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        limits: LimitFlags,
    }

    #[test]
    fn limit_flags_map_to_request_fields() {
        let quota = |line: &str| json!(TestCli::try_parse_from(line.split(' ')).unwrap().limits.into_quota_patch());
        let all =
            json!({"machines": 20, "cpu_millis": 8_000, "memory_bytes": 16_u64 << 30, "volume_bytes": 100_u64 << 30});
        assert_eq!(quota("x --machines 20 --cpu 8 --memory 16GiB --volumes 100GiB"), all);
        assert_eq!(quota("x --memory none"), json!({"memory_bytes": null}));
        assert_eq!(quota("x"), json!({}));
        assert!(TestCli::try_parse_from(["x", "--machines", "many"]).is_err());
        let line =
            "x --limit machine-disk=1g --limit Services=none --ports 80,90-99 --allow-egress none --restricted=false";
        let all = json!({"limits": {"machine_disk_bytes": 1 << 30, "services": null}, "ports": ["80", "90-99"], "reach": [], "guarded": false});
        assert_eq!(json!(TestCli::try_parse_from(line.split(' ')).unwrap().limits.into_update()), all);
    }

    #[test]
    fn row_shows_usage_against_quota() {
        let mut tenant = Tenant {
            name: "acme".into(),
            parent: None,
            quota: Quota { machines: Some(20), memory_bytes: Some(2 << 30), ..Quota::default() },
            used: QuotaUsage { machines: 3, cpu_millis: 1_500, memory_bytes: 3 << 30, volume_bytes: 0 },
            policy: Default::default(),
            created_ms: 0,
            revision: 1,
        };
        tenant.policy.limits.insert("image_bytes".into(), TenantLimit { most: None, used: Some(3 << 20) });
        assert_eq!(tenant.cells(0)[2..7], ["3 of 20", "1.5 CPU", "3 GiB of 2 GiB", "0 B", "3 MiB"]);
        let expected = "warning: tenant acme exceeds its new quota (memory 3 GiB of 2 GiB); existing resources are kept, but no \
             more can be added";
        assert_eq!(over_quota_warning(&tenant).unwrap(), expected);
        assert_eq!(over_quota_warning(&Tenant { quota: Quota::default(), ..tenant }), None);
    }
}
