//! Parses the value of `RUN --mount`.

use std::collections::BTreeMap;
use std::path::Path;

use super::action::{Access, CacheMount, MountKind, Origin, RunMount, Sharing};
use crate::error::{Result, bail};
use crate::files::Owner;
use crate::image::{Config, clean_names};
use crate::syntax::{Expander, parse_boolean};

/// The directories that the OCI runtime mounts.
pub const RESERVED: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The directory of a heredoc that starts with `#!`.
pub(super) const SCRIPTS: &str = "/dev/pipes";
/// The only parts of [`RESERVED`] that a step may replace.
pub const REPLACEABLE: [&str; 2] = ["/dev/shm", SCRIPTS];
/// The options that BuildKit ignores for a type that has no use for them.
const IGNORED: [&str; 4] = ["id", "from", "source", "env"];

/// Resolves the name of a stage, context or image. An empty name means the build context.
pub(super) type Sources<'a> = &'a mut dyn FnMut(&str) -> Result<Origin>;

pub(super) fn parse(
    text: &str,
    words: &Expander<'_>,
    config: &Config,
    sources: Sources<'_>,
) -> Result<RunMount> {
    let fields = expand_fields(text, words)?;
    let mut options = Options::new(&fields);
    let name = options.take("type").unwrap_or("bind").to_lowercase();
    let name = name.as_str();
    // BuildKit resolves a missing target of these types like any relative path.
    let default_target = matches!(name, "bind" | "cache" | "tmpfs").then_some(".");
    let written_target = options.take("target").or(default_target);
    let mut target = written_target.map(|path| config.absolute(path));
    let writable = options.boolean("rw")?.unwrap_or(matches!(name, "cache" | "tmpfs"));
    let read_only = options.boolean("ro")?.unwrap_or(!writable);
    let kind = match name {
        "bind" => MountKind::Bind {
            from: sources(options.take("from").unwrap_or_default())?,
            source: options.take("source").unwrap_or(".").to_owned(),
        },
        "cache" => {
            let sharing = match options.take("sharing").map(str::to_lowercase).as_deref() {
                None | Some("shared") => Sharing::Shared,
                Some("private") => Sharing::Private,
                Some("locked") => Sharing::Locked,
                Some(_) => bail!("sharing must be shared, private or locked"),
            };
            let default_id = match written_target {
                Some(path) if !path.starts_with('/') => clean_names(path).join("/"),
                _ => target.clone().unwrap_or_default(),
            };
            MountKind::Cache(CacheMount {
                id: options.take("id").map_or(default_id, str::to_owned),
                access: options.access(0o755)?,
                sharing,
                from: options.take("from").map(sources).transpose()?.filter(|from| *from != Origin::Scratch),
                source: options.take("source").unwrap_or(".").to_owned(),
            })
        }
        "ssh" => {
            if options.boolean("required")? == Some(true) {
                bail!("a build has no SSH agent; pass a key with --secret, and mount it with type=secret");
            }
            // Nothing is mounted. This only checks and consumes `uid`, `gid` and `mode`.
            options.access(0o600)?;
            target.get_or_insert_with(|| "/run/buildkit/ssh_agent.0".to_owned());
            MountKind::Ssh
        }
        "secret" => {
            let file_name = target.as_deref().and_then(|path| path.rsplit('/').next());
            let Some(id) = options.take("id").or(options.take("source")).or(file_name).map(str::to_owned)
            else {
                bail!("a secret needs an id; add id=NAME");
            };
            let env = options.take("env").map(str::to_owned);
            if target.is_none() && env.is_none() {
                target = Some(format!("/run/secrets/{}", clean_names(&id).pop().unwrap_or_default()));
            }
            let required = options.boolean("required")?.unwrap_or(false);
            MountKind::Secret { id, env, required, access: options.access(0o400)? }
        }
        "tmpfs" => MountKind::Tmpfs {
            bytes: options.take("size").map(parse_size).transpose()?.filter(|bytes| *bytes > 0),
        },
        _ => bail!("type={name} is not supported; use bind, cache, secret, ssh or tmpfs"),
    };
    if let Some(option) = options.0.keys().find(|key| !IGNORED.contains(&key.as_str())) {
        bail!("the option {option:?} is not supported for type={name}");
    }
    if target.as_deref() == Some("/") {
        bail!("type={name} needs a target other than /; set target=PATH, or a WORKDIR before this step");
    }
    if let Some(target) = &target {
        check_target(Path::new(target))?;
    }
    Ok(RunMount { target, read_only, kind })
}

/// Rejects an absolute, normalized target that would replace files on which the OCI runtime relies.
pub fn check_target(target: &Path) -> Result<()> {
    let is_reserved = RESERVED.iter().any(|path| target.starts_with(path))
        && !REPLACEABLE.iter().any(|path| target.starts_with(path));
    if is_reserved || target.parent().is_none() {
        bail!(
            "cannot mount at {}, which is reserved for the container runtime; use another target",
            target.display()
        );
    }
    Ok(())
}

/// Splits at commas outside double quotes. A comma in a variable separates options only if it is not part of a value.
fn expand_fields(text: &str, words: &Expander<'_>) -> Result<Vec<String>> {
    let mut fields = Vec::new();
    let mut is_quoted = false;
    let is_separator = |c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    };
    for field in text.split(is_separator) {
        let expanded = words.word(field)?;
        if field.contains('=') {
            fields.push(expanded);
        } else {
            fields.extend(expanded.split_terminator(',').map(str::to_owned));
        }
    }
    Ok(fields)
}

/// The options that have not been used yet.
struct Options<'a>(BTreeMap<String, &'a str>);

impl<'a> Options<'a> {
    fn new(fields: &'a [String]) -> Self {
        let option = |field: &'a str| {
            let (key, value) = field.split_once('=').unwrap_or((field, "true"));
            let key = key.to_lowercase();
            let key = match &*key {
                "dst" | "destination" => "target",
                "src" => "source",
                "readonly" => "ro",
                "readwrite" => "rw",
                other => other,
            };
            (key.to_owned(), value)
        };
        Self(fields.iter().map(String::as_str).map(option).collect())
    }

    fn take(&mut self, key: &str) -> Option<&'a str> {
        self.0.remove(key).filter(|value| !value.is_empty())
    }

    fn boolean(&mut self, key: &str) -> Result<Option<bool>> {
        self.take(key).map(|value| parse_boolean(key, value)).transpose()
    }

    fn access(&mut self, mode: u32) -> Result<Access> {
        let mut number = |key: &str, radix: u32, default: u32| {
            let Some(text) = self.take(key) else { return Ok(default) };
            u32::from_str_radix(text, radix)
                .or_else(|_| bail!("{key}={text} is not a number in base {radix}"))
        };
        Ok(Access {
            owner: Owner { uid: number("uid", 10, 0)?, gid: number("gid", 10, 0)? },
            mode: number("mode", 8, mode)? & 0o7777,
        })
    }
}

fn parse_size(text: &str) -> Result<u64> {
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let unit = unit.trim_start().to_lowercase();
    let power =
        ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == unit.trim_end_matches(['i', 'b']));
    match (number.parse::<f64>(), power) {
        (Ok(number), Some(power)) => Ok((number * (1_u64 << (10 * power)) as f64) as u64),
        _ => bail!("size={text} is invalid; write it like 64m"),
    }
}
