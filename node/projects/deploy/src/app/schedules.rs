//! Cron schedules of apps. Each schedule is a cluster job, so every run happens on only one node. An app with a
//! database has no such jobs: its single instance runs the `scheduled` handler.

use fabric::model::{SERVICE_LABEL, Schedule};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{CreateService, HealthCheck, Job, MachineSpec, ServiceSpec};

use super::database;
use super::rollout::{machine_patch, patch_service};
use super::service::{Service, auxiliary_services, require_app};
use crate::client::{DeployJob, Kind};

/// The `app-server` flag that calls the app's `scheduled` handler once and exits. Its value is the cron schedule.
const ONCE_FLAG: &str = "--once";
const SCHEDULES_MAX: usize = 64;

pub(crate) fn check(schedules: &[String]) -> Result<()> {
    if schedules.len() > SCHEDULES_MAX {
        return Err(Failure::invalid("schedules", schedules.len(), format!("at most {SCHEDULES_MAX}")));
    }
    let parse_error = |text: &String| {
        text.parse::<Schedule>().err().map(|error| Failure::malformed("schedules", text, error.to_string()))
    };
    schedules.iter().find_map(parse_error).map_or(Ok(()), Err)
}

/// A job's machine spec: the app's spec with extra arguments.
fn job_machine(app: &MachineSpec, schedule: &str) -> MachineSpec {
    let mut machine = app.clone();
    machine.command.extend([ONCE_FLAG, schedule].map(str::to_owned));
    // A job receives no requests.
    (machine.publish, machine.domains) = (vec![], vec![]);
    machine.health = HealthCheck::default();
    // Drop the label copied from the main service. The ledger sets it to the job's name.
    machine.labels.remove(SERVICE_LABEL);
    machine
}

/// Extracts the schedule from a job's command line.
fn schedule_of(machine: &MachineSpec) -> Option<&String> {
    machine.command.iter().position(|word| word == ONCE_FLAG).and_then(|at| machine.command.get(at + 1))
}

/// The jobs of an app, each with its schedule.
async fn list_jobs(job: &DeployJob<'_>, app: &str) -> Result<Vec<(String, Service)>> {
    let others = auxiliary_services(job, app).await?;
    Ok(others.into_iter().filter_map(|other| Some((schedule_of(&other.spec.machine)?.clone(), other))).collect())
}

/// The schedules of an app, with or without a database.
pub(crate) async fn list(job: &DeployJob<'_>, app: &Service) -> Result<Vec<String>> {
    let from_jobs = list_jobs(job, &app.name).await?.into_iter().map(|(schedule, _)| schedule);
    Ok(database::schedules(&app.spec.machine).into_iter().chain(from_jobs).collect())
}

async fn update_job(job: &DeployJob<'_>, service: &Service, main: &Service, schedule: &str) -> Result<()> {
    let machine = job_machine(&main.spec.machine, schedule);
    patch_service(job, &service.name, machine_patch(&service.spec.machine, &machine)).await
}

/// Copies the app's machine spec (version, variables, secrets, networks) to all its jobs.
pub(crate) async fn sync_jobs(job: &DeployJob<'_>, app: &str) -> Result<()> {
    let jobs = list_jobs(job, app).await?;
    let Some(main) = (if jobs.is_empty() { None } else { Some(require_app(job, app).await?) }) else { return Ok(()) };
    for (schedule, service) in jobs {
        update_job(job, &service, &main, &schedule).await?;
    }
    Ok(())
}

/// Removes the first occurrence of a schedule, and returns whether there was one.
fn take(schedules: &mut Vec<String>, schedule: &str) -> bool {
    schedules.iter().position(|it| it == schedule).map(|at| schedules.remove(at)).is_some()
}

/// Checks that the caller may create and delete the jobs that [`replace`] would.
pub(crate) async fn check_rights(job: &DeployJob<'_>, app: &str, schedules: &[String]) -> Result<()> {
    let (mut missing, mut obsolete) = (schedules.to_vec(), list_jobs(job, app).await?);
    obsolete.retain(|(schedule, _)| !take(&mut missing, schedule));
    let verb = match (missing.is_empty(), obsolete.is_empty()) {
        (true, true) => return Ok(()),
        (true, false) => "delete",
        (false, _) => "create",
    };
    let hint = "the app's schedules would change, which requires the role member; nothing was deployed";
    job.context.check_permission(verb, "service").map_err(|failure| failure.hint(hint))
}

/// Gives an app one job per schedule. The job of an unchanged schedule is updated, and keeps its name and history.
pub(crate) async fn replace(job: &DeployJob<'_>, app: &str, schedules: &[String]) -> Result<()> {
    let (main, current) = (require_app(job, app).await?, list_jobs(job, app).await?);
    let mut missing = schedules.to_vec();
    for (schedule, service) in &current {
        if take(&mut missing, schedule) {
            update_job(job, service, &main, schedule).await?;
        } else {
            job.delete(Kind::Service, &service.name).await?;
        }
    }
    let mut number = 0;
    for schedule in missing {
        let name = loop {
            number += 1;
            let name = format!("{app}-cron-{}-{number}", main.version());
            if current.iter().all(|(_, service)| service.name != name) {
                break name;
            }
        };
        let mut spec = ServiceSpec::new(job_machine(&main.spec.machine, &schedule));
        spec.job = Some(Job { schedule: Some(schedule), ..Job::default() });
        job.create_service(&CreateService { name, spec }).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_command_appends_the_once_flag() {
        let app = MachineSpec { command: vec!["app-server".into()], ..MachineSpec::with_image("app-shop-1") };
        let spec = job_machine(&app, "0 3 * * *");
        assert_eq!(spec.command, ["app-server", "--once", "0 3 * * *"]);
        assert_eq!(schedule_of(&spec).map(String::as_str), Some("0 3 * * *"));
        assert!(check(&["0 3 * * *".into()]).is_ok() && check(&["0 25 * * *".into()]).is_err());
    }
}
