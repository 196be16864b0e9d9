//! Splits a stream of SQL into statements, holding one at a time.

use std::borrow::Cow;
use std::io::{self, BufRead};

use data_encoding::HEXLOWER;
use thiserror::Error;

use crate::limits::STATEMENT_BYTES_MAX;

/// SQLite's tokenizer treats this character as white space at any position.
const ZERO_WIDTH_NO_BREAK_SPACE: &[u8] = "\u{feff}".as_bytes();

#[derive(Debug, Error)]
pub enum SplitError {
    #[error("line {0}: the statement exceeds the limit of {max} MiB", max = STATEMENT_BYTES_MAX >> 20)]
    TooLong(usize),
    #[error("line {0}: the input ends inside this statement; expected a semicolon")]
    Unterminated(usize),
    #[error("line {0}: expected UTF-8 text, with NUL characters only in strings")]
    NotText(usize),
    #[error("the input is a SQLite database; convert it to SQL with `sqlite3 FILE .dump`")]
    DatabaseFile,
    #[error("the input is compressed; unpack it with gunzip")]
    Compressed,
    #[error("failed to read the input: {0}")]
    Read(#[from] io::Error),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Code,
    /// Holds the closing character.
    Quoted(u8),
    LineComment,
    BlockComment,
}

/// The statement that is being read, with the comments before it.
#[derive(Default)]
struct Pending {
    text: Vec<u8>,
    mode: Mode,
    /// The last byte, or 0 if it changed the mode.
    previous: u8,
    /// The offset after the last semicolon in the body of a trigger.
    body_offset: Option<usize>,
}

/// Skips white space and comments.
fn skip_blank(mut text: &[u8]) -> &[u8] {
    loop {
        text = text.trim_ascii_start();
        let end = match text {
            [b'-', b'-', ..] => text.iter().position(|&byte| byte == b'\n').unwrap_or(text.len()),
            [b'/', b'*', rest @ ..] => match rest.windows(2).position(|pair| pair == b"*/") {
                Some(at) => at + 4,
                None => return text,
            },
            _ if text.starts_with(ZERO_WIDTH_NO_BREAK_SPACE) => ZERO_WIDTH_NO_BREAK_SPACE.len(),
            _ => return text,
        };
        text = &text[end..];
    }
}

/// Returns the text after the first word, if that is one of `keywords`.
pub(super) fn strip_keyword<'a>(text: &'a [u8], keywords: &[&str]) -> Option<&'a [u8]> {
    let text = skip_blank(text);
    let (word, rest) = text.split_at(text.iter().take_while(|byte| byte.is_ascii_alphabetic()).count());
    keywords.iter().any(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes())).then_some(rest)
}

fn is_trigger(text: &[u8]) -> bool {
    let Some(rest) = strip_keyword(text, &["CREATE"]) else { return false };
    strip_keyword(strip_keyword(rest, &["TEMP", "TEMPORARY"]).unwrap_or(rest), &["TRIGGER"]).is_some()
}

/// Lines end with LF, CRLF or CR.
fn count_line_ends(text: &[u8]) -> usize {
    let count = |wanted: u8| text.iter().filter(|&&byte| byte == wanted).count();
    match text.contains(&b'\r') {
        true => count(b'\n') + count(b'\r') - text.windows(2).filter(|pair| *pair == b"\r\n").count(),
        false => count(b'\n'),
    }
}

impl Pending {
    /// Appends bytes up to the end of the statement. Returns their number, if the statement has ended.
    fn extend(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut at = 0;
        while at < bytes.len() {
            if let Mode::Quoted(end) = self.mode {
                let length = bytes[at..].iter().position(|&byte| byte == end).unwrap_or(bytes.len() - at);
                self.text.extend_from_slice(&bytes[at..at + length]);
                at += length;
            }
            let byte = *bytes.get(at)?;
            at += 1;
            if self.push(byte) {
                return Some(at);
            }
        }
        None
    }

    /// Returns true at the end of the statement.
    fn push(&mut self, byte: u8) -> bool {
        // SQLite would read the rest of a file with CR line ends as part of the comment.
        if self.mode == Mode::LineComment && self.previous == b'\r' && byte != b'\n' {
            self.text.pop();
            self.text.push(b'\n');
            self.mode = Mode::Code;
        }
        self.text.push(byte);
        let mode = match (self.mode, self.previous, byte) {
            (Mode::Code, _, b'\'' | b'"' | b'`') => Mode::Quoted(byte),
            (Mode::Code, _, b'[') => Mode::Quoted(b']'),
            (Mode::Code, b'-', b'-') => Mode::LineComment,
            (Mode::Code, b'/', b'*') => Mode::BlockComment,
            (Mode::Quoted(end), _, _) if byte == end => Mode::Code,
            (Mode::LineComment, _, b'\n') | (Mode::BlockComment, b'*', b'/') => Mode::Code,
            (mode, _, _) => mode,
        };
        self.previous = if mode == self.mode { byte } else { 0 };
        self.mode = mode;
        if mode != Mode::Code || byte != b';' {
            return false;
        }
        let is_complete = match self.body_offset {
            Some(offset) => strip_keyword(&self.text[offset..], &["END"]).is_some(),
            None => !is_trigger(&self.text),
        };
        self.body_offset = (!is_complete).then_some(self.text.len());
        is_complete
    }
}

/// Rewrites the strings that contain a NUL, at which SQLite would end the statement. Wrangler exports them unescaped.
fn escape_nuls(sql: &str) -> String {
    const STRING: Mode = Mode::Quoted(b'\'');
    let (mut scanner, mut start, mut copied, mut output) = (Pending::default(), None, 0, String::new());
    for (at, byte) in sql.bytes().enumerate() {
        scanner.push(byte);
        if scanner.mode == STRING {
            start.get_or_insert(at);
        } else if let Some(start) = start.take_if(|_| !sql[at + 1..].starts_with('\''))
            && sql[start..at].contains('\0')
        {
            let text = sql[start + 1..at].replace("''", "'");
            output += &format!("{} CAST(X'{}' AS TEXT)", &sql[copied..start], HEXLOWER.encode(text.as_bytes()));
            copied = at + 1;
        }
    }
    output + &sql[copied..]
}

pub(super) struct Splitter<R> {
    input: R,
    pending: Pending,
    /// The line on which the pending text starts.
    line: usize,
}

impl<R: BufRead> Splitter<R> {
    pub(super) fn new(input: R) -> Self {
        Splitter { input, pending: Pending::default(), line: 1 }
    }

    /// Returns the next statement, without the comments before it, and its first line.
    pub(super) fn next_statement(&mut self) -> Result<Option<(usize, Cow<'_, str>)>, SplitError> {
        self.line += count_line_ends(&self.pending.text);
        self.pending.text.clear();
        let mut is_complete = false;
        while !is_complete && self.pending.text.len() <= STATEMENT_BYTES_MAX {
            let bytes = self.input.fill_buf()?;
            if bytes.is_empty() {
                break;
            }
            let end = self.pending.extend(bytes);
            let used = end.unwrap_or(bytes.len());
            self.input.consume(used);
            is_complete = end.is_some();
        }
        let text = &self.pending.text;
        let statement = skip_blank(text);
        let line = self.line + count_line_ends(&text[..text.len() - statement.len()]);
        let sql = match text.as_slice() {
            text if text.starts_with(b"SQLite format 3\0") => return Err(SplitError::DatabaseFile),
            [0x1f, 0x8b, ..] => return Err(SplitError::Compressed),
            text if text.len() > STATEMENT_BYTES_MAX => return Err(SplitError::TooLong(line)),
            _ => str::from_utf8(statement).map_err(|_| SplitError::NotText(line))?,
        };
        match if sql.contains('\0') { Cow::Owned(escape_nuls(sql)) } else { Cow::Borrowed(sql) } {
            Cow::Owned(sql) if sql.contains('\0') => Err(SplitError::NotText(line)),
            sql if sql.is_empty() => Ok(None),
            sql if is_complete => Ok(Some((line, sql))),
            _ => Err(SplitError::Unterminated(line)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(text: &[u8], buffer_bytes: usize) -> Result<Vec<String>, String> {
        let (mut splitter, mut all) = (Splitter::new(io::BufReader::with_capacity(buffer_bytes, text)), Vec::new());
        while let Some((line, sql)) = splitter.next_statement().map_err(|error| error.to_string())? {
            all.push(format!("{line} {sql}"));
        }
        Ok(all)
    }

    #[test]
    fn semicolons_in_strings_comments_and_triggers_end_no_statement() {
        let trigger = "create temp trigger t AFTER INSERT ON a BEGIN SELECT CASE WHEN 1 THEN 2 END; /* ; */ END;";
        for end in ["\n", "\r\n", "\r"] {
            let text = format!("\u{feff}-- it's;{end}SELECT ';''', [;], \";\";{end}/*/;*/{end}{trigger} END;{end}-- ;");
            for buffer_bytes in [1, 7, 4096] {
                let expected = ["2 SELECT ';''', [;], \";\";".to_owned(), format!("4 {trigger}"), "4 END;".to_owned()];
                assert_eq!(split(text.as_bytes(), buffer_bytes).unwrap(), expected, "{end:?}");
            }
        }
    }

    #[test]
    fn only_strings_with_a_nul_are_rewritten() {
        let sql = "SELECT 'a''', \"it's\",'ü''\0', '';";
        assert_eq!(split(sql.as_bytes(), 7).unwrap(), ["1 SELECT 'a''', \"it's\", CAST(X'c3bc2700' AS TEXT), '';"]);
    }

    #[test]
    fn malformed_input_names_its_line() {
        let error = |text: &[u8]| split(text, 4096).unwrap_err();
        assert!(error(b"SELECT 1;\nDELETE FROM t").starts_with("line 2: the input ends inside"));
        assert!(error(b"SELECT 1;\n\n/* SELECT 2;").starts_with("line 3: the input ends inside"));
        assert!(error(b"\xff\xfeS\0;\0").starts_with("line 1: expected UTF-8"));
        assert!(error(b"SELECT \0 'a';").starts_with("line 1: expected UTF-8"));
        assert!(error(b"SQLite format 3\0\x10;").starts_with("the input is a SQLite database"));
        assert!(error(b"\x1f\x8b\x08\0").starts_with("the input is compressed"));
        let long = format!("\nSELECT '{}';", "x".repeat(STATEMENT_BYTES_MAX));
        assert_eq!(error(long.as_bytes()), "line 2: the statement exceeds the limit of 16 MiB");
    }
}
