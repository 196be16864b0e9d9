//! Gives the routes of a project's preview the access rules of the deployed project, whatever the branch's file says.

use fabric::model::{Domain, RouteOptions, has_path_prefix};
use smartnode_api_types::ops;
use smartnode_compose::preview::ServiceRoutes;
use smartnode_project::PROJECT_LABEL;
use smartnode_settings::error::Result;

use super::Isolation;
use crate::lists::list_all;
use crate::session::Session;

/// The routes of a deployed project, without redirects.
#[derive(Debug, Default)]
pub(crate) struct DeployedRoutes(Vec<(Domain, RouteOptions)>);

fn parse(text: &str) -> Option<(Domain, RouteOptions)> {
    let route = Domain::parse(text)?;
    let options = RouteOptions::parse(&route.options).ok()?;
    options.redirect.is_none().then_some((route, options))
}

impl DeployedRoutes {
    /// The routes of a preview's source. Empty unless the command deploys a preview.
    pub(crate) async fn fetch(session: &mut Session, isolation: Option<&Isolation>) -> Result<Self> {
        let Some(isolation) = isolation else { return Ok(DeployedRoutes::default()) };
        let labels = [format!("{PROJECT_LABEL}={}", isolation.preview.source)];
        let call = ops::ListServices::at(session.tenant()).full_page().linearizable().labels(&labels);
        let services = list_all(session, call).await?.items;
        let routes = services.iter().flat_map(|service| &service.spec.machine.domains);
        Ok(DeployedRoutes(routes.filter_map(|text| parse(text)).collect()))
    }

    /// The routes at `host`, or for a host that only the branch has, those at the project's main host.
    fn at(&self, host: &str) -> Vec<&(Domain, RouteOptions)> {
        let model = self.0.iter().min_by_key(|(route, _)| (route.host != host, route.path.len(), route.host.len()));
        self.0.iter().filter(|(route, _)| model.is_some_and(|(model, _)| model.host == route.host)).collect()
    }

    /// A branch's route with its inherited rules, and the protected paths below it for which `all` has no route.
    fn protect_route(&self, text: &str, all: &[Domain]) -> Vec<String> {
        let Some((route, own)) = parse(text) else { return vec![text.to_owned()] };
        let deployed = self.at(&route.host);
        let with_rules = |path: &str, source: &RouteOptions| {
            let mut options = own.clone();
            options.inherit_access(source);
            options.open_paths.retain(|open| has_path_prefix(open, path));
            Domain { path: path.to_owned(), options: options.to_string(), ..route.clone() }.to_string()
        };
        let covering = deployed.iter().filter(|(other, _)| has_path_prefix(&route.path, &other.path));
        let mut routes = match covering.max_by_key(|(other, _)| other.path.len()) {
            Some((_, source)) => vec![with_rules(&route.path, source)],
            None => vec![text.to_owned()],
        };
        for (other, source) in deployed.iter().filter(|(_, source)| source.access_rule().is_some()) {
            let serving = all.iter().filter(|it| it.host == route.host && has_path_prefix(&other.path, &it.path));
            if other.path != route.path
                && serving.max_by_key(|it| it.path.len()).is_some_and(|it| it.path == route.path)
            {
                routes.push(with_rules(&other.path, source));
            }
        }
        routes
    }

    /// Rewrites the routes of a branch's services, by their keys.
    pub(crate) fn protect(&self, services: &mut ServiceRoutes) {
        let all: Vec<Domain> = services.values().flatten().filter_map(|text| Domain::parse(text)).collect();
        for routes in services.values_mut() {
            *routes = routes.iter().flat_map(|text| self.protect_route(text, &all)).collect();
            routes.dedup();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn protected(deployed: &[&str], branch: &[&str]) -> Vec<String> {
        let deployed = DeployedRoutes(deployed.iter().filter_map(|text| parse(text)).collect());
        let routes = branch.iter().map(|text| (*text).to_owned()).collect();
        let mut services = ServiceRoutes::from([("web".to_owned(), routes)]);
        deployed.protect(&mut services);
        services.remove("web").unwrap()
    }

    #[test]
    fn branch_cannot_drop_an_access_rule() {
        let deployed = ["a.test=80 allow=10.0.0.0/8", "open.test=80"];
        assert_eq!(protected(&deployed, &["a.test=81 open=/"]), ["a.test=81 allow=10.0.0.0/8"]);
        assert_eq!(protected(&deployed, &["a.test/new=80"]), ["a.test/new=80 allow=10.0.0.0/8"]);
        assert_eq!(protected(&deployed, &["other.test=80"]), ["other.test=80 allow=10.0.0.0/8"]);
        assert_eq!(protected(&deployed, &["open.test=80 sticky"]), ["open.test=80 sticky"]);
    }

    #[test]
    fn protected_path_is_added_if_the_branch_lacks_it() {
        let deployed = ["a.test=80", "a.test/admin=80 allow=10.0.0.0/8"];
        assert_eq!(protected(&deployed, &["a.test=80"]), deployed);
        assert_eq!(protected(&deployed, &["a.test=80", "a.test/admin=80"]), deployed);
        assert_eq!(protected(&[], &deployed), deployed);
    }
}
