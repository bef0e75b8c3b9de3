//! Turns a recipe into the stages that its target needs. Planning runs nothing, so a mistake on the last line is reported
//! before the first step starts.

mod action;
mod git;
mod mounts;
mod scope;
mod settings;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_proto::image_name;
use sandkeeper_proto::v1::BuildRecipe;

pub use self::action::{
    Access, Action, CacheMount, CopyFiles, Git, MountKind, Origin, Run, RunMount, Sharing, Source,
};
pub use self::mounts::{REPLACEABLE, RESERVED, check_target};
use self::scope::{Globals, SOURCE_DATE, Scope, is_proxy};
use crate::error::{BuildError, Result, bail};
use crate::image::{Metadata, architecture};
use crate::syntax::{Dockerfile, Statement, split_words};

const MAX_STAGES: usize = 128;
/// The longest chain of stages that depend on each other. It bounds the recursion.
const MAX_DEPTH: usize = 64;

pub struct Plan {
    /// Each stage comes after those that it uses, so the target is the last.
    pub stages: Vec<Stage>,
    /// The target's configuration.
    pub metadata: Metadata,
    /// The build arguments that no `ARG` declares.
    pub unused_args: BTreeSet<String>,
    image_names: BTreeSet<String>,
}

pub struct Stage {
    pub name: String,
    pub base: Origin,
    /// The first is `FROM`.
    pub steps: Vec<Step>,
}

pub struct Step {
    pub line: u32,
    pub text: String,
    pub action: Action,
}

/// Returns the configuration of an image.
pub type Images<'a> = &'a dyn Fn(&str) -> Result<Metadata>;

/// Finds the mistakes in a recipe that do not depend on its files, its base images or the agent.
pub fn check(recipe: &BuildRecipe) -> Result<()> {
    plan(recipe, None).map(drop)
}

/// The images that a recipe's target uses in `FROM`, `COPY --from` and `RUN --mount`. It fails like [`check`].
pub fn base_images(recipe: &BuildRecipe) -> Result<Vec<String>> {
    Ok(plan(recipe, None)?.image_names.into_iter().collect())
}

/// Without `images`, the plan serves only to find mistakes and the names of images.
pub fn plan(recipe: &BuildRecipe, images: Option<Images<'_>>) -> Result<Plan> {
    let file = Dockerfile::parse(&recipe.dockerfile)?;
    let first = file.statements.iter().take_while(|statement| statement.keyword == "ARG").count();
    let (head, body) = file.statements.split_at(first);
    let definitions = define_stages(body)?;
    let last = definitions.last().and_then(|stage| stage.name.as_deref()).unwrap_or("default");
    let globals = Globals::new(
        recipe,
        file.escape,
        head,
        if recipe.target.is_empty() { last } else { &recipe.target },
    )?;
    let mut planner = Planner {
        globals: &globals,
        images,
        image_names: BTreeSet::new(),
        definitions,
        triggers: Vec::new(),
        entered: Vec::new(),
        positions: BTreeMap::new(),
        planned: Vec::new(),
    };
    let target = planner.stage(planner.target(&recipe.target)?)?;
    let mut metadata = std::mem::take(&mut planner.planned[target].scope.metadata);
    metadata.created = globals.source_date();
    // Proxy variables and a valid source date take effect without an `ARG`.
    let mut unused_args: BTreeSet<String> = recipe
        .args
        .keys()
        .filter(|name| !is_proxy(name) && (*name != SOURCE_DATE || metadata.created.is_none()))
        .cloned()
        .collect();
    for statement in
        file.statements.iter().chain(&planner.triggers).filter(|statement| statement.keyword == "ARG")
    {
        for word in split_words(&statement.arguments, file.escape) {
            unused_args.remove(word.split_once('=').map_or(word, |(name, _)| name));
        }
    }
    Ok(Plan {
        stages: planner.planned.into_iter().map(|planned| planned.stage).collect(),
        metadata,
        unused_args,
        image_names: planner.image_names,
    })
}

/// A stage as it is written.
#[derive(Clone)]
struct Definition<'a> {
    name: Option<String>,
    base: String,
    platform: String,
    statements: &'a [Statement],
}

fn define_stages(body: &[Statement]) -> Result<Vec<Definition<'_>>> {
    let mut stages: Vec<Definition<'_>> = Vec::new();
    for statements in body.chunk_by(|_, next| next.keyword != "FROM") {
        let fail = |message: String| Err(BuildError::new(message).at(statements[0].line));
        let from = &statements[0];
        let (base, name) = match from.arguments.split_whitespace().collect::<Vec<_>>()[..] {
            _ if from.keyword != "FROM" => return fail(format!("expected FROM before {}", from.keyword)),
            [base] => (base, None),
            [base, word, name] if word.eq_ignore_ascii_case("as") => (base, Some(name.to_lowercase())),
            _ => return fail("expected FROM IMAGE or FROM IMAGE AS NAME".to_owned()),
        };
        if stages.len() == MAX_STAGES {
            return fail(format!("the Dockerfile has more than {MAX_STAGES} stages"));
        }
        let platform = from.flags.get("platform").unwrap_or_default().to_owned();
        stages.push(Definition { name, base: base.to_owned(), platform, statements });
    }
    if stages.is_empty() {
        bail!("the Dockerfile has no FROM instruction");
    }
    Ok(stages)
}

struct Planner<'a> {
    globals: &'a Globals<'a>,
    images: Option<Images<'a>>,
    image_names: BTreeSet<String>,
    definitions: Vec<Definition<'a>>,
    /// The `ARG` instructions among the `ONBUILD` triggers that have been planned.
    triggers: Vec<Statement>,
    /// The definitions that are being planned.
    entered: Vec<usize>,
    /// The position in `planned` of each definition.
    positions: BTreeMap<usize, usize>,
    planned: Vec<PlannedStage>,
}

struct PlannedStage {
    stage: Stage,
    /// The state after its last instruction.
    scope: Scope,
}

impl Planner<'_> {
    /// The last stage with this name among the first `count`.
    fn find_stage_within(&self, name: &str, count: usize) -> Option<usize> {
        let name = Some(name.to_lowercase());
        self.definitions[..count].iter().rposition(|stage| stage.name == name)
    }

    fn find_stage(&self, name: &str) -> Option<usize> {
        self.find_stage_within(name, self.definitions.len())
    }

    /// The directory or image that the caller has put in place of a name.
    fn named_context(&mut self, name: &str) -> Result<Option<(Origin, Scope)>> {
        let full = |name: &str| {
            let parts = image_name::split(name);
            let tag = parts.tag.unwrap_or(image_name::DEFAULT_TAG);
            format!("{}/{}:{tag}@{}", parts.registry, parts.repository, parts.digest.unwrap_or_default())
        };
        let recipe = self.globals.recipe;
        let wanted = full(name);
        let find = |all: &BTreeMap<String, String>| {
            all.get(name).or_else(|| Some(all.iter().find(|(key, _)| full(key) == wanted)?.1)).cloned()
        };
        Ok(match recipe.options.as_ref().and_then(|options| find(&options.named_images)) {
            Some(image) if image == "scratch" => Some((Origin::Scratch, Scope::empty())),
            Some(image) => Some((Origin::Image(image.clone()), Scope::new(self.image(&image)?))),
            None => find(&recipe.named_contexts).map(|digest| (Origin::Context(digest), Scope::empty())),
        })
    }

    fn target(&self, name: &str) -> Result<usize> {
        let names: Vec<&str> = self.definitions.iter().filter_map(|stage| stage.name.as_deref()).collect();
        match self.find_stage(name) {
            Some(index) => Ok(index),
            None if name.is_empty() => Ok(self.definitions.len() - 1),
            None => bail!("the target stage {name:?} does not exist; the named stages are {names:?}"),
        }
    }

    /// Plans a stage after those that it uses, and returns its position.
    fn stage(&mut self, index: usize) -> Result<usize> {
        if let Some(position) = self.positions.get(&index) {
            return Ok(*position);
        }
        let Definition { name, statements, .. } = self.definitions[index].clone();
        let name = name.unwrap_or_else(|| format!("stage-{index}"));
        if self.entered.contains(&index) {
            bail!("the stage {name:?} depends on itself");
        }
        if self.entered.len() == MAX_DEPTH {
            bail!("more than {MAX_DEPTH} stages depend on each other in a chain");
        }
        self.entered.push(index);
        let from = &statements[0];
        let line = statements[0].line;
        // A context with the stage's name replaces the whole stage.
        let ((base, mut scope), own) = match self.named_context(&name).map_err(|error| error.at(line))? {
            Some(context) => (context, &statements[..0]),
            None => (self.base(index).map_err(|error| error.at(line))?, &statements[1..]),
        };
        let triggers = Statement::parse_triggers(&std::mem::take(&mut scope.metadata.config.on_build), line)?;
        let globals = self.globals;
        let mut steps = vec![Step { line, text: from.text.clone(), action: Action::Configure }];
        if let Origin::Context(_) = base {
            let sources = vec![Source::Files { path: "/".to_owned(), include: None, unpack: false }];
            let copy = CopyFiles {
                from: base.clone(),
                sources,
                destination: "/".to_owned(),
                ..CopyFiles::default()
            };
            steps.push(Step { line, text: "COPY / /".to_owned(), action: Action::Copy(copy) });
        }
        for statement in triggers.iter().chain(own) {
            let has_variables = statement.text.contains('$') || !statement.heredocs.is_empty();
            match steps::evaluate(statement, &mut scope, globals, &mut |name| self.source(name)) {
                Ok(action) => steps.push(Step { line: statement.line, text: statement.text.clone(), action }),
                // The base image may define the variables.
                Err(error) if self.images.is_none() && has_variables && error.line == 0 => {}
                Err(error) => return Err(error.at(statement.line)),
            }
        }
        self.entered.pop();
        self.triggers.extend(triggers.into_iter().filter(|trigger| trigger.keyword == "ARG"));
        self.positions.insert(index, self.planned.len());
        self.planned.push(PlannedStage { stage: Stage { name, base, steps }, scope });
        Ok(self.planned.len() - 1)
    }

    /// Evaluates a stage's `FROM`.
    fn base(&mut self, index: usize) -> Result<(Origin, Scope)> {
        let globals = self.globals;
        let definition = &self.definitions[index];
        let lookup = |name: &str| globals.args.get(name).cloned();
        let words = globals.expander(&lookup);
        let name = words.word(&definition.base)?;
        let platform = words.word(&definition.platform)?;
        if self.images.is_some() && !is_native(&platform) {
            bail!(
                "FROM --platform={platform} is not supported on this agent, which builds for linux/{}",
                architecture()
            );
        }
        if name.is_empty() {
            bail!(
                "FROM {} names no image; declare its ARG before the first FROM, and give it a value",
                definition.base
            );
        }
        // Unlike `--from`, `FROM` can name only an earlier stage.
        let (origin, scope) = if let Some(earlier) = self.find_stage_within(&name, index) {
            let position = self.stage(earlier)?;
            (Origin::Stage(position), self.planned[position].scope.inherit())
        } else if name == "scratch" {
            (Origin::Scratch, Scope::empty())
        } else if let Some(context) = self.named_context(&name)? {
            context
        } else {
            let metadata = self.image(&name)?;
            (Origin::Image(name), Scope::new(metadata))
        };
        globals.budget.spend(scope.size())?;
        Ok((origin, scope))
    }

    /// Resolves the value of `--from`. An empty one means the build context.
    fn source(&mut self, name: &str) -> Result<Origin> {
        if name.is_empty() {
            return Ok(Origin::Context(self.globals.recipe.context.clone()));
        }
        if let Some((context, _)) = self.named_context(name)? {
            return Ok(context);
        }
        match self.find_stage(name).or_else(|| name.parse().ok()) {
            Some(index) if index < self.definitions.len() => self.stage(index).map(Origin::Stage),
            Some(index) => bail!("stage {index} does not exist; stages are numbered from 0"),
            None if name == "scratch" => Ok(Origin::Scratch),
            None => match self.image(name) {
                Ok(_) => Ok(Origin::Image(name.to_owned())),
                Err(error) if name.contains(['/', ':']) => Err(error),
                Err(error) => Err(error.context(format_args!("no stage is named {name:?}"))),
            },
        }
    }

    fn image(&mut self, name: &str) -> Result<Metadata> {
        self.image_names.insert(name.to_owned());
        if let Some(images) = self.images {
            return images(name);
        }
        // The image may have a working directory, which makes `.` a valid target of a mount.
        let mut unknown = Metadata::default();
        unknown.config.working_dir.push_str("/working/directory");
        Ok(unknown)
    }
}

fn is_native(platform: &str) -> bool {
    let named = platform.strip_prefix("linux/").unwrap_or(platform).split('/').next().unwrap_or_default();
    ["", "linux", architecture(), std::env::consts::ARCH].contains(&named)
}

#[cfg(test)]
mod tests;
