//! Installs smartnode on a host, as a plain binary or a Debian package.

use std::path::{Path, PathBuf};

use clap::Args;
use smartnode_settings::error::Result;

use super::ssh::{Input, Ssh};

/// Defines the shell function `apt`.
pub(crate) const APT_FUNCTION: &str = include_str!("apt.sh");

/// Script that checks that the new binary runs, then installs it. It uses a rename because running machines still use
/// the old binary.
const INSTALL_BINARY: &str = r#"at=$(command -v smartnode || echo /usr/local/bin/smartnode)
trap 'rm -f "$at.new"' EXIT
cat > "$at.new"
chmod 755 "$at.new"
if ! version=$("$at.new" version); then
  echo "the binary does not run on this host ($(uname -m), $(getconf GNU_LIBC_VERSION 2>/dev/null || echo no glibc)); pass a compatible one with --binary"
  exit 1
fi
if ! cmp -s "$at.new" "$at"; then
  if dpkg-query --search "$at" >/dev/null 2>&1; then
    echo "$at is managed by dpkg; pass the new package with --binary FILE.deb"
    exit 1
  fi
  sync "$at.new"
  mv "$at.new" "$at"
fi
echo "$version""#;

/// Script that installs a Debian package. It runs `apt update` first, because fresh hosts have empty package lists. A
/// failed update is ignored, since the dependencies may already be installed.
const INSTALL_PACKAGE: &str = r#"directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
chmod 755 "$directory"
cat > "$directory/smartnode.deb"
apt update || true
apt install "$directory/smartnode.deb"
smartnode version"#;

#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    /// Binary or Debian package to install [default: the running binary]
    #[arg(long = "binary", alias = "program", value_name = "FILE")]
    program: Option<PathBuf>,
    /// SSH option, such as Port=2222 or IdentityFile=KEY (repeatable)
    #[arg(long = "ssh-option", value_name = "OPTION")]
    ssh_options: Vec<String>,
}

impl InstallArgs {
    pub(crate) fn ssh(&self, host: String) -> Ssh {
        Ssh { host, options: self.ssh_options.clone(), is_local: false, connect_hint: None }
    }

    pub(crate) fn is_package(&self) -> bool {
        self.program.as_deref().and_then(Path::extension).is_some_and(|it| it == "deb")
    }

    /// Installs the binary and returns its version. If it cannot be read or does not run on the host, the old one stays
    /// in place.
    pub(crate) fn install(&self, ssh: &Ssh) -> Result<String> {
        // This path still refers to the running binary after its file has been replaced.
        let file = self.program.as_deref().unwrap_or(Path::new("/proc/self/exe"));
        let script =
            if self.is_package() { format!("{APT_FUNCTION}\n{INSTALL_PACKAGE}") } else { INSTALL_BINARY.into() };
        let output = ssh.run("install smartnode", &script, Input::File(file))?;
        Ok(output.lines().last().and_then(|line| line.split(' ').nth(1)).unwrap_or_default().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Output};

    use super::*;

    /// Runs the package script with a shell script in place of apt-get.
    fn install_with(apt_get: &str) -> Output {
        let directory = tempfile::tempdir().unwrap();
        let setup = r#"printf '#!/bin/sh\n%s\n' "$0" > apt-get; chmod +x apt-get; PATH=$PWD:$PATH; smartnode() { :; }"#;
        let script = format!("{setup}\n{APT_FUNCTION}\n{INSTALL_PACKAGE}");
        Command::new("sh").args(["-ec", &script, apt_get]).current_dir(directory.path()).output().unwrap()
    }

    #[test]
    fn apt_update_is_retried_until_the_lock_is_free() {
        let output = install_with(
            "case $* in
               *update) [ -e tried ] || { touch tried; echo 'E: Could not get lock' >&2; exit 100; }; touch lists ;;
               *) [ -e lists ] ;;
             esac",
        );
        assert!(output.status.success(), "{output:?}");
    }

    #[test]
    fn only_a_failed_install_is_fatal() {
        assert!(install_with("case $* in *update) exit 100 ;; esac").status.success());
        let output = install_with("echo 'E: broken packages' >&2; exit 100");
        assert!(!output.status.success() && output.stdout.ends_with(b"E: broken packages\n"), "{output:?}");
    }
}
