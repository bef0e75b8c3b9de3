//! Evaluates the instructions that change files.

use super::action::{Action, CopyFiles, MountKind, Run, RunMount, Source};
use super::mounts::{self, SCRIPTS, Sources};
use super::scope::{Globals, Scope};
use super::{git, settings};
use crate::error::{Result, bail};
use crate::files::{Chmod, Filter};
use crate::image::clean_names;
use crate::syntax::{Expander, Statement, json_form};

const MAX_EXCLUDES: usize = 256;
const MAX_MOUNTS: usize = 64;

pub(super) fn evaluate(
    statement: &Statement,
    scope: &mut Scope,
    globals: &Globals<'_>,
    sources: Sources<'_>,
) -> Result<Action> {
    let lookup = |name: &str| scope.variable(name);
    let step = Evaluator { statement, scope, words: globals.expander(&lookup) };
    let action = match &*statement.keyword {
        "RUN" => Action::Run(step.run(globals, sources)?),
        "COPY" | "ADD" => Action::Copy(step.copy(sources)?),
        "WORKDIR" => {
            let written = step.words.word(&statement.arguments)?;
            let path = scope.metadata.config.absolute(&written);
            scope.metadata.config.working_dir = if written.starts_with('/') { written } else { path.clone() };
            Action::Workdir { path, user: scope.metadata.config.user.clone() }
        }
        _ => return settings::apply(statement, scope, globals).map(|()| Action::Configure),
    };
    globals.budget.spend(serde_json::to_vec(&action).map_or(0, |json| json.len()))?;
    Ok(action)
}

struct Evaluator<'a> {
    statement: &'a Statement,
    scope: &'a Scope,
    words: Expander<'a>,
}

impl Evaluator<'_> {
    /// The expanded value of a flag, unless it is empty.
    fn flag(&self, name: &str) -> Result<Option<String>> {
        let value = self.words.word(self.statement.flags.get(name).unwrap_or_default())?;
        Ok((!value.is_empty()).then_some(value))
    }

    fn run(&self, globals: &Globals<'_>, sources: Sources<'_>) -> Result<Run> {
        let config = &self.scope.metadata.config;
        let mut mounts = Vec::new();
        for text in self.statement.flags.all("mount") {
            if mounts.len() == MAX_MOUNTS {
                bail!("RUN has more than {MAX_MOUNTS} mounts");
            }
            let mount = mounts::parse(text, &self.words, config, sources);
            mounts.push(
                mount.map_err(|error| if error.line == 0 { error.context("RUN --mount") } else { error })?,
            );
        }
        let command = self.statement.arguments.as_str();
        let is_marker = |rest: &str| !rest.trim_start_matches(['-', ' ']).contains(char::is_whitespace);
        let args = match (json_form(command)?, &self.statement.heredocs[..]) {
            (Some(args), _) if args.is_empty() => bail!("RUN needs a command"),
            (Some(args), _) => args,
            (None, [script]) if command.strip_prefix("<<").is_some_and(is_marker) => {
                if script.body.starts_with("#!") {
                    let kind = MountKind::Script(script.body.clone());
                    let path = format!(
                        "{SCRIPTS}/{}",
                        script
                            .name
                            .replace(|c: char| !c.is_alphanumeric() && c != '.' && c != '-', "_")
                            .replace("..", "_")
                    );
                    mounts.push(RunMount { target: Some(path.clone()), read_only: true, kind });
                    config.in_shell(&path)
                } else {
                    config.in_shell(&script.body)
                }
            }
            (None, _) => config.in_shell(&self.statement.with_heredocs()),
        };
        let mut env = self.scope.environment();
        if self.scope.variable("SSH_AUTH_SOCK").is_none() {
            let socket = mounts.iter().find(|mount| matches!(mount.kind, MountKind::Ssh));
            env.extend(
                socket.and_then(|mount| mount.target.as_ref()).map(|path| format!("SSH_AUTH_SOCK={path}")),
            );
        }
        // Parents are mounted first.
        mounts.sort_by(|a, b| a.target.cmp(&b.target));
        let network = match self.flag("network")?.as_deref() {
            // The host of a step is the build's sandbox.
            None | Some("default" | "host") => true,
            Some("none") => false,
            Some(other) => bail!("RUN --network={other} is not supported; use default, host or none"),
        };
        if let Some(mode) = self.flag("security")?.filter(|mode| mode != "sandbox") {
            bail!("RUN --security={mode} is not supported, because every step runs in the build's sandbox");
        }
        let proxies = globals.proxies();
        globals.budget.spend(proxies.iter().map(String::len).sum())?;
        Ok(Run {
            args,
            env,
            proxies,
            user: config.user.clone(),
            working_dir: config.absolute("."),
            mounts,
            network,
        })
    }

    fn copy(&self, origins: Sources<'_>) -> Result<CopyFiles> {
        let Statement { keyword, flags, heredocs, .. } = self.statement;
        let is_heredoc = |word: &str| !heredocs.is_empty() && word.starts_with("<<");
        let mut paths = self.statement.list(self.words.escape)?;
        let Some(destination) = paths.pop().filter(|last| !paths.is_empty() && !is_heredoc(last)) else {
            bail!("{keyword} needs at least two arguments: a source and a destination");
        };
        let paths = paths.iter().filter(|word| !is_heredoc(word));
        let mut sources =
            paths.map(|path| self.source(self.words.word(path)?)).collect::<Result<Vec<_>>>()?;
        if self.flag("checksum")?.is_some() && !matches!(sources[..], [Source::Url { .. } | Source::Git(_)]) {
            bail!("ADD --checksum needs exactly one source, which must be a URL");
        }
        for heredoc in heredocs {
            let content =
                if heredoc.quoted { heredoc.body.clone() } else { self.words.heredoc(&heredoc.body)? };
            sources.push(Source::Heredoc { name: heredoc.name.clone(), content });
        }
        let exclude: Vec<String> = flags.all("exclude").into_iter().map(str::to_owned).collect();
        if exclude.len() > MAX_EXCLUDES {
            bail!("{keyword} has more than {MAX_EXCLUDES} --exclude flags; use wildcards or .dockerignore");
        }
        // This finds an invalid pattern before the first step runs.
        Filter::for_copy(None, &exclude)?;
        let destination = self.words.word(&destination)?;
        let chmod = self.flag("chmod")?.as_deref().map(Chmod::parse).transpose()?;
        Ok(CopyFiles {
            from: origins(&self.flag("from")?.unwrap_or_default())?,
            sources,
            into_directory: matches!(destination.rsplit('/').next(), Some("" | "." | "..")),
            destination: self.scope.metadata.config.absolute(&destination),
            chown: self.flag("chown")?,
            // BuildKit ignores `--link` together with `--chmod`.
            link: flags.switch("link")? == Some(true) && chmod.is_none(),
            chmod,
            exclude,
        })
    }

    fn source(&self, source: String) -> Result<Source> {
        let flags = &self.statement.flags;
        let is_add = self.statement.keyword == "ADD";
        let unpack = flags.switch("unpack")?;
        let is_repository = git::is_repository(&source);
        if !is_repository && !git::is_http(&source) {
            if flags.switch("parents")? != Some(true) {
                return Ok(Source::Files { path: source, include: None, unpack: unpack.unwrap_or(is_add) });
            }
            let (path, pattern) = source.split_once("/./").unwrap_or(("", &source));
            let include = Some(clean_names(pattern).join("/")).filter(|pattern| !pattern.is_empty());
            return Ok(Source::Files { path: path.to_owned(), include, unpack: false });
        }
        if !is_add {
            bail!("COPY cannot download a URL; use ADD");
        }
        let checksum = self.flag("checksum")?.map(|text| text.to_lowercase());
        if is_repository {
            return git::parse(&source, checksum, flags.switch("keep-git-dir")?).map(Source::Git);
        }
        let is_hash = |hex: &str| hex.len() == 64 && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
        if checksum.as_ref().is_some_and(|text| !text.strip_prefix("sha256:").is_some_and(is_hash)) {
            bail!("ADD --checksum must be sha256: and 64 hexadecimal digits");
        }
        Ok(Source::Url { url: source, checksum, unpack: unpack.unwrap_or(false) })
    }
}
