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

use super::protocol::{Answer, Reach, Request, Response, Sandbox, Sandboxes, Settings};
use crate::plan;
use sandkeeper_agent_shared_shim::{accept, listener, message, report};

/// The most connections through the proxy. They may also take at most half of its file descriptors.
const MAX_CONNECTIONS: u64 = 16_384;
/// How long it goes on without a request from an agent. Its rules may be out of date meanwhile.
const WITHOUT_AGENT: Duration = Duration::from_mins(2);
/// How long a retired proxy keeps its connections.
const RETIRED_FOR: Duration = Duration::from_hours(24);
/// How long its last connections may take to be reset.
const CLOSE_TIME: Duration = Duration::from_millis(200);

/// The decisions since the last response.
static COUNTS: Mutex<BTreeMap<(i32, i32), u64>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Shim {
    proxy: Option<(Proxy, Reach)>,
    sandboxes: BTreeMap<Ipv4Addr, (Option<v1::EgressPlan>, Log)>,
    retired: Option<Instant>,
    is_finished: bool,
}

pub(crate) async fn serve() -> io::Result<()> {
    let listener = listener()?;
    let mut shim = Shim::default();
    let mut heard = Instant::now();
    while !shim.is_finished {
        let served = async { shim.respond(accept(&listener).await).await };
        match timeout(WITHOUT_AGENT.saturating_sub(heard.elapsed()), served).await {
            Ok(Ok(())) => heard = Instant::now(),
            Ok(Err(error)) => report(&error),
            Err(_) => {
                tracing::warn!("the agent has been silent for {WITHOUT_AGENT:?}; closing all connections");
                break;
            }
        }
    }
    // An exit alone would look like the end of each response.
    if let Some((proxy, _)) = shim.proxy.filter(|(proxy, _)| proxy.is_in_use()) {
        shim.sandboxes.keys().for_each(|address| proxy.remove(*address));
        tokio::time::sleep(CLOSE_TIME).await;
    }
    Ok(())
}

impl Shim {
    async fn respond(&mut self, mut socket: UnixStream) -> io::Result<()> {
        let (request, given, files) = message::receive(&mut socket).await?;
        let (response, (sandboxes, files)): (Response, _) = match self.execute(request, given, files).await {
            Ok(returned) => (Ok(std::mem::take(&mut *COUNTS.lock()).into_iter().collect()), returned),
            Err(error) => (Err(error.to_string()), Default::default()),
        };
        message::send(&mut socket, &response, &sandboxes, files).await
    }

    async fn execute(
        &mut self,
        request: Request,
        given: Sandboxes,
        files: Vec<OwnedFd>,
    ) -> io::Result<(Sandboxes, Vec<OwnedFd>)> {
        if let Request::Start(settings) = &request {
            self.proxy = Some((prepare(settings.clone(), files).await?, settings.reach.clone()));
        }
        let (proxy, reach) = self.proxy.as_ref().ok_or_else(|| io::Error::other("it has not started"))?;
        for (address, Sandbox { plan, answers, logs }) in given.all {
            let (kept, log) = self.sandboxes.entry(address.into()).or_default();
            for earlier in logs {
                log.merge(earlier);
            }
            if let Some(plan) = plan {
                let is_claimed = is_warm(kept.as_ref()) && !plan.warm;
                proxy
                    .set_policy(
                        address.into(),
                        EgressPlan::or_closed(Ok(kept.insert(plan).clone())).policy,
                        log,
                    )
                    .await;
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
        let of_log = |log| Sandbox { logs: vec![log], ..Sandbox::default() };
        let mut returned = (Sandboxes::default(), Vec::new());
        match request {
            Request::Start(_) => proxy.open()?,
            Request::Set => {}
            Request::Remove(address) => {
                proxy.remove(address);
                if let Some((plan, log)) = self.sandboxes.remove(&address) {
                    returned.0.refusals.extend(refusals(address, &log));
                    // A claim may be on its way.
                    if !is_warm(plan.as_ref()) {
                        returned.0.all.insert(address.into(), of_log(log.read()));
                    }
                }
            }
            Request::Log(address) => {
                returned.0.all.extend(
                    self.sandboxes.get(&address).map(|(_, log)| (address.into(), of_log(log.read()))),
                );
            }
            Request::Retire(wanted) if wanted != *reach => {
                return Err(io::Error::other("the agent's network settings have changed"));
            }
            Request::Retire(_) => {
                self.retired.get_or_insert_with(Instant::now);
                returned.1 = proxy.retire().await?;
                for (address, (plan, log)) in &self.sandboxes {
                    let answers = proxy.answers(*address).into_iter();
                    let answers = answers.map(|(address, name, expiry)| Answer {
                        address: address.into(),
                        name: name.to_string(),
                        seconds: expiry.saturating_duration_since(std::time::Instant::now()).as_secs() as u32,
                    });
                    let sandbox =
                        Sandbox { plan: plan.clone(), answers: answers.collect(), logs: vec![log.take()] };
                    returned.0.all.insert((*address).into(), sandbox);
                }
            }
            Request::Ping => {
                let refused = self.sandboxes.iter().filter_map(|(address, (_, log))| refusals(*address, log));
                returned.0.refusals.extend(refused);
                // A retired proxy passes on its log, which would end with it.
                if let Some(since) = self.retired {
                    self.is_finished = !proxy.is_in_use() || since.elapsed() > RETIRED_FOR;
                    let logs = self.sandboxes.iter().map(|(address, (_, log))| (*address, log.take()));
                    let logs = logs.filter(|(_, log)| !log.entries.is_empty());
                    returned.0.all.extend(logs.map(|(address, log)| (address.into(), of_log(log))));
                }
            }
        }
        Ok(returned)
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
