//! Checks that `formats.txt` declares how each addition to a serialized format behaves while the feature level is held.
//!
//! The test compares names with those of the previous release. It does not see a field's type, or new syntax in a string.
#![expect(clippy::disallowed_methods, reason = "reads and writes the lists of formats")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use smartnode_tests::project::{packages, root};
use syn::{Fields, Item};

const DECLARED_PATH: &str = "tests/tests/it/formats.txt";
const RELEASED_PATH: &str = "tests/data/released-formats.txt";
/// If this variable is set, the test records the current formats as released.
const RECORD_VAR: &str = "SMARTNODE_RECORD_FORMATS";
const DERIVE: &str = "\n#[derive(";
const BEHAVIOURS: [&str; 4] = ["gated", "ignored", "transient", "refused"];
/// The row that lists the top level of a data directory.
const FILES: &str = "file";
/// Nodes store none of the types of these packages, except for [`STORED_API_TYPES`].
const SKIPPED_PACKAGES: [&str; 6] =
    ["node/admin/api", "node/admin/api-types", "node/admin/cli", "node/admin/lab", "node/apps/app-server", "sim"];
/// Deployments store these in the ledger.
const STORED_API_TYPES: &str =
    "AppEngine AppInstances AppLimits AppSettings AppTrafficShare ProjectFile ProjectSource UpOptions";

/// The names in each package: `Type`, `Type.field`, `Type.Variant` and `Type.Variant.field`.
type Names = BTreeSet<(String, String)>;

/// The top-level types that derive `Deserialize`. Relies on rustfmt's layout, since parsing whole files is slow.
fn decoded_items(source: &str) -> Vec<Item> {
    let is_last_line = |line: &&str| !line.starts_with([' ', '/']) && line.ends_with([';', '}']);
    let parse = |rest: &str| -> Option<Item> {
        rest.split_once(")]").filter(|(traits, _)| traits.contains("Deserialize"))?;
        let length = rest.lines().take_while(|line| !is_last_line(line)).count() + 1;
        let text = format!("#[derive({}", rest.lines().take(length).collect::<Vec<_>>().join("\n"));
        Some(syn::parse_str(&text).unwrap_or_else(|error| panic!("{error} in {text}")))
    };
    source.match_indices(DERIVE).filter_map(|(at, _)| parse(&source[at + DERIVE.len()..])).collect()
}

/// Includes the types of inline modules, except for tests.
fn file_items(source: &str) -> Vec<Item> {
    let mut items = decoded_items(source);
    for module in source.split("\nmod ").skip(1) {
        if module.lines().next().is_some_and(|line| line.ends_with('{') && !line.contains("tests")) {
            items.extend(decoded_items(&module.split("\n}").next().unwrap_or_default().replace("\n    ", "\n")));
        }
    }
    items
}

fn with_fields(parent: String, fields: &Fields) -> Vec<String> {
    let named = fields.iter().filter_map(|field| Some(format!("{parent}.{}", field.ident.as_ref()?)));
    named.chain([parent.clone()]).collect()
}

fn names_of(item: &Item) -> Vec<String> {
    match item {
        Item::Struct(item) => with_fields(item.ident.to_string(), &item.fields),
        Item::Enum(item) => {
            let variants = item.variants.iter();
            let variants = variants.flat_map(|it| with_fields(format!("{}.{}", item.ident, it.ident), &it.fields));
            variants.chain([item.ident.to_string()]).collect()
        }
        _ => Vec::new(),
    }
}

fn current_names() -> Names {
    let codes = fabric::ReasonCode::ALL.iter().map(|code| ("reason".to_owned(), format!("{code:?}")));
    let mut names: Names = codes.collect();
    for (package, files) in packages() {
        let is_skipped = SKIPPED_PACKAGES.contains(&package.as_str()) || package.starts_with("tests");
        if is_skipped && package != "node/admin/api-types" {
            continue;
        }
        let sources = files.iter().filter(|(path, _)| !path.contains("tests"));
        for name in sources.flat_map(|(_, source)| file_items(source)).flat_map(|item| names_of(&item)) {
            if !is_skipped || STORED_API_TYPES.split(' ').any(|stored| name.split('.').next() == Some(stored)) {
                names.insert((package.clone(), name));
            }
        }
    }
    names
}

fn rows(path: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(path)).unwrap();
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

/// Each row has a package, a type and its members.
fn released_names() -> Names {
    let mut names = Names::new();
    for row in rows(RELEASED_PATH) {
        let words: Vec<&str> = row.split(' ').collect();
        let members = words[2..].iter().map(|member| format!("{}.{member}", words[1]));
        names.extend(members.chain([words[1].to_owned()]).map(|name| (words[0].to_owned(), name)));
    }
    names
}

fn declared_names() -> Names {
    let mut names = Names::new();
    for row in rows(DECLARED_PATH) {
        let (subjects, declaration) = row.split_once(" => ").unwrap_or_default();
        let (behaviour, reason) = declaration.split_once(": ").unwrap_or_default();
        assert!(BEHAVIOURS.contains(&behaviour) && !reason.is_empty(), "invalid row in {DECLARED_PATH}: {row}");
        let (package, subjects) = subjects.split_once(' ').expect("a package and names");
        names.extend(subjects.split(' ').map(|name| (package.to_owned(), name.to_owned())));
    }
    names
}

/// The names that a data directory may contain while the feature level is held.
pub(crate) fn declared_files() -> BTreeSet<String> {
    let names = released_names().into_iter().chain(declared_names());
    names.filter(|(package, _)| package == FILES).map(|(_, name)| name).collect()
}

fn record(names: &Names) {
    let mut types: BTreeMap<String, String> = BTreeMap::new();
    for (package, name) in names {
        let (owner, member) = name.split_once('.').map_or((name.as_str(), None), |(owner, it)| (owner, Some(it)));
        types.entry(format!("{package} {owner}")).or_default().extend(member.map(|member| format!(" {member}")));
    }
    types.extend(declared_files().iter().map(|name| (format!("{FILES} {name}"), String::new())));
    let rows: Vec<String> = types.into_iter().map(|(owner, members)| owner + &members + "\n").collect();
    fs::write(root().join(RELEASED_PATH), rows.concat()).unwrap();
}

#[test]
fn new_formats_declare_their_behaviour_under_a_held_level() {
    let (current, released, declared) = (current_names(), released_names(), declared_names());
    if std::env::var_os(RECORD_VAR).is_some() {
        return record(&current);
    }
    // The declaration of a new type or variant covers its members.
    let is_outermost = |(package, name): &&(String, String)| {
        name.rsplit_once('.').is_none_or(|(parent, _)| released.contains(&(package.clone(), parent.to_owned())))
    };
    let added: Names = current.difference(&released).filter(is_outermost).cloned().collect();
    let missing = added.difference(&declared).map(|(package, name)| format!("undeclared: {package} {name}"));
    let stale = declared.difference(&added).filter(|(package, _)| package != FILES);
    let errors: Vec<String> =
        missing.chain(stale.map(|(package, name)| format!("not new: {package} {name}"))).collect();
    assert!(errors.is_empty(), "update {DECLARED_PATH}:\n{}\n", errors.join("\n"));
}
