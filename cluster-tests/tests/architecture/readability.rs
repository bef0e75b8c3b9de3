//! The rules of "Style" in `docs/develop/contributing.md` that no lint checks.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{GenericArgument, PathArguments, Signature, Type, Visibility};

use crate::module_graph::ModuleGraph;
use crate::workspace::{is_test_crate, packages, read, root, sources, targets};

/// From `fn` to the closing brace.
const MAX_FUNCTION_LINES: usize = 120;

/// These signatures are released, so they cannot get a type for their error.
const RELEASED_WITH_TEXT_ERRORS: &[&str] = &[
    "sandkeeper_agent_base::host_dirs::parse",
    "sandkeeper_image_format::credentials::docker_login",
    "sandkeeper_image_format::credentials::stored_login",
    "sandkeeper_agent_runtimes::host::check_volumes",
    "sandkeeper_agent_runtimes::runtime::oci::host::check_containers",
    "sandkeeper_agent_runtimes::runtime::oci::memory::criu::check_criu",
    "sandkeeper_client::duration::parse_duration",
    "sandkeeper_client::size::parse_size",
    "sandkeeper_control_consensus::raft::history::elsewhere::client",
    "sandkeeper_control_consensus::raft::node::describe::describe_member",
    "sandkeeper_control_consensus::raft::node::hand_over::hand_over",
    "sandkeeper_control_leader::secrets::egress::new_authority",
    "sandkeeper_control_leader::secrets::host_key::open_host_key",
    "sandkeeper_control_leader::secrets::open_all",
    "sandkeeper_control_leader::secrets::signing_key::open_signing_key",
    "sandkeeper_control_leader::secrets::signing_key::seal_signing_key",
    "sandkeeper_egress::policy::new",
    "sandkeeper_egress_rules::header::check_secret_name",
    "sandkeeper_egress_rules::header::check_secret_value",
    "sandkeeper_egress_rules::rule_set::parse",
    "sandkeeper_egress_rules::rule_set::within",
    "sandkeeper_templates::languages::with_file",
    "sandkeeper_statemachine::spec::host_dirs::parse",
    "sandkeeper_statemachine::spec::options::parse",
    "sandkeeper_store::backups::from_url",
    "sandkeeper_supervisor::user::find",
    "sandkeeper_telemetry::endpoint::ready",
];

fn is_test_file(file: &Path) -> bool {
    let name = file.strip_prefix(root()).expect("it is in the workspace").to_string_lossy();
    name.ends_with("tests.rs") || ["/tests/", "/benches/", "/examples/"].iter().any(|dir| name.contains(dir))
}

/// The Rust files of the product, without those that have only tests.
fn product_files() -> impl Iterator<Item = PathBuf> {
    let all = ["node", "proto", "statemachine"].into_iter().flat_map(|dir| sources(&root().join(dir)));
    all.filter(|file| !is_test_file(file))
}

fn is_punct(token: &TokenTree, wanted: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == wanted)
}

fn is_tuple(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else { return false };
    let inner: Vec<_> = group.stream().into_iter().collect();
    // A trailing comma separates nothing.
    let but_last = inner.split_last().map_or(&[][..], |(_, rest)| rest);
    group.delimiter() == Delimiter::Parenthesis && but_last.iter().any(|token| is_punct(token, ','))
}

/// Finds `(a, b) = (x, y)`, with or without `let`. It reads tokens, because syn does not parse the arguments of macros.
fn paired_bindings(stream: TokenStream) -> Vec<String> {
    let tokens: Vec<_> = stream.into_iter().collect();
    let mut found = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Group(group) => found.extend(paired_bindings(group.stream())),
            TokenTree::Punct(punct) if punct.as_char() == '=' && punct.spacing() == Spacing::Alone => {
                let before = &tokens[..index];
                let after = &tokens[index + 1..];
                // `let pair: (A, B) = (x, y)` has one name.
                let pattern = match before {
                    [.., pattern, colon, _] if is_punct(colon, ':') => pattern,
                    [.., pattern] => pattern,
                    [] => continue,
                };
                let is_receiver = after.get(1).is_some_and(|next| is_punct(next, '.'));
                if is_tuple(pattern) && after.first().is_some_and(is_tuple) && !is_receiver {
                    found.push(pattern.to_string());
                }
            }
            _ => {}
        }
    }
    found
}

#[test]
fn each_line_binds_one_value() {
    let mut found = Vec::new();
    for file in product_files() {
        let patterns = paired_bindings(read(&file).parse().expect("it is Rust"));
        found.extend(patterns.iter().map(|pattern| format!("{}: {pattern}", file.display())));
    }
    assert!(found.is_empty(), "write one binding a line: {found:#?}");
    for (code, expected) in [
        ("let (a, mut b) = (1, 2);", 1),
        ("let (a, b): (u8, u8) = (1, 2);", 1),
        ("select! { () = x => { (self.a, self.b) = (1, 2); } }", 1),
        ("if let (Some(a), None) = (x, y) {}", 1),
        ("let (a, b) = f(1, 2); let (a, b) = (x, y).into(); let p: (u8, u8) = (1, 2); (a, b) == (1, 2)", 0),
    ] {
        assert_eq!(paired_bindings(code.parse().unwrap()).len(), expected, "{code}");
    }
}

/// The first line and the length of each function. rustfmt indents a closing brace like the line that it closes.
fn function_lengths(source: &str) -> Vec<(&str, usize)> {
    let lines: Vec<_> = source.lines().collect();
    let mut found = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let code = line.trim_start();
        if code.starts_with("//") || !(code.starts_with("fn ") || code.contains(" fn ")) {
            continue;
        }
        let indent = &line[..line.len() - code.len()];
        let is_last = |line: &&str| {
            let rest = line.strip_prefix(indent).filter(|rest| !rest.starts_with(' '));
            rest.is_some_and(|rest| rest.ends_with(['}', ';']))
        };
        found.extend(lines[index..].iter().position(is_last).map(|last| (code, last + 1)));
    }
    found
}

#[test]
fn no_function_is_too_long() {
    let mut found = Vec::new();
    for file in product_files() {
        let source = read(&file);
        let long = function_lengths(&source).into_iter().filter(|(_, lines)| *lines > MAX_FUNCTION_LINES);
        found.extend(long.map(|(head, lines)| format!("{}: {head} has {lines} lines", file.display())));
    }
    assert!(found.is_empty(), "split these into functions of at most {MAX_FUNCTION_LINES} lines: {found:#?}");
    let sample = "trait T {\n    fn a();\n    async fn b(\n        x: u8,\n    ) {\n        if x {\n        }\n    }\n}";
    assert_eq!(function_lengths(sample), [("fn a();", 1), ("async fn b(", 6)]);
}

/// Finds `Result<_, String>` in a type.
#[derive(Default)]
struct TextError {
    is_found: bool,
}

impl Visit<'_> for TextError {
    fn visit_path_segment(&mut self, segment: &syn::PathSegment) {
        if segment.ident == "Result"
            && let PathArguments::AngleBracketed(arguments) = &segment.arguments
            && let Some(GenericArgument::Type(Type::Path(error))) = arguments.args.iter().nth(1)
        {
            self.is_found |= error.path.is_ident("String");
        }
        visit::visit_path_segment(self, segment);
    }
}

/// Collects the functions that other modules can call, and whose error is a `String`.
#[derive(Default)]
struct SharedWithTextError(Vec<String>);

impl SharedWithTextError {
    fn check(&mut self, signature: &Signature) {
        let mut search = TextError::default();
        search.visit_return_type(&signature.output);
        self.0.extend(search.is_found.then(|| signature.ident.to_string()));
    }
}

impl Visit<'_> for SharedWithTextError {
    fn visit_item_fn(&mut self, function: &syn::ItemFn) {
        if !matches!(function.vis, Visibility::Inherited) {
            self.check(&function.sig);
        }
    }

    fn visit_impl_item_fn(&mut self, method: &syn::ImplItemFn) {
        if !matches!(method.vis, Visibility::Inherited) {
            self.check(&method.sig);
        }
    }

    fn visit_trait_item_fn(&mut self, method: &syn::TraitItemFn) {
        self.check(&method.sig);
    }
}

#[test]
fn errors_that_cross_a_module_are_types() {
    let mut found = BTreeSet::new();
    for target in packages().filter(|package| !is_test_crate(package)).flat_map(targets) {
        for (module, item) in ModuleGraph::read(target.src_path.as_ref()).items() {
            let mut search = SharedWithTextError::default();
            search.visit_item(item);
            found.extend(
                search.0.iter().map(|name| format!("{}::{}::{name}", target.name, module.join("::"))),
            );
        }
    }
    let released = RELEASED_WITH_TEXT_ERRORS.iter().map(ToString::to_string).collect();
    let new: Vec<_> = found.difference(&released).collect();
    assert!(new.is_empty(), "give the error a type: {new:#?}");
    assert_eq!(found, released, "a released signature must not change");
}
