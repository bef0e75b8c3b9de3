//! Executes steps on real images.

use std::sync::Arc;
use std::time::Instant;

use crate::host::Host;
use crate::plan::Running;
use crate::step::{Download, Fault, Outcome, Step, Upload};
use crate::transfer::Stores;

pub(crate) async fn execute(host: &Arc<Host>, stores: &Stores, running: &Running) -> Result<Outcome, Fault> {
    match running.step.clone() {
        Step::Upload(step) => upload(host, stores, running, step).await,
        Step::Download(step) => download(host, stores, running, step).await,
        step => Ok(blocking(host, move |host| host.execute(&step)).await?),
    }
}

async fn blocking<T: Send + 'static>(
    host: &Arc<Host>,
    work: impl FnOnce(&Host) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let host = host.clone();
    tokio::task::spawn_blocking(move || work(&host)).await?
}

async fn upload(
    host: &Arc<Host>,
    stores: &Stores,
    running: &Running,
    step: Arc<Upload>,
) -> Result<Outcome, Fault> {
    let began = Instant::now();
    let (target, path) = (step.target()?, step.snapshot.file.path());
    let mut resume = step.resume.lock().await;
    let upload = if let Some(upload) = resume.take() {
        upload
    } else {
        let (parent, snapshot) = (step.purpose.parent.clone(), path.to_owned());
        let changed =
            blocking(host, move |host| Ok(parent.and_then(|parent| host.changes(&parent.digest, &snapshot))));
        let upload = sandkeeper_store::Upload::new(target, path, step.purpose.parent.clone());
        match changed.await? {
            Some(changed) => upload.with_changed(changed),
            None => upload,
        }
    };
    let upload = resume.insert(upload);
    let transfer = async {
        let store = stores.for_upload(&running.store_url, target).await?;
        Ok::<_, Fault>(store.upload(upload, &running.progress).await?)
    };
    let Some(stored) = running.cancel.run_until_cancelled(transfer).await.ok_or(Fault::Cancelled)?? else {
        return Ok(Outcome::Uploaded { checkpoint: None, kept: false });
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
    let (digest, snapshot) = (checkpoint.digest.clone(), path.to_owned());
    let kept = blocking(host, move |host| host.keep(&snapshot, &digest)).await;
    if let Err(error) = &kept {
        tracing::warn!(volume = step.record.name, "cannot cache the checkpoint: {error:#}");
    }
    Ok(Outcome::Uploaded { checkpoint: Some(checkpoint), kept: kept.is_ok() })
}

async fn download(
    host: &Arc<Host>,
    stores: &Stores,
    running: &Running,
    step: Download,
) -> Result<Outcome, Fault> {
    let Download { checkpoint, base, headroom } = step;
    let file = Arc::new(host.temp_file());
    let base = base.map(|copy_id| host.image(copy_id));
    let transfer = async {
        let store = stores.get(&running.store_url).await?;
        let bytes = store.describe(&checkpoint).await?.data_bytes;
        let target = file.clone();
        let reserved = blocking(host, move |host| host.reserve(&target, bytes, headroom)).await;
        reserved.map_err(|error| match headroom {
            Some(_) => Fault::NoSpace(format!("{error:#}")),
            None => error.into(),
        })?;
        Ok::<_, Fault>(store.download(&checkpoint, file.path(), base.as_deref(), &running.progress).await?)
    };
    running.cancel.run_until_cancelled(transfer).await.ok_or(Fault::Cancelled)??;
    blocking(host, move |host| host.keep(file.path(), &checkpoint.digest)).await?;
    Ok(Outcome::Done)
}
