//! Puts the program on a host: as a file, or as a Debian package.

use std::path::{Path, PathBuf};

use clap::Args;
use smartnode_settings::error::Result;

use super::ssh::{Input, Ssh};

/// apt without questions. Files of configuration that were changed stay.
pub const APT: &str = "export DEBIAN_FRONTEND=noninteractive NEEDRESTART_MODE=l
apt() { apt-get -y -qq -o Dpkg::Options::=--force-confold -o DPkg::Lock::Timeout=300 \"$@\" </dev/null; }";

/// The file is tried before it replaces anything, and by a rename: machines still run the old one.
const FILE: &str = r#"at=$(command -v smartnode || echo /usr/local/bin/smartnode)
trap 'rm -f "$at.new"' EXIT
cat > "$at.new"
chmod 755 "$at.new"
if ! version=$("$at.new" version); then
  echo "this program does not run here ($(uname -m)): name one that does with --program"
  exit 1
fi
if ! cmp -s "$at.new" "$at"; then
  if dpkg-query --search "$at" >/dev/null 2>&1; then
    echo "$at belongs to a package: name the new one with --program FILE.deb"
    exit 1
  fi
  sync "$at.new"
  mv "$at.new" "$at"
fi
echo "$version""#;

const PACKAGE: &str = r#"directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
chmod 755 "$directory"
cat > "$directory/smartnode.deb"
apt install "$directory/smartnode.deb"
smartnode version"#;

/// Flags of the commands that reach hosts.
#[derive(Debug, Args)]
pub struct Means {
    /// The program to install, or its Debian package [default: this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Option of ssh, such as Port=2222 or IdentityFile=KEY (repeatable)
    #[arg(long = "ssh-option", value_name = "OPTION")]
    ssh_options: Vec<String>,
}

impl Means {
    /// The way to a host.
    pub fn to(&self, host: String) -> Ssh {
        Ssh { host, options: self.ssh_options.clone() }
    }

    /// Installs the program, and returns its version.
    ///
    /// # Errors
    /// When it cannot be read, or does not run there. The former program stays then.
    pub fn install(&self, ssh: &Ssh) -> Result<String> {
        // This name still leads to the running program when its own file has been replaced.
        let file = self.program.as_deref().unwrap_or(Path::new("/proc/self/exe"));
        let script =
            if file.extension().is_some_and(|it| it == "deb") { format!("{APT}\n{PACKAGE}") } else { FILE.into() };
        let said = ssh.run("installing the program", &script, Input::File(file))?;
        Ok(said.lines().last().and_then(|line| line.split(' ').nth(1)).unwrap_or_default().to_owned())
    }
}
