//! Upgrades a host's distribution packages with apt or dnf.

use smartnode_settings::error::Result;

use super::install::APT_FUNCTION;
use super::ssh::{Input, Ssh};

#[derive(Debug, Clone, Copy)]
pub(super) enum PackageStep {
    /// Fails if the host has no supported package manager, and changes nothing.
    Check,
    Refresh,
    Upgrade,
}

impl PackageStep {
    fn script(self) -> String {
        let (apt, dnf) = match self {
            PackageStep::Check => (":", ":"),
            PackageStep::Refresh => ("apt update", "dnf makecache --assumeyes --quiet --refresh"),
            PackageStep::Upgrade => ("apt dist-upgrade", "dnf upgrade --assumeyes --quiet"),
        };
        // Debian offers dnf and Fedora offers apt, so the owner of the shell decides on a host that has both.
        format!(
            "{APT_FUNCTION}
if command -v apt-get >/dev/null && ! rpm --query --file /bin/sh >/dev/null 2>&1; then
  {apt}
elif command -v dnf >/dev/null; then
  {dnf}
else
  echo '--packages requires apt-get or dnf; omit it, and upgrade the packages of this host manually'
  exit 1
fi"
        )
    }

    pub(super) fn run(self, ssh: &Ssh) -> Result<()> {
        let step = match self {
            PackageStep::Check => "find a package manager",
            PackageStep::Refresh => "update the package lists",
            PackageStep::Upgrade => "upgrade packages",
        };
        ssh.run(step, &self.script(), Input::Text("")).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs a step on a host that has only `tools`. Both package managers print their arguments and fail.
    fn run_with(step: PackageStep, tools: &str) -> (bool, String) {
        let directory = tempfile::tempdir().unwrap();
        let setup = r#"for tool in $0; do
              printf '#!/bin/sh\necho %s "$*"; [ %s = rpm ]\n' $tool $tool > $tool; chmod +x $tool
            done
            PATH=$PWD; date() { echo 0; }"#;
        let script = format!("{setup}\n{}", step.script());
        let output = Command::new("sh").args(["-ec", &script, tools]).current_dir(directory.path()).output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn the_distributions_package_manager_runs_and_its_failure_is_reported() {
        for (step, tools, expected) in [
            (PackageStep::Refresh, "dnf rpm", "dnf makecache"),
            (PackageStep::Upgrade, "apt-get dnf rpm", "dnf upgrade"),
            (PackageStep::Upgrade, "apt-get dnf", "dist-upgrade"),
            (PackageStep::Check, "rpm", "requires apt-get or dnf"),
        ] {
            let (passed, output) = run_with(step, tools);
            assert!(!passed && output.contains(expected), "{step:?} with {tools}: {output}");
        }
        assert_eq!(run_with(PackageStep::Check, "dnf rpm"), (true, String::new()));
    }
}
