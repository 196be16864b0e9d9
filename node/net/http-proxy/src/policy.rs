//! The access rules of a domain's routes, and the paths that they cover. Pure.
//!
//! A route's machines can have different rules during an update. These are not merged: a request must pass all of them.

use std::net::IpAddr;
use std::sync::Arc;

use fabric::model::{RouteOptions, has_path_prefix};

use crate::paths::LoosePath;

/// The access rules that one or more machines declare for a route.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    pub prefix: String,
    /// Only the options that concern access.
    pub options: RouteOptions,
}

impl Policy {
    fn new(prefix: &str, all: &RouteOptions) -> Option<Self> {
        let authenticates = all.authenticates();
        if !authenticates && all.allow.is_empty() && all.rate.is_none() {
            return None;
        }
        let options = RouteOptions {
            allow: all.allow.clone(),
            rate: all.rate,
            burst: all.burst,
            basic_auth: all.basic_auth.clone(),
            forward_auth: all.forward_auth.clone(),
            auth_headers: all.auth_headers.clone(),
            open_paths: if authenticates { all.open_paths.clone() } else { Vec::new() },
            preflight: authenticates && all.preflight,
            ..RouteOptions::default()
        };
        Some(Policy { prefix: prefix.to_owned(), options })
    }

    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        self.options.allow.is_empty() || self.options.allow.iter().any(|subnet| subnet.contains(client))
    }
}

/// The distinct access rules of one domain.
#[derive(Debug, Clone, Default)]
pub struct Policies(Vec<(LoosePath, Arc<Policy>)>);

impl Policies {
    pub(crate) fn add(&mut self, prefix: &str, options: &RouteOptions) {
        if let Some(policy) = Policy::new(prefix, options).filter(|new| self.0.iter().all(|(_, old)| **old != *new)) {
            self.0.push((LoosePath::new(prefix), Arc::new(policy)));
        }
    }

    /// The allow lists, passwords and forward authentication of the route with exactly this prefix.
    fn access_rules<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a RouteOptions> {
        let own = self.0.iter().filter(move |(_, policy)| policy.prefix == prefix);
        own.map(|(_, policy)| &policy.options).filter(|options| options.access_rule().is_some())
    }

    /// Gives the route `child`, whose options are `own`, the access rules of `parent`, unless it has any or is open.
    pub(crate) fn inherit(&mut self, child: &str, own: &RouteOptions, parent: &str, parent_allows_http: bool) {
        if own.is_open_at(child) || self.access_rules(child).next().is_some() {
            return;
        }
        let inherited: Vec<RouteOptions> = self.access_rules(parent).cloned().collect();
        for mut options in inherited {
            options.rate = None;
            options.burst = None;
            options.open_paths.extend(own.open_paths.iter().cloned());
            options.preflight |= own.preflight;
            options.allow_http |= parent_allows_http;
            self.0.push((LoosePath::new(child), Arc::new(Policy { prefix: child.to_owned(), options })));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has_forward_auth(&self) -> bool {
        self.0.iter().any(|(_, policy)| policy.options.forward_auth.is_some())
    }

    /// The headers that an authentication service sets on any of the routes.
    pub(crate) fn auth_headers(&self) -> impl Iterator<Item = &str> {
        self.0.iter().flat_map(|(_, policy)| &policy.options.auth_headers).map(String::as_str)
    }

    /// The rules of every route, out of `prefixes`, to which some server could assign `path`. One server often serves
    /// several routes, so the route that the ingress selects is not enough.
    pub(crate) fn covering<'a>(&self, path: &str, prefixes: impl Iterator<Item = &'a String>) -> Vec<Arc<Policy>> {
        if self.is_empty() {
            return Vec::new();
        }
        let loose = LoosePath::new(path);
        // Only a prefix on which all servers agree lifts the rules of its parents.
        let certain = prefixes
            .filter(|prefix| matches!(loose, LoosePath::Normalized(_)) && has_path_prefix(path, prefix))
            .max_by_key(|prefix| prefix.len());
        let is_lifted = |parent: &str| certain.is_some_and(|child| child != parent && has_path_prefix(child, parent));
        let found = self.0.iter().filter(|(prefix, policy)| loose.may_be_below(prefix) && !is_lifted(&policy.prefix));
        found.map(|(_, policy)| policy.clone()).collect()
    }
}

/// Options that refuse every client, for a route whose own options cannot be parsed.
pub fn deny_all() -> RouteOptions {
    // No connection comes from the broadcast address.
    RouteOptions::parse("allow=255.255.255.255/32").expect("the option is valid")
}
