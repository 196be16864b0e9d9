//! Reads confirmations, tokens and passwords from standard input, which may be a terminal or a pipe.

use std::io::{self, BufRead, IsTerminal, Write};

use fabric::token::{JoinToken, TokenError};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use smartnode_settings::config::text;
use smartnode_settings::error::CliError;

/// Matches the line length limit of terminals.
const LINE_BYTES_MAX: u64 = 4096;

/// Reads the first line, without its line end.
pub(crate) fn read_line(from: impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    io::Read::take(from, LINE_BYTES_MAX).read_line(&mut line)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Prompts for a line with terminal echo turned off.
pub(crate) fn prompt_hidden(question: &str) -> io::Result<String> {
    let stdin = io::stdin();
    let original = tcgetattr(&stdin)?;
    let mut hidden = original.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    let _ = write!(anstream::stderr(), "{question}: ");
    tcsetattr(&stdin, SetArg::TCSAFLUSH, &hidden)?;
    let input = read_line(stdin.lock());
    tcsetattr(&stdin, SetArg::TCSAFLUSH, &original)?;
    let _ = writeln!(anstream::stderr());
    input
}

pub(crate) fn read_stdin_line() -> Result<String, CliError> {
    Ok(read_line(io::stdin().lock())?.trim().to_owned())
}

/// Reads one line from a terminal, or all lines from a pipe, and undoes the damage of pasting.
pub(crate) fn read_pasted() -> Result<String, CliError> {
    const LINES_MAX: usize = 64;
    let lines = (0..if io::stdin().is_terminal() { 1 } else { LINES_MAX }).map(|_| read_stdin_line());
    Ok(text::clean_pasted(&lines.collect::<Result<String, _>>()?))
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
