//! `up`: resolves the files, builds images and sends folders. The cluster does the rest.

use axum::http::Method;
use clap::Args;
use fabric::codes;
use fabric::human::count;
use serde::Serialize;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{PlannedAction, PullWhen, PutProject, RollBackProject, UpOptions};
use smartnode_compose::plan::{self, Plan};
use smartnode_compose::{Level, Project};
use smartnode_settings::error::{CliError, Exit, Result};

use super::disk::Disk;
use super::fill::{Sent, SyncMode};
use super::images::{images, logins};
use super::project::{ProjectArgs, path, placed, source, tell, wrong};
use crate::image::PullPolicy;
use crate::order::{self, Unfinished};
use crate::output;
use crate::session::Session;

/// `up`.
#[derive(Debug, Args)]
pub struct UpArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Build images also where the cluster has them already
    #[arg(long)]
    build: bool,
    /// When to pull images from their registries: always, missing (the cluster does not have them) or never [default: what the file
    /// says, or missing]
    #[arg(long, value_name = "WHEN", value_enum, hide_possible_values = true)]
    pull: Option<PullPolicy>,
    /// Delete the services of the project that its files no longer have
    #[arg(long)]
    remove_orphans: bool,
    /// Copy changed files of folders again; =delete also deletes those that are no longer here
    #[arg(long, value_name = "WHAT", num_args = 0..=1, require_equals = true, default_missing_value = "changes")]
    sync: Option<SyncMode>,
    /// Return to the last version that has worked, or =N to that one, and leave the files unread
    #[arg(long, value_name = "VERSION", num_args = 0..=1, require_equals = true, conflicts_with_all = ["build", "sync"])]
    rollback: Option<Option<u64>>,
    /// Return when everything is started: always the case, so this flag changes nothing
    #[arg(short, long)]
    detach: bool,
    /// Names of services, which are started with those that they wait for [default: all of the project].
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

impl UpArgs {
    fn options(&self, session: &Session) -> UpOptions {
        UpOptions {
            services: self.services.clone(),
            pull: self.pull.map(|pull| match pull {
                PullPolicy::Always => PullWhen::Always,
                PullPolicy::Missing => PullWhen::Missing,
                PullPolicy::Never => PullWhen::Never,
            }),
            remove_orphans: self.remove_orphans,
            sync: self.sync.is_some(),
            wait: session.global.wait,
            ..UpOptions::default()
        }
    }
}

/// `up`; a dry run prints the plan.
pub async fn up(session: &mut Session, args: UpArgs) -> Result<()> {
    if let Some(to) = args.rollback {
        return roll_back(session, &args, to).await;
    }
    let project = args.project.load(&args.services)?;
    let plan = plan::plan_of(&Disk, &project, &args.services).map_err(wrong)?;
    tell(session.global.quiet, &plan.remarks, Level::Info);
    if session.global.dry_run {
        output::one(session.global.output, &plan, &plan.project, || shown(&plan))?;
    }
    if let refused @ 1.. = plan.refused().count() {
        let words = format!("{} of the file cannot be done; nothing was changed", count(refused, "thing"));
        return Err(CliError::new(Exit::Usage, words).hint("change what is told as `not possible` above"));
    }
    let options = UpOptions { left_out: project.left_out.keys().cloned().collect(), ..args.options(session) };
    let mut asked = PutProject { source: source(&project)?, options, ..PutProject::default() };
    let path = path(session, &project.name);
    if session.global.dry_run {
        return rehearse(session, (&project, &plan), &path, &asked).await;
    }
    asked.images = images(session, &project, &plan, (args.pull, args.build)).await?;
    let mut sent = Sent::default();
    if plan.volumes.iter().any(|volume| volume.folder.is_some() || volume.filled_from.is_some()) {
        let planned =
            order::plan(session, Method::PUT, &path, &asked).await.map_err(|failure| placed(&project, failure))?;
        sent = Sent::of(session, &planned.folders, &project.folder, args.sync).await?;
        asked.source.folders.append(&mut sent.folders);
    }
    asked.logins = logins(session, &plan);
    let accept = |asked: &mut PutProject| asked.options.accept_loss = true;
    carry_out(session, (Method::PUT, &path), (asked, accept), &project.name, Some(&project)).await?;
    sent.note(session).await;
    let names: Vec<String> = plan.services.iter().map(|service| service.name.clone()).collect();
    output::one(session.global.output, &names, &names.join("\n"), || output::lines(&names))
}

/// Has the cluster carry a request out. If that would lose data, asks the user, and repeats it after `accept`.
async fn carry_out<B: Serialize>(
    session: &mut Session,
    (method, path): (Method, &str),
    (mut body, accept): (B, fn(&mut B)),
    name: &str,
    project: Option<&Project>,
) -> Result<()> {
    let look = format!("smartnode projects {name}");
    let mut ended = order::carry_out(session, (method.clone(), path), &body, &look).await;
    if let Err(Unfinished::Failed(Failure { refusal, .. })) = &ended
        && refusal.code == codes::LOSS
    {
        session.say(&refusal.message);
        session.confirm(&format!(
            "Replace the machines, and lose what is in {}",
            refusal.value.as_deref().unwrap_or("them")
        ))?;
        accept(&mut body);
        ended = order::carry_out(session, (method, path), &body, &look).await;
    }
    match (ended, project) {
        (Err(Unfinished::Failed(failure)), Some(project)) => Err(placed(project, failure)),
        (ended, _) => Ok(ended.map(drop)?),
    }
}

/// Says what the cluster would change. Without a node that can check the project, the plan of the files is all.
async fn rehearse(session: &Session, (project, plan): (&Project, &Plan), path: &str, asked: &PutProject) -> Result<()> {
    match order::plan(session, Method::PUT, path, asked).await {
        Ok(planned) => tell_plan(session, &planned),
        // A dry run builds nothing.
        Err(failure) if failure.class == Class::NotFound && !plan.builds.is_empty() => {
            session.say("dry run: images would be built first, and the rest is not checked");
        }
        Err(failure) if failure.refusal.field.is_none() && failure.class != Class::TooLarge => {
            session.say(&format!("dry run: no node has checked this: {failure}"));
        }
        Err(failure) => return Err(placed(project, failure)),
    }
    Ok(())
}

/// Says the changes of a plan, and its notes.
pub fn tell_plan(session: &Session, plan: &smartnode_api::types::DeploymentPlan) {
    for change in &plan.changes {
        let done = match change.action {
            PlannedAction::Keep => continue,
            PlannedAction::Create => "made",
            PlannedAction::Update => "changed",
            PlannedAction::Delete => "deleted",
            PlannedAction::Pull => "pulled",
        };
        let fields = if change.fields.is_empty() { String::new() } else { format!(": {}", change.fields.join(", ")) };
        session.say(&format!("{} {} would be {done}{fields}", change.kind, change.name));
    }
    plan.notes.iter().for_each(|note| session.say(note));
    plan.losses.iter().for_each(|loss| session.say(&format!("what is in {loss} would be lost")));
}

async fn roll_back(session: &mut Session, args: &UpArgs, to: Option<u64>) -> Result<()> {
    let (name, _) = args.project.known()?;
    let (path, asked) =
        (format!("{}/rollback", path(session, &name)), RollBackProject { to, options: args.options(session) });
    if session.global.dry_run {
        tell_plan(session, &order::plan(session, Method::POST, &path, &asked).await?);
    } else {
        let accept = |asked: &mut RollBackProject| asked.options.accept_loss = true;
        carry_out(session, (Method::POST, &path), (asked, accept), &name, None).await?;
    }
    session.say_done(&format!("project {name} has returned"))
}

/// Formats the plan for people.
fn shown(plan: &Plan) -> String {
    let mut rows: Vec<Vec<String>> = vec![];
    let mut row = |kind: &str, name: &str, what: String| rows.push(vec![kind.to_owned(), name.to_owned(), what]);
    for network in &plan.networks {
        row(
            "network",
            &network.name,
            if network.external { "has to be there".into() } else { network.subnets.join(", ") },
        );
    }
    for volume in &plan.volumes {
        let from = volume.filled_from.as_ref().map(|folder| format!("begins with {folder}"));
        row("volume", &volume.name, from.unwrap_or_default());
    }
    for secret in &plan.secrets {
        row("secret", &secret.name, if secret.external { "has to be there".into() } else { String::new() });
    }
    for build in &plan.builds {
        let pulled = build.pulled.as_ref().map(|name| format!("{name}, or ")).unwrap_or_default();
        row("image", &build.image, format!("{pulled}built from {}", build.context));
    }
    for service in &plan.services {
        let machines = match service.every_node {
            true => "a machine on every node".to_owned(),
            false => count(service.replicas as usize, "machine"),
        };
        let ports = service.machine.publish.iter().map(|port| format!(", {port}"));
        row("service", &service.name, format!("{machines} of {}{}", service.machine.image, ports.collect::<String>()));
    }
    output::table(&["kind", "name", "what"], &rows)
}
