//! No code decides by a reason or an error message. Those are text for people, and causes are types.
//!
//! The name of a machine-readable reason is spelled only in `sandkeeper-reasons`.

use std::collections::BTreeSet;

use sandkeeper_client::Reason;
use syn::visit::{self, Visit};
use syn::{BinOp, Expr, ExprLit, Lit, Member};

use crate::module_graph::ModuleGraph;
use crate::workspace::{is_test_crate, packages, targets};

/// The names of variables, fields and methods that hold such text.
const TEXTS: [&str; 6] = ["reason", "message", "error", "why", "warning", "with_causes"];
const CONVERSIONS: [&str; 7] =
    ["to_string", "as_str", "as_ref", "clone", "trim", "to_lowercase", "to_ascii_lowercase"];
const SEARCHES: [&str; 10] = [
    "contains",
    "starts_with",
    "ends_with",
    "strip_prefix",
    "strip_suffix",
    "split",
    "split_once",
    "rsplit_once",
    "find",
    "matches",
];

const ALLOWED: &[&str] = &[
    // The texts of older entries, snapshots and peers.
    "sandkeeper_statemachine::status::legacy_reasons",
    "sandkeeper_proto::legacy_reasons",
    // containerd, OCI runtimes, CRIU, serde_json and russh report these only as text.
    "sandkeeper_agent_images::store::containerd::writer",
    "sandkeeper_agent_runtimes::runtime::containerd::exec",
    "sandkeeper_agent_runtimes::runtime::images::start_error",
    "sandkeeper_agent_shim::container::restore",
    "sandkeeper_cli_base::document::json",
    "sandkeeper_gateway::ssh::channels::end_of_write",
    // The released `ServerFailure`, and the runners that outlive an upgrade, have no field for the cause.
    "sandkeeper_client::error",
    "sandkeeper_vm::client",
    // These avoid printing a text twice, and serve a user's search.
    "sandkeeper_commands::events::text",
    "sandkeeper_gateway::e2b::api::logs",
    // This cuts users' text out of a log.
    "sandkeeper::linux::doctor::bundle::log",
];

fn is_text(expression: &Expr) -> bool {
    let is_among = |name: &syn::Ident, names: &[&str]| names.iter().any(|known| name == known);
    match expression {
        Expr::Path(path) => path.path.get_ident().is_some_and(|name| is_among(name, &TEXTS)),
        Expr::Field(field) => matches!(&field.member, Member::Named(name) if is_among(name, &TEXTS)),
        Expr::MethodCall(call) if is_among(&call.method, &CONVERSIONS) => is_text(&call.receiver),
        Expr::MethodCall(call) => is_among(&call.method, &TEXTS),
        Expr::Unary(inner) => is_text(&inner.expr),
        _ => false,
    }
}

/// Whether a literal has words, unlike punctuation or a code such as `NOT_RUNNING`. None: it is no literal.
fn has_words(expression: &Expr) -> Option<bool> {
    let Expr::Lit(ExprLit { lit, .. }) = expression else { return None };
    Some(matches!(lit, Lit::Str(text) if text.value().contains(char::is_lowercase)))
}

#[derive(Default)]
struct Search {
    reads_text: bool,
}

impl Visit<'_> for Search {
    fn visit_expr_method_call(&mut self, call: &syn::ExprMethodCall) {
        self.reads_text |= SEARCHES.iter().any(|name| call.method == name)
            && is_text(&call.receiver)
            && call.args.iter().any(|pattern| has_words(pattern) != Some(false));
        visit::visit_expr_method_call(self, call);
    }

    fn visit_expr_binary(&mut self, binary: &syn::ExprBinary) {
        self.reads_text |= matches!(binary.op, BinOp::Eq(_) | BinOp::Ne(_))
            && is_text(&binary.left)
            && has_words(&binary.right) == Some(true);
        visit::visit_expr_binary(self, binary);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        let text = call.tokens.to_string().replace('\n', " ");
        // The guard of a `matches!`, or the arguments of another macro.
        let code = text
            .split_once(" if ")
            .filter(|_| call.path.is_ident("matches"))
            .map_or(&*text, |(_, guard)| guard);
        if let Ok(expression) = syn::parse_str::<Expr>(&format!("({code})")) {
            self.visit_expr(&expression);
        }
    }
}

fn reads_text(item: &syn::Item) -> bool {
    let mut search = Search::default();
    search.visit_item(item);
    search.reads_text
}

#[test]
fn only_the_listed_modules_read_reasons_or_messages() {
    let mut found = BTreeSet::new();
    for target in packages().filter(|package| !is_test_crate(package)).flat_map(targets) {
        let graph = ModuleGraph::read(target.src_path.as_ref());
        let readers = graph.items().filter(|(_, item)| reads_text(item));
        found.extend(readers.map(|(module, _)| format!("{}::{}", target.name, module.join("::"))));
    }
    let allowed = ALLOWED.iter().map(ToString::to_string).collect();
    let new: Vec<_> = found.difference(&allowed).collect();
    assert!(new.is_empty(), "give the cause a type instead of reading its text: {new:#?}");
    assert_eq!(found, allowed, "remove the modules that no longer read text");
}

#[test]
fn sentences_are_found_and_codes_are_not() {
    for (code, expected) in [
        ("self.status.reason.starts_with(IDLE)", true),
        (r#"error.to_string().contains("no agent")"#, true),
        (r#"matches!(it, Refused(it) if it.message.contains("no such file"))"#, true),
        (r#"status.message() == "expired""#, true),
        ("error.reason == Reason::NotRunning", false),
        (r#"name.starts_with("web")"#, false),
    ] {
        assert_eq!(reads_text(&syn::parse_str(&format!("fn f() {{ {code} }}")).unwrap()), expected, "{code}");
    }
}

/// These have the same words for gRPC's codes, for the phase of a sandbox, and for the cells of tables.
const WITH_HOMONYMS: [&str; 4] = [
    "sandkeeper_client::error",
    "sandkeeper_statemachine::state::sandbox",
    "sandkeeper_commands::cluster::members",
    "sandkeeper_commands::workload::files::view",
];

/// Collects the string literals that are the name of a reason, also in the arguments of macros.
#[derive(Default)]
struct Names(BTreeSet<&'static str>);

impl Visit<'_> for Names {
    fn visit_lit_str(&mut self, literal: &syn::LitStr) {
        self.0.extend(Reason::ALL.iter().map(|reason| reason.name()).filter(|name| *name == literal.value()));
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        let text = call.tokens.to_string();
        let names = Reason::ALL.iter().map(|reason| reason.name());
        self.0.extend(names.filter(|name| text.contains(&format!("\"{name}\""))));
    }
}

fn names_in(item: &syn::Item) -> BTreeSet<&'static str> {
    let mut names = Names::default();
    names.visit_item(item);
    names.0
}

#[test]
fn only_their_own_crate_spells_the_names_of_reasons() {
    let mut found = BTreeSet::new();
    for target in packages().filter(|package| !is_test_crate(package)).flat_map(targets) {
        for (module, item) in ModuleGraph::read(target.src_path.as_ref()).items() {
            let module = format!("{}::{}", target.name, module.join("::"));
            if target.name != "sandkeeper_reasons" && !WITH_HOMONYMS.contains(&module.as_str()) {
                found.extend(names_in(item).into_iter().map(|name| format!("{module}: {name}")));
            }
        }
    }
    assert!(found.is_empty(), "use the variant of `Reason`: {found:#?}");
    let sample = r#"fn f() { g("NO_CAPACITY", "NO_SUCH"); matches!(a, "NOT_RUNNING") }"#;
    assert_eq!(names_in(&syn::parse_str(sample).unwrap()), ["NOT_RUNNING", "NO_CAPACITY"].into());
}
