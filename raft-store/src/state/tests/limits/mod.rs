//! Tests every quota, limit and share against every command that creates a resource.

mod cases;
mod completeness;
mod shares;

use std::fmt::Debug;

use super::*;
use crate::state::resources::Resource;
use crate::state::shares::{SHARED_TABLES, SharedTable};

/// A cluster with the top-level tenants `top` and `other`. `default` is a sub-tenant of `top`.
fn world() -> World {
    let mut world = World::at_level(crate::limits::FEATURE_LEVEL);
    world.ok(Command::DeleteImage { tenant: name("default"), name: name("shell"), expected_revision: None });
    world.ok(Command::DeleteTenant { name: name("default"), expected_revision: None });
    for (tenant, parent) in [("top", None), ("default", Some("top")), ("other", None)] {
        world.ok(Command::CreateTenant { name: name(tenant), parent: parent.map(name), quota: Quota::default() });
    }
    world.ok(put_image("default", "shell", 1));
    world.ok(create_network("default", "lan", &["10.1.0.0/24", "fd00:1::/64"]));
    world.run(1, cases::large_machine("old"), 2);
    world
}

fn token_actor() -> Actor {
    Actor { node: node_id(2), subject: "token".into(), tenant: Some(name("default")) }
}

/// Applies a command without checking invariants. Also returns an error if a service failed to create a machine.
fn apply_as(state: &mut State, actor: Actor, command: Command) -> Result<(), String> {
    let envelope = Envelope { actor, idempotency: None, at_ms: state.settings.at_ms, command };
    state.apply(EntryContext::of(state.settings.index + 1, 1, &envelope), &envelope).map_err(|it| it.message)?;
    state.services.values().find_map(|service| service.wait_message()).map_or(Ok(()), Err)
}

fn apply_as_operator(state: &mut State, command: Command) -> Result<(), String> {
    apply_as(state, Actor::system(node_id(2)), command)
}

/// Applies a command with a token of tenant `default`, or as an operator if the token is not authorized.
fn apply(state: &mut State, command: Command) -> Result<(), String> {
    match state.authorize(&token_actor(), &command) {
        Ok(()) => apply_as(state, token_actor(), command),
        Err(_) => apply_as_operator(state, command),
    }
}

/// A quota, a tenant limit, or a share of a cluster-wide table.
#[derive(Debug, Clone, Copy)]
enum Cap {
    Quota(Limit),
    Limit(Bound),
    Share(SharedTable),
}

fn all_caps() -> Vec<Cap> {
    let quotas = [Limit::CpuMillis(None), Limit::MemoryBytes(None), Limit::Machines(None), Limit::VolumeBytes(None)];
    let limits = Bound::ALL.into_iter().take(Bound::LEDGER_BOUND_COUNT).map(|(bound, ..)| Cap::Limit(bound));
    limits.chain(quotas.map(Cap::Quota)).chain(SHARED_TABLES.map(Cap::Share)).collect()
}

impl Cap {
    fn resource(self) -> String {
        match self {
            Cap::Quota(limit) => format!("{limit:?}").replace("(None)", ""),
            Cap::Limit(bound) => format!("{bound:?}"),
            Cap::Share(table) => format!("{:?}", table.resource).replace("StoredBytes", "LedgerBytes"),
        }
    }

    fn used(self, state: &State, tenant: &str) -> u64 {
        let (usage, tally) = (state.usage(&name(tenant)), state.tally(&name(tenant)));
        match self {
            Cap::Quota(Limit::CpuMillis(_)) => usage.cpu_millis,
            Cap::Quota(Limit::MemoryBytes(_)) => usage.memory_bytes,
            Cap::Quota(Limit::Machines(_)) => usage.machines.into(),
            Cap::Quota(Limit::VolumeBytes(_)) => usage.volume_bytes,
            Cap::Limit(bound) => tally.used(bound).unwrap(),
            Cap::Share(table) => tally[table.resource],
        }
    }

    fn set(self, state: &mut State, tenant: &str, value: u64) {
        let mut change = TenantChange::default();
        match self {
            Cap::Quota(Limit::CpuMillis(_)) => change.quota.push(Limit::CpuMillis(Some(value))),
            Cap::Quota(Limit::MemoryBytes(_)) => change.quota.push(Limit::MemoryBytes(Some(value))),
            Cap::Quota(Limit::Machines(_)) => change.quota.push(Limit::Machines(Some(value as u32))),
            Cap::Quota(Limit::VolumeBytes(_)) => change.quota.push(Limit::VolumeBytes(Some(value))),
            Cap::Limit(bound) => change.limits.push((bound, Some(value))),
            Cap::Share(table) => return fill_table(state, table, table.pool - 2 * value + self.used(state, tenant)),
        }
        apply_as_operator(state, change_tenant(tenant, change)).unwrap();
    }
}

/// Simulates other tenants that have filled a table up to `total`.
fn fill_table(state: &mut State, table: SharedTable, total: u64) {
    state.index.totals[table.resource] = total;
    if table.resource == Resource::Tenants {
        let record = state.tenants[&name("other")].clone();
        state.tenants.extend((state.tenants.len() as u64..total).map(|n| (name(&format!("t{n}")), record.clone())));
    }
}

/// Checks one case against one cap. `start` and `end` are the states before and after the case's command without any
/// limit.
fn check_case_against_cap(
    case: &cases::GrowthCase,
    cap: Cap,
    tenant: &str,
    start: &State,
    end: &State,
) -> Result<(), String> {
    let (before, after, resource) = (cap.used(start, tenant), cap.used(end, tenant), cap.resource());
    if case.increases(&resource) != (after > before) {
        return Err(format!("the use goes from {before} to {after}"));
    }
    let run = |limit: u64| {
        let mut state = start.clone();
        cap.set(&mut state, tenant, limit);
        (apply(&mut state, case.command.clone()), cap.used(&state, tenant))
    };
    let is_share = matches!(cap, Cap::Share(_));
    if after <= before {
        // The command does not increase this resource, so it must succeed even if the tenant is above the cap.
        return run(if is_share { before.saturating_sub(1) } else { 0 }).0;
    }
    run(after).0.map_err(|message| format!("refused at the limit: {message}"))?;
    // Leave a margin for ledger bytes, since a service's status adds a few bytes that are exempt from limits.
    let limit = if resource == "LedgerBytes" { after - (after - before).div_ceil(4) } else { after - 1 };
    let is_on_behalf = matches!(case.command, Command::Service { .. })
        || resource == "Certificates"
        || case.command.verb() == "start-snapshot";
    let uses_reserve = is_share && !is_on_behalf && start.authorize(&token_actor(), &case.command).is_err();
    match run(limit) {
        (result, _) if uses_reserve => result,
        (Err(message), used) if used <= limit && message.replace(':', " ").contains(&format!("tenant {tenant} ")) => {
            Ok(())
        }
        (result, used) => Err(format!("uses {used} of {limit}: {result:?}")),
    }
}

fn check_case(mut start: State, case: &cases::GrowthCase) -> Result<(), String> {
    case.setup.iter().try_for_each(|command| apply(&mut start, command.clone()))?;
    let mut end = start.clone();
    apply(&mut end, case.command.clone())?;
    end.check_invariants().map_err(|violation| violation.to_string())?;
    for cap in all_caps() {
        for tenant in ["top", "default"].into_iter().filter(|it| *it == "top" || !matches!(cap, Cap::Share(_))) {
            check_case_against_cap(case, cap, tenant, &start, &end)
                .map_err(|error| format!("{cap:?} of {tenant}: {error}"))?;
        }
    }
    Ok(())
}

#[test]
fn every_limit_holds_in_every_case() {
    let world = world();
    let failure =
        |case: &cases::GrowthCase| check_case(world.state.clone(), case).err().map(|it| format!("{}: {it}", case.name));
    let failures: Vec<String> = cases::all(&world).iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Asserts that an entry raised no resource count above its limit. Ledger bytes are exempt because status reports may
/// add some. Projects are exempt because a running removal counts as one.
pub(crate) fn assert_within_limits(before: &State, after: &State) {
    let bounds = Bound::ALL.iter().filter(|(bound, ..)| !matches!(bound, Bound::LedgerBytes | Bound::Projects));
    for (bound, ..) in bounds.filter(|_| before.enforces_shares()) {
        for tenant in after.tenant_policies.keys() {
            let (had, has) = (before.tally(tenant).used(*bound), after.tally(tenant).used(*bound));
            let limit = after.limit_of(tenant, *bound, false);
            assert!(limit.is_none() || has <= had.max(limit), "{tenant} has {has:?} of {limit:?} {bound:?}");
        }
    }
}

#[test]
fn a_service_is_refused_if_its_first_volume_does_not_fit() {
    let state = &mut world().state;
    Cap::Limit(Bound::VolumeCount).set(state, "top", 1);
    let refusal = Err("quota exceeded for tenant top: 2 of 1 volume_count".to_owned());
    assert_eq!(apply(state, cases::new_service(cases::replicated_spec(2))), refusal);
    apply(state, cases::new_service(cases::replicated_spec(0))).unwrap();
    assert_eq!(apply(state, cases::update_service(cases::replicated_spec(2))), refusal);
}

#[test]
fn token_created_service_gets_default_limits_in_unrestricted_tenant() {
    let mut unrestricted = world().state;
    unrestricted.tenant_policies.clear();
    let mut spec = service_spec(40);
    spec.machine.resources.pids_max = 32_768;
    for (actor, machines) in [(token_actor(), 31), (Actor::system(node_id(1)), 40)] {
        let state = &mut unrestricted.clone();
        apply_as(state, actor, cases::new_service(spec.clone())).unwrap();
        let _ = apply(state, reconcile("web", 0, cases::add_replicas(40, 1)));
        assert_eq!(state.machines.len(), 1 + machines);
        state.check_invariants().unwrap();
    }
}

/// A state in which three replicas exceed the tenant's process limit. Feature level 4 (version 0.4) allowed this.
fn over_limit_state() -> State {
    let mut state = world().state;
    state.settings.feature_level = 4;
    Cap::Limit(Bound::Processes).set(&mut state, "top", 2_048);
    apply(&mut state, cases::new_service(cases::replicated_spec(3))).unwrap();
    let place = ServiceStep::Place { number: 1, candidates: vec![node_id(1)] };
    apply(&mut state, reconcile("web", 0, [cases::add_replicas(3, 1), vec![place]].concat())).unwrap();
    state.settings.feature_level = 5;
    state
}

#[test]
fn tenant_over_its_limit_keeps_machines_and_can_scale_down() {
    let (state, mut changed) = (&mut over_limit_state(), cases::replicated_spec(3));
    changed.machine.command = vec!["/other".into()];
    let message = apply(state, cases::update_service(changed)).unwrap_err();
    assert!(message.starts_with("cannot replace web-1") && message.ends_with("4096 of 2048 processes"), "{message}");
    Cap::Limit(Bound::LedgerBytes).set(state, "top", 0);
    apply(state, cases::update_service(cases::replicated_spec(1))).unwrap();
}

#[test]
fn demand_includes_all_replicas_and_excludes_replaced_machines() {
    let state = over_limit_state();
    let check = |service, replicas, removed: &[Name]| {
        let services = [(name(service), cases::replicated_spec(replicas))];
        state.check_demand(&name("default"), None, &services, removed).map_err(|refusal| refusal.message)
    };
    assert_eq!([check("web", 3, &[]), check("api", 1, &[name("web")])], [Ok(()), Ok(())]);
    assert!(check("web", 5, &[]).unwrap_err().ends_with("6144 of 2048 processes"));
}
