//! Drills: trial starts of a unit from its backup or standby, as a private clone that is removed afterwards.
//!
//! | step | module |
//! |---|---|
//! | read the unit from the source, and copy its data | `source` |
//! | rename and isolate it | `plan` |
//! | start it and wait for the health checks | `trial` |
//! | run the command | `output` |
//! | record the result at the primary | `results` |
//! | delete the clone | `removal` |
//! | scheduled and abandoned drills | `controller` |
//!
//! A ledger record lists the clone's resources before any exists. It lets the leader finish the removal after a crash.

mod controller;
mod output;
mod plan;
mod removal;
mod results;
mod source;
mod trial;

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::{Code, OperationId, random_bytes};
use raft_store::policies::drills::{self, Drill, ID_DIGITS, ID_PREFIX};
use raft_store::policies::units::Unit;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{OperationView, Read, Result, Rights, SITE_SUBJECT_PREFIX, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DrillResult, DrillSource, Exec, Operation, StartDrill};
use smartnode_cluster::{IdempotentRequest, find_operation};

pub(crate) use self::controller::run;
use self::plan::Plan;
use self::source::Source;
use self::trial::Trial;
use crate::handle::Protect;
use crate::outcomes::Activity;

const OPERATION_KIND: &str = "drill";
const TIMEOUT_DEFAULT_MS: u64 = 15 * 60_000;
const TIMEOUT_RANGE_MS: RangeInclusive<u64> = 1_000..=86_400_000;

pub(crate) fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    vec![
        bind_method(ops::DrillUnit, protect, Protect::drill_unit),
        bind_method(ops::GetDrill, protect, Protect::get_drill),
        bind_method(ops::CancelDrill, protect, Protect::cancel_drill),
        bind_method(ops::ReportDrill, protect, Protect::report_drill),
    ]
}

/// Returns the drill's timeout.
fn validate(request: &StartDrill) -> Result<Duration> {
    let invalid = |message: &str, hint: &str| Err(Failure::new(Code::Invalid, message).hint(hint));
    match (request.source, &request.key) {
        (DrillSource::Backup, None) => return invalid("a drill from a backup needs the backup key", "pass --key FILE"),
        (DrillSource::Standby, Some(_)) => return invalid("a drill from a standby needs no key", "omit --key"),
        _ => {}
    }
    if !request.command.is_empty() {
        Exec { argv: request.command.clone(), ..Exec::default() }.validate()?;
    } else if request.service.is_some() {
        return invalid("a service was given without a command", "add the command after --");
    }
    match request.timeout_ms.unwrap_or(TIMEOUT_DEFAULT_MS) {
        ms if TIMEOUT_RANGE_MS.contains(&ms) => Ok(Duration::from_millis(ms)),
        ms => Err(Failure::invalid("timeout_ms", ms, "one second to one day")),
    }
}

impl Protect {
    async fn drill_unit(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, unit): ResourcePath,
        JsonBody(request): JsonBody<StartDrill>,
    ) -> Result<Accepted> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        self.cluster.ledger().linearizable().await?;
        let unit = self.resolve_unit(&tenant, &unit)?;
        Ok(Accepted(self.start_drill(&write, &unit, request).await?.into()))
    }

    async fn get_drill(self: Arc<Self>, api: ApiState, read: Read, path: ResourcePath) -> Result<Json<Operation>> {
        api.authorize_tenant(&read.caller, &path.0)?;
        Ok(Json(self.find_drill(&path).await?.into()))
    }

    async fn cancel_drill(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<Accepted> {
        api.authorize_tenant(&write.caller, &path.0)?;
        let (id, operations) = (self.find_drill(&path).await?.id, self.parts.requests.operations());
        Ok(Accepted(find_operation(&self.cluster, operations, id, !write.dry_run).await?.into()))
    }

    async fn report_drill(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, unit): ResourcePath,
        JsonBody(result): JsonBody<DrillResult>,
    ) -> Result<StatusCode> {
        let unit = self.resolve_unit(&api.authorize_tenant(&write.caller, &tenant)?, &unit)?;
        let standby = self.standby_state(&unit).await?;
        if write.caller.subject.strip_prefix(SITE_SUBJECT_PREFIX) != Some(standby.site.as_str()) {
            return Err(Failure::denied("only the site of the standby can report the result of a drill"));
        }
        if !write.dry_run {
            self.record_drill(&unit, Activity::StandbyDrill, &standby.site, result).await;
        }
        Ok(StatusCode::NO_CONTENT)
    }

    async fn find_drill(&self, ResourcePath(tenant, text): &ResourcePath) -> Result<OperationView> {
        let id: OperationId = text.parse().map_err(|_| Failure::invalid("id", text, "an operation id"))?;
        let view = find_operation(&self.cluster, self.parts.requests.operations(), id, false).await?;
        let is_own = view.kind == OPERATION_KIND && view.tenant.as_ref().is_some_and(|it| it.as_str() == tenant);
        is_own.then_some(view).ok_or_else(|| Failure::not_found("operation", id))
    }

    async fn start_drill(&self, write: &Write, unit: &Unit, mut request: StartDrill) -> Result<OperationView> {
        let timeout = validate(&request)?;
        let (subject, details) =
            (unit.to_string(), format!("{:?}", (request.source, &request.service, &request.command)));
        let params = [OPERATION_KIND, unit.tenant.as_str(), &subject, &details];
        let once = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &params));
        if let Some(repeated) = self.parts.requests.operations().find_by_request(once)? {
            return Ok(repeated);
        }
        let (protect, target) = (self.to_arc(), (OPERATION_KIND, Some(&unit.tenant), subject.as_str()));
        let source = match request.key.take() {
            Some(key) => self.open_newest_backup(&write.caller, unit, key).await?,
            None => match self.standby_state(unit).await? {
                standby if standby.is_here => self.open_standby(unit, standby).await?,
                standby => {
                    self.check_peer_has_services(unit, &standby).await?;
                    let (unit, site) = (unit.clone(), standby.site);
                    let started = self.start_remote_drill(write, (&unit, &site), &request).await?;
                    return self.parts.requests.spawn_operation((write, once), target, |progress| async move {
                        let result = protect.follow_remote_drill((&unit, &site), started, timeout, &progress).await;
                        progress.finish(result.map_err(|failure| *failure.refusal));
                    });
                }
            },
        };
        let (trial, own_write) = (self.prepare_trial(write, (unit, source), request, timeout).await?, write.clone());
        self.parts.requests.spawn_operation((write, once), target, |progress| async move {
            let result = protect.run_trial(&own_write, &trial, &progress).await;
            progress.finish(result.map_err(|failure| *failure.refusal));
        })
    }

    async fn start_remote_drill(
        &self,
        write: &Write,
        (unit, site): (&Unit, &str),
        request: &StartDrill,
    ) -> Result<Operation> {
        // Two sites that both consider themselves the primary would forward the request forever.
        if write.caller.subject.starts_with(SITE_SUBJECT_PREFIX) {
            return Err(Failure::new(Code::Conflict, format!("this site does not have the standby of {unit}"))
                .hint("run the drill without --site"));
        }
        let call = ops::DrillUnit::at(unit.tenant.as_str(), &unit.to_string()).dry_run(write.dry_run).body(request);
        results::parse_operation(site, self.parts.sites.call_site(site, &unit.tenant, call).await?)
    }

    /// Checks everything that can be checked without creating the clone.
    async fn prepare_trial(
        &self,
        write: &Write,
        (unit, source): (&Unit, Source),
        request: StartDrill,
        timeout: Duration,
    ) -> Result<Trial> {
        let random = OperationId(random_bytes(&*self.cluster.seams().entropy));
        let id = format!("{ID_PREFIX}{}", &random.to_string()[..ID_DIGITS]);
        let is_operator = write.caller.rights == Rights::Operator;
        let mut plan = Plan::new(&id, &source.original(), is_operator)?;
        if let Source::Standby(_, standby) = &source {
            plan.notes.extend(standby.problem.iter().map(|problem| format!("warning: {problem}")));
            self.use_existing_images(&unit.tenant, &mut plan)?;
        }
        let command = match request.command.is_empty() {
            true => None,
            false => {
                Some((plan.command_service(&unit.name, request.service.as_deref())?.name.clone(), request.command))
            }
        };
        self.check_no_drill(unit, None).await?;
        let fits = self.read(|state| state.check_extra_usage(&unit.tenant, source.usage(state, &plan)));
        fits.map_err(|it| Failure::from(it).hint("the clone counts towards the quota; free some of it, or raise it"))?;
        let record =
            Drill { unit: unit.clone(), operation: random, node: self.cluster.me(), resources: plan.resources() };
        let rehearsal = Write { dry_run: true, idempotency: None, if_revision: None, caller: write.caller.clone() };
        self.parts.requests.set_policy(&rehearsal, drills::set(&unit.tenant, &id, Some(&record))).await?;
        // Resources of another site's caller would have that site as their origin, and could not mount local volumes.
        let caller = if is_operator { write.caller.clone() } else { self.controller_caller(&unit.tenant) };
        Ok(Trial { unit: unit.clone(), source, plan, caller, command, timeout })
    }
}
