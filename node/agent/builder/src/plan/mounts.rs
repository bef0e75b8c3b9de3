//! Parses the value of `RUN --mount`.

use std::collections::BTreeMap;
use std::path::Path;

use super::action::{Access, MountKind, Origin, RunMount};
use crate::error::{Result, bail};
use crate::image::Config;

/// The directories that the OCI runtime mounts.
pub(crate) const RESERVED: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The only part of [`RESERVED`] that a step may replace.
pub(crate) const SHARED_MEMORY: &str = "/dev/shm";

/// Resolves the name of a stage, context or image. An empty name means the build context.
pub(super) type Sources<'a> = &'a mut dyn FnMut(&str) -> Result<Origin>;

pub(super) fn parse(text: &str, config: &Config, sources: Sources<'_>) -> Result<RunMount> {
    let mut options = Options::new(text);
    let name = options.take("type").unwrap_or("bind");
    let mut target = options.take("target").map(|path| config.absolute(path));
    let writable = options.boolean("rw")?.unwrap_or(matches!(name, "cache" | "tmpfs"));
    let read_only = options.boolean("ro")?.unwrap_or(!writable);
    let kind = match name {
        "bind" => MountKind::Bind {
            from: sources(options.take("from").unwrap_or_default())?,
            source: options.take("source").unwrap_or(".").to_owned(),
        },
        "cache" => {
            // A cache has one user at a time, which satisfies every mode.
            if !matches!(options.take("sharing"), None | Some("shared" | "private" | "locked")) {
                bail!("sharing must be shared, private or locked");
            }
            let id = options.take("id").or(target.as_deref()).unwrap_or_default().to_owned();
            MountKind::Cache { id, access: options.access(0o755)? }
        }
        "secret" => {
            let file_name = target.as_deref().and_then(|path| path.rsplit('/').next());
            let Some(id) = options.take("id").or(options.take("source")).or(file_name).map(str::to_owned)
            else {
                bail!("a secret needs an id; add id=NAME");
            };
            let env = options.take("env").map(str::to_owned);
            if target.is_none() && env.is_none() {
                target = Some(config.absolute(&format!("/run/secrets/{id}")));
            }
            let required = options.boolean("required")?.unwrap_or(false);
            MountKind::Secret { id, env, required, access: options.access(0o400)? }
        }
        "tmpfs" => MountKind::Tmpfs { bytes: options.take("size").map(parse_size).transpose()? },
        _ => bail!("type={name} is not supported; use bind, cache, secret or tmpfs"),
    };
    if let Some(option) = options.0.keys().next() {
        bail!("the option {option:?} is not supported for type={name}");
    }
    if target.as_deref().map_or(name != "secret", |path| path == "/") {
        bail!("type={name} needs a target other than /; add target=PATH");
    }
    if let Some(target) = &target {
        check_target(Path::new(target))?;
    }
    Ok(RunMount { target, read_only, kind })
}

/// Rejects an absolute, normalized target that would replace files on which the OCI runtime relies.
pub(crate) fn check_target(target: &Path) -> Result<()> {
    let is_reserved =
        RESERVED.iter().any(|path| target.starts_with(path)) && !target.starts_with(SHARED_MEMORY);
    if is_reserved || target.parent().is_none() {
        bail!(
            "cannot mount at {}, which is reserved for the container runtime; use another target",
            target.display()
        );
    }
    Ok(())
}

/// The options that have not been used yet.
struct Options<'a>(BTreeMap<String, &'a str>);

impl<'a> Options<'a> {
    fn new(text: &'a str) -> Self {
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
        Self(text.split_terminator(',').map(option).collect())
    }

    fn take(&mut self, key: &str) -> Option<&'a str> {
        self.0.remove(key).filter(|value| !value.is_empty())
    }

    fn boolean(&mut self, key: &str) -> Result<Option<bool>> {
        match self.take(key).map(str::to_lowercase).as_deref() {
            None => Ok(None),
            Some("true" | "1") => Ok(Some(true)),
            Some("false" | "0") => Ok(Some(false)),
            Some(other) => bail!("{key} must be true or false, not {other:?}"),
        }
    }

    fn access(&mut self, mode: u32) -> Result<Access> {
        let mut number = |key: &str, radix: u32, default: u32| {
            let Some(text) = self.take(key) else { return Ok(default) };
            u32::from_str_radix(text, radix)
                .or_else(|_| bail!("{key}={text} is not a number in base {radix}"))
        };
        Ok(Access {
            owner: (number("uid", 10, 0)?, number("gid", 10, 0)?),
            mode: number("mode", 8, mode)? & 0o7777,
        })
    }
}

fn parse_size(text: &str) -> Result<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit = unit.to_lowercase();
    let power = ["", "k", "m", "g"].iter().position(|known| *known == unit.trim_end_matches(['i', 'b']));
    match (number.parse::<u64>(), power) {
        (Ok(number), Some(power)) => Ok(number.saturating_mul(1 << (10 * power))),
        _ => bail!("size={text} is invalid; write it like 64m"),
    }
}
