//! Finds the imports between a package's files, and cycles among them. Does no IO.
//!
//! Both `use` items and paths such as `super::x::f` count as imports from the file that defines the name. A `pub use`
//! is only a re-export. Calls into a module's own submodules (`x::f` next to `mod x;`) do not count, since a module and
//! its submodules are read as a unit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Item, ItemUse, UseTree, Visibility};

use crate::modules::{Module, Path, child_path, parse_modules};

/// Imported names, keyed by (importing file, defining file).
pub type Imports<'a> = BTreeMap<(&'a str, &'a str), BTreeSet<String>>;

/// Keywords that are followed by the name that they define.
const ITEM_KEYWORDS: [&str; 7] = ["fn", "struct", "enum", "trait", "type", "const", "static"];

/// A reference to an item, in a `use` or an inline path.
struct PathRef {
    /// The referenced path, starting at the package root. Paths into other packages are not recognized, and are
    /// resolved as if relative to the referring module.
    path: Path,
    /// The item's local name. `None` for a path outside a `use`.
    alias: Option<String>,
    is_reexport: bool,
}

/// The names that a module defines, and the items that it mentions in a `use` or by a path that starts with `crate`,
/// `self` or `super`.
struct Names<'a> {
    module: Path,
    file: &'a str,
    defined: Vec<String>,
    path_refs: Vec<PathRef>,
}

impl<'a> Names<'a> {
    fn of(Module { path, file, items }: Module<'a>) -> Self {
        let mut names = Names { module: path, file, defined: Vec::new(), path_refs: Vec::new() };
        for item in &items {
            names.defined.extend(defined_name(item).map(ToString::to_string));
            names.visit_item(item);
        }
        names
    }

    fn add_use(&mut self, prefix: &[String], tree: &UseTree, is_reexport: bool) {
        let (name, alias) = match tree {
            UseTree::Path(step) => return self.add_use(&child_path(prefix, &step.ident), &step.tree, is_reexport),
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.add_use(prefix, tree, is_reexport));
            }
            UseTree::Name(leaf) => (leaf.ident.to_string(), None),
            UseTree::Rename(leaf) => (leaf.ident.to_string(), Some(leaf.rename.to_string())),
            UseTree::Glob(_) => ("*".to_owned(), None),
        };
        let path = absolute_path(&self.module, &child_path(prefix, &name));
        self.path_refs.push(PathRef { alias: alias.or_else(|| path.last().cloned()), path, is_reexport });
    }

    fn add_inline(&mut self, path: &[String]) {
        if path.len() > 1 && matches!(path[0].as_str(), "crate" | "self" | "super") {
            self.path_refs.push(PathRef { path: absolute_path(&self.module, path), alias: None, is_reexport: false });
        }
    }
}

impl Visit<'_> for Names<'_> {
    fn visit_item_use(&mut self, item: &ItemUse) {
        self.add_use(&[], &item.tree, !matches!(item.vis, Visibility::Inherited));
    }

    /// The path in a visibility such as `pub(in crate::x)` is not an import.
    fn visit_visibility(&mut self, _: &Visibility) {}

    fn visit_path(&mut self, path: &syn::Path) {
        self.add_inline(&path.segments.iter().map(|segment| segment.ident.to_string()).collect::<Path>());
        visit::visit_path(self, path);
    }

    /// Finds paths and definitions in macros and attributes, which syn does not parse.
    fn visit_token_stream(&mut self, stream: &TokenStream) {
        let (mut path, mut colons) = (Path::new(), 0);
        for token in stream.clone() {
            match token {
                TokenTree::Punct(mark) if mark.as_char() == ':' => {
                    colons += 1;
                    continue;
                }
                TokenTree::Ident(name) if colons == 2 => path.push(name.to_string()),
                TokenTree::Ident(name) => {
                    if path.last().is_some_and(|word| ITEM_KEYWORDS.contains(&word.as_str())) {
                        self.defined.push(name.to_string());
                    }
                    self.add_inline(&std::mem::replace(&mut path, vec![name.to_string()]));
                }
                TokenTree::Group(group) => self.visit_token_stream(&group.stream()),
                _ => self.add_inline(&std::mem::take(&mut path)),
            }
            colons = 0;
        }
        self.add_inline(&path);
    }
}

fn defined_name(item: &Item) -> Option<&syn::Ident> {
    match item {
        Item::Const(item) => Some(&item.ident),
        Item::Enum(item) => Some(&item.ident),
        Item::Fn(item) => Some(&item.sig.ident),
        Item::Static(item) => Some(&item.ident),
        Item::Struct(item) => Some(&item.ident),
        Item::Trait(item) => Some(&item.ident),
        Item::Type(item) => Some(&item.ident),
        _ => None,
    }
}

/// Finds the imports between a package's files. `files` maps paths in `src` to file contents; `root` is `lib.rs` or
/// `main.rs`.
pub fn find_imports<'a>(files: &'a BTreeMap<String, String>, root: &str) -> Imports<'a> {
    let modules: Vec<Names> = parse_modules(files, root).into_iter().map(Names::of).collect();
    let defined_in = resolve_origins(&modules);
    let mut found = Imports::new();
    for Names { file, path_refs, .. } in &modules {
        for PathRef { path, .. } in path_refs.iter().filter(|mention| !mention.is_reexport) {
            let origin = (0..=path.len()).rev().find_map(|length| defined_in.get(&path[..length]).copied());
            if let Some(origin) = origin.filter(|origin| origin != file) {
                found.entry((file, origin)).or_default().extend(path.last().cloned());
            }
        }
    }
    found
}

/// The file that defines each module and each name in a module, including names that a module imports.
fn resolve_origins<'a>(modules: &[Names<'a>]) -> BTreeMap<Path, &'a str> {
    let mut origins: BTreeMap<Path, &str> = modules.iter().map(|names| (names.module.clone(), names.file)).collect();
    for Names { module, file, defined, .. } in modules {
        for name in defined {
            origins.entry(child_path(module, name)).or_insert(file);
        }
    }
    // Imports can chain, so repeat until no new name is resolved.
    loop {
        let count = origins.len();
        let path_refs = modules.iter().flat_map(|names| names.path_refs.iter().map(|it| (&names.module, it)));
        for (module, PathRef { path, alias, .. }) in path_refs {
            let imported: Vec<(Path, &str)> = match (alias, path.split_last()) {
                (Some(alias), Some((_, parent))) if alias == "*" => {
                    let inside =
                        origins.iter().filter(|(path, _)| path.starts_with(parent) && path.len() == parent.len() + 1);
                    inside.map(|(path, origin)| (child_path(module, &path[parent.len()]), *origin)).collect()
                }
                (Some(alias), _) => {
                    origins.get(path).map(|origin| (child_path(module, alias), *origin)).into_iter().collect()
                }
                (None, _) => continue,
            };
            for (path, origin) in imported {
                origins.entry(path).or_insert(origin);
            }
        }
        if origins.len() == count {
            return origins;
        }
    }
}

/// Resolves a path written in `module` to a path from the package root.
fn absolute_path(module: &[String], path: &[String]) -> Path {
    let mut found = module.to_vec();
    for step in path {
        match step.as_str() {
            "crate" => found.clear(),
            "self" => {}
            "super" => {
                found.pop();
            }
            _ => found.push(step.clone()),
        }
    }
    found
}

/// Aggregates file imports by top-level module. Skips the crate root, which contains all modules.
pub fn group_by_module<'a>(imports: &Imports<'a>) -> Imports<'a> {
    let module = |file: &'a str| file.split(['/', '.']).next().unwrap_or(file);
    let mut found = Imports::new();
    for (&(file, origin), names) in imports {
        let edge = (module(file), module(origin));
        if edge.0 != edge.1 && !["lib", "main"].contains(&edge.0) {
            found.entry(edge).or_default().extend(names.iter().cloned());
        }
    }
    found
}

/// Import cycles, each listed once.
pub fn find_cycles<'a>(imports: &Imports<'a>) -> BTreeSet<BTreeSet<&'a str>> {
    let all: BTreeMap<&str, BTreeSet<&str>> =
        imports.keys().map(|&(file, _)| (file, reachable(imports, file))).collect();
    let mut found = BTreeSet::new();
    for (file, others) in &all {
        let leading_back = others.iter().filter(|other| all.get(*other).is_some_and(|reached| reached.contains(file)));
        let cycle: BTreeSet<&str> = leading_back.copied().collect();
        if !cycle.is_empty() {
            found.insert(cycle);
        }
    }
    found
}

/// A small set of imports whose removal breaks all cycles. Prefers those that import few names.
pub fn back_edges<'a>(imports: &Imports<'a>) -> Imports<'a> {
    let mut sorted: Vec<_> = imports.iter().collect();
    sorted.sort_by_key(|(_, names)| Reverse(names.len()));
    let (mut acyclic, mut closing) = (Imports::new(), Imports::new());
    for (&(file, from), names) in sorted {
        let side = if reachable(&acyclic, from).contains(file) { &mut closing } else { &mut acyclic };
        side.insert((file, from), names.clone());
    }
    closing
}

/// The files from which a file imports, directly or indirectly.
fn reachable<'a>(imports: &Imports<'a>, file: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut pending = vec![file];
    while let Some(file) = pending.pop() {
        for (&(_, from), _) in imports.range((file, "")..).take_while(|(edge, _)| edge.0 == file) {
            if found.insert(from) {
                pending.push(from);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(texts: &[(&str, &str)]) -> BTreeMap<String, String> {
        texts.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect()
    }

    /// Shows each import as `file < file: names`.
    fn render(texts: &[(&str, &str)]) -> Vec<String> {
        let files = files(texts);
        let imports = find_imports(&files, "lib.rs");
        let names = |names: &BTreeSet<String>| names.iter().cloned().collect::<Vec<_>>().join(" ");
        imports.iter().map(|((file, from), imported)| format!("{file} < {from}: {}", names(imported))).collect()
    }

    #[test]
    fn all_path_forms_count_as_imports() {
        let found = render(&[
            ("lib.rs", "mod a; pub mod b;"),
            ("a.rs", "pub struct One; pub const TWO: u8 = 2; pub fn three() {} pub(crate) fn four() {}"),
            ("b/mod.rs", "mod c; mod d; use std::{fmt, io::{self, Read}}; use crate::{a::{One as Uno, TWO}, b::c};"),
            ("b/c.rs", "fn f() -> u8 { super::super::a::three::<u8>(); super::d::five() }"),
            ("b/d.rs", "use self::inner::six; mod inner { use super::super::c::*; pub fn six() {} } pub fn five() {}"),
        ]);
        let expected = [
            "b/c.rs < a.rs: three",
            "b/c.rs < b/d.rs: five",
            "b/d.rs < b/c.rs: *",
            "b/mod.rs < a.rs: One TWO",
            "b/mod.rs < b/c.rs: c",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn reexports_resolve_to_the_defining_file() {
        let found = render(&[
            ("lib.rs", "mod a; mod b; mod c; pub use a::{Deep, One};"),
            ("a.rs", "mod deep; pub use deep::*; pub use crate::b::Two as One; pub struct Own;"),
            ("a/deep.rs", "pub struct Deep;"),
            ("b.rs", "pub struct Two;"),
            ("c.rs", "use crate::{Deep, One}; use crate::a::Own;"),
        ]);
        assert_eq!(found, ["c.rs < a.rs: Own", "c.rs < a/deep.rs: Deep", "c.rs < b.rs: One"]);
    }

    #[test]
    fn tests_comments_and_strings_import_nothing() {
        let found = render(&[
            ("lib.rs", "mod a; mod b; mod c; #[cfg(test)] mod checks;"),
            ("a.rs", "pub fn f() {} // crate::b::g\n/* use crate::b::g; */ /// [`crate::b::g`]\n pub fn h<'b>() {}"),
            ("b.rs", r##"const A: &str = "\" crate::a::f"; const B: &str = r#"" crate::a::f"#; const C: char = '"';"##),
            ("c.rs", "pub(in crate::a) fn g() {} #[cfg(test)] #[expect(dead_code)] mod tests { use crate::a::h; }"),
            ("checks.rs", "use crate::a::f;"),
        ]);
        assert!(found.is_empty(), "{found:?}");
    }

    #[test]
    fn modules_can_form_a_cycle_when_their_files_do_not() {
        let files = files(&[
            ("lib.rs", "mod a; mod b;"),
            ("a.rs", "pub mod inner; use crate::b::one;"),
            ("a/inner.rs", "pub fn two() {}"),
            ("b.rs", "use crate::a::inner::two; pub fn one() {}"),
        ]);
        let imports = find_imports(&files, "lib.rs");
        assert!(find_cycles(&imports).is_empty());
        assert_eq!(find_cycles(&group_by_module(&imports)), [["a", "b"].into()].into());
    }

    #[test]
    fn finds_cycles_and_their_back_edges() {
        let files = files(&[
            ("lib.rs", "mod a; mod b; mod c; mod d; mod e;"),
            ("a.rs", "use crate::b::{one, two}; use crate::d::six;"),
            ("b.rs", "use crate::c::{three, four}; pub fn one() {} pub fn two() {}"),
            ("c.rs", "use crate::a::five; pub fn three() {} pub fn four() {}"),
            ("d.rs", "use crate::e::seven; pub fn six() {}"),
            ("e.rs", "use crate::d::six; pub fn seven() {}"),
        ]);
        let imports = find_imports(&files, "lib.rs");
        let found: Vec<Vec<&str>> = find_cycles(&imports).into_iter().map(Vec::from_iter).collect();
        assert_eq!(found, [vec!["a.rs", "b.rs", "c.rs"], vec!["d.rs", "e.rs"]]);
        let closing: Vec<_> = back_edges(&imports).into_keys().collect();
        assert_eq!(closing, [("c.rs", "a.rs"), ("e.rs", "d.rs")]);
    }
}
