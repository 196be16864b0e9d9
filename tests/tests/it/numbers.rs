//! Checks that docs/development/numbers.md lists the wire numbers of all RPC messages and record types, and that no
//! number is used twice.
#![expect(clippy::disallowed_methods, reason = "reads and writes a page of the documentation")]

use std::collections::BTreeSet;
use std::fs;

use smartnode_tests::modules::parse_modules;
use smartnode_tests::project::{packages, root};
use syn::parse::ParseStream;
use syn::visit::Visit;
use syn::{Expr, ExprLit, Ident, ItemConst, Lit, LitInt, Macro, Token, Type};

const DOC_PATH: &str = "docs/development/numbers.md";
/// If this variable is set, the test rewrites the tables of the page.
const UPDATE_VAR: &str = "SMARTNODE_WRITE_NUMBERS";
/// Start of the generated part of the page.
const BEGIN_MARKER: &str = "<!-- The rest of this page is generated. -->\n";
/// The sentence that precedes each table.
const NEXT_FREE_PREFIX: &str = "The next free number is ";
/// Numbers that are each used by two record types. They have been released, so they cannot change. No decoder can
/// confuse the two types, because one appears only in files or ledger feed pages, and the other only in ledger
/// messages.
const SHARED_NUMBERS: [u16; 5] = [154, 155, 156, 163, 164];

/// A kind of message or a type of record, with its number.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NumberedType {
    number: u16,
    /// Always 1 for messages.
    version: u16,
    name: String,
    package: String,
}

/// Collects the numbers that packages declare.
#[derive(Default)]
struct Declarations {
    package: String,
    kinds: Vec<NumberedType>,
    types: Vec<NumberedType>,
}

impl Declarations {
    /// Parses one argument of `records!`: `Name = (number, version)`.
    fn parse_record(&self, input: ParseStream<'_>) -> syn::Result<NumberedType> {
        let name = input.parse::<Ident>()?.to_string();
        input.parse::<Token![=]>()?;
        let pair;
        syn::parenthesized!(pair in input);
        let number = pair.parse::<LitInt>()?.base10_parse()?;
        pair.parse::<Token![,]>()?;
        let version = pair.parse::<LitInt>()?.base10_parse()?;
        input.parse::<Option<Token![,]>>()?;
        Ok(NumberedType { number, version, name, package: self.package.clone() })
    }
}

impl Visit<'_> for Declarations {
    fn visit_item_const(&mut self, item: &ItemConst) {
        if matches!(&*item.ty, Type::Path(declared) if declared.path.is_ident("RpcKind"))
            && let Expr::Lit(ExprLit { lit: Lit::Int(number), .. }) = &*item.expr
        {
            let (number, name) = (number.base10_parse().unwrap(), item.ident.to_string());
            self.kinds.push(NumberedType { number, version: 1, name, package: self.package.clone() });
        }
    }

    fn visit_macro(&mut self, call: &Macro) {
        if call.path.segments.last().is_some_and(|name| name.ident == "records") {
            let parse = |input: ParseStream<'_>| -> syn::Result<Vec<_>> {
                std::iter::from_fn(|| (!input.is_empty()).then(|| self.parse_record(input))).collect()
            };
            let records = call.parse_body_with(parse).expect("records!(Name = (number, version), ...)");
            self.types.extend(records);
        }
    }
}

/// All message kinds and record types in the sources, sorted.
fn scan_sources() -> (Vec<NumberedType>, Vec<NumberedType>) {
    let mut found = Declarations::default();
    for (package, files) in packages() {
        // Messages of the simulator and of tests never reach a real node.
        if package == "sim" || package == "tests" {
            continue;
        }
        found.package = package;
        for item in parse_modules(&files, "lib.rs").iter().flat_map(|module| &module.items) {
            found.visit_item(item);
        }
    }
    found.kinds.sort();
    found.types.sort();
    (found.kinds, found.types)
}

/// Parses one table of the page. Returns its next free number and the numbers that it lists.
fn parse_table(page: &str, title: &str) -> (u16, BTreeSet<u16>) {
    let (_, table) = page.split_once(&format!("\n## {title}\n\n{NEXT_FREE_PREFIX}")).expect("the page has the table");
    let (next, rows) = table.split_once(".\n").expect("a sentence");
    let rows = rows.split("\n## ").next().unwrap_or_default().lines();
    let numbers = rows.filter_map(|row| row.strip_prefix("| ")?.split(' ').next()?.parse().ok());
    (next.parse().expect("a number"), numbers.collect())
}

#[test]
fn wire_numbers_are_unique_and_documented() {
    let page = fs::read_to_string(root().join(DOC_PATH)).unwrap();
    let (intro, _) = page.split_once(BEGIN_MARKER).expect("the page has the generated section");
    let mut generated = format!("{intro}{BEGIN_MARKER}");
    let mut errors = Vec::new();
    let (kinds, types) = scan_sources();
    for (title, assigned, shared) in
        [("RPC message kinds", kinds, &[][..]), ("Framed record types", types, &SHARED_NUMBERS[..])]
    {
        let (free, numbers) = parse_table(&page, title);
        for duplicates in assigned.chunk_by(|one, other| (one.number, one.version) == (other.number, other.version)) {
            let NumberedType { number, name, package, .. } = &duplicates[0];
            if duplicates.len() > 1 + usize::from(shared.contains(number)) {
                let names: Vec<&str> = duplicates.iter().map(|assigned| assigned.name.as_str()).collect();
                errors.push(format!("{} share number {number}; the next free number is {free}", names.join(" and ")));
            }
            if *number < free && !numbers.contains(number) {
                errors.push(format!("{name} in {package} reuses number {number}; the next free number is {free}"));
            }
        }
        let next = assigned.last().map_or(free, |last| free.max(last.number + 1));
        generated +=
            &format!("\n## {title}\n\n{NEXT_FREE_PREFIX}{next}.\n\n| number | name | package |\n|---|---|---|\n");
        for NumberedType { number, name, package, .. } in &assigned {
            generated += &format!("| {number} | `{name}` | `{package}` |\n");
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
    if std::env::var_os(UPDATE_VAR).is_some() {
        return fs::write(root().join(DOC_PATH), generated).unwrap();
    }
    assert!(generated == page, "{DOC_PATH} is out of date: rerun this test with {UPDATE_VAR}=1");
}
