//! The dependencies between the modules of one crate, read from its source.
//!
//! A module depends on the module that defines an item it names; re-exports are followed. Test code is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree};

/// A path as its segments. A module's path starts below the crate root.
type Segments = Vec<String>;

#[derive(Default)]
struct Module {
    /// What each name that a `use` brings into scope stands for.
    imports: BTreeMap<String, Segments>,
    /// Every path in the module, as written.
    paths: BTreeSet<Segments>,
    /// Its items, without its modules.
    items: Vec<Item>,
}

/// All modules of a crate.
pub struct ModuleGraph(BTreeMap<Segments, Module>);

impl ModuleGraph {
    /// Reads the crate whose root file is `root`.
    pub fn read(root: &Path) -> Self {
        let mut graph = Self(BTreeMap::new());
        graph.add(&[], &parse(root), root.parent().expect("a file is in a directory"));
        graph
    }

    fn add(&mut self, path: &[String], items: &[Item], directory: &Path) {
        let mut module = Module::default();
        for item in items {
            match item {
                Item::Mod(child) if is_test(&child.attrs) => {}
                Item::Mod(child) => {
                    let name = child.ident.to_string();
                    let below = directory.join(&name);
                    let file = [below.with_extension("rs"), below.join("mod.rs")]
                        .into_iter()
                        .find(|file| file.exists());
                    let items = match &child.content {
                        Some((_, items)) => items.clone(),
                        None => parse(&file.expect("a declared module has a file")),
                    };
                    self.add(&[path, &[name]].concat(), &items, &below);
                }
                other => {
                    module.visit_item(other);
                    module.items.push(other.clone());
                }
            }
        }
        self.0.insert(path.to_vec(), module);
    }

    /// The module that defines what `path` names in the module `from`. For an item of another crate, the last module of
    /// this crate on the way there.
    fn resolve(&self, from: &[String], path: &[String]) -> Segments {
        let Some((first, rest)) = path.split_first() else { return from.to_vec() };
        let child = [from, std::slice::from_ref(first)].concat();
        match (first.as_str(), self.0[from].imports.get(first)) {
            ("crate", _) => self.resolve(&[], rest),
            ("self", _) => self.resolve(from, rest),
            ("super", _) => self.resolve(&from[..from.len() - 1], rest),
            _ if self.0.contains_key(&child) => self.resolve(&child, rest),
            (_, Some(import)) if import[0] != *first => self.resolve(from, &[import, rest].concat()),
            _ => from.to_vec(),
        }
    }

    /// Every item outside test modules, with its module.
    pub fn items(&self) -> impl Iterator<Item = (&Segments, &Item)> {
        self.0.iter().flat_map(|(name, module)| module.items.iter().map(move |item| (name, item)))
    }

    /// Every path in `module` and below it, with the module that contains it. Imported names are expanded.
    pub fn paths_below(&self, module: &[&str]) -> impl Iterator<Item = (&Segments, Segments)> {
        let below = self.0.iter().filter(move |(name, _)| name.iter().take(module.len()).eq(module));
        below.flat_map(|(name, found)| {
            found.paths.iter().map(move |path| {
                let import = found.imports.get(&path[0]).map_or(&path[..1], Vec::as_slice);
                (name, [import, &path[1..]].concat())
            })
        })
    }

    /// The dependencies between sibling modules that lie on a cycle, each with the paths that cause it. What a module
    /// contains counts as that module; a parent and its child may name each other.
    pub fn cycles(&self) -> Vec<String> {
        let mut edges: BTreeMap<(Segments, Segments), Vec<String>> = BTreeMap::new();
        for (from, module) in &self.0 {
            for path in &module.paths {
                let to = self.resolve(from, path);
                if let Some(fork) = from.iter().zip(&to).position(|(a, b)| a != b) {
                    let causes = edges.entry((from[..=fork].to_vec(), to[..=fork].to_vec())).or_default();
                    if module.imports.get(&path[0]).is_none_or(|import| self.resolve(from, import) != to) {
                        causes.push(format!("{} uses {}", from.join("::"), path.join("::")));
                    }
                }
            }
        }
        let reaches = |start: &Segments, goal: &Segments| {
            let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
            while let Some(at) = pending.pop() {
                pending.extend(
                    edges.keys().filter(|(from, to)| from == at && seen.insert(to)).map(|(_, to)| to),
                );
            }
            seen.contains(goal)
        };
        let on_a_cycle = edges.iter().filter(|((from, to), _)| reaches(to, from));
        on_a_cycle
            .map(|((from, to), causes)| {
                format!("{} -> {}: {}", from.join("::"), to.join("::"), causes.join("; "))
            })
            .collect()
    }
}

fn parse(file: &Path) -> Vec<Item> {
    let source = fs::read_to_string(file).expect("sources are text");
    syn::parse_file(&source).unwrap_or_else(|error| panic!("{}: {error}", file.display())).items
}

fn is_test(attributes: &[Attribute]) -> bool {
    let mut lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}

impl Module {
    fn import(&mut self, prefix: &[String], tree: &UseTree) {
        let extended = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        let (name, path) = match tree {
            UseTree::Path(path) => return self.import(&extended(&path.ident), &path.tree),
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.import(prefix, tree)),
            UseTree::Glob(_) => (None, prefix.to_vec()),
            UseTree::Name(name) if name.ident == "self" => (prefix.last().cloned(), prefix.to_vec()),
            UseTree::Name(name) => (Some(name.ident.to_string()), extended(&name.ident)),
            UseTree::Rename(rename) => (Some(rename.rename.to_string()), extended(&rename.ident)),
        };
        self.imports.extend(name.map(|name| (name, path.clone())));
        self.paths.insert(path);
    }

    /// Notes the paths in the arguments of a macro, which are not parsed.
    fn scan(&mut self, tokens: TokenStream) {
        let (mut path, mut colons) = (Segments::new(), 0);
        for token in tokens {
            match token {
                TokenTree::Punct(punct) if punct.as_char() == ':' => {
                    colons += 1;
                    continue;
                }
                TokenTree::Ident(name) if colons == 2 && !path.is_empty() => {
                    path.push(name.to_string());
                    self.paths.insert(path.clone());
                }
                TokenTree::Ident(name) => path = vec![name.to_string()],
                TokenTree::Group(group) => self.scan(group.stream()),
                TokenTree::Punct(_) | TokenTree::Literal(_) => path.clear(),
            }
            colons = 0;
        }
    }
}

impl Visit<'_> for Module {
    fn visit_item(&mut self, item: &Item) {
        let attributes = match item {
            Item::Const(item) => &item.attrs[..],
            Item::Fn(item) => &item.attrs,
            Item::Impl(item) => &item.attrs,
            Item::Use(item) => &item.attrs,
            _ => &[],
        };
        match item {
            _ if is_test(attributes) => {}
            Item::Use(item) => self.import(&[], &item.tree),
            _ => visit::visit_item(self, item),
        }
    }

    fn visit_impl_item_fn(&mut self, function: &syn::ImplItemFn) {
        if !is_test(&function.attrs) {
            visit::visit_impl_item_fn(self, function);
        }
    }

    fn visit_visibility(&mut self, _: &syn::Visibility) {}

    fn visit_path(&mut self, path: &syn::Path) {
        if path.segments.len() > 1 {
            self.paths.insert(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        }
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.scan(call.tokens.clone());
    }
}
