//! `node add` and `node upgrade`: manage hosts over SSH.

mod add;
mod disk_data;
mod feature_level;
mod install;
mod old_machines;
mod packages;
mod replicas;
mod rollback;
mod ssh;
mod upgrade;

pub(crate) use self::add::{AddArgs, add};
pub(crate) use self::feature_level::{LevelCommand, change_level, upgrade_state};
pub(crate) use self::rollback::is_older;
pub(crate) use self::upgrade::{UpgradeArgs, upgrade};
