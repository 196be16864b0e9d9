//! `node add` and `node upgrade`: manage hosts over SSH.

mod add;
mod install;
mod replicas;
mod ssh;
mod upgrade;

pub(crate) use self::add::{AddArgs, add};
pub(crate) use self::upgrade::{UpgradeArgs, is_older, upgrade};
