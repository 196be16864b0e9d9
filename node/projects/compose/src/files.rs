//! Access to the files that a compose file names. Paths are strings, since they come from the compose file.

use std::collections::BTreeMap;
use std::io;

use crate::error::{ComposeError, Location, Result};

/// Maximum size of a compose file or env file.
pub const FILE_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    File,
    Folder,
    /// A socket, a device or a pipe.
    Special,
}

/// A source of files: a disk, or a map from absolute paths to contents.
pub trait Files {
    /// The kind of file at an absolute path, with symbolic links followed.
    fn kind_of(&self, path: &str) -> Option<FileKind>;
    /// The content of a file, cut off after `bytes_max + 1` bytes. The extra byte tells callers that the file is too
    /// large.
    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>>;
    fn is_executable(&self, _path: &str) -> bool {
        false
    }
}

impl Files for BTreeMap<String, String> {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        let prefix = format!("{}/", path.trim_end_matches('/'));
        match self.contains_key(path) {
            true => Some(FileKind::File),
            false => self.keys().any(|key| key.starts_with(&prefix)).then_some(FileKind::Folder),
        }
    }

    fn read(&self, path: &str, _: usize) -> io::Result<Vec<u8>> {
        self.get(path).map(|text| text.clone().into_bytes()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// The decoded text of a file.
///
/// # Errors
/// When the file cannot be read, is too large, or is not text.
pub fn read_text(files: &dyn Files, path: &str) -> Result<String> {
    let unreadable = |reason: String| ComposeError::new(format!("failed to read {path}: {reason}"));
    if files.kind_of(path) == Some(FileKind::Folder) {
        return Err(unreadable("is a directory".into()));
    }
    let bytes = files.read(path, FILE_BYTES_MAX).map_err(|error| unreadable(error.to_string()))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(unreadable(format!("file exceeds the limit of {} MiB", FILE_BYTES_MAX >> 20)));
    }
    // Some tools end lines with a bare carriage return.
    decode(path, &bytes).map(|text| if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

fn decode(path: &str, bytes: &[u8]) -> Result<String> {
    smartnode_text::decode(bytes).map_err(|error| {
        let location = Location { file: path.into(), line: error.line, column: error.column };
        ComposeError::at(&location, error.cause.to_string()).hint("save the file as UTF-8")
    })
}

/// Resolves a path against a folder, and removes `.` and `..`.
pub fn join(folder: &str, path: &str) -> String {
    let joined = if path.starts_with('/') { path.to_owned() } else { format!("{folder}/{path}") };
    let is_absolute = joined.starts_with('/');
    let mut parts: Vec<&str> = vec![];
    for part in joined.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            ".." if is_absolute => {}
            part => parts.push(part),
        }
    }
    match (is_absolute, parts.is_empty()) {
        (true, _) => format!("/{}", parts.join("/")),
        (false, true) => ".".to_owned(),
        (false, false) => parts.join("/"),
    }
}

/// The folder that contains a path.
pub fn parent_folder(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) => "/",
        Some((folder, _)) => folder,
        None => ".",
    }
}

/// The last part of a path.
pub fn basename(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_normalizes_dot_segments() {
        for (path, expected) in [("a", "/p/a"), ("./a/", "/p/a"), ("../a", "/a"), ("../../a", "/a"), ("/x/./y", "/x/y")]
        {
            assert_eq!(join("/p", path), expected, "{path}");
        }
        assert_eq!((join("/", "."), join("a", ".."), join(".", "../b")), ("/".into(), ".".into(), "../b".into()));
        assert_eq!([parent_folder("/a/b"), parent_folder("/a"), parent_folder("a")], ["/a", "/", "."]);
        assert_eq!(basename("/a/b/"), "b");
    }

    #[test]
    fn text_is_decoded_from_utf8_and_utf16() {
        let utf16: Vec<u8> = "\u{feff}a: ü".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(decode("f", &utf16).as_deref(), Ok("a: ü"));
        assert_eq!(decode("f", b"\xef\xbb\xbfa: 1").as_deref(), Ok("a: 1"));
        let unmarked = decode("f", b"a\0:\0").unwrap_err().to_string();
        assert_eq!(unmarked, "f:1:2: NUL character (binary data, or UTF-16 without a byte order mark)");
        let error = decode("f", b"a: 1\nb: \xfc").unwrap_err().to_string();
        assert_eq!(error, "f:2:4: invalid UTF-8");
        let files: BTreeMap<String, String> = [("/.env".to_owned(), "A=1\rB=2\r".to_owned())].into();
        assert_eq!(read_text(&files, "/.env").as_deref(), Ok("A=1\nB=2\n"));
    }

    #[test]
    fn map_acts_as_a_file_source() {
        let files: BTreeMap<String, String> = [("/p/a/b".to_owned(), "x".to_owned())].into();
        assert_eq!(
            [files.kind_of("/p/a/b"), files.kind_of("/p/a"), files.kind_of("/p/a/c")],
            [Some(FileKind::File), Some(FileKind::Folder), None]
        );
        assert!(read_text(&files, "/p/a").unwrap_err().message.contains("is a directory"));
    }
}
