//! `backup --images`, and the warnings about data that a backup omits.

use clap::ValueEnum;
use smartnode_api_types::types::{CreateBackup, VolumeBackups};
use smartnode_backup_format::OmissionScanner;

use crate::session::Session;

/// The images whose files a backup includes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Images {
    #[value(alias = "true")]
    All,
    #[default]
    Local,
    #[value(alias = "false")]
    None,
}

impl Images {
    pub(crate) fn of_schedule(schedule: &VolumeBackups) -> Self {
        match (schedule.images, schedule.no_images) {
            (true, _) => Images::All,
            (false, true) => Images::None,
            (false, false) => Images::Local,
        }
    }

    pub(crate) fn to_request(self) -> CreateBackup {
        CreateBackup { images: self == Images::All, no_images: self == Images::None }
    }
}

pub(super) fn warn_about_omissions(session: &Session, omissions: &OmissionScanner) {
    omissions.warnings().iter().for_each(|warning| session.info(&format!("warning: {warning}")));
}
