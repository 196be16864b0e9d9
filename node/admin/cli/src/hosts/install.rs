//! Installs smartnode on a host, as a plain binary, a Debian package or an RPM.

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
case $version in *"client only"*) echo "this binary is the client; pass a full one with --binary"; exit 1 ;; esac
if ! cmp -s "$at.new" "$at"; then
  if dpkg-query --search "$at" >/dev/null 2>&1; then
    echo "$at is managed by dpkg; pass the new package with --binary FILE.deb"
    exit 1
  elif rpm --query --file "$at" >/dev/null 2>&1; then
    echo "$at is managed by rpm; pass the new package with --binary FILE.rpm"
    exit 1
  fi
  sync "$at.new"
  mv "$at.new" "$at"
fi
echo "$version""#;

/// Script that installs a Debian package. It runs `apt update` first, because fresh hosts have empty package lists. A
/// failed update is ignored, since the dependencies may already be installed.
const INSTALL_DEB: &str = r#"apt update || true
apt install --allow-downgrades "$package"
smartnode version"#;

/// dnf installs exactly the given version, even if that is a downgrade.
const INSTALL_RPM: &str = r#"if command -v dnf >/dev/null; then
  dnf install --assumeyes --quiet "$package"
else
  rpm --upgrade --oldpackage --replacepkgs "$package"
fi
smartnode version"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Binary,
    Deb,
    Rpm,
}

impl Format {
    /// Script that installs its standard input, and prints the version.
    fn install_script(self) -> String {
        let (extension, install) = match self {
            Format::Binary => return INSTALL_BINARY.into(),
            Format::Deb => ("deb", INSTALL_DEB),
            Format::Rpm => ("rpm", INSTALL_RPM),
        };
        format!(
            r#"directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
chmod 755 "$directory"
package="$directory/smartnode.{extension}"
cat > "$package"
{APT_FUNCTION}
{install}"#
        )
    }
}

#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    /// Binary, Debian package or RPM to install [default: the running binary]
    #[arg(long = "binary", value_name = "FILE", required = crate::edition::is_client())]
    program: Option<PathBuf>,
    /// SSH option, such as Port=2222 or IdentityFile=KEY (repeatable)
    #[arg(long = "ssh-option", value_name = "OPTION")]
    ssh_options: Vec<String>,
}

impl InstallArgs {
    pub(crate) fn ssh(&self, host: String) -> Ssh {
        Ssh { host, options: self.ssh_options.clone(), is_local: false, connect_hint: None }
    }

    fn format(&self) -> Format {
        match self.file().and_then(Path::extension).and_then(|it| it.to_str()) {
            Some("deb") => Format::Deb,
            Some("rpm") => Format::Rpm,
            _ => Format::Binary,
        }
    }

    pub(crate) fn is_package(&self) -> bool {
        self.format() != Format::Binary
    }

    pub(crate) fn file(&self) -> Option<&Path> {
        self.program.as_deref()
    }

    /// Installs the binary and returns its version. If it cannot be read or does not run on the host, the old one stays
    /// in place.
    pub(crate) fn install(&self, ssh: &Ssh) -> Result<String> {
        // This path still refers to the running binary after its file has been replaced.
        let file = self.program.as_deref().unwrap_or(Path::new("/proc/self/exe"));
        let output = ssh.run("install smartnode", &self.format().install_script(), Input::File(file))?;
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
        let script = format!("{setup}\n{}", Format::Deb.install_script());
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
