//! Clients whose sandboxes write to volumes. They take the sandboxes through their life cycle at random.

use std::path::PathBuf;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use sandkeeper_client::{Client, v1};

use super::caller::{Caller, create, sandbox};
use super::volume_calls::{self, SMALLEST};
use crate::by_id;
use crate::chaos::record::{Action, Outcome};
use crate::chaos::volumes::notes::{Promise, Promised};
use crate::chaos::volumes::settings::NAMESPACE;
use crate::chaos::volumes::write_log;
use crate::liveness_log;

/// The usual number of sandboxes of a client. A fork, or a race for a named volume, can add one.
const USUAL: usize = 2;
/// The time between two steps, in milliseconds.
const PAUSE: std::ops::Range<u64> = 200..1_500;
/// The shortest recovery timeout that the API accepts.
const RECOVERY_SECONDS: u32 = 5;
/// Where a sandbox mounts a named volume.
const NAMED_PATH: &str = "/srv";

struct Writer {
    caller: Caller,
    pool: &'static str,
    write_logs: PathBuf,
    /// Its sandboxes as they were created, oldest first.
    mine: Vec<v1::Sandbox>,
}

/// Works until the work ends, and then stops its sandboxes.
pub(super) async fn work(caller: Caller, pool: &'static str, write_logs: PathBuf) {
    let mut writer = Writer { caller, pool, write_logs, mine: Vec::new() };
    while !writer.caller.is_over() {
        Box::pin(writer.step()).await;
        writer.pause().await;
    }
    for sandbox in std::mem::take(&mut writer.mine) {
        writer.change("stop", &sandbox).await;
    }
}

impl Writer {
    async fn pause(&mut self) {
        let pause = self.caller.rng.random_range(PAUSE);
        self.caller.rest(Duration::from_millis(pause)).await;
    }

    async fn step(&mut self) {
        let Some(chosen) = self.mine.choose(&mut self.caller.rng).cloned() else {
            return self.create().await;
        };
        let mount = chosen.volumes.choose(&mut self.caller.rng);
        let volume = mount.map_or_default(|mount| mount.volume.clone());
        let can_fork = chosen.volumes.iter().all(|mount| mount.kind() == v1::VolumeKind::Home);
        match self.caller.rng.random_range(0..100) {
            0..22 => self.stop_and_start(&chosen, &volume).await,
            22..30 => self.change("reset", &chosen).await,
            30..38 => self.change("update", &chosen).await,
            // The sandbox may have failed.
            38..42 => self.change("start", &chosen).await,
            42..56 => volume_calls::checkpoint(&mut self.caller, &volume).await,
            56..64 => volume_calls::snapshot(&mut self.caller, &volume).await,
            64..68 => volume_calls::replace_named(&mut self.caller).await,
            68..76 if self.mine.len() <= USUAL => self.create_with(false, true).await,
            76..88 if can_fork && self.mine.len() <= USUAL => self.fork(&chosen).await,
            _ if self.mine.len() >= USUAL => {
                let oldest = self.mine.remove(0);
                self.change("terminate", &oldest).await;
            }
            _ => self.create().await,
        }
    }

    async fn stop_and_start(&mut self, sandbox: &v1::Sandbox, volume: &str) {
        self.change("stop", sandbox).await;
        // Some starts arrive while the sandbox is still stopping.
        if self.caller.rng.random_bool(0.7) {
            self.pause().await;
        }
        match self.caller.rng.random_range(0..10) {
            0..3 => volume_calls::resize(&mut self.caller, volume).await,
            3..5 => volume_calls::unpin(&mut self.caller, volume).await,
            _ => {}
        }
        self.change("start", sandbox).await;
    }

    /// Creates a sandbox with a home, a named volume, or both.
    async fn create(&mut self) {
        let choices = [(true, false), (true, false), (false, true), (true, true)];
        let (has_home, has_named) = choices[self.caller.rng.random_range(0..choices.len())];
        self.create_with(has_home, has_named).await;
    }

    /// Another sandbox often holds the named volume, and the create is then rejected.
    async fn create_with(&mut self, has_home: bool, has_named: bool) {
        let request_id = self.caller.request_id("c-");
        let mut request = v1::CreateSandboxRequest {
            name: request_id.clone(),
            request_id,
            namespace: NAMESPACE.to_owned(),
            pool_ref: self.pool.to_owned(),
            command: write_log::command(),
            wait_for_capacity: true,
            ..v1::CreateSandboxRequest::default()
        };
        if self.caller.rng.random_bool(0.7) {
            request.set_failure_policy(v1::FailurePolicy::AutoRecreate);
            request.recovery_timeout_seconds = RECOVERY_SECONDS;
        }
        let mut volumes = Vec::new();
        if has_home {
            let from_snapshot = volume_calls::some_snapshot(&mut self.caller).await;
            let size_bytes = if from_snapshot.is_empty() { SMALLEST } else { 0 };
            request.home = Some(v1::OwnedVolume { size_bytes, from_snapshot });
            volumes.push("home:/home/agent".to_owned());
        }
        if has_named {
            let volume = volume_calls::create_named(&mut self.caller).await;
            request.volumes.push(v1::VolumeMount {
                volume,
                path: NAMED_PATH.to_owned(),
                ..Default::default()
            });
            volumes.push(format!("named:{NAMED_PATH}"));
        }
        request.envs.insert("VOLUMES".to_owned(), volumes.join(" "));
        request.envs.insert("WRITE_LOGS".to_owned(), self.write_logs.to_string_lossy().into_owned());
        if let Outcome::Created { sandbox, .. } = create(&mut self.caller, request).await {
            self.mine.push(*sandbox);
        }
    }

    async fn fork(&mut self, source: &v1::Sandbox) {
        let request_id = self.caller.request_id("c-");
        let request = v1::ForkSandboxRequest {
            name: request_id.clone(),
            request_id,
            r#ref: Some(by_id(&source.sandbox_id)),
            wait_for_capacity: true,
            ..v1::ForkSandboxRequest::default()
        };
        let call = async |client: Client| {
            client.fork(request.clone()).await.map(|answer| sandbox(answer.header, answer.sandbox))
        };
        let began = liveness_log::now();
        let action = Action::Change { call: "fork", sandbox_id: source.sandbox_id.clone() };
        if let Outcome::Sandbox { sandbox: fork, at } = self.caller.until_known(action, call).await {
            for (from, to) in source.volumes.iter().zip(&fork.volumes) {
                let (volume_id, result) = (from.volume_id.clone(), Promised::Fork(to.volume_id.clone()));
                self.caller.oracle().notes().promises.push(Promise {
                    volume_id,
                    began,
                    revision: at,
                    result,
                });
            }
            self.mine.push(*fork);
        }
    }

    async fn change(&mut self, what: &'static str, target: &v1::Sandbox) {
        let request_id = self.caller.request_id("c-");
        let call = async |client: Client| {
            let (request_id, r#ref) = (request_id.clone(), Some(by_id(&target.sandbox_id)));
            match what {
                "stop" => {
                    let request = v1::StopSandboxRequest { request_id, r#ref, ..Default::default() };
                    client.stop(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
                }
                "start" => {
                    let request = v1::StartSandboxRequest {
                        request_id,
                        r#ref,
                        expected_revision: 0,
                        wait_for_capacity: true,
                        cold: false,
                        queue_timeout: None,
                    };
                    client.start(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
                }
                "reset" => {
                    let request = v1::ResetSandboxRequest { request_id, r#ref, expected_revision: 0 };
                    client.reset(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
                }
                "update" => {
                    let request = v1::UpdateSandboxRequest {
                        envs: [("ROUND".to_owned(), request_id.clone())].into(),
                        update_mask: Some(prost_types::FieldMask { paths: vec!["envs".to_owned()] }),
                        request_id,
                        r#ref,
                        ..Default::default()
                    };
                    client.update(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
                }
                _ => {
                    let request = v1::TerminateSandboxRequest { request_id, r#ref, ..Default::default() };
                    client.terminate(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
                }
            }
        };
        let action = Action::Change { call: what, sandbox_id: target.sandbox_id.clone() };
        self.caller.until_known(action, call).await;
    }
}
