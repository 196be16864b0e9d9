//! Escapes control characters in untrusted text, so that it cannot move the cursor, overwrite earlier output or send
//! commands to the terminal. Newlines and tabs are kept.

const RESET: &str = "\u{1b}[m";

/// Escapes control characters and removes colours. For errors and other diagnostics.
pub fn plain(text: &str) -> String {
    escape(text, false)
}

/// Escapes control characters but keeps colours, which are reset at the end of each line. Use this for a process's
/// output.
pub fn coloured(text: &str) -> String {
    escape(text, true)
}

/// The text after a leading colour (SGR) sequence.
fn strip_colour_prefix(text: &str) -> Option<&str> {
    let parameters = text.strip_prefix("\u{1b}[")?;
    parameters.trim_start_matches(|c| matches!(c, '0'..='9' | ';' | ':')).strip_prefix('m')
}

fn escape(text: &str, keeps_colours: bool) -> String {
    let mut out = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let content = line.strip_suffix('\n').map_or(line, |content| content.trim_end_matches('\r'));
        let (mut rest, mut reset) = (content, "");
        while let Some(character) = rest.chars().next() {
            if let Some(after) = strip_colour_prefix(rest) {
                if keeps_colours {
                    out.push_str(&rest[..rest.len() - after.len()]);
                    reset = RESET;
                }
                rest = after;
                continue;
            }
            if character.is_control() && character != '\t' {
                out.extend(character.escape_default());
            } else {
                out.push(character);
            }
            rest = &rest[character.len_utf8()..];
        }
        out.push_str(reset);
        out.push_str(&line[content.len()..]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{CliError, Exit};

    #[test]
    fn control_characters_become_visible() {
        for escape in [plain, coloured] {
            assert_eq!(escape("a\rb\u{1b}]0;x\u{7}\u{9b}2J\u{1b}[>4m\r"), r"a\rb\u{1b}]0;x\u{7}\u{9b}2J\u{1b}[>4m\r");
            assert_eq!(escape("Größe\t1\r\n\n2"), "Größe\t1\r\n\n2");
        }
        let error = CliError::new(Exit::Failed, "a\u{1b}[2J").hint("b\rc");
        assert_eq!(error.render(false), "error: a\\u{1b}[2J\n\nhint: b\\rc\n");
    }

    #[test]
    fn colours_end_with_their_line() {
        assert_eq!(coloured("\u{1b}[1;31ma\nb\n"), "\u{1b}[1;31ma\u{1b}[m\nb\n");
        assert_eq!(plain("\u{1b}[1;31ma\nb\n"), "a\nb\n");
    }
}
