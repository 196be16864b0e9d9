//! Parses a package into modules for the project's lint tests, without its test code and macOS code. Does no IO.

use std::collections::BTreeMap;

use syn::{Attribute, ImplItem, Item, Meta};

/// The path from the root of a package to a module, or to an item in one.
pub type Path = Vec<String>;

/// A module, without its submodules.
pub struct Module<'a> {
    /// Empty for the root.
    pub path: Path,
    /// Relative to the package's `src`.
    pub file: &'a str,
    pub items: Vec<Item>,
}

/// Parses the modules below `root` (`lib.rs` or `main.rs`). `files` maps paths in `src` to file contents. Returns
/// nothing if the root file is missing.
pub fn parse_modules<'a>(files: &'a BTreeMap<String, String>, root: &str) -> Vec<Module<'a>> {
    let parse = |path: &Path, name: &str| {
        let (file, text) = files.get_key_value(name)?;
        let items = syn::parse_file(text).unwrap_or_else(|error| panic!("failed to parse {file}: {error}")).items;
        Some(Module { path: path.clone(), file, items })
    };
    let (mut found, mut pending) = (Vec::new(), Vec::from_iter(parse(&Path::new(), root)));
    while let Some(mut module) = pending.pop() {
        for item in std::mem::take(&mut module.items).into_iter().filter(|item| !is_excluded(attributes(item))) {
            match item {
                Item::Mod(child) => {
                    let path = child_path(&module.path, &child.ident);
                    let names = [".rs", "/mod.rs"].map(|suffix| path.join("/") + suffix);
                    pending.extend(match child.content {
                        Some((_, items)) => Some(Module { path, file: module.file, items }),
                        None => names.iter().find_map(|name| parse(&path, name)),
                    });
                }
                Item::Impl(mut block) => {
                    block.items.retain(|item| !matches!(item, ImplItem::Fn(method) if is_excluded(&method.attrs)));
                    module.items.push(Item::Impl(block));
                }
                item => module.items.push(item),
            }
        }
        found.push(module);
    }
    found
}

/// The path of an item in a module.
pub fn child_path(module: &[String], name: &impl ToString) -> Path {
    [module, &[name.to_string()]].concat()
}

fn attributes(item: &Item) -> &[Attribute] {
    match item {
        Item::Const(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Macro(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Static(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Trait(item) => &item.attrs,
        Item::Type(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => &[],
    }
}

fn is_excluded(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        let Meta::List(list) = &attribute.meta else { return false };
        let condition = list.tokens.to_string().replace(' ', "");
        list.path.is_ident("cfg") && matches!(condition.as_str(), "test" | "not(target_os=\"linux\")")
    })
}
