//! The host names in certificates of TLS servers.

use x509_parser::extensions::GeneralName;

/// The DNS names of a certificate, in lower case. A damaged certificate has none.
pub fn server_names(der: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else { return Vec::new() };
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = extension.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) if name.bytes().all(|it| it.is_ascii_graphic()) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    names.collect()
}

/// The [`server_names`] of the first certificate in a PEM chain.
pub fn server_names_in_pem(chain: &str) -> Vec<String> {
    pem::parse(chain).map(|first| server_names(first.contents())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_from_the_first_certificate() {
        let issue = |names: [&str; 2]| rcgen::generate_simple_self_signed(names.map(String::from)).unwrap().cert.pem();
        let chain = issue(["A.example", "*.b.example"]) + &issue(["c.example", "d.example"]);
        assert_eq!(server_names_in_pem(&chain), ["a.example", "*.b.example"]);
        assert!(server_names_in_pem("damaged").is_empty());
    }
}
