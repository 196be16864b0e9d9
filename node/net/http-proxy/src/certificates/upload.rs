//! Rewrites uploaded PEM text into the strict form that every version of the ingress reads.

/// Removes invisible characters, indentation and comments, and restores lost line breaks. Damaged sections stay
/// damaged, so that the parser reports them.
fn sections(text: &str, is_wanted: impl Fn(&str, &str) -> bool) -> String {
    let text = text.replace(smartnode_text::is_invisible, "");
    let lines = text.split(['\r', '\n']).filter(|line| !line.trim_start().starts_with('#'));
    let text = lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
    let mut output = String::new();
    for section in text.split("-----BEGIN ").skip(1) {
        let Some((label, rest)) = section.split_once("-----") else { continue };
        let end = format!("-----END {label}-----");
        // The dashes are invalid base64. Without them, the parser would skip a truncated section.
        let body = rest.split_once(end.as_str()).map_or("----", |(body, _)| body.trim());
        if is_wanted(label, body) {
            output += &format!("-----BEGIN {label}-----\n{}\n{end}\n", body.replace(' ', "\n"));
        }
    }
    output
}

/// Keeps only certificates. A combined file also has the key, and the chain is not stored as a secret.
pub fn normalize_chain(text: &str) -> String {
    sections(text, |label, _| label == "CERTIFICATE")
}

/// Keeps only private keys, except those in OpenSSL's legacy encrypted format.
pub fn normalize_key(text: &str) -> String {
    sections(text, |label, body| label.ends_with("PRIVATE KEY") && !body.starts_with("Proc-Type:"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::chain::Chain;

    #[test]
    fn saved_and_pasted_files_give_the_same_chain_without_the_key() {
        let generated = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let (leaf, key) = (generated.cert.pem(), generated.signing_key.serialize_pem());
        let combined = format!("{leaf}{key}{leaf}");
        for (from, to) in [
            ("\n", "\r\n"),
            ("\n", " "),
            ("\n", "\t\n\u{a0} "),
            ("-----BEGIN", "\u{feff}-----BEGIN"),
            ("-\n-", "--"),
            ("-\n-", "-\nBag Attributes\n# -----BEGIN CERTIFICATE-----\n-"),
        ] {
            let text = combined.replace(from, to);
            assert_eq!((normalize_chain(&text), normalize_key(&text)), (leaf.repeat(2), key.clone()), "{to:?}");
        }
        assert!(Chain::from_pem(&normalize_chain(&format!("{leaf}{}{leaf}", &leaf[..93]))).is_err());
    }
}
