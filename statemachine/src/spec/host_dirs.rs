//! Directories of an agent's host that containers mount. The state knows them by name, and never has their paths.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::values::ids::Label;
use crate::volume::check_path;

/// A directory that an agent offers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostDir {
    /// The name by which sandboxes mount it.
    pub name: Label,
    /// The namespaces whose sandboxes may mount it.
    pub namespaces: BTreeSet<Label>,
    /// Those sandboxes may change the directory's files.
    pub writable: bool,
}

impl HostDir {
    /// An offer to these namespaces.
    pub fn new(name: Label, namespaces: BTreeSet<Label>, writable: bool) -> Self {
        Self { name, namespaces, writable }
    }
}

/// A host directory that a container mounts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostMount {
    /// The name under which agents offer it.
    pub name: Label,
    /// The part that is mounted, with a leading slash. Empty: all of it.
    pub subdir: String,
    /// The mount path.
    pub path: String,
    /// It is read-only, even if the offer is writable.
    pub read_only: bool,
    /// The namespace of the sandbox, to which the agent must offer it. The decider fills this in.
    pub namespace: Option<Label>,
}

impl HostMount {
    /// Parses `NAME[/SUBDIR]:/PATH[:ro]`.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        const SYNTAX: &str = "must be NAME[/SUBDIR]:/PATH[:ro], with the NAME that an agent's --host-dir has";
        let parts: Vec<&str> = text.split(':').collect();
        let ([source, path] | [source, path, "ro" | "rw"]) = parts[..] else { return Err(SYNTAX.to_owned()) };
        let (name, subdir) = source.split_once('/').unwrap_or((source, ""));
        Ok(Self {
            name: name.parse().map_err(|_| SYNTAX)?,
            subdir: check_subdir(subdir)?,
            path: check_path(path).map_err(|why| format!("the path {why}"))?,
            read_only: parts.get(2) == Some(&"ro"),
            namespace: None,
        })
    }
}

impl fmt::Display for HostMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}:{}{}", self.name, self.subdir, self.path, if self.read_only { ":ro" } else { "" })
    }
}

/// Returns the form of [`HostMount::subdir`].
fn check_subdir(subdir: &str) -> Result<String, String> {
    let parts: Vec<&str> = subdir.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if parts.contains(&"..") || subdir.contains(char::is_control) {
        return Err("the subdirectory must not contain \"..\" or control characters".to_owned());
    }
    Ok(parts.into_iter().flat_map(|part| ["/", part]).collect())
}

/// The host directories that a sandbox needs of its agent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostDirNeeds {
    /// None: the decider has not seen the spec, so no offer matches.
    pub(crate) namespace: Option<Label>,
    pub(crate) names: BTreeSet<Label>,
}

impl HostDirNeeds {
    pub(crate) fn from_mounts(mounts: &[HostMount]) -> Option<Box<Self>> {
        let namespace = mounts.first()?.namespace.clone();
        Some(Box::new(Self { namespace, names: mounts.iter().map(|mount| mount.name.clone()).collect() }))
    }

    /// The names of those offers that the sandbox's namespace may use.
    pub(crate) fn usable<'a>(&self, offers: &'a [HostDir]) -> impl Iterator<Item = &'a Label> {
        let is_usable = |offer: &&HostDir| self.namespace.iter().any(|own| offer.namespaces.contains(own));
        offers.iter().filter(is_usable).map(|offer| &offer.name)
    }

    /// The first name that `offers` lack.
    pub(crate) fn missing_in(&self, offers: &[HostDir]) -> Option<&Label> {
        self.names.iter().find(|name| self.usable(offers).all(|offered| offered != *name))
    }

    /// Lists what these agents offer to the sandbox's namespace, and says how to offer `missing`.
    pub(crate) fn remedy<'a>(&self, missing: &str, agents: impl Iterator<Item = &'a [HostDir]>) -> String {
        /// This bounds a reason, which is stored.
        const LISTED: usize = 16;
        let namespace = self.namespace.as_ref().map_or("NAMESPACE", Label::as_str);
        let offered: BTreeSet<&str> =
            agents.flat_map(|offers| self.usable(offers)).map(Label::as_str).collect();
        let mut listed: Vec<&str> = offered.iter().copied().take(LISTED).collect();
        listed.extend((offered.len() > LISTED).then_some("and more"));
        let listed = if listed.is_empty() { "none".to_owned() } else { listed.join(", ") };
        let advice = if offered.contains(missing) {
            "one agent must offer all that a sandbox mounts".to_owned()
        } else {
            format!(
                "start an agent, or `sandkeeper dev`, with `--host-dir {missing}=PATH:namespace={namespace}`"
            )
        };
        format!("host directories on offer to namespace {namespace}: {listed}; {advice}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_has_one_spelling() {
        for (text, normal) in [
            ("data:/mnt", "data:/mnt"),
            ("data/:/mnt/:rw", "data:/mnt"),
            ("data//a/./b c/:/mnt//x:ro", "data/a/b c:/mnt/x:ro"),
        ] {
            assert_eq!(HostMount::parse(text).unwrap().to_string(), normal);
        }
        for (text, why) in [
            ("data", "NAME[/SUBDIR]:/PATH"),
            ("/etc:/mnt", "--host-dir"),
            (".:/mnt", "--host-dir"),
            ("..:/mnt", "--host-dir"),
            ("data:/mnt:readonly", "[:ro]"),
            ("data/..:/mnt", "\"..\""),
            ("data/a/../b:/mnt", "\"..\""),
            ("data/a\0:/mnt", "control"),
            ("data:mnt", "absolute"),
            ("data:/proc/x", "/proc"),
        ] {
            assert!(HostMount::parse(text).unwrap_err().contains(why), "{text}");
        }
    }
}
