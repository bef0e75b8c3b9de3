//! Scans the directories of CDI files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::edits::Edits;
use crate::error::Unavailable;
use crate::file;
use crate::physical::{self, Device};

/// The most CDI files in a directory.
const MAX_FILES: usize = 256;
/// The most names that are compared with each other, including aliases.
const MAX_NAMES: usize = 2_048;
// The limits of the agent protocol.
const MAX_DEVICES: usize = 256;
const MAX_ERRORS: usize = 16;
const MAX_ERROR_BYTES: usize = 512;

/// Where an agent looks for which devices.
#[derive(Clone, Debug)]
pub struct Sources {
    /// The kinds to offer.
    pub kinds: Vec<String>,
    /// A device in a later directory replaces one with the same name in an earlier one.
    pub dirs: Vec<PathBuf>,
}

/// What an agent reports about its devices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offer {
    /// One name for each device, as `KIND=NAME`, sorted.
    pub names: Vec<String>,
    /// Why other devices are not offered.
    pub errors: Vec<String>,
}

/// The result of one scan.
#[derive(Debug, Default)]
pub struct Inventory {
    devices: BTreeMap<String, Device>,
    /// The aliases of a device have the same error, which counts once.
    errors: BTreeSet<String>,
}

/// The file that defines a name.
struct Definition {
    path: PathBuf,
    /// The error is reported only if no later directory replaces the definition.
    device: Result<Device, String>,
}

impl Inventory {
    /// Reads the files, and checks their devices against the host.
    pub fn scan(sources: &Sources) -> Self {
        let mut inventory = Self::default();
        let mut definitions = BTreeMap::new();
        for dir in &sources.dirs {
            definitions.append(&mut inventory.scan_dir(dir, &sources.kinds));
        }
        let mut named = Vec::new();
        for definition in definitions.into_values() {
            match definition.device {
                Ok(device) => named.push(device),
                Err(error) => inventory.errors.extend([error]),
            }
        }
        let has_too_many_names = named.len() > MAX_NAMES;
        named.truncate(MAX_NAMES);
        let mut devices = physical::select(named);
        if has_too_many_names || devices.len() > MAX_DEVICES {
            inventory.errors.insert(format!(
                "an agent offers at most {MAX_DEVICES} devices with {MAX_NAMES} names; remove some from the CDI files"
            ));
            devices.truncate(MAX_DEVICES);
        }
        inventory.devices = devices.into_iter().map(|device| (device.name.clone(), device)).collect();
        inventory.report_empty_kinds(sources);
        inventory
    }

    /// Returns the names that one directory defines.
    fn scan_dir(&mut self, dir: &Path, kinds: &[String]) -> BTreeMap<String, Definition> {
        let mut definitions = BTreeMap::<String, Definition>::new();
        let paths = list(dir).unwrap_or_else(|error| {
            self.errors.insert(describe(dir, format_args!("cannot list it: {error}")));
            Vec::new()
        });
        for path in paths {
            let spec = match file::read(&path, kinds) {
                Ok(Some(spec)) => spec,
                Ok(None) => continue,
                Err(defect) => {
                    self.errors.insert(describe(&path, defect));
                    continue;
                }
            };
            let common =
                Edits::resolve(&spec.container_edits).map(Arc::new).map_err(|defect| describe(&path, defect));
            for device in &spec.devices {
                let name = format!("{}={}", spec.kind, device.name);
                let resolved = match definitions.get(&name) {
                    Some(Definition { path: other, .. }) => Err(describe(
                        &path,
                        format_args!("{} also defines {name}; remove one of the two", other.display()),
                    )),
                    None => common.clone().and_then(|common| {
                        let edits = Edits::resolve(&device.container_edits);
                        Ok(Device {
                            name: name.clone(),
                            edits: edits.map_err(|defect| describe(&path, defect))?,
                            common,
                        })
                    }),
                };
                definitions.insert(name, Definition { path: path.clone(), device: resolved });
            }
            if definitions.len() > MAX_NAMES {
                self.errors
                    .insert(describe(dir, format_args!("it has more than {MAX_NAMES} names of devices")));
                break;
            }
        }
        definitions
    }

    fn report_empty_kinds(&mut self, sources: &Sources) {
        let dirs: Vec<_> = sources.dirs.iter().map(|dir| dir.to_string_lossy()).collect();
        for kind in &sources.kinds {
            let prefix = format!("{kind}=");
            if !self.devices.keys().any(|name| name.starts_with(&prefix)) {
                self.errors.insert(format!(
                    "no CDI file in {} has a usable device of the kind {kind}; generate one with the vendor's tool, or \
                     correct --device-kind or --cdi-dir",
                    dirs.join(", ")
                ));
            }
        }
    }

    /// The names and errors, within the limits of the agent protocol.
    pub fn offer(&self) -> Offer {
        let shortened = |error: &String| {
            error[..error.floor_char_boundary(MAX_ERROR_BYTES)].replace(char::is_control, " ")
        };
        Offer {
            names: self.devices.keys().cloned().collect(),
            errors: self.errors.iter().take(MAX_ERRORS).map(shortened).collect(),
        }
    }

    /// The edits that give a container these devices. Those of a file come once, before those of its first device.
    pub fn edits(&self, names: &[String]) -> Result<Edits, Unavailable> {
        let mut edits = Edits::default();
        let mut files: Vec<&Arc<Edits>> = Vec::new();
        for name in names {
            let device = self.devices.get(name).ok_or_else(|| Unavailable(name.clone()))?;
            if !files.iter().any(|file| Arc::ptr_eq(file, &device.common)) {
                files.push(&device.common);
                edits.append(&device.common);
            }
            edits.append(&device.edits);
        }
        Ok(edits)
    }
}

fn describe(path: &Path, why: impl Display) -> String {
    format!("{}: {why}", path.display())
}

/// The CDI files of a directory, sorted. A missing directory has none.
fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json" || extension == "yaml") {
            paths.push(path);
        }
        if paths.len() > MAX_FILES {
            return Err(io::Error::other(format!("it has more than {MAX_FILES} CDI files")));
        }
    }
    paths.sort();
    Ok(paths)
}
