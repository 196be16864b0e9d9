//! Resolves files into one project, in the order of Docker Compose: parse each file, replace its variables, bring
//! values into their long forms, apply `extends` and `include`, merge the files, select by profile, and write out what
//! is implied.

mod finish;
pub mod order;
mod sources;

use std::collections::{BTreeMap, BTreeSet};

pub use sources::{Sources, Wishes, find};

use crate::budget::{Budget, VALUE_BYTES};
use crate::files::{self as disk, Files};
use crate::forms::merge::{merge, settle};
use crate::forms::project::FILE;
use crate::forms::service::SERVICE;
use crate::forms::short::is_remote;
use crate::forms::{Shape, Site, take};
use crate::problem::{Level, Place, Problem, Remark, Result};
use crate::variables::{self, Variables, dotenv};
use crate::yaml::{self, Map, Node, Value};

/// The variable that files may use for the project's name.
pub const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
/// Longest chain of `extends` or `include`. Both are resolved recursively.
const CHAIN_MAX: usize = 32;

/// A resolved project: every value has its long form and its type.
#[derive(Debug, Clone)]
pub struct Project {
    /// The project's name.
    pub name: String,
    /// The folder that relative paths start from.
    pub folder: String,
    /// The merged files. [`FILE`] describes their keys.
    pub root: Node,
    /// Services that are left out because none of their profiles is enabled, each with its profiles.
    pub left_out: BTreeMap<String, Vec<String>>,
    /// Warnings and notes for the user.
    pub remarks: Vec<Remark>,
    /// The environment of this program, and the variables of files such as `.env`.
    pub variables: Variables,
}

impl Project {
    /// The services that are to run.
    pub fn services(&self) -> impl Iterator<Item = (&String, &Node)> {
        self.root.entries("services")
    }

    /// The project reduced to these services and their dependencies. Without names, all services stay.
    ///
    /// # Errors
    /// The first name that no service has.
    pub fn only(&self, names: &[String]) -> Result<Project> {
        let mut project = self.clone();
        if names.is_empty() {
            return Ok(project);
        }
        let all = self.root.get("services");
        let (mut kept, mut open) = (BTreeSet::new(), names.to_vec());
        while let Some(name) = open.pop() {
            let Some(service) = all.and_then(|all| all.get(&name)) else {
                let there: Vec<&str> = self.services().map(|(name, _)| name.as_str()).collect();
                return Err(Problem::new(format!("there is no service {name}"))
                    .hint(format!("the file has {}", there.join(", "))));
            };
            if kept.insert(name) {
                open.extend(service.entries("depends_on").map(|(first, _)| first.clone()));
            }
        }
        if let Some(services) = project.root.map_mut().get_mut("services") {
            services.map_mut().retain(|name, _| kept.contains(name));
        }
        Ok(project)
    }
}

/// Resolves a project.
///
/// # Errors
/// The first mistake in the files.
pub fn load(disk: &dyn Files, sources: Sources) -> Result<Project> {
    let Sources { files, folder, name, profiles, services, mut variables } = sources;
    let budget = &Budget::default();
    let parsed = files.iter().map(|path| parse(disk, path, &folder, budget)).collect::<Result<Vec<_>>>()?;
    if parsed.iter().all(|(_, documents)| documents.is_empty()) {
        return Err(Problem::new(format!("{} says nothing", files.join(", "))).hint("services: is where it begins"));
    }
    let name = match name {
        Some(name) => name,
        None => named(&parsed, &folder, &variables)?,
    };
    variables.insert(NAME_VARIABLE.to_owned(), name.clone());
    let mut loader = Loader { disk, shown_from: folder.clone(), unset: BTreeMap::new(), bases: BTreeMap::new() };
    let site = Site { folder: &folder, variables: &variables, budget };
    let mut root = loader.model(parsed, &site, &[])?;
    settle(&mut root);
    let words = |name: &str| format!("the variable {name} is not set, and counts as empty");
    let unset = loader.unset.iter().map(|(name, place)| Remark::at(Level::Warning, place, "", words(name)));
    let project = Project { remarks: unset.collect(), name, folder, root, left_out: BTreeMap::new(), variables };
    finish::finish(disk, project, &profiles, &services, budget)
}

/// The project's name: the key `name` of the last file that has one, else the folder's name. Letters that names do not have
/// are left out, so that `MyShop` is `myshop`; only a name that is typed has to be right.
fn named(parsed: &[(String, Vec<Node>)], folder: &str, variables: &Variables) -> Result<String> {
    let mut documents = parsed.iter().flat_map(|(_, documents)| documents).rev();
    let Some(node) = documents.find_map(|document| document.get("name")) else {
        return Ok(sources::plain_name(disk::last(folder)));
    };
    let mut node = node.clone();
    variables::replace(&mut node, variables, &mut BTreeMap::new(), &Budget::default())?;
    let name = node.text().filter(|name| name.contains(|letter: char| letter.is_ascii_alphanumeric()));
    Ok(sources::plain_name(name.unwrap_or_else(|| disk::last(folder))))
}

/// The documents of a file, with its path.
fn parse(disk: &dyn Files, path: &str, shown_from: &str, budget: &Budget) -> Result<(String, Vec<Node>)> {
    let text = disk::text(disk, path)?;
    budget.charge(text.len())?;
    let shown = path.strip_prefix(shown_from).and_then(|rest| rest.strip_prefix('/')).unwrap_or(path);
    Ok((path.to_owned(), yaml::parse(shown, &text, budget)?))
}

struct Loader<'a> {
    disk: &'a dyn Files,
    /// Errors show paths relative to this folder.
    shown_from: String,
    unset: BTreeMap<String, Place>,
    /// The documents of extended files by path, so that a shared file is charged once. Valid for one set of variables.
    bases: BTreeMap<String, Vec<Node>>,
}

impl Loader<'_> {
    /// Merges files. `above` has the chain of files that include them, to detect circles.
    fn model(&mut self, parsed: Vec<(String, Vec<Node>)>, site: &Site<'_>, above: &[String]) -> Result<Node> {
        let mut whole: Option<Node> = None;
        for (path, documents) in parsed {
            for document in documents {
                let layer = self.long(document, site)?;
                // Files are included first, so that services can extend those that come with them.
                let mut layer = self.include(layer, site, &[above, std::slice::from_ref(&path)].concat())?;
                let services = services_of(&mut layer);
                let names: Vec<String> = services.keys().cloned().collect();
                for name in names {
                    let earlier = whole.as_ref().and_then(|whole| whole.get("services")).and_then(Node::map);
                    self.extend(services, &name, earlier, &path, site, &mut vec![])?;
                }
                whole = Some(match whole {
                    Some(former) => merge(&Shape::Keys(FILE), former, layer),
                    None => layer,
                });
            }
        }
        let mut whole = whole.ok_or_else(|| Problem::new("the included file says nothing"))?;
        services_of(&mut whole).values_mut().try_for_each(|service| build_here(service, site))?;
        Ok(whole)
    }

    fn long(&mut self, mut document: Node, site: &Site<'_>) -> Result<Node> {
        variables::replace(&mut document, site.variables, &mut self.unset, site.budget)?;
        let mut document = take(&Shape::Keys(FILE), document, site)?;
        document.map_mut().remove("version");
        Ok(document)
    }

    /// Merges a service over the one that it extends. `path` is its file, and `above` has the chain of services that
    /// extend it, to detect circles.
    fn extend(
        &mut self,
        services: &mut Map,
        name: &str,
        earlier: Option<&Map>,
        path: &str,
        site: &Site<'_>,
        above: &mut Vec<(String, String)>,
    ) -> Result<()> {
        let Some(extends) = services.get(name).and_then(|service| service.get("extends")).cloned() else {
            return Ok(());
        };
        let wrong =
            |words: String| Problem::at(&extends.place, words).within("extends").within(name).within("services");
        let this = (path.to_owned(), name.to_owned());
        if above.contains(&this) {
            let circle: Vec<&str> = above.iter().chain([&this]).map(|(_, name)| name.as_str()).collect();
            return Err(wrong(format!("services extend each other in a circle: {}", circle.join(" -> "))));
        }
        if above.len() >= CHAIN_MAX {
            return Err(wrong(format!("nested too deeply; the limit is {CHAIN_MAX} levels")));
        }
        above.push(this);
        let base = extends.text_of("service").ok_or_else(|| wrong("service is missing".into()))?;
        let found = match extends.text_of("file") {
            Some(file) if is_remote(file) || file.starts_with("remote:") => {
                return Err(wrong(format!("{file} is not on this host: copy it, and name the copy")));
            }
            Some(file) => self.extended(&site.path(file)?, base, site, above)?,
            None => {
                self.extend(services, base, earlier, path, site, above)?;
                copy(services.get(base).or_else(|| earlier?.get(base)), site.budget)?
            }
        };
        let found = found.ok_or_else(|| wrong(format!("there is no service {base} there")))?;
        above.pop();
        if let Some(service) = services.remove(name) {
            let mut merged = merge(&Shape::Keys(SERVICE), found, service);
            merged.map_mut().remove("extends");
            services.insert(name.to_owned(), merged);
        }
        Ok(())
    }

    /// Reads a service that is extended from another file. Its relative paths start from that file's folder.
    fn extended(
        &mut self,
        path: &str,
        name: &str,
        site: &Site<'_>,
        above: &mut Vec<(String, String)>,
    ) -> Result<Option<Node>> {
        let site = Site { folder: disk::folder(path), ..*site };
        let mut layers = match self.bases.remove(path) {
            Some(layers) => layers,
            None => {
                let (_, documents) = parse(self.disk, path, &self.shown_from, site.budget)?;
                documents.into_iter().map(|document| self.long(document, &site)).collect::<Result<_>>()?
            }
        };
        let mut found = None;
        for layer in &mut layers {
            site.budget.charge(VALUE_BYTES)?;
            let services = services_of(layer);
            self.extend(services, name, None, path, &site, above)?;
            found = copy(services.get(name), site.budget)?.or(found);
        }
        self.bases.insert(path.to_owned(), layers);
        Ok(found)
    }

    /// Merges a file over those that it includes.
    fn include(&mut self, mut layer: Node, site: &Site<'_>, above: &[String]) -> Result<Node> {
        let Some(includes) = layer.map_mut().remove("include") else { return Ok(layer) };
        for include in includes.list() {
            let wrong = |words: String| Problem::at(&include.place, words).within("include");
            let paths: Vec<String> =
                include.texts_of("path").iter().map(|path| site.path(path)).collect::<Result<_>>()?;
            let Some(first) = paths.first() else { return Err(wrong("path is missing".into())) };
            if let Some(remote) = include.texts_of("path").into_iter().find(|path| is_remote(path)) {
                return Err(wrong(format!("{remote} is not on this host: copy it, and name the copy")));
            }
            if let Some(again) = paths.iter().find(|path| above.contains(path)) {
                let words = format!("files include each other in a circle: {} -> {again}", above.join(" -> "));
                return Err(wrong(words).hint("take this include out: the file is part of the project already"));
            }
            if above.len() > CHAIN_MAX {
                return Err(wrong(format!("nested too deeply; the limit is {CHAIN_MAX} levels")));
            }
            let folder = include.text_of("project_directory").map(|folder| site.path(folder)).transpose()?;
            let folder = folder.unwrap_or_else(|| disk::folder(first).to_owned());
            let variables = self.variables(include, &folder, site)?;
            let parsed = paths
                .iter()
                .map(|path| parse(self.disk, path, &self.shown_from, site.budget))
                .collect::<Result<Vec<_>>>()?;
            let bases = std::mem::take(&mut self.bases);
            let mut included = self.model(parsed, &Site { folder: &folder, variables: &variables, ..*site }, above)?;
            self.bases = bases;
            settle(&mut included);
            included.map_mut().remove("name");
            layer = merge(&Shape::Keys(FILE), included, layer);
        }
        Ok(layer)
    }

    /// The variables for included files: the known ones, and those of the included project's own files of variables.
    fn variables(&self, include: &Node, folder: &str, site: &Site<'_>) -> Result<Variables> {
        let named = include.texts_of("env_file");
        let mut paths: Vec<String> = named.iter().map(|path| site.path(path)).collect::<Result<_>>()?;
        let usual = disk::join(folder, ".env");
        if named.is_empty() && self.disk.find(&usual) == Some(disk::Found::File) {
            paths.push(usual);
        }
        site.budget.charge(site.variables.iter().map(|(name, value)| VALUE_BYTES + name.len() + value.len()).sum())?;
        let mut all = site.variables.clone();
        for path in paths.iter().filter(|path| *path != "/dev/null") {
            let lookup = |name: &str| site.variables.get(name).cloned();
            let own = dotenv::parse_within(path, &disk::text(self.disk, path)?, &lookup, site.budget)?;
            for (name, value) in own {
                all.entry(name).or_insert(value);
            }
        }
        Ok(all)
    }
}

/// Copies an extended service, if the budget allows it.
fn copy(service: Option<&Node>, budget: &Budget) -> Result<Option<Node>> {
    let Some(service) = service else { return Ok(None) };
    budget.copy(service.size()).map_err(|error| error.placed(&service.place))?;
    Ok(Some(service.clone()))
}

/// The services of a file.
fn services_of(layer: &mut Node) -> &mut Map {
    let place = layer.place.clone();
    layer.map_mut().entry("services".into()).or_insert_with(|| Node::new(&place, Value::Null)).map_mut()
}

/// Writes out the defaults of a build: the project's folder as context, and its `Dockerfile`.
fn build_here(service: &mut Node, site: &Site<'_>) -> Result<()> {
    let Some(build) = service.get("build") else { return Ok(()) };
    site.budget.charge(site.folder.len())?;
    let place = build.place.clone();
    let has_file = build.get("dockerfile").or(build.get("dockerfile_inline")).is_some();
    let usual = |text: &str| Node::of_text(&place, text);
    let build = service.map_mut().entry("build".into()).or_insert_with(|| usual("")).map_mut();
    build.entry("context".into()).or_insert_with(|| usual(site.folder));
    if !has_file {
        build.insert("dockerfile".into(), usual("Dockerfile"));
    }
    Ok(())
}
