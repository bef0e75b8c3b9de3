//! The model of the campaign's writer. It appends numbered records to its volumes, and keeps the same write logs.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use tokio::time::sleep;

use super::kernel::{Kernel, OpenImage};
use crate::{disk, world};

/// The directory of the write logs.
pub const WRITE_LOGS: &str = "write-logs";
/// The time between two records.
const PAUSE: Duration = Duration::from_millis(150);

/// What one run of a sandbox does with one volume.
struct Run {
    name: String,
    log: File,
    image: OpenImage,
    number: u64,
}

fn log(mut file: &File, text: &str) {
    let now = world::now();
    let line = format!("{}.{:02} {text}\n", now.as_secs(), now.subsec_millis() / 10);
    disk::unfailing(|| file.write_all(line.as_bytes())).expect("a write log can be written");
}

impl Run {
    fn start(kernel: &Kernel, spec: &SandboxSpec, kind: VolumeKind, image: &Path) -> Option<Self> {
        let kind = if kind == VolumeKind::Home { "home" } else { "named" };
        let name = format!("{}.{}.{kind}.{}", spec.sandbox_id, spec.generation, rand::random::<u32>());
        let file = File::create(Path::new(WRITE_LOGS).join(&name)).expect("a write log can be created");
        let opened = kernel.open(image).inspect_err(|error| log(&file, &format!("error {error:#}")));
        let (image, found) = opened.ok()?;
        log(&file, &format!("found {} {}", found.number, found.run));
        Some(Self { name, log: file, image, number: found.number })
    }

    fn append(&mut self) -> Option<()> {
        self.number += 1;
        let appended = self.image.append(&format!("{} {}\n", self.number, self.name));
        let outcome = if appended.is_ok() { "wrote" } else { "error cannot append record" };
        log(&self.log, &format!("{outcome} {}", self.number));
        appended.ok()
    }
}

/// Writes until a write fails. `images` are those of the spec's volumes.
pub(super) async fn write(kernel: &Kernel, spec: &SandboxSpec, images: &[PathBuf]) {
    let volumes = spec.volumes.iter().zip(images);
    let runs = volumes.map(|(volume, image)| Run::start(kernel, spec, volume.kind, image));
    let Some(mut runs) = runs.collect::<Option<Vec<_>>>() else { return };
    while runs.iter_mut().try_for_each(Run::append).is_some() {
        // An idle volume takes other paths than one that always changes.
        sleep(if rand::random_bool(0.02) { 40 * PAUSE } else { PAUSE }).await;
    }
}
