//! Parses bodies of type multipart/form-data, which browsers use to send files. Pure.

/// A field of a form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Field {
    pub name: String,
    /// Name of the file, if the field is a file.
    pub file_name: Option<String>,
    pub content_type: String,
    /// The value, or the content of the file.
    pub content: Vec<u8>,
}

fn find(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    let mut from = 0;
    while let Some(at) = bytes.get(from..)?.iter().position(|byte| *byte == needle[0]) {
        if bytes[from + at..].starts_with(needle) {
            return Some(from + at);
        }
        from += at + 1;
    }
    None
}

/// The value of an attribute `KEY="..."` that follows a semicolon.
fn attribute(header: &str, key: &str) -> Option<String> {
    let opening = format!("{key}=\"");
    header.match_indices(&opening).find(|(at, _)| header[..*at].trim_end().ends_with(';')).and_then(|(at, opening)| {
        let (value, _) = header[at + opening.len()..].split_once('"')?;
        // Browsers percent-encode quotes and line breaks in field names and file names.
        Some(value.replace("%22", "\"").replace("%0D", "\r").replace("%0A", "\n"))
    })
}

fn parse_field(head: &str, content: &[u8]) -> Option<Field> {
    let header = |wanted: &str| {
        let mut lines = head.split("\r\n").filter_map(|line| line.split_once(':'));
        lines.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    let disposition = header("content-disposition")?;
    Some(Field {
        name: attribute(disposition, "name")?,
        file_name: attribute(disposition, "filename"),
        content_type: header("content-type").unwrap_or("text/plain").to_owned(),
        content: content.to_vec(),
    })
}

/// Parses a form. Returns `None` if the body is malformed or incomplete.
pub(crate) fn parse_multipart(body: &[u8], boundary: &str) -> Option<Vec<Field>> {
    let delimiter = format!("\r\n--{boundary}");
    let first = find(body, &delimiter.as_bytes()[2..])?;
    let mut rest = &body[first + delimiter.len() - 2..];
    let mut fields = Vec::new();
    while !rest.starts_with(b"--") {
        rest = rest.strip_prefix(b"\r\n")?;
        let head = find(rest, b"\r\n\r\n")?;
        let content = &rest[head + 4..];
        let end = find(content, delimiter.as_bytes())?;
        fields.push(parse_field(std::str::from_utf8(&rest[..head]).ok()?, &content[..end])?);
        rest = &content[end + delimiter.len()..];
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_and_files_are_read() {
        let body = b"--x\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\none\r\n\
                     --x\r\ncontent-disposition: form-data; filename=\"b;%22.txt\"; name=\"file\"\r\nContent-Type: text/css\r\n\r\n\r\n--\r\n--x--\r\n";
        let plain =
            Field { name: "a".into(), file_name: None, content_type: "text/plain".into(), content: b"one".into() };
        let file = Field {
            name: "file".into(),
            file_name: Some("b;\".txt".into()),
            content_type: "text/css".into(),
            content: b"\r\n--".into(),
        };
        assert_eq!(parse_multipart(body, "x"), Some(vec![plain, file]));
    }

    #[test]
    fn malformed_forms_are_rejected() {
        for body in ["", "--x", "--x\r\n", "--x\r\na: b\r\n\r\n", "--x\r\n\r\n\r\nvalue\r\n--x--", "--y--"] {
            assert_eq!(parse_multipart(body.as_bytes(), "x"), None, "{body:?}");
        }
        assert_eq!(parse_multipart(b"--x--", "x"), Some(vec![]));
    }
}
