//! Parses key presses from raw terminal input.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Char(char),
    /// Ctrl plus a lowercase letter.
    Control(char),
    Enter,
    Escape,
    Backspace,
    Up,
    Down,
    PageUp,
    PageDown,
    Home,
    End,
}

/// Parses the bytes of one read. Unknown sequences are skipped.
pub(crate) fn parse(bytes: &[u8]) -> Vec<Key> {
    let text = String::from_utf8_lossy(bytes);
    let (mut chars, mut keys) = (text.chars().peekable(), Vec::new());
    while let Some(char) = chars.next() {
        keys.push(match char {
            '\u{1b}' if chars.next_if(|next| matches!(next, '[' | 'O')).is_some() => {
                let number: String = std::iter::from_fn(|| chars.next_if(|next| ('0'..='?').contains(next))).collect();
                match (number.as_str(), chars.next()) {
                    (_, Some('A')) => Key::Up,
                    (_, Some('B')) => Key::Down,
                    ("5", Some('~')) => Key::PageUp,
                    ("6", Some('~')) => Key::PageDown,
                    ("1", Some('~')) | (_, Some('H')) => Key::Home,
                    ("4", Some('~')) | (_, Some('F')) => Key::End,
                    _ => continue,
                }
            }
            '\u{1b}' => Key::Escape,
            '\r' | '\n' => Key::Enter,
            '\u{7f}' | '\u{8}' => Key::Backspace,
            '\u{1}'..='\u{1a}' => Key::Control((b'a' - 1 + char as u8).into()),
            char if char.is_control() => continue,
            char => Key::Char(char),
        });
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::Key::*;
    use super::*;

    #[test]
    fn escape_sequences_parse_as_single_keys() {
        let typed = b"j\x1b[A\x1bOB\x1b[6~\x1b[15;2~\x04\r\x7f\xc3\xa9\x1b";
        assert_eq!(parse(typed), [Char('j'), Up, Down, PageDown, Control('d'), Enter, Backspace, Char('é'), Escape]);
        assert_eq!(parse(b"\x1b["), []);
    }
}
