//! Reads an image archive without a store, so that its blobs can be uploaded to a cluster.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use oci_spec::image::{Descriptor, ImageIndex, ImageIndexBuilder, MediaType, SCHEMA_VERSION};
use sandkeeper_system::os;

use super::listing::{ArchivedImage, Listing, assign_names, names_of, parse_listing};
use crate::archive::{self, Member, MemberError, Position, READ_BYTES, archive_error};
use crate::configuration::parse_configuration;
use crate::error::{FormatError, ImageError};
use crate::manifest::{Digesting, Document, MAX_DOCUMENT_BYTES, digest};
use crate::name::ImageName;
use crate::progress::Progress;

/// The verified images of an archive, for all platforms.
#[derive(Debug)]
#[non_exhaustive]
pub struct SavedImages {
    /// Each name, with the digest of its manifest or index.
    pub names: Vec<(ImageName, String)>,
    /// The blobs of these images, by digest.
    pub blobs: BTreeMap<String, SavedBlob>,
    /// A message for each image that no agent can run.
    pub warnings: Vec<String>,
}

/// A blob as a range of a file.
#[derive(Clone, Debug)]
pub struct SavedBlob {
    /// The archive, or an unnamed temporary file.
    pub file: Arc<File>,
    /// The position of the first byte.
    pub offset: u64,
    /// The number of bytes.
    pub size: u64,
}

impl SavedImages {
    /// Reads an archive (`-`: standard input). Unless it is an uncompressed file, its blobs are copied to `TMPDIR`. The
    /// images get the archive's names, or `name` if there is only one. Blocks.
    ///
    /// # Errors
    /// If the archive is invalid, damaged or incomplete, or does not name its images.
    pub fn read(path: &Path, name: Option<&str>, progress: &Progress) -> Result<Self, ImageError> {
        let name = name.map(ImageName::parse).transpose()?;
        let spool = Arc::new(tempfile::tempfile().map_err(|error| unwritable(&error))?);
        let mut archived = Blobs { spool, by_digest: HashMap::new() };
        let contents = archive::read(path, progress, &mut |member, data| archived.add(member, data))?;
        let found = match parse_listing(path, &contents)? {
            Listing::Layout(index) => archived.read_layout(&index)?,
            Listing::Docker(images) => images
                .into_iter()
                .map(|ArchivedImage { target, names }| {
                    Ok(ArchivedImage { target: archived.add_document(&target)?, names })
                })
                .collect::<Result<_, ImageError>>()?,
        };
        let names = assign_names(found, name)?;
        let mut blobs = BTreeMap::new();
        let mut warnings = Vec::new();
        for (name, digest) in &names {
            let checks = archived.collect(digest, &mut blobs)?;
            // One platform that agents accept is enough.
            match checks.into_iter().reduce(Result::or) {
                None => return Err(archive_error(format!("the archive is missing content of {name}"))),
                Some(Err(why)) => warnings.push(format!("no agent can run {name}: {why}")),
                Some(Ok(())) => {}
            }
        }
        Ok(Self { names, blobs, warnings })
    }
}

/// All blobs of an archive, and the documents that were generated for it.
struct Blobs {
    spool: Arc<File>,
    by_digest: HashMap<String, SavedBlob>,
}

fn unwritable(error: &io::Error) -> ImageError {
    archive_error(format!("cannot write a temporary file: {error}; TMPDIR sets the directory"))
}

impl Blobs {
    fn add(&mut self, member: &Member<'_>, data: &mut dyn Read) -> Result<String, MemberError> {
        let Member { name, size, .. } = *member;
        if member.digest.as_ref().is_some_and(|digest| !digest.starts_with("sha256:")) {
            return Err(
                archive_error(format!("cannot import {name}: a cluster stores only SHA-256 blobs")).into()
            );
        }
        let mut data = BufReader::with_capacity(READ_BYTES, Digesting::like("", data));
        let blob = if let Some(Position { file, offset }) = member.position.clone() {
            SavedBlob { file, offset, size: io::copy(&mut data, &mut io::sink()).map_err(MemberError::Read)? }
        } else {
            let mut blob = self.append(&[])?;
            archive::for_each_chunk(&mut data, |chunk| {
                blob.size += self.append(chunk)?.size;
                Ok(())
            })?;
            blob
        };
        let digest = data.into_inner().finish();
        if blob.size != size || member.digest.as_ref().is_some_and(|expected| *expected != digest) {
            return Err(archive_error(format!(
                "the archive is damaged: {name} does not match its digest or size"
            ))
            .into());
        }
        self.by_digest.insert(digest.clone(), blob);
        Ok(digest)
    }

    fn append(&self, bytes: &[u8]) -> Result<SavedBlob, ImageError> {
        let mut spool = &*self.spool;
        let written = spool.stream_position().and_then(|offset| spool.write_all(bytes).map(|()| offset));
        let offset = written.map_err(|error| unwritable(&error))?;
        Ok(SavedBlob { file: Arc::clone(&self.spool), offset, size: bytes.len() as u64 })
    }

    /// Adds a generated document, and returns its digest.
    fn add_document(&mut self, document: &impl serde::Serialize) -> Result<String, ImageError> {
        let bytes = serde_json::to_vec(document).map_err(archive_error)?;
        let digest = digest(&bytes);
        let blob = self.append(&bytes)?;
        self.by_digest.insert(digest.clone(), blob);
        Ok(digest)
    }

    /// The images of an `index.json`. Entries of one name for different platforms are joined in an index.
    fn read_layout(&mut self, index: &ImageIndex) -> Result<Vec<ArchivedImage<String>>, ImageError> {
        let mut by_name = BTreeMap::<_, Vec<Descriptor>>::new();
        for entry in index.manifests() {
            // Annotations have no fixed order, so they would give each import another digest.
            let mut plain = entry.clone();
            plain.set_annotations(None);
            by_name.entry(names_of(entry)).or_default().push(plain);
        }
        let mut found = Vec::new();
        for (names, entries) in by_name {
            if entries.iter().all(|entry| entry.platform() == entries[0].platform()) {
                let targets = entries.iter().map(|entry| entry.digest().to_string());
                found.extend(targets.map(|target| ArchivedImage { target, names: names.clone() }));
            } else {
                let index = ImageIndexBuilder::default()
                    .schema_version(SCHEMA_VERSION)
                    .media_type(MediaType::ImageIndex);
                let target = self.add_document(&index.manifests(entries).build().map_err(archive_error)?)?;
                found.push(ArchivedImage { target, names });
            }
        }
        Ok(found)
    }

    /// Adds an image's blobs to `used`, and returns for each complete manifest whether agents accept it. An archive
    /// often has only one platform of an index.
    fn collect(
        &self,
        root: &str,
        used: &mut BTreeMap<String, SavedBlob>,
    ) -> Result<Vec<Result<(), FormatError>>, ImageError> {
        let find = |digest: String| self.by_digest.get(&digest).cloned().map(|blob| (digest, blob));
        let mut pending = vec![root.to_owned()];
        let mut seen = HashSet::new();
        let mut checks = Vec::new();
        let read = |blob: &SavedBlob| {
            let mut bytes = vec![0; MAX_DOCUMENT_BYTES.min(blob.size as usize)];
            os::read_exact_at(&blob.file, &mut bytes, blob.offset).map_err(archive_error)?;
            Ok::<_, ImageError>(bytes)
        };
        while let Some(digest) = pending.pop() {
            let Some((digest, blob)) = find(digest) else { continue };
            if !seen.insert(digest.clone()) {
                continue;
            }
            match Document::parse(&read(&blob)?) {
                Ok(Document::Index(index)) => {
                    pending.extend(index.manifests().iter().map(|child| child.digest().to_string()))
                }
                Ok(Document::Manifest(manifest)) => {
                    let parts = manifest.layers().iter().chain([manifest.config()]);
                    let parts: Option<Vec<_>> = parts.map(|part| find(part.digest().to_string())).collect();
                    let Some(parts) = parts else { continue };
                    let layers = manifest.layers().len();
                    // The configuration follows the layers.
                    let (_, config) = &parts[layers];
                    checks.push(parse_configuration(&read(config)?, layers).map(drop));
                    used.extend(parts);
                }
                Err(why) if digest == root => {
                    return Err(archive_error(format!("cannot import {root}: {why}")));
                }
                Err(_) => continue,
            }
            used.insert(digest, blob);
        }
        Ok(checks)
    }
}
