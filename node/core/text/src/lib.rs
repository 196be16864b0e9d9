//! Decodes the text that users save in files, and quotes words for a shell.
//!
//! A byte order mark selects UTF-8 or UTF-16, and all other text is UTF-8. The encoding is never guessed, and invalid
//! bytes are never replaced. Callers check their size limits first, and do not decode data that must stay verbatim,
//! such as mounted files.

mod decode;
mod reader;

pub use decode::{Cause, DecodeError, decode, decode_allowing_nul, decode_utf8};
pub use reader::Reader;

/// Whether a character has no width. Pasted text and concatenated files can have these at any position.
pub fn is_invisible(character: char) -> bool {
    matches!(character, '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}')
}

/// Removes white space and invisible characters from both ends.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || is_invisible(character))
}

/// Quotes a word for a POSIX shell, if it needs quotes.
pub fn shell_quote(word: &str) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter.quote(word).expect("the only error is a NUL character, which is allowed").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ends_are_trimmed() {
        assert_eq!(trim("\u{feff} a\u{200b}b\u{2060}\r\n"), "a\u{200b}b");
    }

    #[test]
    fn only_words_with_shell_syntax_are_quoted() {
        for (word, quoted) in [("/etc/a-b.pem", "/etc/a-b.pem"), ("", "''"), ("*.a b", "'*.a b'"), ("it's", "\"it's\"")]
        {
            assert_eq!(shell_quote(word), quoted);
        }
    }
}
