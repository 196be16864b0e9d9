//! `run --like`: runs a program once, in a machine with the image, environment, secrets, volumes and networks of a
//! service's machines, as `docker compose run` does.

use std::path::Path;

use axum::http::Method;
use clap::Args;
use fabric::model::{SERVICE_LABEL, VolumeMount};
use serde_json::{Value, json};
use smartnode_api::client::{Client, segment};
use smartnode_api::failure::Class;
use smartnode_api::limits::API_WAIT_MAX;
use smartnode_api::types::{Answer, Attachment, HealthCheck, Machine, MachineSpec, OnLoss, Restart, Service};
use smartnode_settings::ALIASES_LABEL;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::compose;
use crate::machine::create::{self, MachineFlags};
use crate::output;
use crate::session::Session;
use crate::streams::print_log;
use crate::terminal::killed;

/// What runs once.
#[derive(Debug, Args)]
pub struct OnceArgs {
    /// Run a program once, in a machine with all that those of this service have, as docker compose run does. The machine is
    /// deleted at the program's end, whose exit code is that of this command. Arguments are the program's, without an image
    #[arg(long, value_name = "SERVICE")]
    pub like: Option<String>,
    /// Leave the machine running in the background: always the case without --like
    #[arg(short, long)]
    pub detach: bool,
}

/// Runs a program in a machine `name` that is like those of `service`. Returns the program's exit code.
pub async fn run(
    session: &mut Session,
    service: &str,
    name: &str,
    (flags, command): (MachineFlags, Vec<String>),
    detach: bool,
) -> Result<u8> {
    if !detach && (flags.inside.tty || flags.inside.interactive) {
        let error = CliError::new(Exit::Usage, "run --like gives a program neither a terminal nor input");
        return Err(error.hint("to run it in a machine of the service: smartnode exec -it MACHINE CMD"));
    }
    let machine = machine_of(session, service).await?;
    let names_networks = !flags.networks.is_empty();
    let Some(typed) = create::spec(session, (name, &machine.image), flags, command).await? else { return Ok(0) };
    let spec = once(machine, &typed, names_networks).map_err(|error| CliError::of(Exit::Failed, &error))?;
    let body = json!({ "name": name, "spec": spec });
    session.write_only(Method::POST, &session.tenant_path("machines"), &body).await?;
    match session.global.dry_run {
        true => Ok(0),
        false if detach => output::one(session.global.output, &name, name, || format!("{name}\n")).map(|()| 0),
        false => to_its_end(session, name).await,
    }
}

/// The spec of the machines of a service: one of the project in this directory, or else of the tenant.
async fn machine_of(session: &mut Session, service: &str) -> Result<MachineSpec> {
    let of_project = compose::name_of(service);
    let planned = of_project.as_ref().ok().cloned().flatten();
    for name in planned.iter().map(String::as_str).chain([service]) {
        let path = session.tenant_path(&format!("services/{}", segment(name)));
        match session.client.get::<Answer<Service>>(&path).await {
            // Names in files may have letters that those in the cluster have not.
            Err(failure) if matches!(failure.class, Class::NotFound | Class::Invalid) => {}
            found => return Ok(found?.item.spec.machine),
        }
    }
    // If the files cannot be read, the service may be in them.
    let hint = match of_project? {
        Some(_) => format!("it is in the compose file: smartnode up {service}"),
        None => "smartnode service list".to_owned(),
    };
    Err(CliError::new(Exit::NotFound, format!("there is no service {service}")).hint(hint))
}

/// The spec of a machine for one run: that of a service's machines with what was typed. The machine gets none of the
/// service's requests.
fn once(service: MachineSpec, typed: &MachineSpec, names_networks: bool) -> serde_json::Result<MachineSpec> {
    let mut labels = service.labels;
    labels.retain(|label, _| ![SERVICE_LABEL, ALIASES_LABEL].contains(&label.as_str()));
    let networks = match names_networks {
        true => typed.networks.clone(),
        false => service.networks.into_iter().map(|place| Attachment { addresses: vec![], ..place }).collect(),
    };
    // Arguments of the service's program mean nothing to another one.
    let command = if typed.entrypoint.is_some() { vec![] } else { service.command };
    let health = HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() };
    let (publish, domains, volumes) = (vec![], vec![], common(service.volumes));
    let own = MachineSpec { command, labels, networks, health, publish, domains, volumes, api: false, ..service };
    let mut spec = serde_json::to_value(own)?;
    let usual = serde_json::to_value(MachineSpec::with_image(typed.image.as_str()))?;
    let Value::Object(typed) = serde_json::to_value(typed)? else {
        return serde_json::from_slice(spec.to_string().as_bytes());
    };
    let is_typed = |(field, value): &(String, Value)| field != "networks" && usual.get(field) != Some(value);
    for (field, value) in typed.into_iter().filter(is_typed) {
        let is_whole = field == "command" || field == "entrypoint";
        match (&mut spec[field], value) {
            (Value::Object(have), Value::Object(more)) => have.extend(more),
            (Value::Array(have), Value::Array(more)) if !is_whole => have.extend(more),
            (have, value) => *have = value,
        }
    }
    // If its node dies, the program must not begin once more elsewhere.
    Ok(MachineSpec {
        restart: Restart::Never,
        on_loss: OnLoss::Wait,
        ..serde_json::from_slice(spec.to_string().as_bytes())?
    })
}

/// The volumes of a service that one more machine can use. It gets none of those that each machine has of its own: what
/// the image has there is on its disk. But inside of another volume there is nothing of the image, so it uses the volume
/// of the first machine there.
fn common(volumes: Vec<String>) -> Vec<String> {
    let mounts: Vec<VolumeMount> = volumes.iter().filter_map(|text| VolumeMount::parse(text)).collect();
    let is_inside = |own: &VolumeMount| {
        let is_around = |other: &VolumeMount| Path::new(&own.path).starts_with(&other.path);
        mounts.iter().any(|other| !other.is_own() && !other.is_disk() && is_around(other))
    };
    let usable = |text: String| match VolumeMount::parse(&text).filter(VolumeMount::is_own) {
        Some(own) => is_inside(&own).then(|| text.replacen('#', "1", 1)),
        None => Some(text),
    };
    volumes.into_iter().filter_map(usable).collect()
}

/// Prints what the program prints, and deletes the machine after its end, or when this command is interrupted.
async fn to_its_end(session: &mut Session, name: &str) -> Result<u8> {
    let path = session.tenant_path(&format!("machines/{}", segment(name)));
    let ended = tokio::select! {
        biased;
        () = killed() => Err(CliError::new(Exit::Interrupted, format!("interrupted: machine {name} is deleted"))),
        ended = follow(session, name, &path) => ended,
    };
    if ended.as_ref().is_err_and(|error| error.exit == Exit::Unreachable) {
        return ended.map_err(|error| error.hint(format!("the program goes on: smartnode machine logs -f {name}")));
    }
    // The interrupted request may still occupy the connection.
    if let Err(failure) = session.client.another().send_only(Method::DELETE, &path, &json!({})).await {
        CliError::from(failure).hint(format!("smartnode machine delete {name}")).print(session.global.quiet);
    }
    ended
}

/// Prints what the program prints, and returns its exit code.
async fn follow(session: &mut Session, name: &str, path: &str) -> Result<u8> {
    let look = format!("smartnode machine inspect {name}");
    if let Err(error) = session.wait_for::<Answer<Machine>>(&format!("{path}?wait=running"), &look).await {
        // A quick program has ended already. Otherwise it cannot start.
        let seen: Option<Answer<Machine>> = session.client.get(path).await.ok();
        if seen.is_none_or(|seen| seen.item.status.exit_code.is_none()) {
            return Err(error);
        }
    }
    let (mut reader, mut watcher) = (session.client.another(), session.client.another());
    let log = format!("{path}/logs?follow=true");
    let printing = async {
        // Without its output, the program still has an exit code.
        if let Err(error) = print_log(&mut reader, &log, session.global.output, false).await {
            error.print(session.global.quiet);
        }
        Ok::<(), CliError>(())
    };
    let ((), machine) = tokio::try_join!(printing, end_of(&mut watcher, path))?;
    let code = machine.status.exit_code.and_then(|code| u8::try_from(code).ok());
    code.ok_or_else(|| CliError::new(Exit::Failed, format!("the program of {name} has ended without an exit code")))
}

/// Waits until the program has ended. Then the machine is not to run any more, which ends its log.
async fn end_of(client: &mut Client, path: &str) -> Result<Machine> {
    let waiting = format!("{path}?wait=stopped&timeout_ms={}", API_WAIT_MAX.as_millis());
    let ended: Answer<Machine> = loop {
        match client.get(&waiting).await {
            Err(failure) if failure.class == Class::Timeout => {}
            answer => break answer?,
        }
    };
    client.send_only(Method::POST, &format!("{path}/stop"), &json!({})).await?;
    Ok(ended.item)
}

#[cfg(test)]
mod tests {
    use fabric::ids::Digest;
    use fabric::model::{self, MachineState, ServiceRecord, ServiceSpec};
    use smartnode_api::client::Address;
    use smartnode_api::fake::{Served, name};

    use super::*;
    use crate::{dispatch, parse};

    /// Runs a command line against a fake node with the service `web`.
    async fn typed(served: &Served, line: &str) -> Result<u8> {
        let words = ["smartnode", "--quiet", "--tenant", "acme"].into_iter().chain(line.split(' '));
        let mut cli = parse(words.map(Into::into)).unwrap();
        cli.global.admin = Some(Address::Unix(served.socket()));
        let mut session = Session::new(cli.global)?;
        session.client = served.root();
        dispatch::client(session, cli.command).await
    }

    async fn with_service() -> Served {
        let served = Served::new().await;
        let pairs = |pairs: [(&str, &str); 2]| pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let machine = model::MachineSpec {
            command: vec!["/bin/http".into()],
            env: pairs([("A", "1"), ("B", "1")]).into(),
            publish: vec![model::Publish { ip: None, host_port: 8080, machine_port: 80 }],
            labels: pairs([(SERVICE_LABEL, "web"), ("team", "a")]).into(),
            ..model::MachineSpec::new(name("http"))
        };
        let key = (name("acme"), name("web"));
        let record = ServiceRecord::new(key, ServiceSpec::new(machine), Digest::of(b"image"), 1);
        served.fake.change(|state| drop(state.services.insert(name("web"), record)));
        served
    }

    #[tokio::test]
    async fn a_machine_is_like_those_of_a_service_with_what_was_typed() {
        let served = with_service().await;
        assert_eq!(typed(&served, "run --like none -- true").await.unwrap_err().exit, Exit::NotFound);
        assert_eq!(typed(&served, "run -it --like web -- sh").await.unwrap_err().exit, Exit::Usage);
        assert_eq!(typed(&served, "run -d --like web --name one -e B=2 -- /bin/migrate --all").await, Ok(0));
        let spec = served.fake.state.lock().unwrap().machines[&name("one")].spec.clone();
        assert_eq!(spec.command, ["/bin/migrate", "--all"]);
        let env: Vec<String> = spec.env.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(env, ["A=1", "B=2"]);
        assert_eq!((spec.publish, spec.restart), (vec![], model::Restart::Never));
        assert_eq!(spec.labels.into_keys().collect::<Vec<_>>(), ["team"], "it gets none of the service's requests");
    }

    #[test]
    fn a_program_that_runs_once_has_no_volume_of_its_own() {
        let volumes = ["code:/app", "modules-#:/app/modules", "data-#:/data", "logs:/logs:ro", "#-old:/application"];
        let common = common(volumes.map(str::to_owned).to_vec());
        assert_eq!(common, ["code:/app", "modules-1:/app/modules", "logs:/logs:ro"]);
        assert_eq!(super::common(vec!["root:/".into(), "data-#:/data".into()]), ["root:/"]);
    }

    #[tokio::test]
    async fn the_exit_code_is_the_programs_and_the_machine_is_deleted() {
        let served = with_service().await;
        let is_there = || served.fake.state.lock().unwrap().machines.contains_key(&name("one"));
        let ending = async {
            while !is_there() {
                tokio::task::yield_now().await;
            }
            served.fake.observe("one", MachineState::Exited, Some(3));
        };
        let (code, ()) = tokio::join!(typed(&served, "run --like web --name one -- /bin/migrate"), ending);
        assert_eq!((code, is_there()), (Ok(3), false));
    }
}
