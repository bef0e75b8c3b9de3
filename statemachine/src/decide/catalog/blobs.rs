//! Uploading, keeping and releasing blobs.

use std::collections::BTreeSet;
use std::ops::Bound;

use uuid::Uuid;

use crate::command::BlobAction;
use crate::draft::{Cause, Draft};
use crate::image::{BlobState, CatalogChange, Item, ItemKey, MAX_BLOB_BYTES, MAX_BLOBS, StoredBlob};
use crate::image_name::BlobDigest;
use crate::rejection::Rejection;
use crate::values::ids::Label;

impl Draft {
    /// May fail after it has added events.
    pub(super) fn decide_blob(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        action: &BlobAction,
    ) -> Result<(), Rejection> {
        let state = self.state();
        let cluster = state.volume_store().and(state.cluster()).ok_or(Rejection::NoVolumeStore)?.id;
        let is_open = |object: &Uuid| state.catalog_record(namespace, &ItemKey::Upload(*object)).is_some();
        let expired =
            || Rejection::FailedPrecondition("the upload has expired; upload the blob again".to_owned());
        // A report counts only for the object that the blob still has: a later upload may have replaced it.
        let stored = |digest: &BlobDigest, object: &Uuid| {
            state.blob(namespace, *digest).filter(|blob| blob.object == *object)
        };
        match action {
            BlobAction::Reserve { bytes, .. }
            | BlobAction::Commit { bytes, .. }
            | BlobAction::CommitIndex { bytes, .. }
                if *bytes > MAX_BLOB_BYTES =>
            {
                let rule = format!("a blob may have at most {} GiB", MAX_BLOB_BYTES >> 30);
                return Err(Rejection::invalid("size_bytes", rule));
            }
            BlobAction::Reserve { object, renew: true, .. } if !is_open(object) => return Err(expired()),
            BlobAction::Reserve { object, bytes, .. } => {
                self.limit_released(cause, namespace)?;
                let change = CatalogChange::Put(Item::Upload { object: *object, reserved_bytes: *bytes });
                self.push_catalog(
                    cause,
                    namespace,
                    change,
                    format!("upload {object}: {bytes} bytes reserved"),
                );
            }
            &BlobAction::Commit { object, digest, bytes, ref alias } => {
                // An intact blob with this digest stays, and the new upload is discarded. A damaged one is replaced.
                if state.blob(namespace, digest).is_some_and(|blob| blob.state != BlobState::Damaged) {
                    self.close_upload(cause, namespace, object);
                    self.require_blobs(cause, namespace, [digest])?;
                } else if is_open(&object) {
                    let blob =
                        StoredBlob { digest, size_bytes: bytes, cluster, object, state: BlobState::Live };
                    self.put_blob(cause, namespace, blob, "was uploaded");
                } else {
                    return Err(expired());
                }
                if let Some(alias) = alias {
                    let change = CatalogChange::Put(Item::Alias(alias.clone(), digest));
                    self.push_catalog(cause, namespace, change, format!("blob {digest} has an alias"));
                }
            }
            &BlobAction::CommitIndex { object, digest, bytes } => {
                if state.blob(namespace, digest).is_some_and(|blob| blob.state != BlobState::Damaged) {
                    self.close_upload(cause, namespace, object);
                    self.require_index_blobs(cause, namespace, [digest])?;
                } else if is_open(&object) {
                    let blob =
                        StoredBlob { digest, size_bytes: bytes, cluster, object, state: BlobState::OfIndex };
                    self.put_blob(cause, namespace, blob, "was uploaded for an index");
                } else {
                    return Err(expired());
                }
            }
            BlobAction::Abort(object) => self.close_upload(cause, namespace, *object),
            BlobAction::Keep(names) => {
                let mut keys = BTreeSet::new();
                let mut unused = BTreeSet::new();
                for name in names.iter().take(MAX_BLOBS) {
                    let digest = state.intact_blob(namespace, name).map(|blob| blob.digest);
                    keys.extend(digest.map(ItemKey::Blob));
                    unused.extend(digest.filter(|digest| !state.uses_blob(namespace, *digest)));
                    keys.extend(
                        state
                            .catalog_record(namespace, &ItemKey::Alias(name.clone()))
                            .map(|alias| alias.item.key()),
                    );
                }
                self.charge_index_blobs(cause, namespace, unused);
                self.push_kept(cause, namespace, Vec::from_iter(keys));
            }
            BlobAction::ReportDamage(digest, object) => {
                if let Some(blob) = stored(digest, object).filter(|blob| blob.state != BlobState::Damaged) {
                    let is_of_index = blob.state == BlobState::OfIndex;
                    let what = if is_of_index {
                        "of an index is damaged"
                    } else {
                        "is damaged; import, push or build its images again"
                    };
                    self.put_blob(cause, namespace, StoredBlob { state: BlobState::Damaged, ..blob }, what);
                    if is_of_index {
                        self.renew_indexes_with(cause, namespace, blob.digest);
                    }
                }
            }
            BlobAction::Adopt(digest, object) => {
                let changes = |blob: &StoredBlob| blob.cluster != cluster || blob.state == BlobState::Damaged;
                if let Some(blob) = stored(digest, object).filter(changes) {
                    let what =
                        if blob.cluster == cluster { "is whole again" } else { "was copied to this cluster" };
                    let state = match blob.state {
                        BlobState::Damaged if state.indexes_with(namespace, blob.digest).next().is_some() => {
                            BlobState::OfIndex
                        }
                        BlobState::Damaged => BlobState::Live,
                        unchanged => unchanged,
                    };
                    self.put_blob(cause, namespace, StoredBlob { cluster, state, ..blob }, what);
                }
            }
        }
        Ok(())
    }

    /// Keeps blobs that a new image, build or job refers to. Fails if one is missing.
    pub(in crate::decide) fn require_blobs(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        digests: impl IntoIterator<Item = BlobDigest>,
    ) -> Result<(), Rejection> {
        let blobs = self.existing_blobs(namespace, digests)?;
        self.charge_index_blobs(cause, namespace, blobs.iter().map(|blob| blob.digest));
        self.push_kept(cause, namespace, blobs.iter().map(|blob| ItemKey::Blob(blob.digest)).collect());
        Ok(())
    }

    /// Like [`Self::require_blobs`], for an index. Those that nothing else refers to do not count towards the quota.
    pub(super) fn require_index_blobs(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        digests: impl IntoIterator<Item = BlobDigest>,
    ) -> Result<(), Rejection> {
        let blobs = self.existing_blobs(namespace, digests)?;
        for blob in &blobs {
            if matches!(blob.state, BlobState::Live | BlobState::Released)
                && !self.state().uses_blob(namespace, blob.digest)
            {
                let blob = StoredBlob { state: BlobState::OfIndex, ..*blob };
                self.put_blob(cause, namespace, blob, "belongs to an index");
            }
        }
        self.push_kept(cause, namespace, blobs.iter().map(|blob| ItemKey::Blob(blob.digest)).collect());
        Ok(())
    }

    fn existing_blobs(
        &self,
        namespace: &Label,
        digests: impl IntoIterator<Item = BlobDigest>,
    ) -> Result<Vec<StoredBlob>, Rejection> {
        let find = |digest| self.state().blob(namespace, digest).ok_or(Rejection::BlobNotFound(digest));
        digests.into_iter().map(find).collect()
    }

    /// Charges those of these blobs that came with an index. Users could otherwise keep any amount of data through them.
    fn charge_index_blobs(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        digests: impl IntoIterator<Item = BlobDigest>,
    ) {
        for digest in digests {
            if let Some(blob) = self.state().blob(namespace, digest)
                && blob.state == BlobState::OfIndex
            {
                let blob = StoredBlob { state: BlobState::Live, ..blob };
                self.put_blob(cause, namespace, blob, "is kept apart from its index");
            }
        }
    }

    /// Releases those of these blobs that nothing refers to any more.
    pub(in crate::decide) fn release_blobs(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        blobs: &BTreeSet<BlobDigest>,
    ) {
        let unused: Vec<_> =
            blobs.iter().copied().filter(|digest| !self.state().uses_blob(namespace, *digest)).collect();
        if !unused.is_empty() {
            let reason = format!("blobs released: {}", unused.len());
            self.push_catalog(cause, namespace, CatalogChange::Released(unused), reason);
        }
    }

    /// Removes the oldest released blobs until the rest is no larger than the quota, which does not count them.
    fn limit_released(&mut self, cause: &mut Cause, namespace: &Label) -> Result<(), Rejection> {
        let state = self.state();
        let limit = state.quota(namespace).and_then(|quota| quota.storage_bytes).unwrap_or(u64::MAX);
        let mut excess = state.released_bytes(namespace).saturating_sub(limit);
        if excess == 0 {
            return Ok(());
        }
        let mut released: Vec<_> = state
            .catalog_from(namespace, Bound::Unbounded)
            .filter(|record| record.item.released_bytes() > 0)
            .collect();
        released.sort_by_key(|record| record.time);
        let mut keys = Vec::new();
        for record in released.into_iter().take(8 * MAX_BLOBS) {
            keys.push(record.item.key());
            excess = excess.saturating_sub(record.item.released_bytes());
            if excess == 0 {
                let reason = format!("released blobs removed: {}", keys.len());
                self.push_catalog(cause, namespace, CatalogChange::Removed(keys), reason);
                return Ok(());
            }
        }
        let why = "its deleted images are larger than its quota; run `sandkeeper image prune`".to_owned();
        Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
    }

    fn push_kept(&mut self, cause: &mut Cause, namespace: &Label, keys: Vec<ItemKey>) {
        if !keys.is_empty() {
            let reason = format!("blobs kept: {}", keys.len());
            self.push_catalog(cause, namespace, CatalogChange::Kept(keys), reason);
        }
    }

    fn put_blob(&mut self, cause: &mut Cause, namespace: &Label, blob: StoredBlob, what: &str) {
        self.push_catalog(
            cause,
            namespace,
            CatalogChange::Put(Item::Blob(blob)),
            format!("blob {} {what}", blob.digest),
        );
    }

    fn close_upload(&mut self, cause: &mut Cause, namespace: &Label, object: Uuid) {
        let key = ItemKey::Upload(object);
        if self.state().catalog_record(namespace, &key).is_some() {
            self.push_catalog(
                cause,
                namespace,
                CatalogChange::Removed(vec![key]),
                format!("upload {object} was discarded"),
            );
        }
    }
}
