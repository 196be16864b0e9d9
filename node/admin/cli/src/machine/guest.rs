//! Flags and disk images for virtual machines.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use fabric::human;
use fabric::model::{DISK_BYTES_LABEL, DISK_FORMAT_LABEL, MachineOptions, Name};
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Desired, MachineKind, MachineSpec};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::files::file_error;
use crate::image;
use crate::session::Session;

/// Default guaranteed memory of a virtual machine.
pub(crate) const DEFAULT_MEMORY_BYTES: u64 = 1 << 30;
/// Read limit for key and user-data files. The node's own limit is lower.
const TEXT_BYTES_MAX: u64 = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    Container,
    Vm,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Virtual machine options")]
pub struct GuestFlags {
    /// Machine type. A VM has 1GiB of memory by default, and its image is a disk (qcow2, raw, VMDK, VHDX, OVA) or an
    /// installer ISO, which may be a local file
    #[arg(long, value_name = "KIND", value_enum, default_value = "container")]
    kind: Kind,
    /// Install the SSH public keys in this file through cloud-init (repeatable)
    #[arg(long = "ssh-key", value_name = "FILE", value_parser = text::path_parser())]
    ssh_keys: Vec<PathBuf>,
    /// File with cloud-init user data
    #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
    cloud_init: Option<PathBuf>,
    /// Boot with UEFI instead of BIOS
    #[arg(long)]
    uefi: bool,
    /// Expose all host CPU features; live migration then requires identical CPUs
    #[arg(long)]
    host_cpu: bool,
    /// CPU model of the guest; RHEL 10 and Rocky Linux 10 need x86-64-v3 [default: x86-64-v2]
    #[arg(long, value_name = "MODEL", value_parser = MachineOptions::CPU_MODELS, conflicts_with = "host_cpu")]
    cpu_model: Option<String>,
    /// Enable Hyper-V enlightenments for a Windows guest (KVM only)
    #[arg(long)]
    windows: bool,
    /// Emulate SATA disks and Intel NICs, for guests without virtio drivers such as Windows
    #[arg(long)]
    no_virtio: bool,
}

/// Reads a text file and gives it the LF line endings that the guest expects.
fn read_text(path: &Path) -> Result<String> {
    let text = text::read(path, TEXT_BYTES_MAX).map_err(|error| {
        let failure = file_error("read", path, &error);
        match error.kind() {
            ErrorKind::InvalidData | ErrorKind::FileTooLarge => CliError { exit: Exit::Usage, ..failure },
            _ => failure,
        }
    })?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

fn read_public_keys(path: &Path) -> Result<Vec<String>> {
    let text = read_text(path)?;
    if text.contains("PRIVATE KEY") || text.starts_with("PuTTY-User-Key") {
        let message = format!("{} is a private key: expected a public key", path.display());
        return Err(CliError::new(Exit::Usage, message).hint("pass the matching .pub file"));
    }
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    Ok(lines.map(|line| line.replace('\t', " ")).collect())
}

/// Derives an image name from a file name: `Debian_12.qcow2` becomes `debian-12`.
fn image_name(file: &Path) -> String {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
    let words: Vec<&str> = stem.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let name: String = words.join("-").chars().take(fabric::limits::NAME_BYTES_MAX).collect();
    name.trim_end_matches('-').parse::<Name>().map_or_else(|_| "disk".to_owned(), |name| name.to_string())
}

impl GuestFlags {
    pub fn is_vm(&self) -> bool {
        self.kind == Kind::Vm
    }

    /// Builds a spec from the VM flags, with defaults for all other fields.
    pub fn base_spec(&self) -> Result<MachineSpec> {
        let keys: Vec<Vec<String>> = self.ssh_keys.iter().map(|path| read_public_keys(path)).collect::<Result<_>>()?;
        let defaults = MachineSpec::with_image("");
        Ok(MachineSpec {
            kind: if self.is_vm() { MachineKind::Vm } else { MachineKind::Container },
            memory_bytes: if self.is_vm() { DEFAULT_MEMORY_BYTES } else { defaults.memory_bytes },
            uefi: self.uefi,
            host_cpu: self.host_cpu,
            cpu_model: self.cpu_model.clone().unwrap_or_default(),
            windows: self.windows,
            no_virtio: self.no_virtio,
            ssh_keys: keys.concat(),
            cloud_init: self.cloud_init.as_deref().map(read_text).transpose()?.unwrap_or_default(),
            ..defaults
        })
    }
}

/// Resolves a disk image, importing it if `text` is a file path. Returns the image name and the minimum volume size, or
/// `None` if the import is skipped because this is a dry run.
pub(crate) async fn resolve_disk_image(session: &mut Session, text: &str) -> Result<Option<(String, u64)>> {
    let name = if Path::new(text).is_file() {
        if session.global.dry_run {
            session.info(&format!("dry run: {text} would be imported first; skipped the remaining checks"));
            return Ok(None);
        }
        // Reserve the idempotency key for the later request that creates the machine.
        let key = session.client.idempotency_key.take();
        let call =
            ops::ImportImage::at(session.tenant()).with(ops::ImportImageQuery::NAME, &image_name(Path::new(text)));
        let imported = image::import(session, text, call).await;
        session.client.idempotency_key = key;
        imported?.name
    } else {
        let missing =
            || CliError::new(Exit::NotFound, format!("file or image {text} not found")).hint("smartnode image list");
        image::find(session, text).await?.ok_or_else(missing)?.name
    };
    let labels = session.client.call(ops::GetImage::at(session.tenant(), &name)).await?.item.config.labels;
    if !labels.contains_key(DISK_FORMAT_LABEL) {
        let message = format!("{text} is not a disk image: expected qcow2, raw, VMDK, VHDX, OVA or ISO");
        return Err(CliError::new(Exit::Usage, message));
    }
    let bytes: u64 = labels.get(DISK_BYTES_LABEL).and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
    // Allow for the volume's file system overhead.
    Ok(Some((name, bytes.saturating_add(bytes / 16).saturating_add(32 << 20))))
}

/// Warns about volumes backed by a host directory or an NFS export, since a VM cannot mount directories.
pub(crate) async fn warn_about_folders(session: &mut Session, mounts: &[String]) {
    for (name, _) in mounts.iter().filter_map(|mount| mount.split_once(':')) {
        let Ok(volume) = session.client.call(ops::GetVolume::at(session.tenant(), name)).await else {
            continue;
        };
        if let Some(folder) = volume.item.host_path.or(volume.item.nfs) {
            session.info(&format!(
                "warning: virtual machines cannot mount directories; this VM uses disk.raw in {folder} as a disk \
                 and cannot start without it. To create the file, run in that directory: truncate -s SIZE disk.raw"
            ));
        }
    }
}

/// Returns the requested volume size, or a default of at least `min_bytes`. Fails if the requested size is below
/// `min_bytes`.
pub(crate) fn volume_bytes(requested: Option<u64>, min_bytes: u64) -> Result<u64> {
    match requested {
        Some(bytes) if bytes < min_bytes => {
            let message =
                format!("--disk {} is too small: this image needs {}", human::bytes(bytes), human::bytes(min_bytes));
            Err(CliError::new(Exit::Usage, message))
        }
        _ => Ok(requested.unwrap_or(min_bytes.max(fabric::model::VOLUME_BYTES_DEFAULT))),
    }
}

/// Refuses to give a new VM the boot volume of an earlier one, whose system would run in place of the image. `source`
/// is the volume's name as in a mount, where `#` is a machine's number.
pub(crate) async fn check_unused_boot_volume(session: &mut Session, owner: &str, source: &str) -> Result<()> {
    let name = source.replace('#', "1");
    let volume = match session.client.call(ops::GetVolume::at(session.tenant(), &name)).await {
        Err(failure) if failure.class == Class::NotFound => return Ok(()),
        found => found?.item,
    };
    if volume.node.is_none() && !volume.lost {
        return Ok(());
    }
    // The request to create it then reports the conflict, or is a retry that gets its earlier response.
    let is_taken = match session.client.call(ops::GetService::at(session.tenant(), owner)).await {
        Ok(_) => true,
        Err(_) => {
            let machine = session.client.call(ops::GetMachine::at(session.tenant(), owner)).await;
            machine.is_ok_and(|machine| machine.item.desired != Desired::Deleted)
        }
    };
    if is_taken {
        return Ok(());
    }
    let message = format!("volume {name} has the disk of an earlier machine, which would boot in place of the image");
    let hint =
        format!("to boot it, pass -v '{source}:/' without --disk and --copies; or run: smartnode volume delete {name}");
    Err(CliError::new(Exit::Conflict, message).hint(hint))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "writes files of the user, which no seam covers")]

    use super::*;

    #[test]
    fn key_files_are_read_in_common_encodings() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("Debian_12 (ü).pub");
        let text = "# anna\r\nssh-ed25519\tAAAA anna\r\n\r\n";
        let utf16: Vec<u8> = "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        for bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), utf16] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read_public_keys(&path).unwrap(), ["ssh-ed25519 AAAA anna"]);
        }
        std::fs::write(&path, "-----BEGIN OPENSSH PRIVATE KEY-----\n").unwrap();
        assert!(read_public_keys(&path).is_err());
        assert_eq!([image_name(&path), image_name(Path::new("ü.raw"))], ["debian-12", "disk"]);
    }
}
