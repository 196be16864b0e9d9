//! Resolves files into one project, in the same order as Docker Compose: parse, interpolate variables, expand to long
//! form, apply `extends` and `include`, merge, select by profile, and add implied settings.

mod finish;
pub(crate) mod order;
mod sources;

use std::collections::{BTreeMap, BTreeSet};

pub use sources::{LoadOptions, Sources, find_sources};

use crate::budget::{Budget, VALUE_BYTES};
use crate::error::{ComposeError, Diagnostic, Level, Location, Result};
use crate::files::{self as disk, Files};
use crate::schema::merge::{apply_resets, merge};
use crate::schema::project::FILE;
use crate::schema::service::SERVICE;
use crate::schema::short::is_remote;
use crate::schema::{ParseContext, Shape, normalize};
use crate::variables::{self, Variables, dotenv};
use crate::yaml::{self, Map, Node, Value};

/// The variable that files may use for the project's name.
pub(crate) const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
/// Longest chain of `extends` or `include`. Both are resolved recursively.
const CHAIN_MAX: usize = 32;

/// A resolved project, in which all values are typed and short syntax has been expanded to long syntax.
#[derive(Debug, Clone)]
pub struct Project {
    pub name: String,
    /// The folder that relative paths start from.
    pub folder: String,
    /// The merged files. `FILE` describes their keys.
    pub root: Node,
    /// Services that are left out because none of their profiles is enabled, each with its profiles.
    pub disabled_services: BTreeMap<String, Vec<String>>,
    /// Warnings and notes for the user.
    pub diagnostics: Vec<Diagnostic>,
    /// The process environment, and variables from files such as `.env`.
    pub variables: Variables,
}

impl Project {
    /// The services that are to run.
    pub fn services(&self) -> impl Iterator<Item = (&String, &Node)> {
        self.root.entries("services")
    }

    /// Returns a copy of the project with only the named services and their dependencies, or with all services if
    /// `names` is empty. Fails if a name is unknown.
    pub fn select_services(&self, names: &[String]) -> Result<Project> {
        let mut project = self.clone();
        if names.is_empty() {
            return Ok(project);
        }
        let all = self.root.get("services");
        let (mut selected, mut pending) = (BTreeSet::new(), names.to_vec());
        while let Some(name) = pending.pop() {
            let Some(service) = all.and_then(|all| all.get(&name)) else {
                let available: Vec<&str> = self.services().map(|(name, _)| name.as_str()).collect();
                return Err(ComposeError::new(format!("service {name} not found"))
                    .hint(format!("use one of: {}", available.join(", "))));
            };
            if selected.insert(name) {
                pending.extend(service.entries("depends_on").map(|(dependency, _)| dependency.clone()));
            }
        }
        if let Some(services) = project.root.map_mut().get_mut("services") {
            services.map_mut().retain(|name, _| selected.contains(name));
        }
        Ok(project)
    }
}

/// Resolves a project.
pub fn load(disk: &dyn Files, sources: Sources) -> Result<Project> {
    let Sources { files, folder, name, profiles, services, mut variables } = sources;
    let budget = &Budget::default();
    let parsed = files.iter().map(|path| parse_file(disk, path, &folder, budget)).collect::<Result<Vec<_>>>()?;
    if parsed.iter().all(|(_, documents)| documents.is_empty()) {
        return Err(
            ComposeError::new(format!("empty compose file: {}", files.join(", "))).hint("add a `services` section")
        );
    }
    let name = match name {
        Some(name) => name,
        None => project_name(&parsed, &folder, &variables)?,
    };
    variables.insert(NAME_VARIABLE.to_owned(), name.clone());
    let mut loader =
        Loader { disk, display_root: folder.clone(), unset_variables: BTreeMap::new(), extends_cache: BTreeMap::new() };
    let context = ParseContext { folder: &folder, variables: &variables, budget };
    let mut root = loader.merge_files(parsed, &context, &[])?;
    apply_resets(&mut root);
    let message = |name: &str| format!("variable {name} is not set; defaulting to an empty string");
    let unset = loader
        .unset_variables
        .iter()
        .map(|(name, location)| Diagnostic::at(Level::Warning, location, "", message(name)));
    let project =
        Project { diagnostics: unset.collect(), name, folder, root, disabled_services: BTreeMap::new(), variables };
    finish::finish(disk, project, &profiles, &services, budget)
}

/// Derives the project name from the `name` key of the last file that has one, or else from the folder name. The result
/// is normalized (`MyShop` becomes `myshop`).
fn project_name(parsed: &[(String, Vec<Node>)], folder: &str, variables: &Variables) -> Result<String> {
    let mut documents = parsed.iter().flat_map(|(_, documents)| documents).rev();
    let Some(node) = documents.find_map(|document| document.get("name")) else {
        return Ok(sources::normalize_name(disk::basename(folder)));
    };
    let mut node = node.clone();
    variables::interpolate_tree(&mut node, variables, &mut BTreeMap::new(), &Budget::default())?;
    let name = node.text().filter(|name| name.contains(|letter: char| letter.is_ascii_alphanumeric()));
    Ok(sources::normalize_name(name.unwrap_or_else(|| disk::basename(folder))))
}

/// The YAML documents of a file, with their variables unresolved.
pub fn parse_unresolved(disk: &dyn Files, path: &str) -> Result<Vec<Node>> {
    Ok(parse_file(disk, path, disk::parent_folder(path), &Budget::default())?.1)
}

/// Parses a file and returns its path and its YAML documents.
fn parse_file(disk: &dyn Files, path: &str, display_root: &str, budget: &Budget) -> Result<(String, Vec<Node>)> {
    let text = disk::read_text(disk, path)?;
    budget.charge(text.len())?;
    let display_path = path.strip_prefix(display_root).and_then(|rest| rest.strip_prefix('/')).unwrap_or(path);
    Ok((path.to_owned(), yaml::parse(display_path, &text, budget)?))
}

struct Loader<'a> {
    disk: &'a dyn Files,
    /// Errors show paths relative to this folder.
    display_root: String,
    unset_variables: BTreeMap<String, Location>,
    /// Cache of the files referenced by `extends`, by path, so that each counts against the memory budget only once.
    /// The cached documents are interpolated, so they are valid for only one set of variables.
    extends_cache: BTreeMap<String, Vec<Node>>,
}

impl Loader<'_> {
    /// Merges files. `chain` lists the including files, to detect cycles.
    fn merge_files(
        &mut self,
        parsed: Vec<(String, Vec<Node>)>,
        context: &ParseContext<'_>,
        chain: &[String],
    ) -> Result<Node> {
        let mut merged: Option<Node> = None;
        for (path, documents) in parsed {
            for document in documents {
                let layer = self.expand(document, context)?;
                // Resolve `include` before `extends`, so that a service can extend one from an included file.
                let mut layer =
                    self.resolve_includes(layer, context, &[chain, std::slice::from_ref(&path)].concat())?;
                let services = services_mut(&mut layer);
                let names: Vec<String> = services.keys().cloned().collect();
                for name in names {
                    let earlier = merged.as_ref().and_then(|merged| merged.get("services")).and_then(Node::map);
                    self.resolve_extends(services, &name, earlier, &path, context, &mut vec![])?;
                }
                merged = Some(match merged {
                    Some(former) => merge(&Shape::Keys(FILE), former, layer),
                    None => layer,
                });
            }
        }
        let mut merged = merged.ok_or_else(|| ComposeError::new("the included file is empty"))?;
        services_mut(&mut merged).values_mut().try_for_each(|service| add_build_defaults(service, context))?;
        Ok(merged)
    }

    fn expand(&mut self, mut document: Node, context: &ParseContext<'_>) -> Result<Node> {
        variables::interpolate_tree(&mut document, context.variables, &mut self.unset_variables, context.budget)?;
        let mut document = normalize(&Shape::Keys(FILE), document, context)?;
        document.map_mut().remove("version");
        Ok(document)
    }

    /// Resolves `extends` for the service `name` in the file `path` by merging it over its base service. `chain` lists
    /// the services being resolved, to detect cycles.
    fn resolve_extends(
        &mut self,
        services: &mut Map,
        name: &str,
        earlier: Option<&Map>,
        path: &str,
        context: &ParseContext<'_>,
        chain: &mut Vec<(String, String)>,
    ) -> Result<()> {
        let Some(extends) = services.get(name).and_then(|service| service.get("extends")).cloned() else {
            return Ok(());
        };
        let invalid = |message: String| {
            ComposeError::at(&extends.location, message).within("extends").within(name).within("services")
        };
        let this = (path.to_owned(), name.to_owned());
        if chain.contains(&this) {
            let cycle: Vec<&str> = chain.iter().chain([&this]).map(|(_, name)| name.as_str()).collect();
            return Err(invalid(format!("circular reference between services: {}", cycle.join(" -> "))));
        }
        if chain.len() >= CHAIN_MAX {
            return Err(invalid(format!("nesting exceeds the limit of {CHAIN_MAX} levels")));
        }
        chain.push(this);
        let base = extends.text_of("service").ok_or_else(|| invalid("missing required key `service`".into()))?;
        let found = match extends.text_of("file") {
            Some(file) if is_remote(file) || file.starts_with("remote:") => {
                return Err(invalid(format!("remote file {file} is not supported; use a local copy")));
            }
            Some(file) => self.load_base(&context.resolve_path(file)?, base, context, chain)?,
            None => {
                self.resolve_extends(services, base, earlier, path, context, chain)?;
                clone_service(services.get(base).or_else(|| earlier?.get(base)), context.budget)?
            }
        };
        let found = found.ok_or_else(|| invalid(format!("base service {base} not found")))?;
        chain.pop();
        if let Some(service) = services.remove(name) {
            let mut merged = merge(&Shape::Keys(SERVICE), found, service);
            merged.map_mut().remove("extends");
            services.insert(name.to_owned(), merged);
        }
        Ok(())
    }

    /// Loads a base service for `extends` from another file. Relative paths in the service are resolved against that
    /// file's folder.
    fn load_base(
        &mut self,
        path: &str,
        name: &str,
        context: &ParseContext<'_>,
        chain: &mut Vec<(String, String)>,
    ) -> Result<Option<Node>> {
        let context = ParseContext { folder: disk::parent_folder(path), ..*context };
        let mut layers = match self.extends_cache.remove(path) {
            Some(layers) => layers,
            None => {
                let (_, documents) = parse_file(self.disk, path, &self.display_root, context.budget)?;
                documents.into_iter().map(|document| self.expand(document, &context)).collect::<Result<_>>()?
            }
        };
        let mut found = None;
        for layer in &mut layers {
            context.budget.charge(VALUE_BYTES)?;
            let services = services_mut(layer);
            self.resolve_extends(services, name, None, path, &context, chain)?;
            found = clone_service(services.get(name), context.budget)?.or(found);
        }
        self.extends_cache.insert(path.to_owned(), layers);
        Ok(found)
    }

    /// Merges a file over those that it includes.
    fn resolve_includes(&mut self, mut layer: Node, context: &ParseContext<'_>, chain: &[String]) -> Result<Node> {
        let Some(includes) = layer.map_mut().remove("include") else { return Ok(layer) };
        for include in includes.list() {
            let invalid = |message: String| ComposeError::at(&include.location, message).within("include");
            let paths: Vec<String> =
                include.texts_of("path").iter().map(|path| context.resolve_path(path)).collect::<Result<_>>()?;
            let Some(first) = paths.first() else { return Err(invalid("missing required key `path`".into())) };
            if let Some(remote) = include.texts_of("path").into_iter().find(|path| is_remote(path)) {
                return Err(invalid(format!("remote file {remote} is not supported; use a local copy")));
            }
            if let Some(repeated) = paths.iter().find(|path| chain.contains(path)) {
                let message = format!("circular include: {} -> {repeated}", chain.join(" -> "));
                return Err(invalid(message).hint("remove this include; the file is already part of the project"));
            }
            if chain.len() > CHAIN_MAX {
                return Err(invalid(format!("nesting exceeds the limit of {CHAIN_MAX} levels")));
            }
            let folder = include.text_of("project_directory").map(|folder| context.resolve_path(folder)).transpose()?;
            let folder = folder.unwrap_or_else(|| disk::parent_folder(first).to_owned());
            let variables = self.include_variables(include, &folder, context)?;
            let parsed = paths
                .iter()
                .map(|path| parse_file(self.disk, path, &self.display_root, context.budget))
                .collect::<Result<Vec<_>>>()?;
            let bases = std::mem::take(&mut self.extends_cache);
            let mut included =
                self.merge_files(parsed, &ParseContext { folder: &folder, variables: &variables, ..*context }, chain)?;
            self.extends_cache = bases;
            apply_resets(&mut included);
            included.map_mut().remove("name");
            layer = merge(&Shape::Keys(FILE), included, layer);
        }
        Ok(layer)
    }

    /// The variables for included files: the current ones, plus those from the included project's env files.
    fn include_variables(&self, include: &Node, folder: &str, context: &ParseContext<'_>) -> Result<Variables> {
        let named = include.texts_of("env_file");
        let mut paths: Vec<String> = named.iter().map(|path| context.resolve_path(path)).collect::<Result<_>>()?;
        let default_file = disk::join(folder, ".env");
        if named.is_empty() && self.disk.kind_of(&default_file) == Some(disk::FileKind::File) {
            paths.push(default_file);
        }
        context
            .budget
            .charge(context.variables.iter().map(|(name, value)| VALUE_BYTES + name.len() + value.len()).sum())?;
        let mut all = context.variables.clone();
        for path in paths.iter().filter(|path| *path != "/dev/null") {
            let lookup = |name: &str| context.variables.get(name).cloned();
            let own = dotenv::parse_with_budget(path, &disk::read_text(self.disk, path)?, &lookup, context.budget)?;
            for (name, value) in own {
                all.entry(name).or_insert(value);
            }
        }
        Ok(all)
    }
}

/// Clones a base service for `extends`, and charges its size to the memory budget.
fn clone_service(service: Option<&Node>, budget: &Budget) -> Result<Option<Node>> {
    let Some(service) = service else { return Ok(None) };
    budget.charge_copy(service.size()).map_err(|error| error.with_location(&service.location))?;
    Ok(Some(service.clone()))
}

/// A document's `services` mapping, which is created if missing.
fn services_mut(layer: &mut Node) -> &mut Map {
    let location = layer.location.clone();
    layer.map_mut().entry("services".into()).or_insert_with(|| Node::new(&location, Value::Null)).map_mut()
}

/// Adds build defaults: the project folder as context, and its `Dockerfile`.
fn add_build_defaults(service: &mut Node, context: &ParseContext<'_>) -> Result<()> {
    let Some(build) = service.get("build") else { return Ok(()) };
    context.budget.charge(context.folder.len())?;
    let location = build.location.clone();
    let has_file = build.get("dockerfile").or(build.get("dockerfile_inline")).is_some();
    let text_node = |text: &str| Node::from_text(&location, text);
    let build = service.map_mut().entry("build".into()).or_insert_with(|| text_node("")).map_mut();
    build.entry("context".into()).or_insert_with(|| text_node(context.folder));
    if !has_file {
        build.insert("dockerfile".into(), text_node("Dockerfile"));
    }
    Ok(())
}
