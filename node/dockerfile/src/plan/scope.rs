//! The variables and the configuration that an instruction sees.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use sandkeeper_proto::v1::BuildRecipe;

use crate::error::{Result, bail};
use crate::image::{Metadata, architecture};
use crate::syntax::{Budget, Expander, Statement, split_words};

/// The argument with the time of the image, in Unix seconds.
pub(super) const SOURCE_DATE: &str = "SOURCE_DATE_EPOCH";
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
    /// `head`: the instructions before the first `FROM`. `target`: the name of the stage to build.
    pub(super) fn new(
        recipe: &'a BuildRecipe,
        escape: char,
        head: &[Statement],
        target: &str,
    ) -> Result<Self> {
        let platform = format!("linux/{}", architecture());
        let mut scope = Scope::default();
        let parts = [
            ("PLATFORM", &*platform),
            ("OS", "linux"),
            ("OSVERSION", ""),
            ("ARCH", architecture()),
            ("VARIANT", ""),
        ];
        let platforms = parts
            .into_iter()
            .flat_map(|(part, value)| ["BUILD", "TARGET"].map(|side| (format!("{side}{part}"), value)));
        for (name, value) in platforms.chain([("TARGETSTAGE".to_owned(), target)]) {
            let value = recipe.args.get(&name).map_or(value, String::as_str);
            scope.args.insert(name, value.to_owned());
        }
        let globals = Self { recipe, args: BTreeMap::new(), budget: Budget::default(), escape };
        for statement in head {
            scope.declare(&statement.arguments, &globals).map_err(|error| error.at(statement.line))?;
        }
        Ok(Self { args: scope.args, ..globals })
    }

    pub(super) fn source_date(&self) -> Option<String> {
        let seconds: u32 = self.recipe.args.get(SOURCE_DATE).or(self.args.get(SOURCE_DATE))?.parse().ok()?;
        Some(humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.into())).to_string())
    }

    /// The proxy variables of every command. A build argument in either case sets both.
    pub(super) fn proxies(&self) -> Vec<String> {
        let given: BTreeMap<_, _> = self.recipe.args.iter().filter(|(name, _)| is_proxy(name)).collect();
        let values: BTreeMap<_, _> =
            given.into_iter().map(|(name, value)| (name.to_lowercase(), value)).collect();
        let set = values.into_iter().filter(|(_, value)| !value.is_empty());
        set.flat_map(|(name, value)| [name.to_uppercase(), name].map(|name| format!("{name}={value}")))
            .collect()
    }

    pub(super) fn expander<'b>(&'b self, lookup: &'b dyn Fn(&str) -> Option<String>) -> Expander<'b> {
        Expander { escape: self.escape, lookup, budget: &self.budget }
    }
}

/// The state of a stage between two instructions.
#[derive(Clone, Default)]
pub(super) struct Scope {
    pub(super) metadata: Metadata,
    /// The declared arguments that have a value, and that no later `ENV` has replaced.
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

    /// The scope of a stage that starts from no image.
    pub(super) fn empty() -> Self {
        let mut scope = Self::new(Metadata::default());
        scope.metadata.config.working_dir.push('/');
        scope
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
        self.args.get(name).cloned().or_else(|| self.metadata.config.variable(name).map(str::to_owned))
    }

    /// Applies one pair of an `ENV` instruction.
    pub(super) fn set_variable(&mut self, name: &str, value: &str) {
        self.args.remove(name);
        self.metadata.config.set_variable(name, value);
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

    /// The environment of a command.
    pub(super) fn environment(&self) -> Vec<String> {
        let is_replaced =
            |pair: &str| pair.split('=').next().is_some_and(|name| self.args.contains_key(name));
        let kept = self.metadata.config.env.iter().filter(|pair| !is_replaced(pair)).cloned();
        kept.chain(self.args.iter().map(|(name, value)| format!("{name}={value}"))).collect()
    }
}

/// Whether commands get this build argument without an `ARG`.
pub(super) fn is_proxy(name: &str) -> bool {
    ["http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy"].contains(&&*name.to_lowercase())
}
