//! Access to the files that a compose file names. Paths are strings, since they come from the compose file.

use std::collections::BTreeMap;
use std::io;

use crate::problem::{Place, Problem, Result};

/// Largest compose file or file of variables.
pub const FILE_BYTES_MAX: usize = 4 << 20;

/// Hint for a file that is not text.
const SAVE: &str = "save the file as UTF-8";

/// The kind of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// A file.
    File,
    /// A folder.
    Folder,
    /// A socket, a device or a pipe.
    Special,
}

/// A source of files: a disk, or a map from absolute paths to contents.
pub trait Files {
    /// The kind of file at an absolute path, with symbolic links followed.
    fn find(&self, path: &str) -> Option<Found>;
    /// The content of a file, cut off after `bytes_max + 1` bytes. The extra byte tells callers that the file is too
    /// large.
    ///
    /// # Errors
    /// Errors of the disk.
    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>>;
    /// Whether a file is executable, such as a script.
    fn is_program(&self, _path: &str) -> bool {
        false
    }
}

impl Files for BTreeMap<String, String> {
    fn find(&self, path: &str) -> Option<Found> {
        let below = format!("{}/", path.trim_end_matches('/'));
        match self.contains_key(path) {
            true => Some(Found::File),
            false => self.keys().any(|key| key.starts_with(&below)).then_some(Found::Folder),
        }
    }

    fn read(&self, path: &str, _: usize) -> io::Result<Vec<u8>> {
        self.get(path).map(|text| text.clone().into_bytes()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// The text of a file, decoded from UTF-8 or UTF-16.
///
/// # Errors
/// When the file cannot be read, is too large, or is not text.
pub fn text(files: &dyn Files, path: &str) -> Result<String> {
    let unreadable = |words: String| Problem::new(format!("cannot read {path}: {words}"));
    if files.find(path) == Some(Found::Folder) {
        return Err(unreadable("it is a folder".into()));
    }
    let bytes = files.read(path, FILE_BYTES_MAX).map_err(|error| unreadable(error.to_string()))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(unreadable(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    // Some programs end lines by a carriage return alone.
    decode(path, bytes).map(|text| if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

/// Decodes UTF-8 and UTF-16. PowerShell writes UTF-16 with a byte order mark; other programs write it without one, and
/// then the zero byte beside the first letter gives the byte order.
fn decode(path: &str, bytes: Vec<u8>) -> Result<String> {
    let wide = |begin: usize, unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes[begin..].chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        String::from_utf16(&units).map_err(|_| Problem::new(format!("{path} is damaged UTF-16")).hint(SAVE))
    };
    match bytes[..] {
        [0xff, 0xfe, ..] => return wide(2, u16::from_le_bytes),
        [0xfe, 0xff, ..] => return wide(2, u16::from_be_bytes),
        [1..=255, 0, ..] => return wide(0, u16::from_le_bytes),
        [0, 1..=255, ..] => return wide(0, u16::from_be_bytes),
        _ => {}
    }
    match String::from_utf8(bytes) {
        Ok(mut text) => {
            if text.starts_with('\u{feff}') {
                text.remove(0);
            }
            Ok(text)
        }
        Err(error) => {
            let before = String::from_utf8_lossy(&error.as_bytes()[..error.utf8_error().valid_up_to()]).into_owned();
            let begun = before.rsplit('\n').next().unwrap_or_default();
            let (line, column) = (before.matches('\n').count() + 1, begun.chars().count() + 1);
            Err(Problem::at(&Place { file: path.into(), line, column }, "this character is not UTF-8").hint(SAVE))
        }
    }
}

/// Resolves a path against a folder, and removes `.` and `..`.
pub fn join(folder: &str, path: &str) -> String {
    let whole = if path.starts_with('/') { path.to_owned() } else { format!("{folder}/{path}") };
    let is_absolute = whole.starts_with('/');
    let mut parts: Vec<&str> = vec![];
    for part in whole.split('/') {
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
pub fn folder(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) => "/",
        Some((folder, _)) => folder,
        None => ".",
    }
}

/// The last part of a path.
pub fn last(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_joined_without_detours() {
        for (path, whole) in [("a", "/p/a"), ("./a/", "/p/a"), ("../a", "/a"), ("../../a", "/a"), ("/x/./y", "/x/y")] {
            assert_eq!(join("/p", path), whole, "{path}");
        }
        assert_eq!((join("/", "."), join("a", ".."), join(".", "../b")), ("/".into(), ".".into(), "../b".into()));
        assert_eq!([folder("/a/b"), folder("/a"), folder("a")], ["/a", "/", "."]);
        assert_eq!(last("/a/b/"), "b");
    }

    #[test]
    fn a_text_is_read_however_it_was_saved() {
        let wide: Vec<u8> = "\u{feff}a: ü".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(decode("f", wide[2..].to_vec()).as_deref(), Ok("a: ü"));
        assert_eq!(decode("f", wide).as_deref(), Ok("a: ü"));
        assert_eq!(decode("f", b"\xef\xbb\xbfa: 1".to_vec()).as_deref(), Ok("a: 1"));
        let told = decode("f", b"a: 1\nb: \xfc".to_vec()).unwrap_err().to_string();
        assert_eq!(told, "f:2:4: this character is not UTF-8");
        let files: BTreeMap<String, String> = [("/.env".to_owned(), "A=1\rB=2\r".to_owned())].into();
        assert_eq!(text(&files, "/.env").as_deref(), Ok("A=1\nB=2\n"));
    }

    #[test]
    fn a_map_is_a_disk() {
        let files: BTreeMap<String, String> = [("/p/a/b".to_owned(), "x".to_owned())].into();
        assert_eq!(
            [files.find("/p/a/b"), files.find("/p/a"), files.find("/p/a/c")],
            [Some(Found::File), Some(Found::Folder), None]
        );
        assert!(text(&files, "/p/a").unwrap_err().what.contains("is a folder"));
    }
}
