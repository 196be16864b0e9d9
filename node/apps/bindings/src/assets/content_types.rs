//! Content types by file extension.

/// `None` lets the browser detect the type, as on Cloudflare.
pub(crate) fn content_type(name: &str) -> Option<String> {
    let essence = match name.rsplit_once('.')?.1.to_ascii_lowercase().as_str() {
        // For these, mime_guess has no type, or an obsolete or less specific one.
        "mjs" | "cjs" => "text/javascript",
        "yaml" | "yml" => "text/yaml",
        "toml" => "application/toml",
        "map" => "application/json",
        "xml" | "xsl" => "application/xml",
        "m3u8" => "application/vnd.apple.mpegurl",
        "ico" => "image/vnd.microsoft.icon",
        "woff" => "font/woff",
        "otf" => "font/otf",
        "m4a" => "audio/mp4",
        "m4v" => "video/mp4",
        "ts" => "video/mp2t",
        "rpm" => "application/x-rpm",
        // These have several unrelated uses.
        "mod" | "aspx" => return None,
        extension => mime_guess::from_ext(extension).first_raw()?,
    };
    Some(if essence.starts_with("text/") { format!("{essence}; charset=utf-8") } else { essence.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_a_charset_and_unknown_extensions_have_no_type() {
        assert_eq!(content_type("/a.b/INDEX.HTML").as_deref(), Some("text/html; charset=utf-8"));
        assert_eq!(content_type("/a.cjs").as_deref(), Some("text/javascript; charset=utf-8"));
        assert_eq!(content_type("/a.toml").as_deref(), Some("application/toml"));
        assert_eq!(content_type("/a.wasm").as_deref(), Some("application/wasm"));
        assert_eq!(["/html", "/a.html/b", "/a.", "/a.unknown", "/go.mod"].map(content_type), [const { None }; 5]);
    }
}
