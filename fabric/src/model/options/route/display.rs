//! The canonical form of route options, which the ledger stores.

use std::fmt;

use super::RouteOptions;
use super::backend::{BackendProtocol, RouteSource, format_authority, format_pin};
use super::headers::format_header;
use super::units::{format_bytes, format_seconds};

#[derive(Default)]
struct Words(Vec<String>);

impl Words {
    fn flag(&mut self, word: &str, is_set: bool) {
        self.0.extend(is_set.then(|| word.to_owned()));
    }

    fn values<T: fmt::Display>(&mut self, name: &str, values: impl IntoIterator<Item = T>) {
        self.0.extend(values.into_iter().map(|value| format!("{name}={value}")));
    }
}

impl fmt::Display for RouteOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Words::default();
        words.values("protocol", (self.protocol != BackendProtocol::Http).then_some(self.protocol.name()));
        words.values("timeout", self.timeout_seconds.map(format_seconds));
        words.values("redirect", self.redirect.as_ref());
        words.flag("sticky", self.sticky);
        words.flag("strip-prefix", self.strip_prefix);
        words.flag("slash-redirect=off", self.no_slash_redirect);
        words.flag("compress", self.compress);
        words.flag("bearer", self.bearer);
        words.flag("preflight", self.preflight);
        words.values("open", self.open_paths.iter().map(|path| if path.is_empty() { "/" } else { path.as_str() }));
        words.values("header", self.headers.iter().map(format_header));
        words.values("allow", &self.allow);
        words.values("rate", self.rate);
        words.values("burst", self.burst);
        words.values("basic-auth", &self.basic_auth);
        words.values("forward-auth", self.forward_auth.as_ref());
        words.values("auth-header", &self.auth_headers);
        words.values("request-header", self.request_headers.iter().map(format_header));
        words.values("keep-header", &self.keep_headers);
        words.values("max-body", self.max_body_bytes.map(format_bytes));
        words.flag("buffer", self.buffer);
        words.values("keep-alive", self.keep_alive);
        words.flag("allow-http", self.allow_http);
        if let Some(verify) = &self.verify {
            words.flag("verify", verify.server_name.is_none());
            words.values("verify", verify.server_name.as_ref());
            words.values("verify-ca", verify.authorities.iter().map(Vec::as_slice).map(format_authority));
            words.values("verify-pin", verify.pins.iter().map(format_pin));
        }
        words.flag("access-log=off", self.no_access_log);
        words.values("source", self.source.map(RouteSource::name));
        f.write_str(&words.0.join(" "))
    }
}
