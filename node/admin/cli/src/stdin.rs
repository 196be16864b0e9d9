//! Reads confirmations, tokens and passwords from standard input, which may be a terminal or a pipe.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use fabric::model::SECRET_BYTES_MAX;
use fabric::{JoinToken, TokenError};
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit};

use crate::output;

pub(crate) const LINE_BYTES_MAX: usize = 4096;
/// Linux silently drops the bytes of a typed line after the 4095th, so a line of that length may be incomplete.
const TYPED_BYTES_MAX: usize = 4094;
const PASTED_BYTES_MAX: u64 = 256 << 10;

/// Reads the first line, without its line end. Fails if it is longer than `bytes_max`.
pub(crate) fn read_line(from: impl BufRead, bytes_max: usize) -> io::Result<String> {
    let mut line = String::new();
    from.take((bytes_max + "\r\n".len()) as u64).read_line(&mut line)?;
    let line = line.trim_end_matches(['\r', '\n']);
    if line.len() > bytes_max {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the line exceeds the limit of {bytes_max} bytes"),
        ));
    }
    Ok(line.to_owned())
}

fn input_error(error: io::Error) -> CliError {
    CliError::new(Exit::Usage, format!("failed to read standard input: {error}"))
}

/// Consumes the rest of a paste, which would otherwise reach the shell. Returns whether it had any text.
fn discard_paste(mut mode: Termios) -> io::Result<bool> {
    // In this mode, a read returns nothing after 0.1 s without input.
    mode.local_flags.remove(LocalFlags::ICANON);
    mode.control_chars[SpecialCharacterIndices::VMIN as usize] = 0;
    mode.control_chars[SpecialCharacterIndices::VTIME as usize] = 1;
    tcsetattr(io::stdin(), SetArg::TCSANOW, &mode)?;
    let mut rest = Vec::new();
    io::stdin().lock().take(PASTED_BYTES_MAX).read_to_end(&mut rest)?;
    Ok(rest.iter().any(u8::is_ascii_graphic))
}

/// Prompts for one line with terminal echo turned off.
pub(crate) fn prompt_hidden(question: &str) -> Result<String, CliError> {
    let stdin = io::stdin();
    let set_mode = |mode: &Termios| tcsetattr(&stdin, SetArg::TCSAFLUSH, mode).map_err(io::Error::from);
    let original = tcgetattr(&stdin).map_err(io::Error::from)?;
    let mut hidden = original.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    // Changing the mode discards earlier input, so the prompt comes second.
    set_mode(&hidden)?;
    let _ = write!(anstream::stderr(), "{question}: ");
    let input = read_line(stdin.lock(), TYPED_BYTES_MAX);
    let has_more = discard_paste(hidden);
    set_mode(&original)?;
    let _ = writeln!(anstream::stderr());
    let input = if has_more? { Err(io::Error::other("the prompt accepts only one line")) } else { input };
    input.map_err(|error| input_error(error).hint("pass the value in a file or through a pipe"))
}

pub(crate) fn read_stdin_line() -> Result<String, CliError> {
    let bytes_max = if io::stdin().is_terminal() { TYPED_BYTES_MAX } else { LINE_BYTES_MAX };
    Ok(read_line(io::stdin().lock(), bytes_max).map_err(input_error)?.trim().to_owned())
}

/// Reads the first line of a piped text file, in any of its encodings. May consume the input after that line.
pub(crate) fn read_first_piped_line() -> Result<String, CliError> {
    read_line(smartnode_text::Reader::new(io::stdin().lock()), LINE_BYTES_MAX).map_err(input_error)
}

/// Reads text until the end of the input. Fails if it is longer than `bytes_max`.
pub(crate) fn read_all(bytes_max: u64) -> Result<String, CliError> {
    text::read_from(io::stdin().lock(), bytes_max).map_err(input_error)
}

/// Removes the line end that `echo` and editors add to a single line. Text of several lines stays unchanged.
fn without_sole_line_end(text: &str) -> &str {
    Some(text.trim_end_matches(['\r', '\n'])).filter(|line| !line.contains('\n')).unwrap_or(text)
}

fn read_piped_secret() -> io::Result<String> {
    let bytes = text::read_bytes(io::stdin().lock(), SECRET_BYTES_MAX as u64)?;
    Ok(smartnode_text::decode_utf8(&bytes)?)
}

/// Prompts for a secret on a terminal, or reads all piped input.
pub(crate) fn read_secret(question: &str) -> Result<String, CliError> {
    let value =
        if io::stdin().is_terminal() { prompt_hidden(question)? } else { read_piped_secret().map_err(input_error)? };
    match without_sole_line_end(&value) {
        "" => Err(CliError::new(Exit::Usage, "the value on standard input is empty")),
        value => Ok(value.to_owned()),
    }
}

fn read_line_or_pipe() -> Result<String, CliError> {
    if io::stdin().is_terminal() { read_stdin_line() } else { read_all(PASTED_BYTES_MAX) }
}

/// Reads one line from a terminal, or all lines from a pipe, and undoes the damage of pasting.
pub(crate) fn read_pasted() -> Result<String, CliError> {
    Ok(text::clean_pasted(&read_line_or_pipe()?))
}

/// Reads a URL. Only its ends are cleaned, since its password may contain quotes.
pub(crate) fn read_url() -> Result<String, CliError> {
    let input = read_line_or_pipe()?;
    match input.trim_matches(|c: char| text::clean_pasted(&c.to_string()).is_empty()) {
        url if url.contains(['\r', '\n']) => Err(input_error(io::Error::other("expected one line with the address"))),
        url => Ok(url.to_owned()),
    }
}

/// Asks for confirmation. Fails if stdin is not a terminal, or if the answer is no.
pub(crate) fn confirm(question: &str) -> Result<(), CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::new(Exit::Usage, "cannot prompt for confirmation: stdin is not a terminal")
            .hint("pass --yes to confirm"));
    }
    if ask(question)? { Ok(()) } else { Err(CliError::new(Exit::Failed, "cancelled; nothing was changed")) }
}

/// Asks a question whose default answer is no.
pub(crate) fn ask(question: &str) -> Result<bool, CliError> {
    output::print_prompt(&format!("{question}? [y/N] "));
    Ok(matches!(read_stdin_line()?.to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Whether a user can see and answer a question. A background job would be suspended if it read from its terminal.
pub(crate) fn is_interactive() -> bool {
    io::stderr().is_terminal() && nix::unistd::tcgetpgrp(io::stdin()) == Ok(nix::unistd::getpgrp())
}

/// Reads a join token from standard input. A piped token may be wrapped over several lines. From a terminal, only one
/// line is read.
pub(crate) fn read_join_token() -> Result<String, CliError> {
    let mut token = text::clean_pasted(&read_stdin_line()?);
    while !io::stdin().is_terminal() && matches!(token.parse::<JoinToken>(), Err(TokenError::Length(_))) {
        let more = text::clean_pasted(&read_stdin_line()?);
        if more.is_empty() {
            break;
        }
        token.push_str(&more);
    }
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_line_is_rejected_instead_of_cut() {
        assert_eq!(read_line(&b"abcd\r\nmore"[..], 4).unwrap(), "abcd");
        for long in ["abcde", "abcde\n", "abcdefgh"] {
            assert!(read_line(long.as_bytes(), 4).is_err(), "{long}");
        }
    }

    #[test]
    fn only_a_single_line_loses_its_line_end() {
        assert_eq!(["key\r\n", " key \n", "a\nb\n"].map(without_sole_line_end), ["key", " key ", "a\nb\n"]);
    }
}
