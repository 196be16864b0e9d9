//! Projects: checks a request, and makes an order of it.
//!
//! Services, networks and volumes have the project as a label, or as the prefix of their names. So a project that smartnode 0.3
//! has started needs no record, and gets its first version with its next `up`.

mod claims;
mod down;
mod fill;
mod images;
mod layout;
pub mod manifest;
mod services;
mod steps;
mod storage;
mod up;
mod uploads;
mod wishes;

use std::collections::BTreeMap;

use smartnode_api::backend::Result;
use smartnode_api::direct::Method;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{
    EndProject, PlannedAction, PlannedChange, ProjectChange, ProjectService, PullWhen, PutProject, RollBackProject,
    Secret, SetSecret,
};
use smartnode_compose::plan::{self, Plan};

pub use self::down::Down;
pub use self::fill::PROJECT_LABEL;
pub use self::layout::nest_folders;
use self::steps::Present;
pub use self::up::Up;
use self::up::{check_losses, label, present_version};
pub use self::wishes::{Wishes, source_of};
use self::wishes::{load, located, possible, wrong};
use crate::{Accepted, Job, Order, pack, unpack};

/// A version that the ledger keeps of a project.
#[derive(Debug, Clone, Copy)]
pub struct Version<'a> {
    /// Its number.
    pub number: u64,
    /// Its wishes, packed.
    pub wishes: &'a [u8],
    /// An order has brought it about.
    pub has_worked: bool,
}

/// Checks a change of the project `name`, which has these versions. Unless it is a dry run, the values of its secrets are
/// set, since orders keep none; machines go on with the values that they have.
///
/// # Errors
/// What the cluster would refuse.
pub async fn accept(
    job: &Job<'_>,
    name: &str,
    versions: &[Version<'_>],
    change: ProjectChange,
    is_dry: bool,
) -> Result<Accepted> {
    let mut accepted = match change {
        ProjectChange::Up(asked) => bring_up(job, name, *asked, is_dry).await?,
        ProjectChange::RollBack(asked) => roll_back(job, name, versions, asked, is_dry).await?,
        ProjectChange::Down(asked) => return end(job, name, versions, asked).await,
    };
    let last = versions.last();
    accepted.version = last.map_or(1, |last| last.number + u64::from(last.wishes != accepted.wishes));
    Ok(accepted)
}

async fn bring_up(job: &Job<'_>, name: &str, asked: PutProject, is_dry: bool) -> Result<Accepted> {
    let PutProject { source, images, logins, options } = asked;
    let loaded = load(&source, name)?;
    let planned = plan::plan_of(&loaded.parcel, &loaded.project, &options.services).map_err(wrong)?;
    possible(&planned)?;
    let mut wishes = Wishes { source: loaded.lasting()?, images, secrets: BTreeMap::new() };
    let mut up = Up { options, ..Up::default() };
    let secrets = set_secrets(job, &planned, &mut wishes, true, &mut up.notes).await?;
    let new = secrets.iter().filter(|secret| secret.action != PlannedAction::Keep).map(|secret| secret.name.clone());
    let mut plan = up.plan(job, name, &wishes, &new.collect::<Vec<_>>()).await?;
    plan.changes.splice(..0, secrets);
    plan.notes.append(&mut up.notes);
    plan.remarks = planned.remarks.iter().map(ToString::to_string).collect();
    let inline = uploads::compare(&source, &loaded.parcel, &up.options, &mut plan);
    // Nodes of version 0.4 reject a stored request with this option. Its effect is part of `inline` now.
    up.options.sync_delete = false;
    if !is_dry {
        check_losses(&plan.losses, &up.options)?;
        up.folders = uploads::store(job, &source, &loaded.parcel, inline).await?;
        set_secrets(job, &planned, &mut wishes, false, &mut vec![]).await?;
    }
    up.notes.clone_from(&plan.notes);
    Ok(Accepted { wishes: pack(&wishes), logins, ..Accepted::new("up", Order::Up(up), plan) })
}

/// Sets the values of a project's secrets, and notes their versions in its wishes.
async fn set_secrets(
    job: &Job<'_>,
    plan: &Plan,
    wishes: &mut Wishes,
    is_dry: bool,
    notes: &mut Vec<String>,
) -> Result<Vec<PlannedChange>> {
    let mut changes = vec![];
    for plan::Secret { name, external, content } in &plan.secrets {
        let before = job.find::<Secret>("secrets", name).await?.map(|secret| secret.version);
        let path = format!("{}?dry_run={is_dry}", job.one("secrets", name));
        let version = match external {
            true => present_version(job, name, None).await?,
            false => match (job.send::<Secret>(Method::PUT, &path, &SetSecret::of(content.clone())).await, before) {
                (Ok(set), _) => set.version,
                (Err(failure), Some(present)) if failure.class == Class::Denied => {
                    notes.push(format!("secret {name} keeps its value: this token may not set secrets"));
                    present
                }
                (Err(failure), _) => return Err(located(&["secrets", name], "", failure)),
            },
        };
        let action = match before {
            None => PlannedAction::Create,
            Some(before) if before == version => PlannedAction::Keep,
            Some(_) => PlannedAction::Update,
        };
        wishes.secrets.insert(name.clone(), version);
        changes.push(PlannedChange::new(action, "secret", name));
    }
    Ok(changes)
}

async fn roll_back(
    job: &Job<'_>,
    name: &str,
    versions: &[Version<'_>],
    RollBackProject { to, mut options }: RollBackProject,
    is_dry: bool,
) -> Result<Accepted> {
    let earlier = versions.iter().rev().skip(1).find(|version| version.has_worked);
    let found = to.map_or(earlier, |to| versions.iter().find(|version| version.number == to));
    let found = found.ok_or_else(|| {
        let words = match to {
            Some(to) => format!("project {name} has no version {to}"),
            None => format!("project {name} has no earlier version that has worked"),
        };
        Failure::new(fabric::codes::NOT_FOUND, words).hint(format!("smartnode projects {name}"))
    })?;
    let mut wishes: Wishes = unpack(found.wishes)?;
    for (secret, version) in &mut wishes.secrets {
        *version = present_version(job, secret, Some(*version)).await?;
    }
    options.sync_delete = false;
    // A pull would bring what is newest.
    options.pull = options.pull.or(Some(PullWhen::Missing));
    let mut up = Up { options, ..Up::default() };
    let plan = up.plan(job, name, &wishes, &[]).await?;
    if !is_dry {
        check_losses(&plan.losses, &up.options)?;
    }
    up.notes = std::iter::once(format!("project {name} returns to version {}", found.number))
        .chain(plan.notes.clone())
        .collect();
    Ok(Accepted { wishes: pack(&wishes), ..Accepted::new("up", Order::Up(up), plan) })
}

async fn end(job: &Job<'_>, name: &str, versions: &[Version<'_>], asked: EndProject) -> Result<Accepted> {
    let kept = versions.last().map(|last| unpack::<Wishes>(last.wishes)).transpose()?;
    let loaded = match asked.source {
        Some(source) => Some(load(&source, name)?),
        // An earlier version may have stored a source that exceeds today's limits. The project must still be deletable.
        None => kept.and_then(|wishes| load(&wishes.source, name).ok()),
    };
    let directory = loaded.as_ref().map(|loaded| loaded.project.folder.clone()).unwrap_or_default();
    let planned = loaded.and_then(|loaded| plan::plan(&loaded.parcel, &loaded.project).ok());
    let (down, plan) = Down::of(job, name, planned, &directory, asked.volumes).await?;
    Ok(Accepted::new("down", Order::Down(down), plan))
}

/// The services of the tenant's projects, or of one, by project.
///
/// # Errors
/// Errors of the API.
pub async fn services(job: &Job<'_>, only: Option<&str>) -> Result<BTreeMap<String, Vec<ProjectService>>> {
    let mut all: BTreeMap<String, Vec<ProjectService>> = BTreeMap::new();
    let wanted = only.map_or_else(|| PROJECT_LABEL.to_owned(), label);
    for Present { name, spec, ready, wanted, .. } in job.list("services", Some(&wanted)).await? {
        let project = spec["machine"]["labels"][PROJECT_LABEL].as_str().unwrap_or_default().to_owned();
        all.entry(project).or_default().push(ProjectService { name, ready, wanted });
    }
    Ok(all)
}
