//! Capabilities, reserved labels and the prefixes of tokens are spelled only in `sandkeeper-vocabulary`.

use std::collections::BTreeSet;

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::Visit;

use crate::module_graph::ModuleGraph;
use crate::workspace::{directory, is_test_crate, package, packages, read, targets};

/// Each module, and a literal there that only looks like a declared name. This one names a check of `doctor`.
const HOMONYMS: &[&str] = &["sandkeeper::linux::doctor::host: host-dirs"];

/// Collects string literals, also in the arguments of macros. Attributes are left out, because they name flags and fields.
#[derive(Default)]
struct Literals(BTreeSet<String>);

impl Literals {
    fn add_tokens(&mut self, stream: TokenStream) {
        for token in stream {
            match token {
                TokenTree::Group(group) => self.add_tokens(group.stream()),
                TokenTree::Literal(literal) => self.visit_lit(&syn::Lit::new(literal)),
                _ => {}
            }
        }
    }
}

impl Visit<'_> for Literals {
    fn visit_lit_str(&mut self, literal: &syn::LitStr) {
        self.0.insert(literal.value());
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.add_tokens(call.tokens.clone());
    }

    fn visit_attribute(&mut self, _: &syn::Attribute) {}
}

/// The declared names, except for plain words such as `images`, which have other uses.
fn declared_names() -> BTreeSet<String> {
    let dir = directory(package("sandkeeper-vocabulary")).join("src");
    let source = ["capabilities.rs", "labels.rs", "tokens.rs"].map(|file| read(&dir.join(file))).concat();
    let values = source.lines().filter_map(|line| line.split_once(": &str = \"")?.1.strip_suffix("\";"));
    values.filter(|value| value.contains(['-', '/', '_', '='])).map(str::to_owned).collect()
}

#[test]
fn only_their_own_crate_spells_the_shared_names() {
    let declared = declared_names();
    assert!(["keep-layers", "sandkeeper/public-ports", "skt_"].iter().all(|name| declared.contains(*name)));
    let mut found = BTreeSet::new();
    let users =
        packages().filter(|package| !is_test_crate(package) && package.name != "sandkeeper-vocabulary");
    for target in users.flat_map(targets) {
        for (module, item) in ModuleGraph::read(target.src_path.as_ref()).items() {
            let mut literals = Literals::default();
            literals.visit_item(item);
            let copies = literals.0.intersection(&declared);
            found.extend(copies.map(|name| format!("{}::{}: {name}", target.name, module.join("::"))));
        }
    }
    let homonyms = HOMONYMS.iter().map(ToString::to_string).collect();
    let new: Vec<_> = found.difference(&homonyms).collect();
    assert!(new.is_empty(), "use the constant of sandkeeper-vocabulary: {new:#?}");
    assert_eq!(found, homonyms, "remove the homonyms that are gone");
}
