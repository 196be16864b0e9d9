//! restic, with a repository in a temporary directory.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use tempfile::TempDir;

use super::run;

pub(crate) const NAME: &str = "restic 0.14";

pub(crate) struct Restic(TempDir);

impl Restic {
    pub(crate) fn new() -> Result<Self> {
        let restic = Restic(tempfile::Builder::new().prefix("smartnode-restic-").tempdir()?);
        run(restic.command().arg("init"))?;
        Ok(restic)
    }

    fn command(&self) -> Command {
        let mut command = Command::new("restic");
        command.env("RESTIC_PASSWORD", "benchmark").arg("--repo").arg(self.0.path().join("repository"));
        command.arg("--cache-dir").arg(self.0.path().join("cache"));
        command
    }

    /// Backs up incompressible files, on which compression would only cost restic time.
    pub(crate) fn back_up(&self, directory: &Path) -> Result<()> {
        run(self.command().args(["backup", "--quiet", "--compression", "off"]).arg(directory)).map(drop)
    }
}
