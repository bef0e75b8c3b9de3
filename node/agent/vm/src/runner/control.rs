//! Pauses, continues and saves a running VM, and passes signals to its workload, one change at a time.

use std::io;
use std::time::{Duration, SystemTime};

use futures::stream::{self, LocalBoxStream, StreamExt};
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::guest::{self, Guest};
use super::image;
use super::record::{End, Recorder};
use super::server::ChangeRequest;
use super::start::Storage;
use super::wire::{Change, State};
use crate::context::Context;
use crate::memory::Key;
use crate::protocol::Request;
use crate::qemu::Qmp;

/// How often a terminating guest syncs, since the kill at the end of its grace period loses its page cache.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const FORWARDED: [Signal; 6] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2];

/// The signals that are meant for the workload.
pub(super) fn signals() -> io::Result<LocalBoxStream<'static, i32>> {
    let streams = FORWARDED.into_iter().map(|forwarded| {
        let number = forwarded as i32;
        let mut signal = signal(SignalKind::from_raw(number))?;
        Ok(stream::poll_fn(move |context| signal.poll_recv(context)).map(move |()| number))
    });
    Ok(stream::select_all(streams.collect::<io::Result<Vec<_>>>()?).boxed_local())
}

pub(super) struct Control<'a> {
    pub(super) qmp: Qmp,
    pub(super) guest: &'a Guest,
    pub(super) storage: Option<Storage>,
    pub(super) state: &'a watch::Sender<State>,
    pub(super) recorder: &'a mut Recorder,
}

impl Control<'_> {
    /// Returns once the VM is saved. If it is cancelled, no key has been recorded.
    pub(super) async fn run(
        mut self,
        mut changes: mpsc::Receiver<ChangeRequest>,
        mut signals: LocalBoxStream<'_, i32>,
    ) -> Key {
        let mut terminating = false;
        loop {
            tokio::select! {
                Some(number) = signals.next() => {
                    terminating |= number == Signal::SIGTERM as i32;
                    // A failure shows as a workload that does not end, and then the shim kills the VM.
                    let _ = self.signal(number).await;
                }
                () = sleep(SYNC_INTERVAL), if terminating && !self.is_paused() => {
                    let _ = guest::request(&self.guest.session, Request::Sync).await;
                }
                Some(ChangeRequest { change, reply }) = changes.recv() => {
                    let result = match change {
                        Change::Pause => self.pause().await,
                        Change::Resume => self.resume().await,
                        Change::Save => match self.save().await {
                            Ok(key) => return key,
                            Err(error) => Err(error).cannot("save the memory"),
                        },
                    };
                    let _ = reply.send(result);
                }
            }
        }
    }

    fn is_paused(&self) -> bool {
        *self.state.borrow() == State::Paused
    }

    async fn signal(&mut self, number: i32) -> io::Result<()> {
        if self.is_paused() {
            self.resume().await?;
        }
        guest::request(&self.guest.session, Request::Signal(number)).await
    }

    async fn pause(&mut self) -> io::Result<()> {
        if !self.is_paused() {
            self.stop().await?;
            self.state.send_replace(State::Paused);
        }
        Ok(())
    }

    async fn stop(&mut self) -> io::Result<()> {
        if self.storage.is_some() {
            // This prepares for a save. A guest that does not cooperate is stopped anyway: its memory still matches its
            // disks, and only a cold start would miss its latest writes.
            let _ = self.guest.freeze().await;
        }
        self.qmp.stop().await
    }

    async fn resume(&mut self) -> io::Result<()> {
        self.qmp.resume().await?;
        self.state.send_replace(State::Running);
        // The VM runs, whatever the guest replies. A guest that does not thaw its processes harms only itself.
        let request = Request::Resume { time: SystemTime::now(), identity: None };
        let _ = guest::request(&self.guest.session, request).await;
        Ok(())
    }

    async fn save(&mut self) -> io::Result<Key> {
        let was_paused = self.state.send_replace(State::Saving) == State::Paused;
        let result = self.try_save(was_paused).await;
        if result.is_err() {
            self.state.send_replace(State::Paused);
        }
        result
    }

    async fn try_save(&mut self, was_paused: bool) -> io::Result<Key> {
        if !was_paused {
            self.stop().await?;
        }
        let storage =
            self.storage.as_ref().ok_or_else(|| io::Error::other("the VM has no machine volume"))?;
        let key = image::save(&mut self.qmp, &storage.image, &storage.disks, storage.timeout).await?;
        // Once the key is in the record, the guest must never run again, so nothing may be awaited or fail after this.
        self.recorder.update(|record| record.end = Some(End::Saved(key.clone())))?;
        // If the key is not durable and the host crashes, the sandbox has exited without saved memory.
        let _ = self.recorder.sync();
        Ok(key)
    }
}
