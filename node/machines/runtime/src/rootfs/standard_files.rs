//! Standard files such as `/etc/hosts`, which an image may lack or have inherited from its build host.
#![expect(clippy::disallowed_methods, reason = "works inside the machine's root, not in the data directory")]

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use fabric::model::HostEntry;

use super::io_context;
use crate::limits::ETC_FILE_BYTES_MAX;
use crate::record::LaunchRecord;
use crate::supervisor::net;

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Delimit the generated section of `/etc/hosts`.
///
/// Released text: existing disks contain these lines.
const MARKERS: (&str, &str) = ("# Written by smartnode at every start; lines outside of this part stay.\n", "# End.\n");

pub(crate) fn ensure_dir(path: &str, mode: u32) -> io::Result<()> {
    if Path::new(path).is_dir() {
        return Ok(());
    }
    io_context(path, fs::create_dir(path).and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(mode))))
}

/// Creates the file unless it exists.
pub(crate) fn ensure_file(path: &str, content: &str) -> io::Result<()> {
    match fs::OpenOptions::new().write(true).create_new(true).mode(0o644).open(path) {
        Ok(mut file) => file.write_all(content.as_bytes()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads a machine's file, or returns an empty string if it is not a regular file. The machine controls the path, so
/// the read is bounded and never blocks.
pub(crate) fn read_text(path: &str) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let file = fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        let mut bytes = vec![];
        if file.metadata()?.is_file() {
            file.take(ETC_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        }
        Ok(bytes)
    };
    String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
}

/// Replaces the file or symlink at `path` with a regular file that holds `content`.
fn replace(path: &str, content: &str) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.is_file()) && read_text(path) == content {
        return Ok(());
    }
    let replaced = fabric::ignore_not_found(fs::remove_file(path)).and_then(|()| ensure_file(path, content));
    io_context(path, replaced)
}

/// Creates missing standard files and writes the host name and host entries.
pub(crate) fn populate(launch: &LaunchRecord, resolv_conf: Option<String>) -> io::Result<()> {
    ensure_dir("/etc", 0o755)?;
    ensure_dir("/tmp", 0o1777)?;
    ensure_dir("/run", 0o755)?;
    for (path, text) in super::ACCOUNT_FILES {
        io_context(path, ensure_file(path, text))?;
    }
    let name = launch.host_name();
    replace("/etc/hostname", &format!("{name}\n"))?;
    let extra: Vec<HostEntry> = launch.spec.options.hosts.iter().filter_map(|text| HostEntry::parse(text)).collect();
    replace(HOSTS, &render_hosts(&read_text(HOSTS), name, &net::addresses(), &extra))?;
    match resolv_conf {
        Some(text) => replace(RESOLV_CONF, &text)?,
        None => io_context(RESOLV_CONF, ensure_file(RESOLV_CONF, "options timeout:1 attempts:1\n"))?,
    }
    ensure_dir("/root", 0o700)
}

/// Renders `/etc/hosts` with the machine's own addresses and the `extra` hosts, preserving the other lines of
/// `current`. A qualified host name also gets its short form.
fn render_hosts(current: &str, name: &str, addresses: &[IpAddr], extra: &[HostEntry]) -> String {
    let (begin, end) = MARKERS;
    let rest = match current.split_once(begin) {
        Some((before, part)) => [before, part.split_once(end).map_or(part, |(_, after)| after)].concat(),
        // No markers: remove the unmarked lines that older versions wrote.
        None => current.replace(&format!("127.0.0.1 localhost\n::1 localhost\n127.0.1.1 {name}\n"), ""),
    };
    let fallback = [Ipv4Addr::new(127, 0, 1, 1).into()];
    let names = name.split_once('.').map_or_else(|| name.to_owned(), |(short, _)| format!("{name} {short}"));
    let own: &[IpAddr] = if addresses.is_empty() { &fallback } else { addresses };
    let mut lines = vec![
        format!("{} localhost\n", Ipv4Addr::LOCALHOST),
        format!("{} localhost ip6-localhost ip6-loopback\n", Ipv6Addr::LOCALHOST),
    ];
    lines.extend(own.iter().map(|address| format!("{address} {names}\n")));
    lines.extend(extra.iter().map(|entry| format!("{} {}\n", entry.address, entry.name)));
    format!("{begin}{}{end}{rest}", lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_has_own_name_and_preserves_user_lines() {
        let extra = [HostEntry::parse("db:10.0.0.5").unwrap()];
        let offline = render_hosts("", "web", &[], &[]);
        assert!(offline.contains("\n127.0.0.1 localhost\n") && offline.contains("\n127.0.1.1 web\n"), "{offline}");
        let changed = format!("{offline}192.0.2.1 printer\n");
        let connected = render_hosts(&changed, "web", &["10.0.0.2".parse().unwrap()], &extra);
        for line in ["\n10.0.0.2 web\n", "\n10.0.0.5 db\n", "\n192.0.2.1 printer\n"] {
            assert!(connected.contains(line), "no {line:?} in {connected}");
        }
        assert!(!connected.contains("127.0.1.1"), "{connected}");
        assert_eq!(
            render_hosts(&connected, "web", &["10.0.0.2".parse().unwrap()], &extra),
            connected,
            "once is enough"
        );
        let mail = render_hosts("", "mail.example.org", &["10.0.0.2".parse().unwrap()], &[]);
        assert!(mail.contains("\n10.0.0.2 mail.example.org mail\n"), "{mail}");
        let earlier = "127.0.0.1 localhost\n::1 localhost\n127.0.1.1 web\n";
        assert_eq!(render_hosts(earlier, "web", &[], &[]), offline);
    }
}
