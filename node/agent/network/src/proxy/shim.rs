//! `sandkeeper shim-egress`: the process of the egress proxy. It has its rules and secrets only in memory.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::EgressPlan;
use sandkeeper_egress::{Config, Log, Proxy};
use sandkeeper_proto::v1;
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use super::protocol::{Answer, Reach, Reply, Request, Response, Sandbox, Sandboxes, Settings};
use crate::plan;
use sandkeeper_agent_shared_shim::message::Received;
use sandkeeper_agent_shared_shim::{accept, listener, message, report};

/// The most connections through the proxy. They may also take at most half of its file descriptors.
const MAX_CONNECTIONS: u64 = 16_384;
/// How long it goes on without a request from an agent. Its rules may be out of date meanwhile.
const AGENT_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a retired proxy keeps its connections.
const MAX_RETIREMENT: Duration = Duration::from_hours(24);
/// How long its last connections may take to be reset.
const CLOSE_TIME: Duration = Duration::from_millis(200);

/// The decisions since the last response.
static COUNTS: Mutex<BTreeMap<(i32, i32), u64>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Shim {
    /// Set by [`Request::Start`].
    started: Option<Started>,
    sandboxes: BTreeMap<Ipv4Addr, Served>,
    /// When a successor took its listeners.
    retired: Option<Instant>,
    is_finished: bool,
}

struct Started {
    proxy: Proxy,
    reach: Reach,
}

/// A sandbox that the proxy serves.
#[derive(Default)]
struct Served {
    plan: Option<v1::EgressPlan>,
    log: Log,
}

pub(crate) async fn serve() -> io::Result<()> {
    let listener = listener()?;
    let mut shim = Shim::default();
    let mut last_request = Instant::now();
    while !shim.is_finished {
        let served = async { shim.respond(accept(&listener).await).await };
        match timeout(AGENT_TIMEOUT.saturating_sub(last_request.elapsed()), served).await {
            Ok(Ok(())) => last_request = Instant::now(),
            Ok(Err(error)) => report(&error),
            Err(_) => {
                tracing::warn!("the agent has been silent for {AGENT_TIMEOUT:?}; closing all connections");
                break;
            }
        }
    }
    // An exit alone would look like the end of each response.
    if let Some(Started { proxy, .. }) = shim.started.filter(|started| started.proxy.is_in_use()) {
        shim.sandboxes.keys().for_each(|address| proxy.remove(*address));
        tokio::time::sleep(CLOSE_TIME).await;
    }
    Ok(())
}

impl Shim {
    async fn respond(&mut self, mut socket: UnixStream) -> io::Result<()> {
        let Received { header: request, body: given, files } = message::read(&mut socket).await?;
        let (response, reply): (Response, _) = match self.execute(request, given, files).await {
            Ok(reply) => (Ok(std::mem::take(&mut *COUNTS.lock()).into_iter().collect()), reply),
            Err(error) => (Err(error.to_string()), Reply::default()),
        };
        message::send(&mut socket, &response, &reply.sandboxes, reply.listeners).await
    }

    async fn execute(
        &mut self,
        request: Request,
        given: Sandboxes,
        files: Vec<OwnedFd>,
    ) -> io::Result<Reply> {
        if let Request::Start(settings) = &request {
            let proxy = prepare(settings.clone(), files).await?;
            self.started = Some(Started { proxy, reach: settings.reach.clone() });
        }
        let Started { proxy, reach } =
            self.started.as_ref().ok_or_else(|| io::Error::other("it has not started"))?;
        for (address, Sandbox { plan, answers, logs }) in given.all {
            let Served { plan: current_plan, log } = self.sandboxes.entry(address.into()).or_default();
            for earlier in logs {
                log.merge(earlier);
            }
            if let Some(plan) = plan {
                let is_claimed = is_warm(current_plan.as_ref()) && !plan.warm;
                *current_plan = Some(plan.clone());
                proxy.set_policy(address.into(), EgressPlan::or_closed(Ok(plan)).policy, log).await;
                // What a warm instance did before its claim is not part of its owner's log.
                if is_claimed {
                    log.take();
                }
            }
            for answer in answers {
                proxy.remember(
                    address.into(),
                    answer.address.into(),
                    &answer.name.parse().map_err(io::Error::other)?,
                    std::time::Instant::now() + Duration::from_secs(answer.seconds.into()),
                );
            }
        }
        let with_log = |log| Sandbox { logs: vec![log], ..Sandbox::default() };
        let mut reply = Reply::default();
        match request {
            Request::Start(_) => proxy.open()?,
            Request::Set => {}
            Request::Remove(address) => {
                proxy.remove(address);
                if let Some(Served { plan, log }) = self.sandboxes.remove(&address) {
                    reply.sandboxes.refusals.extend(refusals(address, &log));
                    // A claim may be on its way.
                    if !is_warm(plan.as_ref()) {
                        reply.sandboxes.all.insert(address.into(), with_log(log.read()));
                    }
                }
            }
            Request::Log(address) => {
                if let Some(Served { log, .. }) = self.sandboxes.get(&address) {
                    reply.sandboxes.all.insert(address.into(), with_log(log.read()));
                }
            }
            Request::Retire(wanted) if wanted != *reach => {
                return Err(io::Error::other("the agent's network settings have changed"));
            }
            Request::Retire(_) => {
                self.retired.get_or_insert_with(Instant::now);
                reply.listeners = proxy.retire().await?;
                for (address, Served { plan, log }) in &self.sandboxes {
                    let answers = proxy.answers(*address).into_iter();
                    let answers = answers.map(|(address, name, expiry)| Answer {
                        address: address.into(),
                        name: name.to_string(),
                        seconds: expiry.saturating_duration_since(std::time::Instant::now()).as_secs() as u32,
                    });
                    let sandbox =
                        Sandbox { plan: plan.clone(), answers: answers.collect(), logs: vec![log.take()] };
                    reply.sandboxes.all.insert((*address).into(), sandbox);
                }
            }
            Request::Ping => {
                let refused =
                    self.sandboxes.iter().filter_map(|(address, Served { log, .. })| refusals(*address, log));
                reply.sandboxes.refusals.extend(refused);
                // A retired proxy passes on its log, which would end with it.
                if let Some(since) = self.retired {
                    self.is_finished = !proxy.is_in_use() || since.elapsed() > MAX_RETIREMENT;
                    let logs =
                        self.sandboxes.iter().map(|(address, Served { log, .. })| (*address, log.take()));
                    let logs = logs.filter(|(_, log)| !log.entries.is_empty());
                    reply.sandboxes.all.extend(logs.map(|(address, log)| (address.into(), with_log(log))));
                }
            }
        }
        Ok(reply)
    }
}

fn is_warm(plan: Option<&v1::EgressPlan>) -> bool {
    plan.is_some_and(|plan| plan.warm)
}

fn refusals(address: Ipv4Addr, log: &Log) -> Option<(u32, v1::EgressLog)> {
    let entries = log.take_refusals();
    (!entries.is_empty()).then(|| (address.into(), v1::EgressLog { entries, ..v1::EgressLog::default() }))
}

async fn prepare(
    Settings { hub, name_servers, reach }: Settings,
    listeners: Vec<OwnedFd>,
) -> io::Result<Proxy> {
    let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    let upstream = reach.upstream.map(|url| url.parse()).transpose().map_err(io::Error::other)?;
    let config = Config {
        address: plan::gateway(reach.subnet),
        subnet: reach.subnet,
        name_servers,
        allowed_private: reach.allowed_private,
        upstream: upstream.map(|proxy| (proxy, Handle::current())),
        max_connections: MAX_CONNECTIONS.min(open_files / 4) as usize,
        count: |protocol, outcome| *COUNTS.lock().entry((protocol.into(), outcome.into())).or_default() += 1,
    };
    netns::on_a_thread(move || netns::enter(&hub).and_then(|()| Proxy::prepare(config, listeners))).await
}
