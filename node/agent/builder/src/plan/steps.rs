//! Evaluates the instructions that change files.

use parse_dockerfile::{Flag, Instruction, RunInstruction};

use super::action::{Action, CopyFiles, MountKind, Run, RunMount, Source};
use super::mounts::{self, Sources};
use super::scope::{Globals, Scope, flag, flags, is_proxy};
use super::settings::{self, exec_form};
use crate::dockerfile::{Expander, Statement};
use crate::error::{Result, bail};
use crate::files::Chmod;

/// Where a heredoc that starts with `#!` is mounted.
const SCRIPT: &str = "/.heredoc";
const MAX_MOUNTS: usize = 64;

pub(super) fn evaluate(
    statement: &Statement,
    scope: &mut Scope,
    globals: &Globals<'_>,
    sources: Sources<'_>,
) -> Result<Action> {
    let lookup = |name: &str| scope.variable(name);
    let step = Evaluator { statement, scope, words: globals.expander(&lookup) };
    let action = match statement.instruction()? {
        Instruction::Run(run) => Action::Run(step.run(&run, globals, sources)?),
        Instruction::Copy(copy) => {
            Action::Copy(step.copy(&copy.options, &copy.src, &copy.dest.value, sources)?)
        }
        Instruction::Add(add) => Action::Copy(step.copy(&add.options, &add.src, &add.dest.value, sources)?),
        Instruction::Workdir(workdir) => {
            let path = scope.metadata.config.absolute(&step.words.word(&workdir.arguments.value)?);
            scope.metadata.config.working_dir.clone_from(&path);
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
    fn flag(&self, options: &[Flag<'_>], name: &str) -> Result<Option<String>> {
        let value = self.words.word(flag(options, name).unwrap_or_default())?;
        Ok((!value.is_empty()).then_some(value))
    }

    fn run(&self, run: &RunInstruction<'_>, globals: &Globals<'_>, sources: Sources<'_>) -> Result<Run> {
        let (config, mut mounts) = (&self.scope.metadata.config, Vec::new());
        for text in flags(&run.options, "mount") {
            if mounts.len() == MAX_MOUNTS {
                bail!("RUN has more than {MAX_MOUNTS} mounts");
            }
            let mount = mounts::parse(&self.words.word(text)?, config, sources);
            mounts.push(
                mount.map_err(|error| if error.line == 0 { error.context("RUN --mount") } else { error })?,
            );
        }
        let command = self.statement.arguments(run.options.len());
        let is_marker = |rest: &str| !rest.trim_start_matches(['-', ' ']).contains(char::is_whitespace);
        let args = match (exec_form(&run.arguments), &self.statement.heredocs[..]) {
            (Some(args), _) => args,
            _ if command.is_empty() => bail!("RUN needs a command"),
            (None, [script]) if command.strip_prefix("<<").is_some_and(is_marker) => {
                if script.body.starts_with("#!") {
                    let kind = MountKind::Script(script.body.clone());
                    mounts.push(RunMount { target: Some(SCRIPT.to_owned()), read_only: true, kind });
                    config.in_shell(SCRIPT)
                } else {
                    config.in_shell(&script.body)
                }
            }
            (None, heredocs) => {
                let bodies = heredocs.iter().flat_map(|heredoc| ["\n", &heredoc.body, &heredoc.name]);
                config.in_shell(&std::iter::once(command).chain(bodies).collect::<String>())
            }
        };
        // Parents are mounted first.
        mounts.sort_by(|a, b| a.target.cmp(&b.target));
        let network = match self.flag(&run.options, "network")?.as_deref() {
            None | Some("default") => true,
            Some("none") => false,
            Some(other) => bail!("RUN --network={other} is not supported; use default or none"),
        };
        let proxies = globals
            .recipe
            .args
            .iter()
            .filter(|(name, _)| is_proxy(name) && self.scope.variable(name).is_none());
        let proxies: Vec<String> = proxies.map(|(name, value)| format!("{name}={value}")).collect();
        globals.budget.spend(proxies.iter().map(String::len).sum())?;
        let (env, user, working_dir) = (self.scope.environment(), config.user.clone(), config.absolute("."));
        Ok(Run { args, env, proxies, user, working_dir, mounts, network })
    }

    fn copy(
        &self,
        options: &[Flag<'_>],
        written: &[parse_dockerfile::Source<'_>],
        destination: &str,
        origins: Sources<'_>,
    ) -> Result<CopyFiles> {
        let (is_add, checksum) = (self.statement.keyword() == "ADD", self.flag(options, "checksum")?);
        let (mut heredocs, mut sources) = (self.statement.heredocs.iter(), Vec::new());
        for source in written {
            sources.push(if let parse_dockerfile::Source::Path(path) = source {
                classify(self.words.word(&path.value)?, is_add, checksum.as_deref())?
            } else {
                let Some(heredoc) = heredocs.next() else { bail!("invalid heredoc; write it like <<EOF") };
                let content =
                    if heredoc.quoted { heredoc.body.clone() } else { self.words.heredoc(&heredoc.body)? };
                Source::Heredoc { name: heredoc.name.clone(), content }
            });
        }
        if let Some(checksum) = checksum {
            let is_hash = |hex: &str| hex.len() == 64 && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
            if !checksum.strip_prefix("sha256:").is_some_and(is_hash) {
                bail!("ADD --checksum must be sha256: and 64 hexadecimal digits");
            }
            if !matches!(sources[..], [Source::Url { .. }]) {
                bail!("ADD --checksum needs exactly one source, which must be a URL");
            }
        }
        let destination = self.words.word(destination)?;
        Ok(CopyFiles {
            from: origins(&self.flag(options, "from")?.unwrap_or_default())?,
            sources,
            into_directory: matches!(destination.rsplit('/').next(), Some("" | "." | "..")),
            destination: self.scope.metadata.config.absolute(&destination),
            chown: self.flag(options, "chown")?,
            chmod: self.flag(options, "chmod")?.as_deref().map(Chmod::parse).transpose()?,
            extract: is_add,
        })
    }
}

fn classify(source: String, is_add: bool, checksum: Option<&str>) -> Result<Source> {
    let is_url = source.starts_with("http://") || source.starts_with("https://");
    let extension = source.split('#').next().and_then(|url| url.rsplit('.').next());
    let is_git = ["git@", "git://", "ssh://"].iter().any(|start| source.starts_with(start));
    if is_add && (is_git || (is_url && extension == Some("git"))) {
        bail!("ADD of a Git repository is not supported; use RUN git clone");
    }
    match (is_url, is_add) {
        (true, true) => Ok(Source::Url { url: source, checksum: checksum.map(str::to_lowercase) }),
        (true, false) => bail!("COPY cannot download a URL; use ADD"),
        (false, _) => Ok(Source::Files(source)),
    }
}
