//! These tests fail if a new command, limit or table is neither covered by a limit test nor listed as exempt.
#![expect(clippy::disallowed_methods, reason = "reads the sources")]

use std::collections::BTreeSet;

use super::*;

/// Command variants that increase no limited resource, except by a status field of bounded size.
const NO_GROWTH: &[(&str, &str)] = &[
    ("Command", "InitCluster AdmitNode UpdateNode RemoveNode PlanAbsence EndAbsence CreateToken RevokeToken AddCa"),
    ("Command", "SetFeatureLevel Setting SetQuota DeleteTenant DeleteImage DeleteNetwork SetDesired RestartMachine"),
    ("Command", "Forget ForgetLost Place Starting Confirm Failed Ended Release Takeover UseDisk"),
    ("Command", "MoveBegin MoveSwitch MoveAbort MoveMeasured SetLeaseWaiver"),
    ("AccessCommand", "RemoveMember RevokeToken"),
    ("CertificateCommand", "Delete Issued DnsChallenge Retry Postpone"),
    ("DeployAction", "Claim End Cancel Monitor Lock"),
    ("IngressCommand", "Account Zone Server"),
    ("GroupAction", "Restore"),
    ("PolicyCommand", "Delete Test UpdateStatus ReleaseUsage SetGateway HandOverSinks"),
    ("SecretCommand", "Delete Rotate Reseal"),
    ("ServiceCommand", "Delete"),
    ("ServiceStep", "Retire Remove FinishUpdate Retry EndRun Place Stop Evict EndEviction Restart Withdraw"),
    ("VolumeCommand", "Restore Delete Settle ReportCopies Forget BackedUp Lost Resume SetPrimary"),
    ("VolumeCommand", "PassRetention Damaged Repair Sync"),
    ("FailoverCommand", "AcceptLoss Acknowledge Assess Cancel Retained"),
    ("MaintenanceCommand", "FinishSnapshot HoldSnapshot"),
    ("TenantPolicyCommand", "Change Dedicate IngressPorts ProofLost Release AuditAccess RequireDedicated AllowBuilds"),
];
/// Commands that nodes send as reports. They are tested in `shares`.
const NODE_REPORTS: [&str; 3] = ["Command::Alert", "PolicyCommand::Usage", "CertificateCommand::Fail"];

fn read_source(path: &str) -> String {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    match std::fs::read_dir(&path) {
        Ok(files) => files.map(|file| read(file.unwrap().path())).collect(),
        Err(_) => read(path),
    }
}

fn leading_identifier(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap()
}

/// Parses the variant or field names of a type from its source.
fn member_names<'a>(source: &'a str, declaration: &str) -> Vec<&'a str> {
    let (_, body) = source.split_once(&format!("{declaration} {{\n")).expect(declaration);
    let lines = body.lines().take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    "));
    let names = lines.map(|line| leading_identifier(line.trim_start_matches("pub ").trim_start_matches("pub(crate) ")));
    names.filter(|name| !name.is_empty()).collect()
}

/// The variants of a command and of the requests inside it, as `Type::Variant`.
fn variant_names(command: &Command) -> Vec<String> {
    let mut found = Vec::new();
    let mut add =
        |kind: &str, value: &dyn Debug| found.push(format!("{kind}::{}", leading_identifier(&format!("{value:?}"))));
    add("Command", command);
    match command {
        Command::Access(inner) => add("AccessCommand", inner),
        Command::Deploy(deploy) => add("DeployAction", &deploy.action),
        Command::Policy(inner) => add("PolicyCommand", inner),
        Command::Secret(inner) => add("SecretCommand", inner),
        Command::TenantPolicy(inner) => add("TenantPolicyCommand", inner),
        Command::Ingress { command: inner } => {
            add("IngressCommand", inner);
            if let IngressCommand::Certificate { command: inner, .. } = &**inner {
                add("CertificateCommand", inner);
            }
        }
        Command::Service { command: inner, .. } => {
            add("ServiceCommand", inner);
            if let ServiceCommand::Reconcile(plan) = &**inner {
                plan.steps.iter().for_each(|step| add("ServiceStep", step));
            }
        }
        Command::Volume(inner) => {
            add("VolumeCommand", inner);
            if let VolumeCommand::Failover(request) = &**inner {
                add("FailoverCommand", request);
            }
            if let VolumeCommand::Maintenance(request) = &**inner {
                add("MaintenanceCommand", request);
            }
            if let VolumeCommand::Group(group) = &**inner {
                add("GroupAction", &group.action);
            }
        }
        _ => {}
    }
    found
}

#[test]
fn every_command_has_a_growth_case_or_is_exempt() {
    let mut covered: BTreeSet<String> =
        cases::all(&world()).iter().flat_map(|case| variant_names(&case.command)).collect();
    covered.extend(NODE_REPORTS.map(str::to_owned));
    let (source, mut declared) = (read_source("src/command.rs") + &read_source("src/command"), BTreeSet::new());
    for (kind, names) in NO_GROWTH {
        covered.extend(names.split(' ').map(|name| format!("{kind}::{name}")));
        declared.extend(member_names(&source, &format!("enum {kind}V1")).iter().map(|name| format!("{kind}::{name}")));
    }
    let unlisted: Vec<_> = declared.symmetric_difference(&covered).collect();
    assert!(unlisted.is_empty(), "add these to cases.rs or to NO_GROWTH: {unlisted:?}");
}

#[test]
fn every_limit_has_a_case() {
    let (cases, model, resources) =
        (cases::all(&world()), read_source("../fabric/src/model"), read_source("src/state/resources.rs"));
    let (bounds, resources) = (member_names(&model, "enum BoundV1"), member_names(&resources, "enum Resource"));
    assert_eq!(bounds[..Bound::LEDGER_BOUND_COUNT], resources[..Bound::LEDGER_BOUND_COUNT]);
    let on_nodes = ["MachineDiskBytes", "NodeDiskBytes", "Requests", "TrafficBytes", "Connections"];
    assert_eq!(bounds[Bound::LEDGER_BOUND_COUNT..], on_nodes, "a limit that nodes enforce needs a cluster test");
    for limit in resources.into_iter().chain(member_names(&model, "enum LimitV1")) {
        // Both grow in the same cases. One has the tenant's limit, and the other its share.
        let limit = if limit == "StoredBytes" { "LedgerBytes" } else { limit };
        assert!(all_caps().iter().any(|cap| cap.resource() == limit), "{limit} is not limited");
        let is_reported = limit == "Alerts";
        assert!(is_reported || cases.iter().any(|case| case.increases(limit)), "no case increases {limit}");
    }
}

#[test]
fn every_table_is_counted_or_cannot_be_filled_by_tenants() {
    let operator_only =
        "settings cas nodes absences placement_revisions tombstones former_nodes tokens acme_accounts secret_keys";
    // Exempt for other reasons: `tenant_policies` has one record per tenant, `metering` is tested in `shares`, the
    // audit and idempotency tables evict old records, and `index` is derived.
    let others = "tenant_policies metering audit idempotency idempotency_order index";
    let (state, counting) = (read_source("src/state/mod.rs"), read_source("src/state/tally.rs"));
    let counted: Vec<_> =
        counting.lines().filter(|it| it.contains(": |it| ")).map(|it| leading_identifier(it.trim())).collect();
    for table in member_names(&state, "struct State") {
        let is_exempt = operator_only.split(' ').chain(others.split(' ')).any(|exempt| exempt == table);
        assert!(is_exempt || counted.contains(&table), "count the table {table} in tally.rs");
    }
}
