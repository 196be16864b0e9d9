//! Backups and restores of whole units. `smartnode_repository` describes their layout in a target.
//!
//! | subject | module |
//! |---|---|
//! | the content of a backup, and its capture from the ledger | `definition`, `capture` |
//! | writing a backup, on request and on the leader's schedule | `create`, `schedule` |
//! | finding and opening a backup | `catalog` |
//! | the steps of a restore, and its resumption | `restore`, `journal` |
//! | the checks before any change | `preflight`, `placement`, `disk` |
//! | a restore under a new name | `rename` |
//! | stores that apps share | `links` |
//! | images | `image_backup`, `image_names`, `image_restore`, `image_pull` |
//! | each other kind of content | `volumes`, `stores`, `install`, `declaration` |

mod api;
mod capture;
mod catalog;
mod create;
mod declaration;
mod definition;
mod disk;
mod image_backup;
mod image_names;
mod image_pull;
mod image_restore;
mod install;
mod journal;
mod links;
mod placement;
mod preflight;
mod rename;
mod restore;
mod schedule;
mod stores;
mod volumes;

pub(crate) use api::routes;
pub(crate) use catalog::OpenBackup;
pub(crate) use definition::Definition;
pub(crate) use schedule::run;
use smartnode_api_types::backend::{Caller, Write};
use smartnode_cluster::Progress;

fn write_as(caller: &Caller) -> Write {
    Write { caller: caller.clone(), idempotency: None, if_revision: None, dry_run: false }
}

/// The progress of one of `count` steps of equal weight.
pub(crate) fn step_of(progress: &Progress, index: usize, count: usize) -> Progress {
    let permille = |done: usize| (1000 * done / count.max(1)) as u32;
    progress.within(permille(index), permille(index + 1))
}
