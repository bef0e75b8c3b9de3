//! Executes steps on real images.

use std::sync::Arc;
use std::time::Instant;

use sandkeeper_async::try_blocking;
use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use sandkeeper_proto::v1::Checkpoint;
use sandkeeper_store::{Checked, CheckpointRef, Label, Target, Verifier};

use crate::error::MountError;
use crate::host::Host;
use crate::image_id::{image_id, image_of};
use crate::plan::Running;
use crate::record::reference;
use crate::step::{Download, Fault, Outcome, Repair, Step, Upload};
use crate::temp_file::TempFile;
use crate::transfer::{Stores, parse_id};

pub(crate) async fn execute(host: &Arc<Host>, stores: &Stores, running: &Running) -> Result<Outcome, Fault> {
    match running.step.clone() {
        Step::Upload(step) if step.snapshot.is_parent => check_parent(stores, running, &step).await,
        Step::Upload(step) => upload(host, stores, running, step).await,
        Step::Download(step) => download(host, stores, running, step).await,
        Step::Verify(step) => verify(stores, running, &step.checkpoints, step.reads_data).await,
        Step::Repair(step) => {
            let repair = repair(host, stores, running, &step);
            running.cancel.run_until_cancelled(repair).await.ok_or(Fault::Cancelled)?
        }
        step => Ok(on_host(host, move |host| host.execute(&step)).await?),
    }
}

/// Runs `work` on the blocking pool. A panic in it fails only the step.
async fn on_host<T: Send + 'static>(
    host: &Arc<Host>,
    work: impl FnOnce(&Host) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let host = host.clone();
    try_blocking(move || work(&host)).await?
}

async fn upload(
    host: &Arc<Host>,
    stores: &Stores,
    running: &Running,
    step: Arc<Upload>,
) -> Result<Outcome, Fault> {
    let began = Instant::now();
    let target = step.target()?;
    let path = step.snapshot.file.path();
    let mut resume = step.resume.lock().await;
    // An upload outlives its attempt, so that the next one sends only what is missing.
    let upload = match resume.take() {
        Some(upload) => upload,
        None => begin_upload(host, &step, target).await?,
    };
    let upload = resume.insert(upload);
    let transfer = async {
        let store = stores.open_marked(&running.store_url, &step.purpose.cluster_id).await?;
        Ok::<_, Fault>(store.scoped(step.purpose.parent.as_ref()).upload(upload, &running.progress).await?)
    };
    let stored = running.cancel.run_until_cancelled(transfer).await.ok_or(Fault::Cancelled)??;
    let parent_damage = upload.parent_damage().map(str::to_owned);
    let Some(stored) = stored else {
        return Ok(Outcome::Uploaded { checkpoint: None, kept: false, parent_damage });
    };

    let checkpoint = step.checkpoint(stored);
    tracing::info!(
        volume = step.record.name,
        namespace = step.record.namespace,
        checkpoint = checkpoint.name,
        is_final = step.purpose.offer.as_ref().is_some_and(|offer| offer.is_final),
        frozen_ms = step.snapshot.frozen.as_millis() as u64,
        uploaded_bytes = checkpoint.uploaded_bytes,
        upload_ms = began.elapsed().as_millis() as u64,
        "uploaded a checkpoint"
    );
    let image = image_of(&checkpoint);
    let snapshot = path.to_owned();
    // The checkpoint is stored, so a failure to cache its image does not fail the step.
    let kept = on_host(host, move |host| host.cache_checkpoint(&snapshot, &image)).await;
    if let Err(error) = &kept {
        tracing::warn!(volume = step.record.name, "cannot cache the checkpoint: {error:#}");
    }
    Ok(Outcome::Uploaded { checkpoint: Some(checkpoint), kept: kept.is_ok(), parent_damage })
}

async fn begin_upload(
    host: &Arc<Host>,
    step: &Upload,
    target: Target,
) -> anyhow::Result<sandkeeper_store::Upload> {
    let path = step.snapshot.file.path();
    let mut upload =
        sandkeeper_store::Upload::new(target, path, step.purpose.parent.clone()).with_label(step.label()?);
    if step.purpose.is_repair() {
        upload = upload.reading_parent();
    }
    let parent = step.purpose.parent.clone();
    let snapshot = path.to_owned();
    let changed =
        on_host(host, move |host| Ok(parent.and_then(|parent| host.changes(&image_id(&parent), &snapshot))));
    Ok(match changed.await? {
        Some(changed) => upload.with_changed(changed),
        None => upload,
    })
}

async fn verify(
    stores: &Stores,
    running: &Running,
    checkpoints: &[CheckpointRef],
    reads_data: bool,
) -> Result<Outcome, Fault> {
    let check = async {
        let store = stores.open_marked(&running.store_url, &running.cluster_id).await?;
        let mut verifier = Verifier::new(&store).reading(move |_| reads_data, &running.progress);
        for checkpoint in checkpoints {
            // A control node also checks a checkpoint that this agent may not read.
            let scoped = store.clone().scoped(Some(checkpoint));
            match scoped.check_remotely().await? {
                Some(Checked { damage: Some(damage), .. }) => {
                    return Err(Fault::DamagedAmong { checkpoint: checkpoint.name.clone(), reason: damage });
                }
                Some(Checked { readable, .. }) if !(readable && reads_data) => continue,
                _ => {}
            }
            match verifier.check(checkpoint).await {
                Err(error) if error.is_damage() => {
                    return Err(Fault::DamagedAmong {
                        checkpoint: checkpoint.name.clone(),
                        reason: error.to_string(),
                    });
                }
                checked => checked?,
            }
        }
        Ok(Outcome::Done)
    };
    running.cancel.run_until_cancelled(check).await.ok_or(Fault::Cancelled)?
}

/// Stands in for the upload of a copy that has not changed.
async fn check_parent(stores: &Stores, running: &Running, step: &Upload) -> Result<Outcome, Fault> {
    let mut parent_damage = None;
    if let Some(parent) = step.purpose.parent.as_ref().filter(|_| !planted(Bug::StoreNotChecked)) {
        match verify(stores, running, std::slice::from_ref(parent), false).await {
            Err(Fault::DamagedAmong { reason, .. }) => parent_damage = Some(reason),
            checked => drop(checked?),
        }
    }
    Ok(Outcome::Uploaded { checkpoint: None, kept: false, parent_damage })
}

/// Assembles the checkpoint's image from local images and the store, and uploads what the store lacks of it.
async fn repair(
    host: &Arc<Host>,
    stores: &Stores,
    running: &Running,
    step: &Repair,
) -> Result<Outcome, Fault> {
    let Repair { order, checkpoint, .. } = step;
    let damaged = reference(checkpoint);
    let store = stores.open_marked(&running.store_url, &running.cluster_id).await?;
    let store = store.scoped(Some(&damaged));
    if store.check_remotely().await?.is_some_and(|checked| !checked.readable) {
        let why = "cannot repair the checkpoint through the control nodes, because this agent did not have its volume last; \
                   start this agent with --store-access direct if no other has the data";
        return Err(Fault::Failed(MountError::Volume(why.to_owned())));
    }
    let cloned = step.clone();
    let sources = on_host(host, move |host| host.repair_sources(&cloned)).await?;
    let assembled = Arc::new(host.temp_file());
    let image = match store.describe(&damaged).await {
        Ok(described) => {
            let target = assembled.clone();
            let bytes = if sources.exact.is_some() { 0 } else { described.data_bytes };
            on_host(host, move |host| host.reserve(&target, bytes, None)).await?;
            let bases: Vec<_> = sources.exact.iter().chain(&sources.others).map(TempFile::path).collect();
            store.assemble(&damaged, assembled.path(), &bases, &running.progress).await?;
            assembled.path()
        }
        // Without the manifest, only an image that is known to have exactly its data will do.
        Err(error) => match &sources.exact {
            Some(exact) if error.is_damage() => exact.path(),
            _ => return Err(error.into()),
        },
    };
    let cluster = parse_id("cluster", &running.cluster_id)?;
    let target = Target { cluster, owner: parse_id("repair", &order.repair_id)?, sequence: 1 };
    let label = Label {
        volume: parse_id("volume", &order.volume_id)?,
        namespace: order.namespace.clone(),
        name: order.name.clone(),
        time: checkpoint.time,
        used_bytes: checkpoint.used_bytes,
        vm_written: checkpoint.vm_written,
    };
    let mut upload =
        sandkeeper_store::Upload::new(target, image, Some(damaged)).with_label(label).reading_parent();
    let replacement = store.upload(&mut upload, &running.progress).await?.map(|stored| Checkpoint {
        name: stored.reference.name,
        digest: stored.reference.digest,
        uploaded_bytes: stored.uploaded_bytes,
        ..checkpoint.clone()
    });
    mark(Mark::CheckpointRepaired);
    tracing::info!(
        volume = order.name,
        namespace = order.namespace,
        checkpoint = checkpoint.name,
        "repaired a checkpoint"
    );
    Ok(Outcome::Repaired(replacement))
}

async fn download(
    host: &Arc<Host>,
    stores: &Stores,
    running: &Running,
    step: Download,
) -> Result<Outcome, Fault> {
    let Download { checkpoint, base, headroom, .. } = step;
    let file = Arc::new(host.temp_file());
    let base = base.map(|copy_id| host.image(copy_id));
    let transfer = async {
        let store = stores.open(&running.store_url).await?.scoped(Some(&checkpoint));
        let bytes = store.describe(&checkpoint).await?.data_bytes;
        let target = file.clone();
        let reserved = on_host(host, move |host| host.reserve(&target, bytes, headroom)).await;
        reserved.map_err(|error| match headroom {
            Some(_) => Fault::NoSpace(format!("{error:#}")),
            None => error.into(),
        })?;
        Ok::<_, Fault>(store.download(&checkpoint, file.path(), base.as_deref(), &running.progress).await?)
    };
    match running.cancel.run_until_cancelled(transfer).await.ok_or(Fault::Cancelled)? {
        // An object missing from a different store is not damage.
        Err(Fault::Damaged(error))
            if stores.open_marked(&running.store_url, &running.cluster_id).await.is_err() =>
        {
            return Err(Fault::Failed(MountError::Volume(error)));
        }
        downloaded => drop(downloaded?),
    }
    on_host(host, move |host| host.cache_checkpoint(file.path(), &image_id(&checkpoint))).await?;
    Ok(Outcome::Done)
}
