//! Files whose contents are inlined in a machine spec, such as configuration and keys. They are kept in memory,
//! except writable files of a machine that has a volume for them.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER_PERMISSIVE;

use super::TmpfsMount;
use crate::ids::Digest;
use crate::model::check::Invalid;
use crate::reason;
use crate::reason::Reason;

/// Maximum total size per machine. The whole spec must fit in a 256 KiB ledger command.
const FILES_BYTES_MAX: usize = 160 * 1024;
/// The size limit at feature level 3 or earlier.
const FILES_BYTES_MAX_LEVEL_3: usize = 64 * 1024;
const FILES_MAX: usize = 64;
/// Number of user ids in a machine.
const UID_COUNT: u32 = 65_536;

/// A file's path, mode and owner: `/etc/app.conf` or `/run/secrets/key:ro,mode=400,uid=1000,gid=1000`. With `hex`, the
/// content is hex-encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InlineFile {
    /// Absolute path.
    pub path: String,
    /// The file is read-only. Otherwise changes are kept in the volume at [`Self::STORE_PATH`], or without one, until the
    /// next start of the machine.
    pub read_only: bool,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Whether the content is hex-encoded.
    pub hex: bool,
}

impl InlineFile {
    /// The mount path of the volume that stores a machine's writable files.
    pub const STORE_PATH: &'static str = "/.mounted-files";
    /// The initial size of that volume. The default size would take 10 GiB of the quota for each replica.
    pub const STORE_BYTES: u64 = 128 << 20;

    /// The file's path in the store, relative to its root.
    pub fn stored_path(&self) -> String {
        format!("{}/current/file", self.path.trim_matches('/'))
    }

    /// The path in the store of the content from which the stored file started.
    pub fn deployed_path(&self) -> String {
        format!("{}/current/deployed", self.path.trim_matches('/'))
    }

    /// The path in the store of the marker that allows one content to replace the machine's writes. The marker holds
    /// the digest of that content.
    pub fn overwrite_marker_path(&self) -> String {
        format!(".overwrite-{}", Digest::of(self.path.as_bytes()))
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (path, options) = text.split_once(':').unwrap_or((text, ""));
        // Reuse the tmpfs parser to validate the path, since all mount types accept the same paths.
        TmpfsMount::parse(path)?;
        let mut file = InlineFile { path: path.to_owned(), read_only: false, mode: 0o444, uid: 0, gid: 0, hex: false };
        let id = |text: &str| text.parse::<u32>().ok().filter(|id| *id < UID_COUNT);
        for option in options.split(',').filter(|option| !option.is_empty()) {
            match option.split_once('=') {
                None if option == "ro" => file.read_only = true,
                None if option == "hex" => file.hex = true,
                Some(("mode", mode)) => {
                    file.mode = u32::from_str_radix(mode, 8).ok().filter(|mode| *mode <= 0o777)?;
                }
                Some(("uid", uid)) => file.uid = id(uid)?,
                Some(("gid", gid)) => file.gid = id(gid)?,
                _ => return None,
            }
        }
        Some(file)
    }

    /// Decodes the file content. Returns `None` if `hex` is set and `text` is not valid hexadecimal.
    pub fn decode_content(&self, text: &str) -> Option<Vec<u8>> {
        if !self.hex {
            return Some(text.as_bytes().to_vec());
        }
        HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
    }
}

/// Total size of the files, including their paths and options.
fn total_bytes(files: &BTreeMap<String, String>) -> usize {
    files.iter().map(|(path, text)| path.len() + text.len()).sum()
}

pub(super) fn exceeds_level_3_limit(files: &BTreeMap<String, String>) -> bool {
    total_bytes(files) > FILES_BYTES_MAX_LEVEL_3
}

/// Validates a machine's inline files and reports the first invalid one.
pub(crate) fn check_files(files: &BTreeMap<String, String>) -> Result<(), Invalid> {
    let invalid = |value: String, rule: Reason| Err(Invalid { field: "files", value, rule });
    let bytes = total_bytes(files);
    if files.len() > FILES_MAX || bytes > FILES_BYTES_MAX {
        let rule = reason!(InlineFileLimit, FILES_MAX, FILES_BYTES_MAX >> 10);
        return invalid(format!("{} files with {bytes} bytes", files.len()), rule);
    }
    let is_valid = |(path, text): &(&String, &String)| {
        InlineFile::parse(path).is_some_and(|file| file.decode_content(text).is_some())
    };
    match files.iter().find(|file| !is_valid(file)) {
        Some((path, _)) => invalid(format!("{path:?}"), reason!(InlineFileSyntax)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_path_owner_and_content() {
        let plain = InlineFile::parse("/etc/app.conf").unwrap();
        assert_eq!((plain.mode, plain.read_only, plain.decode_content("a\n")), (0o444, false, Some(b"a\n".to_vec())));
        let key = InlineFile::parse("/run/secrets/key:ro,mode=400,uid=1000,hex").unwrap();
        assert_eq!(
            (key.path.as_str(), key.mode, key.uid, key.gid, key.read_only),
            ("/run/secrets/key", 0o400, 1000, 0, true)
        );
        assert_eq!(
            (key.decode_content("00fF"), key.decode_content("0"), key.decode_content("xx")),
            (Some(vec![0, 255]), None, None)
        );
        for bad in ["", "etc/a", "/", "/a/../b", "/a:rw", "/a:mode=9", "/a:uid=70000", "/a:mode=4755"] {
            assert_eq!(InlineFile::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn oversized_or_malformed_files_are_rejected() {
        let files = |path: &str, text: &str| check_files(&[(path.to_owned(), text.to_owned())].into());
        assert_eq!(files("/a", "text"), Ok(()));
        assert!(files("/a", &"x".repeat(FILES_BYTES_MAX)).unwrap_err().rule.to_string().contains("160 KiB"));
        assert!(files("/a:hex", "text").unwrap_err().value.contains("/a:hex"));
    }
}
