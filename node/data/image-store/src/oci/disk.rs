//! Imports a virtual machine disk as an image with one file and descriptive labels. The format is detected from the
//! content. The file is stored unchanged; QEMU converts it later, isolated inside the machine.

use std::io::{self, Cursor, Read};

use fabric::limits::CHUNK_BYTES;
use fabric::model::{DISK_BYTES_LABEL, DISK_FILE, DISK_FORMAT_LABEL};
use fabric::{Digest, check_disk_image, human};
use serde_json::json;
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1};

use super::assemble::ImportError;
use super::compression::{fill_buffer, is_compressed};
use super::tar_reader::{MemberKind, TarReader};
use crate::images::config::with_layers;
use crate::images::image::Image;
use crate::images::limits::CONTENT_BYTES_MAX;
use crate::images::{Session, Store};

/// Leading bytes used to detect the format.
pub(crate) const HEAD_BYTES: usize = 64 << 10;
/// The maximum volume size, less file system overhead.
const DISK_BYTES_MAX: u64 = 14 << 40;
/// Offset of the ISO 9660 volume descriptor.
const ISO_DESCRIPTOR_OFFSET: usize = 32_768;

/// A disk's format as QEMU names it, and its size if the header gives one.
pub(crate) type DiskFormat = (&'static str, Option<u64>);

fn refuse<T>(message: impl Into<String>) -> Result<T, ImportError> {
    Err(ImportError::Disk(message.into()))
}

/// Detects the disk format from the leading bytes; `None` if the file is not a disk.
///
/// # Errors
/// For a disk that no machine could boot.
pub fn detect_format(head: &[u8]) -> Result<Option<DiskFormat>, ImportError> {
    let bytes_at = |at: usize| head.get(at..).and_then(<[u8]>::first_chunk::<8>).copied().unwrap_or_default();
    let (be_u64, le_u64) = (|at| u64::from_be_bytes(bytes_at(at)), |at| u64::from_le_bytes(bytes_at(at)));
    let has = |at: usize, bytes: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(bytes));
    let contains = |word: &[u8]| head.windows(word.len()).any(|window| window == word);
    let partial = "the disk image depends on another file, such as a backing file or NAME-flat.vmdk";
    let found = match () {
        () if has(0, b"QFI\xfb") => match head.get(7) {
            Some(2 | 3) if be_u64(8) != 0 || (head[7] == 3 && be_u64(72) & 4 != 0) => return refuse(partial),
            Some(2 | 3) if be_u64(32) >> 32 != 0 => return refuse("encrypted disks are not supported"),
            Some(2 | 3) => ("qcow2", Some(be_u64(24))),
            _ => return refuse("unsupported qcow version"),
        },
        () if has(0, b"# Disk DescriptorFile") => {
            return refuse("this VMDK descriptor depends on another file; import the NAME-flat.vmdk beside it instead");
        }
        () if has(0, b"KDMV") && contains(b"parentFileNameHint") => return refuse(partial),
        // With a capacity of 0, QEMU opens the files that the embedded descriptor names.
        () if has(0, b"KDMV") && le_u64(12) == 0 => return refuse(partial),
        () if has(0, b"KDMV") => ("vmdk", Some(le_u64(12).saturating_mul(512))),
        () if has(0, b"vhdxfile") => ("vhdx", Some(0)),
        () if has(0, b"conectix") => ("vpc", Some(be_u64(48))),
        () if has(0x40, b"\x7f\x10\xda\xbe") => ("vdi", Some(le_u64(0x170))),
        () if has(257, b"ustar") => return Ok(None),
        () if has(ISO_DESCRIPTOR_OFFSET + 1, b"CD001") => {
            let label = String::from_utf8_lossy(
                head.get(ISO_DESCRIPTOR_OFFSET + 40..ISO_DESCRIPTOR_OFFSET + 72).unwrap_or_default(),
            )
            .to_lowercase();
            match ["arm64", "aarch64", "ppc64", "s390x", "riscv64"].iter().find(|other| label.contains(*other)) {
                Some(other) => {
                    return refuse(format!("the ISO is for {other}, but only x86-64 virtual machines are supported"));
                }
                None => ("iso", Some(0)),
            }
        }
        () if has(510, b"\x55\xaa") => ("raw", None),
        () => return Ok(None),
    };
    match found.1.filter(|bytes| *bytes > DISK_BYTES_MAX) {
        Some(bytes) => refuse(format!("disk size {} exceeds the limit of 14 TiB", human::bytes(bytes))),
        None => Ok(Some(found)),
    }
}

/// Describes a file that is neither an archive nor a bootable disk.
pub(super) fn unsupported_error(head: &[u8]) -> ImportError {
    const DATA_HINT: &str =
        "import a whole disk with a partition table; copy data into a machine with smartnode machine cp";
    let has = |offset: usize, magic: &[u8]| head.get(offset..).is_some_and(|rest| rest.starts_with(magic));
    let (kind, hint) = match () {
        () if head.is_empty() => ("empty", "download or export the image again"),
        () if has(0, b"PK\x03\x04") || has(0, b"7z\xbc\xaf") => {
            ("a zip or 7z archive", "unpack the archive first, then import the image inside it")
        }
        () if has(0, b"XFSB") => ("an XFS file system, not a bootable disk", DATA_HINT),
        () if has(1_080, b"\x53\xef") => ("an ext2, ext3 or ext4 file system, not a bootable disk", DATA_HINT),
        () if head.starts_with(&[0; 512]) => ("raw data without a boot sector", DATA_HINT),
        () => (
            "neither an image archive nor a bootable disk",
            "use an OCI or docker save archive, or a qcow2, raw, VMDK, VHDX, VHD, VDI, OVA or ISO file",
        ),
    };
    ImportError::Unsupported { problem: format!("the file is {kind}"), hint }
}

/// Whether a file's leading bytes and length already show that it exceeds the disk image limit. Always false for tar
/// archives and compressed files, which are checked during the import.
pub fn is_too_large(head: &[u8], length: u64) -> bool {
    let is_tar = head.get(257..262) == Some(b"ustar");
    length > CONTENT_BYTES_MAX && !is_tar && !is_compressed(head)
}

/// Error message for a disk file that exceeds the limit.
pub const TOO_LARGE: &str = "the disk image exceeds the limit of 64 GiB";
/// The hint for [`TOO_LARGE`].
pub const TOO_LARGE_HINT: &str = "shrink the image: qemu-img convert -c -O qcow2 FILE disk.qcow2";

/// Whether `head` starts an OVA: a tar archive whose first file describes a virtual machine.
pub(crate) fn is_appliance(head: &[u8]) -> bool {
    let first = TarReader::new(head).next_member().ok().flatten();
    first.is_some_and(|member| member.path.to_ascii_lowercase().ends_with(b".ovf"))
}

/// Imports the disk of an OVA, which must contain exactly one.
pub(crate) fn import_appliance(store: &Store, from: impl Read) -> Result<(Digest, Image), ImportError> {
    let (mut members, mut session, mut found) = (TarReader::new(from), store.session(), None);
    while let Some(member) = members.next_member()? {
        let mut head = vec![0; HEAD_BYTES];
        let length = fill_buffer(&mut members, &mut head)?;
        head.truncate(length);
        match detect_format(&head)?.filter(|(name, _)| member.kind == MemberKind::File && *name != "iso") {
            Some(_) if found.is_some() => {
                return refuse("the OVA contains multiple disks; extract it with tar and import one disk");
            }
            Some(format) => found = Some((format, store_chunks(&mut session, Cursor::new(head).chain(&mut members))?)),
            None => {}
        }
    }
    let Some((format, content)) = found else { return refuse("the OVA contains no disk") };
    create_image(session, format, content)
}

pub(crate) fn import(store: &Store, format: DiskFormat, from: impl Read) -> Result<(Digest, Image), ImportError> {
    let mut session = store.session();
    let content = store_chunks(&mut session, from)?;
    create_image(session, format, content)
}

fn store_chunks(session: &mut Session, mut from: impl Read) -> Result<(u64, Vec<Digest>), ImportError> {
    let (mut size, mut blocks, mut chunk) = (0, Vec::new(), vec![0; CHUNK_BYTES]);
    loop {
        let length = fill_buffer(&mut from, &mut chunk)?;
        if length == 0 {
            return Ok((size, blocks));
        }
        size += length as u64;
        if size > CONTENT_BYTES_MAX {
            return Err(ImportError::Unsupported { problem: TOO_LARGE.to_owned(), hint: TOO_LARGE_HINT });
        }
        blocks.push(session.put(&chunk[..length])?);
    }
}

/// Random access to a file that is stored as chunks. Caches the last chunk.
fn chunk_reader(store: &Store, chunks: &[Digest]) -> impl FnMut(u64, &mut [u8]) -> io::Result<()> {
    let (mut cached, mut chunk) = (None, Vec::new());
    move |offset, buffer| {
        let mut done = 0;
        while done < buffer.len() {
            let position = offset as usize + done;
            let digest = chunks[position / CHUNK_BYTES];
            if cached != Some(digest) {
                (cached, chunk) = (Some(digest), store.read_chunk(&digest).map_err(io::Error::other)?);
            }
            done += (&chunk[position % CHUNK_BYTES..]).read(&mut buffer[done..])?;
        }
        Ok(())
    }
}

fn create_image(
    mut session: Session,
    format: DiskFormat,
    (size, blocks): (u64, Vec<Digest>),
) -> Result<(Digest, Image), ImportError> {
    session.commit()?;
    check_disk_image(format.0, size, &mut chunk_reader(session.store(), &blocks))?;
    let entry = LayerEntryV1::root_owned;
    let entries = vec![entry("", LayerKindV1::Dir, 0o755), entry(DISK_FILE, LayerKindV1::File { size, blocks }, 0o444)];
    let labels = json!({ DISK_FORMAT_LABEL: format.0, DISK_BYTES_LABEL: format.1.unwrap_or(size).to_string() });
    let config = with_layers(json!({ "architecture": "amd64", "os": "linux", "config": { "Labels": labels } }), &[]);
    Ok(session.finish_tree(&Layer { entries }, config.to_string().as_bytes(), None)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(parts: &[(usize, &[u8])]) -> Vec<u8> {
        let mut head = vec![0; HEAD_BYTES];
        parts.iter().for_each(|(at, bytes)| head[*at..at + bytes.len()].copy_from_slice(bytes));
        head
    }

    #[test]
    fn format_is_detected_from_any_header_length() {
        let (qcow2, cd) = ((0, &b"QFI\xfb\0\0\0\x03"[..]), (ISO_DESCRIPTOR_OFFSET + 1, &b"CD001"[..]));
        for (parts, expected) in [
            (&[qcow2, (28, b"\x40")][..], Ok(Some(("qcow2", Some(1 << 30))))),
            (&[(510, b"\x55\xaa"), cd], Ok(Some(("iso", Some(0))))),
            (&[(510, b"\x55\xaa")], Ok(Some(("raw", None)))),
            (&[(0, b"hello")], Ok(None)),
            (&[qcow2, (15, b"\x68")], Err("depends on another file")),
            (&[qcow2, (79, b"\x04")], Err("depends on another file")),
            (&[(0, b"KDMV"), (28, b"\x01")], Err("depends on another file")),
            (&[(0, b"KDMV"), (12, b"\x08")], Ok(Some(("vmdk", Some(4_096))))),
            (&[qcow2, (35, b"\x02")], Err("encrypted")),
            (&[qcow2, (25, b"\x01")], Err("14 TiB")),
            (&[cd, (ISO_DESCRIPTOR_OFFSET + 40, b"Debian 12 ARM64")], Err("for arm64")),
        ] {
            let head = head(parts);
            match (detect_format(&head), expected) {
                (Err(error), Err(message)) => assert!(error.to_string().contains(message), "{error}"),
                (found, expected) => assert_eq!(found.map_err(|_| ""), expected),
            }
            (0..600)
                .chain(ISO_DESCRIPTOR_OFFSET..ISO_DESCRIPTOR_OFFSET + 80)
                .for_each(|length| _ = detect_format(&head[..length]));
        }
    }
}
