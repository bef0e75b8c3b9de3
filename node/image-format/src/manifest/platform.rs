//! Finds the manifest for this machine's platform in an index, which may be nested. Pure.

use std::collections::HashSet;

use oci_spec::image::{Arch, Descriptor, ImageIndex, ImageManifest, Os, Platform};

use crate::error::FormatError;
use crate::manifest::{Document, is_index};

/// The most levels of indexes above a manifest.
const MAX_DEPTH: usize = 8;
/// The most indexes that one search reads.
const MAX_INDEXES: usize = 32;
/// The most platforms that an error lists.
const MAX_LISTED: usize = 16;

/// A machine's CPU architecture, which determines the images that it can run.
#[derive(Clone, Debug)]
pub struct Machine {
    arch: Arch,
    /// The x86-64 microarchitecture level, from 1 to 4.
    level: u8,
}

impl Machine {
    pub fn this() -> Self {
        Self { arch: Arch::default(), level: x86_64_level() }
    }

    /// How suitable a platform is; lower is better. `None`: the machine cannot run it.
    pub fn rank(&self, platform: &Platform) -> Option<u8> {
        if *platform.os() != Os::Linux || *platform.architecture() != self.arch {
            return None;
        }
        let variant = platform.variant().as_deref().unwrap_or_default().trim_start_matches('v');
        match (&self.arch, variant, variant.parse::<u8>()) {
            (Arch::Amd64, _, Ok(level)) => (level <= self.level).then_some(0),
            (_, "", _) | (Arch::ARM64, "8" | "8.0", _) => Some(0),
            // The CPU may support it, so it is the last resort.
            _ => Some(1),
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn x86_64_level() -> u8 {
    macro_rules! has {
        ($($feature:tt),*) => { $(is_x86_feature_detected!($feature))&&* };
    }
    let levels = [
        has!("cmpxchg16b", "popcnt", "sse3", "ssse3", "sse4.1", "sse4.2"),
        has!("avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "lzcnt", "movbe", "xsave"),
        has!("avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"),
    ];
    1 + levels.into_iter().take_while(|supported| *supported).count() as u8
}

#[cfg(not(target_arch = "x86_64"))]
fn x86_64_level() -> u8 {
    1
}

/// A depth-first search. The caller loads each document that [`Search::next_digest`] names, and passes it to
/// [`Search::visit`]. Of several suitable entries the first wins, as the OCI image specification recommends.
pub struct Search {
    machine: Machine,
    /// The digests to try with their depths, the next one last.
    pending: Vec<(String, usize)>,
    tried: HashSet<String>,
    /// The depth of the current document.
    depth: usize,
    indexes: usize,
    /// The platforms that were passed over.
    other_platforms: Vec<String>,
}

impl Search {
    /// A search whose first visit is the image's top document.
    pub fn new(machine: Machine) -> Self {
        Self {
            machine,
            pending: Vec::new(),
            tried: HashSet::new(),
            depth: 0,
            indexes: 0,
            other_platforms: Vec::new(),
        }
    }

    /// Returns the document if it is the manifest, and otherwise notes the suitable entries of the index.
    pub fn visit(&mut self, document: Document) -> Result<Option<ImageManifest>, FormatError> {
        match document {
            Document::Manifest(manifest) => Ok(Some(manifest)),
            Document::Index(_) if self.depth == MAX_DEPTH || self.indexes == MAX_INDEXES => {
                Err(FormatError(format!(
                    "the image has too many nested indexes (limits: {MAX_DEPTH} levels, {MAX_INDEXES} indexes)"
                )))
            }
            Document::Index(index) => {
                self.indexes += 1;
                self.add(&index);
                Ok(None)
            }
        }
    }

    fn add(&mut self, index: &ImageIndex) {
        let mut suitable: Vec<(u8, &Descriptor)> = Vec::new();
        for entry in index.manifests() {
            let rank = match entry.platform() {
                Some(platform) => self.machine.rank(platform),
                // Nested indexes usually name no platform, and neither does the only image of an archive.
                None => (is_index(entry.media_type()) || index.manifests().len() == 1).then_some(u8::MAX),
            };
            match (rank, entry.platform()) {
                (Some(rank), _) => suitable.push((rank, entry)),
                // Attestations have the platform unknown/unknown.
                (None, Some(other))
                    if !matches!(other.os(), Os::Other(_)) && self.other_platforms.len() < MAX_LISTED =>
                {
                    let variant = other.variant().as_ref().map(|variant| format!("/{variant}"));
                    self.other_platforms.push(format!(
                        "{}/{}{}",
                        other.os(),
                        other.architecture(),
                        variant.unwrap_or_default()
                    ));
                }
                (None, _) => {}
            }
        }
        suitable.sort_by_key(|(rank, _)| *rank);
        let best = suitable.iter().take(MAX_INDEXES).rev();
        self.pending.extend(best.map(|(_, entry)| (entry.digest().to_string(), self.depth + 1)));
    }

    /// The digest of the next document to visit.
    ///
    /// # Errors
    /// If none is left. The message lists the platforms that the image has.
    pub fn next_digest(&mut self) -> Result<String, FormatError> {
        while let Some((digest, depth)) = self.pending.pop() {
            if self.tried.insert(digest.clone()) {
                self.depth = depth;
                return Ok(digest);
            }
        }
        let missing = format!("no manifest for platform linux/{}", self.machine.arch);
        Err(FormatError(if self.other_platforms.is_empty() {
            missing
        } else {
            format!("{missing} (available: {})", self.other_platforms.join(", "))
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde_json::{Value, json};

    use super::*;
    use crate::manifest::digest;

    /// Documents by digest.
    #[derive(Default)]
    struct Documents(HashMap<String, String>);

    impl Documents {
        fn add(&mut self, kind: &str, document: &Value) -> Value {
            let digest = digest(document.to_string().as_bytes());
            self.0.insert(digest.clone(), document.to_string());
            json!({"mediaType": format!("application/vnd.oci.image.{kind}.v1+json"), "digest": digest, "size": 1})
        }

        /// An index of manifests, each marked with its platform. An empty platform is left out of its entry.
        fn platforms(&mut self, platforms: &[&str]) -> Value {
            let config = self.add("config", &json!({}));
            let entry = |platform: &&str| {
                let manifest =
                    json!({"schemaVersion": 2, "config": config, "layers": [], "artifactType": platform});
                let mut entry = self.add("manifest", &manifest);
                if let [os, arch, variant @ ..] = &platform.split('/').collect::<Vec<_>>()[..] {
                    entry["platform"] = json!({"os": os, "architecture": arch, "variant": variant.first()});
                }
                entry
            };
            let entries: Vec<_> = platforms.iter().map(entry).collect();
            self.index(&entries)
        }

        fn index(&mut self, entries: &[Value]) -> Value {
            self.add("index", &json!({"schemaVersion": 2, "manifests": entries}))
        }

        fn search(&self, top: &Value, arch: Arch, level: u8) -> Result<String, FormatError> {
            let mut search = Search::new(Machine { arch, level });
            let mut digest = top["digest"].as_str().unwrap().to_owned();
            loop {
                if let Some(manifest) = search.visit(Document::parse(self.0[&digest].as_bytes())?)? {
                    return Ok(manifest.artifact_type().as_ref().unwrap().to_string());
                }
                digest = search.next_digest()?;
            }
        }
    }

    #[test]
    fn the_first_variant_that_the_cpu_supports_is_chosen() {
        let mut documents = Documents::default();
        let index = documents.platforms(&[
            "windows/amd64",
            "linux/amd64/v9",
            "linux/amd64/v3",
            "linux/amd64",
            "linux/arm64/v9",
            "linux/arm64/v8",
            "unknown/unknown",
        ]);
        assert_eq!(documents.search(&index, Arch::Amd64, 4).unwrap(), "linux/amd64/v3");
        assert_eq!(documents.search(&index, Arch::Amd64, 2).unwrap(), "linux/amd64");
        assert_eq!(documents.search(&index, Arch::ARM64, 1).unwrap(), "linux/arm64/v8");
        let index = documents.platforms(&["linux/amd64/v3", "linux/arm64/v9", "unknown/unknown"]);
        assert_eq!(documents.search(&index, Arch::ARM64, 1).unwrap(), "linux/arm64/v9");
        assert_eq!(
            documents.search(&index, Arch::Amd64, 2).unwrap_err().0,
            "no manifest for platform linux/amd64 (available: linux/amd64/v3, linux/arm64/v9)"
        );
    }

    #[test]
    fn a_manifest_without_a_platform_must_be_the_only_one() {
        let mut documents = Documents::default();
        let one = documents.platforms(&[""]);
        let two = documents.platforms(&["", ""]);
        assert!(documents.search(&one, Arch::Amd64, 1).is_ok());
        assert!(documents.search(&two, Arch::Amd64, 1).is_err());
    }

    #[test]
    fn nested_indexes_are_searched_within_limits() {
        let mut documents = Documents::default();
        let mut entries = vec![documents.platforms(&["linux/arm64"]), documents.platforms(&["linux/amd64"])];
        let mut top = documents.index(&entries);
        for _ in 2..=MAX_DEPTH {
            assert_eq!(documents.search(&top, Arch::Amd64, 1).unwrap(), "linux/amd64");
            top = documents.index(&[top]);
        }
        assert!(documents.search(&top, Arch::Amd64, 1).unwrap_err().0.contains("too many nested indexes"));

        entries.splice(0..0, (0..MAX_INDEXES).map(|n| documents.platforms(&[&format!("linux/other{n}")])));
        let wide = documents.index(&entries);
        assert!(documents.search(&wide, Arch::Amd64, 1).unwrap_err().0.contains("too many nested indexes"));
    }
}
