//! The benchmark workloads.

use std::collections::HashMap;

use clap::ValueEnum;
use futures::future::BoxFuture;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_client::{ClientError, Reason, v1};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::LoadError;
use crate::fan_out::{WRITERS, fan_out};
use crate::load::{Found, Load};
use crate::target::{Target, by_id};

/// The most outstanding creates per stream.
const MAX_IN_FLIGHT: usize = 256;
/// The default number of sandboxes in a batch.
pub const DEFAULT_BATCH: u16 = 64;

/// Kinds of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Work {
    /// One create per call
    Create,
    /// Atomic batches of creates; throughput counts sandboxes
    Batch,
    /// Creates over one stream per caller
    Stream,
    /// Create a sandbox, wait until it runs, terminate it, and wait until it is gone
    Cycle,
    /// Linearizable reads of one sandbox
    Get,
    /// Local reads of one sandbox
    GetLocal,
    /// Watchers receive the events of creates (from 16 callers, or at --rate); measures deliveries, and latency from
    /// the start of the create
    Watch,
}

impl Work {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Batch => "batch",
            Self::Stream => "stream",
            Self::Cycle => "cycle",
            Self::Get => "get",
            Self::GetLocal => "get-local",
            Self::Watch => "watch",
        }
    }

    /// Runs one round. Its sandboxes remain until [`Target::clean_up`]. `batch` is the number of sandboxes in
    /// a batch.
    ///
    /// # Errors
    /// If the measurement fails. Failed requests are part of the result.
    pub async fn run(self, target: &Target, load: Load, batch: u16) -> Result<Found, LoadError> {
        self.run_boxed(target.clone(), load, batch).await
    }

    /// An `async fn` would be compiled in the command line's crate, which is optimized for size.
    fn run_boxed(
        self,
        target: Target,
        load: Load,
        batch: u16,
    ) -> BoxFuture<'static, Result<Found, LoadError>> {
        Box::pin(async move {
            match self {
                Self::Create => creates(target, load).await,
                Self::Batch => batches(target, load, batch).await,
                Self::Stream => streams(&target, load).await,
                Self::Cycle => cycles(target, load).await,
                Self::Get => reads(target, load, v1::Consistency::Linearizable).await,
                Self::GetLocal => reads(target, load, v1::Consistency::Local).await,
                Self::Watch => watches(target, load).await,
            }
        })
    }
}

async fn creates(target: Target, load: Load) -> Result<Found, LoadError> {
    let found = load.run(move |caller, _| {
        let client = target.client(caller).clone();
        let create = target.next_create();
        async move { client.create(create).await.map(|_| 1).map_err(|error| code(&error)) }
    });
    Ok(found.await?)
}

async fn batches(target: Target, load: Load, batch: u16) -> Result<Found, LoadError> {
    let found = load.run(move |caller, _| {
        let client = target.client(caller).clone();
        let creates: Vec<_> = (0..batch).map(|_| target.next_create()).collect();
        let namespace = target.namespace().to_owned();
        let request = v1::BatchCreateSandboxesRequest { namespace, creates, ..Default::default() };
        async move {
            let created = client.batch_create(request).await.map_err(|error| code(&error))?;
            Ok(created.sandboxes.len() as u64)
        }
    });
    Ok(found.await?)
}

async fn cycles(target: Target, load: Load) -> Result<Found, LoadError> {
    let found = load.run(move |caller, _| {
        let target = target.clone();
        let create = target.next_create();
        async move { cycle(&target, caller, create).await.map(|()| 1).map_err(|error| code(&error)) }
    });
    Ok(found.await?)
}

async fn cycle(target: &Target, caller: u16, create: v1::CreateSandboxRequest) -> Result<(), ClientError> {
    let client = target.client(caller);
    // A STRONG create returns once the sandbox is running.
    let create = v1::CreateSandboxRequest { mode: v1::Mode::Strong.into(), ..create };
    let id = client.create(create).await?.sandbox.unwrap_or_default().sandbox_id;
    let request = v1::TerminateSandboxRequest { r#ref: Some(by_id(id.clone())), ..Default::default() };
    client.terminate(request).await?;
    client.wait(by_id(id), [v1::Phase::Gone]).await.map(drop)
}

async fn reads(target: Target, load: Load, consistency: v1::Consistency) -> Result<Found, LoadError> {
    let sandbox = target.client(0).create(target.next_create()).await?;
    let options = v1::ReadOptions {
        consistency: consistency.into(),
        min_revision: sandbox.header.unwrap_or_default().revision,
    };
    let id = sandbox.sandbox.unwrap_or_default().sandbox_id;
    let found = load.run(move |caller, _| {
        let client = target.client(caller).clone();
        let wanted = by_id(id.clone());
        async move { client.get(wanted, options).await.map(|_| 1).map_err(|error| code(&error)) }
    });
    Ok(found.await?)
}

/// Each caller has its own stream, and sends while it is below the in-flight limit.
async fn streams(target: &Target, load: Load) -> Result<Found, LoadError> {
    if load.rate.is_some() {
        return Err(LoadError::Rate);
    }
    let began = Instant::now();
    let mut callers = JoinSet::new();
    for caller in 0..load.callers {
        callers.spawn(one_stream(target.clone(), caller, began + load.duration));
    }
    let mut found = Found::gather(callers).await?;
    found.took = began.elapsed();
    Ok(found)
}

async fn one_stream(target: Target, caller: u16, end: Instant) -> Found {
    let mut found = Found::default();
    let (mut sender, mut responses) = target.client(caller).create_stream(target.namespace()).split();
    let mut sent: HashMap<u64, Instant> = HashMap::new();
    loop {
        let sends = sent.len() < MAX_IN_FLIGHT && Instant::now() < end;
        if !sends && sent.is_empty() {
            return found;
        }
        let began = Instant::now();
        tokio::select! {
            // Receive first, so that time spent waiting here does not count as latency.
            biased;
            response = responses.next(), if !sent.is_empty() => match response {
                Some(Ok(response)) => {
                    let began = sent.remove(&response.sequence).unwrap_or(began);
                    found.note(began, response.result.map(|_| 1).map_err(|error| code(&error)));
                }
                Some(Err(error)) => {
                    found.note(began, Err(code(&error)));
                    return found;
                }
                None => return found,
            },
            // The namespace is the stream's.
            sequence = sender.send(v1::CreateSandboxRequest { namespace: String::new(), ..target.next_create() }), if sends => {
                match sequence {
                    Some(sequence) => {
                        sent.insert(sequence, began);
                    }
                    None => return found,
                }
            }
        }
    }
}

/// The callers watch; others write.
async fn watches(target: Target, load: Load) -> Result<Found, LoadError> {
    let now = target.client(0).revision().await?;
    let filter = v1::EventFilter {
        namespace: target.namespace().to_owned(),
        types: vec![v1::EventType::SandboxCreated.into()],
        ..Default::default()
    };
    // Wait for each watch's first bookmark before the writes begin.
    let watches = (0..load.callers).map(|caller| {
        let mut watch = target.client(caller).watch(now + 1, filter.clone());
        async move { watch.next().await.map(|_| watch) }
    });
    let watchers = try_join_all(watches).await?.into_iter().map(|watch| {
        let names = watch.into_events().map(|event| event.map(|event| event.name));
        names.map_err(|error| code(&error)).boxed()
    });
    let watchers: Vec<stream::BoxStream<'static, _>> = watchers.collect();
    let writers = Load { callers: WRITERS, ..load };
    let found = fan_out(writers, watchers, move |caller, stamp| {
        let client = target.client(caller).clone();
        let create = target.next_create_named(&stamp);
        async move { client.create(create).await.map(drop).map_err(|error| code(&error)) }
    });
    Ok(found.await?)
}

/// The code under which an error is counted.
fn code(error: &ClientError) -> String {
    let code = match error {
        ClientError::Refused(refusal) => refusal.code_name(),
        ClientError::Unreachable(_) => "UNREACHABLE",
        ClientError::Deadline { .. } => Reason::DeadlineExceeded.name(),
        ClientError::Config(_) => Reason::InvalidArgument.name(),
    };
    code.to_owned()
}
