//! Translates E2B's steps into a Dockerfile.

use std::collections::BTreeMap;
use std::path::Path;

use sandkeeper_client::v1;
use sandkeeper_templates::builtin::provision::{self, HELPER, VERIFIED};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::words::{self, LINE_BREAKS};
use crate::e2b::api::template_name::is_word;
use crate::error::ApiError;

/// Every step is padded to this many lines, so that a line number identifies its step.
const STEP_LINES: usize = 4;
const STAGE: &str = "sandkeeper-template";
const ROOT: &str = "0:0";
const MAX_USER_BYTES: usize = 65;
const MAX_PATH_BYTES: usize = 4096;
/// Paths can refer to this many variables.
const MAX_VARIABLES: usize = 1024;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Step {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    args: Vec<String>,
    force: Option<bool>,
    pub files_hash: Option<String>,
}

/// The first line of each step, as a start, a distance and a count. It is stored with the build.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Layout {
    first_line: usize,
    step_lines: usize,
    steps: usize,
}

impl Layout {
    /// E2B's name for the step that has this line.
    pub(super) fn step(&self, line: u32) -> Option<String> {
        let index =
            (line as usize).checked_sub(self.first_line).and_then(|lines| lines.checked_div(self.step_lines));
        (line > 0).then(|| match index {
            None => "base".to_owned(),
            Some(index) if index < self.steps => (index + 1).to_string(),
            Some(_) => "finalize".to_owned(),
        })
    }
}

/// Who runs the next step, and where. It is stored with the template, for the builds that start from it.
#[derive(Deserialize, Serialize)]
pub(super) struct Defaults {
    user: String,
    /// Until a WORKDIR step, each user starts at home.
    has_workdir: bool,
}

impl Default for Defaults {
    fn default() -> Self {
        Self { user: provision::USER.to_owned(), has_workdir: false }
    }
}

impl Defaults {
    /// The helper's argument DIR.
    pub(super) fn directory(&self) -> &'static str {
        if self.has_workdir { "." } else { "~" }
    }

    fn user_name(&self) -> &str {
        self.user.split(':').next().unwrap_or_default()
    }

    fn home(&self) -> String {
        match self.user_name() {
            "root" | "0" => "/root".to_owned(),
            name => format!("/home/{name}"),
        }
    }
}

/// A Dockerfile in progress. The errors of its private methods continue the name of a field.
pub(super) struct Dockerfile {
    pub recipe: v1::BuildRecipe,
    pub layout: Layout,
    pub defaults: Defaults,
    /// The values of ENV steps, for paths.
    variables: BTreeMap<String, String>,
}

impl Dockerfile {
    pub(super) fn new(image: &str, defaults: Defaults, force: bool) -> Result<Self, ApiError> {
        if !is_word(image, "._-/:@[]") || image.starts_with('-') {
            return Err(ApiError::invalid("fromImage", "is not a valid name of an image"));
        }
        let workdir = if defaults.has_workdir { "" } else { "WORKDIR /\n" };
        let user = checked_user(&defaults.user).map_err(|problem| ApiError::invalid("fromImage", problem))?;
        let prepare = provision::instructions(user);
        let dockerfile = format!("FROM {image} AS {STAGE}\n{workdir}{prepare}");
        Ok(Self {
            layout: Layout { first_line: dockerfile.lines().count() + 1, step_lines: STEP_LINES, steps: 0 },
            recipe: v1::BuildRecipe { dockerfile, no_cache_from_line: force.into(), ..Default::default() },
            defaults,
            variables: BTreeMap::new(),
        })
    }

    /// Adds a step. `files` is the digest of its archive.
    pub(super) fn add(&mut self, step: &Step, files: Option<&str>) -> Result<(), ApiError> {
        let field = format!("steps[{}]", self.layout.steps);
        let mut lines = self.translate(step, files).map_err(|problem| ApiError::invalid(&field, problem))?;
        // The first forced step also rebuilds all later ones.
        if step.force == Some(true) && self.recipe.no_cache_from_line == 0 {
            self.recipe.no_cache_from_line = (self.layout.first_line + self.layout.steps * STEP_LINES) as u32;
        }
        debug_assert!(lines.len() <= STEP_LINES);
        lines.resize(STEP_LINES, String::new());
        self.append(&lines);
        self.layout.steps += 1;
        Ok(())
    }

    /// The lines of a step. It also records what the step changes for later ones.
    fn translate(&mut self, step: &Step, files: Option<&str>) -> Result<Vec<String>, String> {
        if step.args.iter().any(|argument| argument.contains('\0')) {
            return Err("must not contain a NUL character".to_owned());
        }
        let optional =
            |index: usize| step.args.get(index).map(String::as_str).filter(|text| !text.is_empty());
        Ok(match (step.kind.to_ascii_uppercase().as_str(), step.args.as_slice()) {
            ("RUN", [command, ..]) => self.run_as(
                optional(1).map(checked_user).transpose()?,
                &["run", self.defaults.directory(), command],
            ),
            ("COPY", [source, target, ..]) => {
                vec![self.copy(files, source, target, optional(2), optional(3))?]
            }
            ("ENV", pairs @ [_, ..]) if pairs.len().is_multiple_of(2) => self.env(pairs)?,
            ("WORKDIR", [path]) => self.workdir(path)?,
            ("USER", [user, ..]) => self.user(user)?,
            ("RUN" | "COPY" | "ENV" | "WORKDIR" | "USER", _) => {
                return Err("has the wrong number of arguments".to_owned());
            }
            _ => return Err("must have the type RUN, COPY, ENV, WORKDIR or USER".to_owned()),
        })
    }

    /// Tries the start and ready commands in a stage of their own, so that no stale lock or marker gets into the image.
    pub(super) fn verify(&mut self, start: &str, ready: &str) {
        self.append(&[
            format!("FROM {STAGE} AS verify"),
            helper(&["verify", self.defaults.directory(), start, ready]),
            format!("FROM {STAGE}"),
            format!("COPY --from=verify {}", VERIFIED.join(" ")),
        ]);
    }

    fn append(&mut self, lines: &[String]) {
        self.recipe.dockerfile.extend(lines.iter().flat_map(|line| [line.as_str(), "\n"]));
    }

    fn run_as(&self, user: Option<&str>, arguments: &[&str]) -> Vec<String> {
        match user {
            Some(user) => {
                vec![format!("USER {user}"), helper(arguments), format!("USER {}", self.defaults.user)]
            }
            None => vec![helper(arguments)],
        }
    }

    fn user(&mut self, user: &str) -> Result<Vec<String>, String> {
        checked_user(user)?.clone_into(&mut self.defaults.user);
        let name = self.defaults.user_name();
        if ["root", provision::USER].contains(&name) || name.parse::<u32>().is_ok() {
            return Ok(vec![format!("USER {user}")]);
        }
        Ok(self.run_as(Some(ROOT), &["add-user", name]))
    }

    fn workdir(&mut self, path: &str) -> Result<Vec<String>, String> {
        let path = self.path(path)?;
        let mut lines = match path.as_str() {
            "/" => Vec::new(),
            path => self.run_as(Some(ROOT), &["make-dir", &self.defaults.user, path]),
        };
        lines.push(format!("WORKDIR {}", words::literal(&path)));
        self.defaults.has_workdir = true;
        Ok(lines)
    }

    fn env(&mut self, pairs: &[String]) -> Result<Vec<String>, String> {
        let mut lines = Vec::new();
        let mut assignments = Vec::new();
        for (name, character) in LINE_BREAKS {
            if pairs.iter().any(|text| text.contains(character)) {
                self.recipe.args.insert(name.to_owned(), character.to_string());
                lines.push(format!("ARG {name}"));
            }
        }
        for [key, value] in pairs.as_chunks::<2>().0 {
            if !is_word(key, "_.-") {
                return Err(format!("{key:?} is not a valid name of a variable"));
            }
            assignments.push(format!("{key}={}", words::value(value, &self.defaults.home())));
            match words::substitute(value, &self.variables, MAX_PATH_BYTES) {
                Some(value) if self.variables.len() < MAX_VARIABLES => {
                    self.variables.insert(key.clone(), value)
                }
                _ => self.variables.remove(key),
            };
        }
        lines.push(format!("ENV {}", assignments.join(" ")));
        Ok(lines)
    }

    fn copy(
        &mut self,
        files: Option<&str>,
        source: &str,
        target: &str,
        owner: Option<&str>,
        mode: Option<&str>,
    ) -> Result<String, String> {
        let files = files.ok_or("its files were not uploaded, or have expired; build the template again")?;
        let context = format!("files-{}", self.layout.steps + 1);
        self.recipe.named_contexts.insert(context.clone(), files.to_owned());
        let owner = checked_user(owner.unwrap_or(&self.defaults.user))?;
        let mode = match mode {
            Some(mode) if is_word(mode, "+-=,") => format!(" --chmod={}", symbolic(mode)),
            Some(mode) => return Err(format!("{mode:?} is not a valid file mode")),
            None => String::new(),
        };
        let target = self.path(target)?;
        let paths = [archived(checked_path(source)?, &target), target.as_str()].map(words::literal);
        Ok(format!("COPY --from={context} --chown={owner}{mode} {}", json!(paths)))
    }

    /// A path in the image that is absolute, or relative to the working directory.
    fn path(&self, path: &str) -> Result<String, String> {
        let path = words::substitute(path, &self.variables, MAX_PATH_BYTES);
        let path = path.ok_or_else(|| format!("a path has at most {MAX_PATH_BYTES} bytes"))?;
        let home = self.defaults.home();
        Ok(match checked_path(&path)?.split_once('/').unwrap_or((path.as_str(), "")) {
            ("~" | "$HOME" | "${HOME}", rest) => format!("{home}/{rest}"),
            (first, _) if first.is_empty() || self.defaults.has_workdir => path.clone(),
            _ => format!("{home}/{path}"),
        })
    }
}

fn helper(arguments: &[&str]) -> String {
    format!("RUN {}", json!([&[HELPER], arguments].concat()))
}

/// An octal `--chmod` would also apply to the directories that the copy creates above its files.
fn symbolic(mode: &str) -> String {
    let Ok(bits @ ..=0o7777) = u32::from_str_radix(mode, 8) else { return mode.to_owned() };
    let letters =
        |bits: u32| [(4_u32, 'r'), (2, 'w'), (1, 'x')].into_iter().filter(move |(bit, _)| bits & bit != 0);
    let [user, group, others] =
        [6_u32, 3, 0].map(|shift| letters(bits >> shift).map(|(_, letter)| letter).collect::<String>());
    let special = [(0o4000_u32, ",u+s"), (0o2000, ",g+s"), (0o1000, ",+t")]
        .map(|(bit, clause)| if bits & bit == 0 { "" } else { clause });
    format!("u={user},g={group},o={others}{}", special.concat())
}

fn checked_user(user: &str) -> Result<&str, String> {
    if !is_word(user, "_.-:") || user.starts_with(['-', '.', ':']) || user.len() > MAX_USER_BYTES {
        return Err(format!("{user:?} is not a valid user"));
    }
    Ok(user)
}

fn checked_path(path: &str) -> Result<&str, String> {
    if path.is_empty() || path.contains(char::is_control) {
        return Err(format!("{path:?} is not a valid path"));
    }
    Ok(path)
}

/// What to copy from an archive. The SDKs know more patterns than a Dockerfile does, but archive only the matches, so
/// the directory above a pattern stands for it. The exception is a rename, as from `app-*.jar` to `app.jar`.
fn archived<'a>(source: &'a str, target: &str) -> &'a str {
    let Some(pattern) = source.find(['*', '?', '[', '{']) else { return source };
    let extension = Path::new(target).extension().filter(|_| !target.ends_with('/'));
    if extension.is_some() && extension == Path::new(source).extension() {
        return source;
    }
    source[..pattern].rsplit_once('/').map_or(".", |(directory, _)| directory)
}

/// Rewrites a message about an instruction that calls the helper, so that it shows the user's own commands.
pub(super) fn describe(message: &str) -> Option<String> {
    let (before, rest) = message.split_once("RUN ")?;
    let mut values = serde_json::Deserializer::from_str(rest).into_iter::<Vec<String>>();
    let arguments = values.next()?.ok()?;
    let after = rest.get(values.byte_offset()..)?;
    match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [HELPER, "run", _, command] => Some(format!("{before}RUN {command}{after}")),
        [HELPER, "verify", _, start, ready] => Some(format!("{before}START {start} READY {ready}{after}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(kind: &str, args: &[&str], force: bool) -> Step {
        serde_json::from_value(json!({ "type": kind, "args": args, "force": force })).unwrap()
    }

    #[test]
    fn octal_modes_become_symbolic() {
        assert_eq!(["0640", "5751", "+x"].map(symbolic), ["u=rw,g=r,o=", "u=rwx,g=rx,o=x,u+s,+t", "+x"]);
    }

    #[test]
    fn lines_map_back_to_steps() {
        let mut file = Dockerfile::new("debian", Defaults::default(), false).unwrap();
        file.add(&step("ENV", &["A", "1\r\n2"], false), None).unwrap();
        file.add(&step("RUN", &["second\nstep", "root"], true), None).unwrap();
        file.add(&step("WORKDIR", &["third"], true), None).unwrap();
        file.verify("the-server", "true");
        let step_of = |text: &str| {
            let index = file.recipe.dockerfile.lines().position(|line| line.contains(text)).unwrap();
            file.layout.step(index as u32 + 1).unwrap()
        };
        let texts = ["FROM debian", "ENV A", "second\\nstep", "WORKDIR \"/home/user/third", "the-server"];
        assert_eq!(texts.map(step_of), ["base", "1", "2", "3", "finalize"]);
        assert_eq!(file.layout.step(file.recipe.no_cache_from_line).unwrap(), "2");
        assert_eq!(file.layout.step(file.recipe.no_cache_from_line - 1).unwrap(), "1");
    }

    #[test]
    fn text_that_cannot_be_quoted_is_rejected() {
        assert!(Dockerfile::new("debian\nRUN id", Defaults::default(), false).is_err());
        let mut file = Dockerfile::new("debian", Defaults::default(), false).unwrap();
        let steps: [(&str, &[&str]); 6] = [
            ("USER", &["a b"]),
            ("ENV", &["A=", "1"]),
            ("ENV", &["A"]),
            ("WORKDIR", &["a\nb"]),
            ("COPY", &["a", "b", "", "7 --link"]),
            ("ONBUILD", &["a"]),
        ];
        for (kind, args) in steps {
            assert!(file.add(&step(kind, args, false), Some("digest")).is_err(), "{kind} {args:?}");
        }
    }

    #[test]
    fn fuzz_template_steps() {
        let samples = [
            "ENV|A|$HOME/${B:-x}|C|\n;WORKDIR|~/$A",
            "USER|app:1;RUN|echo \"a\"|root",
            "COPY|a/*.jar|b.jar|app|u+x",
        ];
        test_fuzz::fuzz_text!("E2B's build steps", samples, |text: &str| {
            let mut file = Dockerfile::new("debian", Defaults::default(), false).unwrap();
            let start = file.recipe.dockerfile.len();
            let is_valid = text.split(';').all(|words| {
                let words: Vec<_> = words.split('|').collect();
                file.add(&step(words[0], &words[1..], false), Some("digest")).is_ok()
            });
            // No argument adds an instruction, or joins two.
            let added = &file.recipe.dockerfile[start..];
            assert_eq!(added.matches(['\n', '\r']).count(), file.layout.steps * STEP_LINES, "{text:?}");
            assert!(!added.contains("\\\n"), "{text:?}");
            describe(added);
            is_valid
        });
    }
}
