//! Routes a domain that the compose file does not name to a project's web service.

use std::collections::BTreeMap;

use crate::error::{ComposeError, Level, Result};
use crate::load::Project;
use crate::plan::routes;
use crate::yaml::{Node, Value};

/// SSH, SMTP, MySQL, PostgreSQL, AMQP, Redis, memcached and MongoDB.
const NON_HTTP_PORTS: [u64; 8] = [22, 25, 3306, 5432, 5672, 6379, 11211, 27017];

/// Whether a service, given by its key and definition, looks like the web service.
type Sign<'a> = &'a dyn Fn(&str, &Node) -> bool;

/// A domain for a project's web service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WebDomain {
    pub host: String,
    /// The service's key. If `None`, it is inferred from routes, ports and builds.
    pub service: Option<String>,
    /// If `None`, the port of the service's route, or else its first port.
    pub port: Option<u16>,
}

/// The parts of `HOST[/PATH][=PORT][ OPTIONS]`, each with its leading separator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Route {
    pub host: String,
    pub path: String,
    port: String,
    options: String,
}

impl Route {
    pub(crate) fn parse(text: &str) -> Self {
        let (address, options) = text.split_at(text.find(' ').unwrap_or(text.len()));
        let (address, port) = address.split_at(address.find('=').unwrap_or(address.len()));
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        let (host, path) = (host.to_ascii_lowercase(), path.trim_end_matches('/').to_owned());
        Route { host, path, port: port.to_owned(), options: options.to_owned() }
    }

    pub(crate) fn to_text(&self) -> String {
        format!("{}{}{}{}", self.host, self.path, self.port, self.options)
    }

    pub(crate) fn is_redirect(&self) -> bool {
        self.options.contains(" redirect=")
    }

    fn strips_prefix(&self) -> bool {
        self.options.split(' ').any(|option| option == "strip-prefix")
    }

    fn is_at(&self, host: &str, path: &str) -> bool {
        self.host == host && self.path == path
    }
}

/// The routes of each service, by its key.
pub(crate) struct Routes(pub BTreeMap<String, Vec<Route>>);

impl Routes {
    /// Invalid routes become diagnostics of the project, since [`Routes::write`] removes them.
    pub(crate) fn read(project: &mut Project) -> Self {
        let mut found = Vec::new();
        routes::check_passwords(&project.root, &mut found);
        let mut all = BTreeMap::new();
        for (key, service) in project.services() {
            let texts = routes::read(service, &format!("services.{key}.x-domains"), &mut found);
            all.insert(key.clone(), texts.iter().map(|text| Route::parse(text)).collect());
        }
        project.diagnostics.extend(found.into_iter().filter(|it| it.level == Level::Refused));
        Routes(all)
    }

    /// Replaces a service's routes in the project.
    pub(crate) fn write(&self, project: &mut Project, key: &str) {
        let Some(services) = project.root.map_mut().get_mut("services") else { return };
        let Some(service) = services.map_mut().get_mut(key) else { return };
        let location = service.location.clone();
        let to_node = |it: &Route| Node::from_text(&location, it.to_text());
        let nodes = self.0.get(key).into_iter().flatten().map(to_node).collect();
        if let Some(labels) = service.map_mut().get_mut("labels") {
            labels.map_mut().remove("domain");
        }
        service.map_mut().insert("x-domains".to_owned(), Node::new(&location, Value::List(nodes)));
    }

    /// The service's route with the shortest path, and then the shortest host. Those to `port` come first.
    fn main(&self, key: &str, port: Option<u16>) -> Option<&Route> {
        let distance = |it: &Route| port.map(|port| (it.port != format!("={port}"), !it.port.is_empty()));
        let served = self.0.get(key)?.iter().filter(|it| !it.is_redirect());
        served.min_by_key(|it| (distance(it), it.path.len(), it.host.len()))
    }

    fn has_host(&self, key: &str, host: &str) -> bool {
        self.0.get(key).is_some_and(|routes| routes.iter().any(|it| it.is_at(host, "")))
    }

    /// The key of the service that a domain is meant for.
    fn web_service(&self, project: &Project, domain: &WebDomain) -> Result<String> {
        let mut candidates: Vec<(&String, &Node)> = project.services().collect();
        let keys = |all: &[(&String, &Node)]| Vec::from_iter(all.iter().map(|it| it.0.as_str())).join(", ");
        if let Some(key) = &domain.service {
            let missing = ComposeError::new(format!("service {key} not found"));
            let missing = missing.hint(format!("use one of: {}", keys(&candidates)));
            return if self.0.contains_key(key) { Ok(key.clone()) } else { Err(missing) };
        }
        let signs: [Sign<'_>; 4] = [
            &|key, _| self.has_host(key, &domain.host),
            &|key, _| self.main(key, None).is_some_and(|route| route.path.is_empty()),
            &|_, service| first_http_port(service).is_some(),
            &|_, service| service.get("build").is_some(),
        ];
        for has_sign in signs {
            if candidates.iter().any(|(key, service)| has_sign(key, service)) {
                candidates.retain(|(key, service)| has_sign(key, service));
            }
        }
        match candidates[..] {
            [(key, _)] => Ok(key.clone()),
            _ => Err(ComposeError::new(format!("failed to choose the web service among: {}", keys(&candidates)))
                .hint("name the service: --domain SERVICE=HOST")),
        }
    }

    /// Routes a domain to the web service. The new host gets all paths of the service's main host with their options, so
    /// that they bypass no access rule.
    pub(crate) fn add(&mut self, project: &Project, domain: &WebDomain) -> Result<()> {
        let key = self.web_service(project, domain)?;
        if self.has_host(&key, &domain.host) {
            return Ok(());
        }
        let (host, main) = (&domain.host, self.main(&key, domain.port).cloned());
        let declared = project.root.get("services").and_then(|all| all.get(&key)).and_then(first_http_port);
        let port = match (domain.port, &main) {
            (Some(port), _) => format!("={port}"),
            (None, Some(main)) => main.port.clone(),
            (None, None) => declared.map(|port| format!("={port}")).unwrap_or_default(),
        };
        let main = main.unwrap_or_default();
        // At the root, the other paths would be reachable without their prefix.
        let path = if main.strips_prefix() { main.path.clone() } else { String::new() };
        let mut added = vec![(key.clone(), Route { host: host.clone(), path, port: port.clone(), ..main.clone() })];
        for (owner, routes) in self.0.iter().filter(|(owner, _)| **owner == key || main.path.is_empty()) {
            for route in routes.iter().filter(|it| it.host == main.host && !it.path.is_empty() && it.path != main.path)
            {
                let port = if *owner == key && route.port == main.port { &port } else { &route.port };
                added.push((owner.clone(), Route { host: host.clone(), port: port.clone(), ..route.clone() }));
            }
        }
        added.retain(|(_, new)| new.path.is_empty() || !self.0.values().flatten().any(|it| it.is_at(host, &new.path)));
        added.into_iter().for_each(|(owner, route)| self.0.entry(owner).or_default().push(route));
        Ok(())
    }
}

fn first_http_port(service: &Node) -> Option<u64> {
    let published = service.items("ports").iter().filter(|port| port.text_of("protocol") != Some("udp"));
    let exposed = service.texts_of("expose").into_iter().filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
    published.filter_map(|port| port.count_of("target")).chain(exposed).find(|port| !NON_HTTP_PORTS.contains(port))
}

impl Project {
    /// Routes a domain to the web service, in addition to the routes in the file.
    ///
    /// # Errors
    /// The named service does not exist, or several services could be meant.
    pub fn add_domain(&mut self, domain: &WebDomain) -> Result<()> {
        let mut routes = Routes::read(self);
        routes.add(self, domain)?;
        for (key, _) in routes.0.iter().filter(|(_, all)| all.iter().any(|route| route.host == domain.host)) {
            routes.write(self, key);
        }
        Ok(())
    }
}
