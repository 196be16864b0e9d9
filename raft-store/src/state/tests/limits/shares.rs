//! Tests that a single tenant cannot fill a cluster-wide table.

use fabric::limits::ACCESS_ENTRIES_MAX;

use super::cases::order_certificate;
use super::*;

fn new_token(n: u64, tenant: Option<&str>) -> Command {
    let role = if tenant.is_some() { AccessRole::Viewer } else { AccessRole::Operator };
    access(AccessCommand::CreateToken(ApiTokenSpec { id: TokenId(n.to_be_bytes()), ..api_token(0, tenant, role) }))
}

/// Applies commands until one is rejected. Returns the number of accepted commands and the error message.
fn apply_until_refused(state: &mut State, command: impl Fn(u64) -> Command) -> (u64, String) {
    (0..2_000).find_map(|n| Some((n, apply(state, command(n)).err()?))).expect("a refusal")
}

fn alternating_tenant(n: u64) -> &'static str {
    ["top", "default"][n as usize % 2]
}

#[test]
fn token_and_member_limits_include_sub_tenants() {
    let state = &mut world().state;
    let refusal = |noun| (1_000, format!("too many {noun} in tenant top and its sub-tenants: 1001 of 1000"));
    assert_eq!(apply_until_refused(state, |n| new_token(n, Some(alternating_tenant(n)))), refusal("API tokens"));
    assert_eq!(
        apply_until_refused(state, |n| put_member(alternating_tenant(n), &format!("m{n}"), AccessRole::Viewer)),
        refusal("members")
    );
    apply(state, new_token(5_000, Some("other"))).unwrap();
    apply(state, put_member("top", "m0", AccessRole::Admin)).unwrap();
    state.check_invariants().unwrap();
}

#[test]
fn full_token_table_allows_operator_tokens_and_replacements() {
    let state = &mut world().state;
    apply(state, new_token(0, Some("default"))).unwrap();
    let first = state.api_tokens[&TokenId([0; 8])].clone();
    for id in (1..ACCESS_ENTRIES_MAX as u64).map(|n| TokenId(n.to_be_bytes())) {
        state.api_tokens.insert(id, ApiTokenRecord { id, expires_ms: u64::MAX, ..first.clone() });
    }
    state.rebuild_index();
    apply(state, new_token(20_000, None)).unwrap();
    assert!(apply(state, new_token(20_001, Some("top"))).is_err());
    state.settings.at_ms = first.expires_ms;
    assert_eq!(apply_until_refused(state, |n| new_token(30_000 + n, Some("top"))).0, 1);
    assert_eq!(state.api_tokens.len(), ACCESS_ENTRIES_MAX + 1);
    state.check_invariants().unwrap();
}

#[test]
fn operators_can_exceed_a_tenants_share() {
    let state = &mut world().state;
    state.index.totals[Resource::Services] = 18_000;
    let message = apply(state, create_service("web", 0)).unwrap_err();
    assert_eq!(message, "tenant top would exceed its share of the cluster's services: 1 of 0");
    apply_as_operator(state, create_service("web", 0)).unwrap();
}

#[test]
fn project_removal_ignores_limits_but_respects_the_share() {
    let state = &mut world().state;
    let down = |project, n| {
        deploy(project, DeployAction::Begin(NewDeploymentRequest { is_removal: true, ..new_request(n, 0) }))
    };
    Cap::Limit(Bound::Projects).set(state, "top", 0);
    apply(state, down("a", 1)).unwrap();
    state.index.totals[Resource::Deployments] = 9_000;
    assert!(apply(state, down("b", 2)).unwrap_err().contains("projects and apps"));
}

#[test]
fn one_tenants_alerts_leave_space_for_others() {
    let mut fits = world().state.alert_filter(&[&name("default")]);
    let admitted = ["default", "top", "other"].map(|it| (0..1_000).filter(|_| fits(Some(&name(it)))).count());
    assert_eq!((admitted, fits(None)), ([449, 0, 225], true));
}

#[test]
fn deleting_sub_tenants_keeps_other_tenants_payer_records() {
    let state = &mut world().state;
    let payer = |n: u64| (name(&format!("t{n}")), (name(if n == 0 { "other" } else { "top" }), n));
    state.metering.payers.extend((0..10_000).map(payer));
    let parent = Some(name("top"));
    apply(state, Command::CreateTenant { name: name("sub"), parent, quota: Quota::default() }).unwrap();
    apply(state, Command::DeleteTenant { name: name("sub"), expected_revision: None }).unwrap();
    assert_eq!(["t0", "t1", "sub"].map(|it| state.metering.payers.contains_key(&name(it))), [true, false, true]);
}

#[test]
fn acme_orders_beyond_the_share_are_deferred() {
    let state = &mut world().state;
    let (accepted, reason) = apply_until_refused(state, |n| order_certificate(alternating_tenant(n), "a.example"));
    assert_eq!((accepted, &*reason), (135, "tenant top has used its share of ACME orders: 135 of 135 in 3 hours"));
    apply(state, certificate_command("top", "a.example", CertificateCommand::Delete)).unwrap();
    assert_eq!(apply(state, order_certificate("top", "a.example")), Err(reason.clone()));

    let defer = |tenant, domain| {
        certificate_command(tenant, domain, CertificateCommand::Fail { reason: reason.clone(), back_off_ms: 9 })
    };
    apply(state, defer("top", "a.example")).unwrap();
    let record = state.certificate_for(&name("top"), "a.example").unwrap();
    assert_eq!((record.last_error.as_ref(), record.not_before_ms), (Some(&reason), state.now_ms() + 9));
    assert!(apply(state, defer("other", "b.example")).is_err(), "this tenant has orders left");
    Cap::Limit(Bound::Certificates).set(state, "top", 0);
    assert!(apply(state, defer("top", "c.example")).unwrap_err().ends_with("3 of 0 certificates"));

    assert_eq!(apply_until_refused(state, |_| order_certificate("other", "b.example")).0, 67);
    state.tenant_policies.remove(&name("other"));
    apply(state, order_certificate("other", "b.example")).expect("an unguarded tenant without tokens is exempt");

    state.settings.at_ms += 3 * HOUR_MS;
    Cap::Limit(Bound::LedgerBytes).set(state, "top", 0);
    apply(state, order_certificate("top", "a.example")).expect("limits do not prevent renewals");
    assert_eq!(state.metering.acme_orders.0.len(), 1);
}
