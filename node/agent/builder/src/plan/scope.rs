//! The variables and the configuration that an instruction sees.

use std::collections::{BTreeMap, BTreeSet};

use parse_dockerfile::Flag;
use sandkeeper_proto::v1::BuildRecipe;

use crate::dockerfile::{Budget, Expander, Statement, split_words};
use crate::error::{Result, bail};
use crate::image::{Metadata, architecture};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What all stages share.
pub(super) struct Globals<'a> {
    pub(super) recipe: &'a BuildRecipe,
    /// The predefined arguments, and those declared before the first `FROM`.
    pub(super) args: BTreeMap<String, String>,
    pub(super) budget: Budget,
    escape: char,
}

impl<'a> Globals<'a> {
    pub(super) fn new(recipe: &'a BuildRecipe, escape: char, head: &[Statement]) -> Result<Self> {
        let (platform, mut scope) = (format!("linux/{}", architecture()), Scope::default());
        for (part, value) in
            [("PLATFORM", &*platform), ("OS", "linux"), ("ARCH", architecture()), ("VARIANT", "")]
        {
            for name in [format!("BUILD{part}"), format!("TARGET{part}")] {
                let value = recipe.args.get(&name).map_or(value, String::as_str);
                scope.args.insert(name, value.to_owned());
            }
        }
        let globals = Self { recipe, args: BTreeMap::new(), budget: Budget::default(), escape };
        for statement in head {
            scope.declare(statement.arguments(0), &globals).map_err(|error| error.at(statement.line))?;
        }
        Ok(Self { args: scope.args, ..globals })
    }

    pub(super) fn expander<'b>(&'b self, lookup: &'b dyn Fn(&str) -> Option<String>) -> Expander<'b> {
        Expander { escape: self.escape, lookup, budget: &self.budget }
    }
}

/// The state of a stage between two instructions.
#[derive(Clone, Default)]
pub(super) struct Scope {
    pub(super) metadata: Metadata,
    /// The declared arguments that have a value.
    args: BTreeMap<String, String>,
    /// `CMD` was set in this stage, so `ENTRYPOINT` keeps it.
    pub(super) has_own_cmd: bool,
}

impl Scope {
    pub(super) fn new(mut metadata: Metadata) -> Self {
        if metadata.config.variable("PATH").is_none() {
            metadata.config.set_variable("PATH", DEFAULT_PATH);
        }
        Self { metadata, ..Self::default() }
    }

    /// The scope of a stage that starts from this one.
    pub(super) fn inherit(&self) -> Self {
        Self { has_own_cmd: false, ..self.clone() }
    }

    /// Its approximate size in bytes.
    pub(super) fn size(&self) -> usize {
        serde_json::to_vec(&(&self.metadata, &self.args)).map_or(0, |json| json.len())
    }

    pub(super) fn variable(&self, name: &str) -> Option<String> {
        self.metadata.config.variable(name).map(str::to_owned).or_else(|| self.args.get(name).cloned())
    }

    /// Applies an `ARG` instruction.
    pub(super) fn declare(&mut self, text: &str, globals: &Globals<'_>) -> Result<()> {
        for word in split_words(text, globals.escape) {
            let (name, default) =
                word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
            let value = match (globals.recipe.args.get(name), default) {
                _ if name.is_empty() => bail!("expected ARG NAME or ARG NAME=VALUE, without spaces around ="),
                (Some(given), _) => Some(given.clone()),
                (None, Some(default)) => Some(globals.expander(&|name| self.variable(name)).word(default)?),
                (None, None) => globals.args.get(name).cloned(),
            };
            globals.budget.spend(value.as_ref().map_or(0, String::len))?;
            self.args.extend(value.map(|value| (name.to_owned(), value)));
        }
        Ok(())
    }

    /// The environment of a command. `ENV` takes precedence over `ARG`.
    pub(super) fn environment(&self) -> Vec<String> {
        let config = &self.metadata.config;
        let names: BTreeSet<_> = config.env.iter().filter_map(|pair| Some(pair.split_once('=')?.0)).collect();
        let args = self.args.iter().filter(|(name, _)| !names.contains(name.as_str()));
        config.env.iter().cloned().chain(args.map(|(name, value)| format!("{name}={value}"))).collect()
    }
}

/// Whether commands get this build argument without an `ARG`.
pub(super) fn is_proxy(name: &str) -> bool {
    ["http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy"].contains(&&*name.to_lowercase())
}

/// The values of all flags with this name.
pub(super) fn flags<'a>(all: &'a [Flag<'_>], name: &str) -> Vec<&'a str> {
    all.iter()
        .filter(|flag| flag.name.value == name)
        .filter_map(|flag| Some(&*flag.value.as_ref()?.value))
        .collect()
}

/// The last value of a flag.
pub(super) fn flag<'a>(all: &'a [Flag<'_>], name: &str) -> Option<&'a str> {
    flags(all, name).pop()
}
