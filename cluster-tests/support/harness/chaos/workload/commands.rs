//! Clients that pipe random bytes through commands in a process sandbox. They never repeat a command.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use rand::RngExt;
use sandkeeper_client::{Bytes, Client, ExecEvent, ExecTask, v1};
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::REAL;
use super::caller::{Caller, create};
use super::witnesses::change;
use crate::chaos::invariants::commands::{Commands, Echo};
use crate::chaos::record::Outcome;
use crate::chaos::violation::Invariant;
use crate::{Api, alive, by_id, children_of, liveness_log};

/// The time for a command to start. It equals the time for which a running one waits, and exceeds every outage.
const DEADLINE: Duration = Duration::from_mins(2);
/// The size of one write.
const CHUNK: usize = 2_048;
/// The pause between writes, and between commands.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the processes of a sandbox may outlive a command that ended with it.
const DYING: Duration = Duration::from_secs(1);
/// The main process of the sandboxes.
const MAIN: [&str; 2] = ["sleep", "365d"];

/// Runs commands with `chunks` writes each until told to stop. They log their starts in the file `log`.
pub(super) async fn work(mut caller: Caller, apis: Vec<Api>, log: PathBuf, chunks: usize) {
    let mut starts = File::create_new(&log).expect("the campaign's directory is writable");
    let from = |first| Api::client(&[&apis[first..], &apis[..first]].concat(), DEADLINE);
    let clients: Vec<_> = (0..apis.len()).map(from).collect();
    let mut commands = Commands::default();
    while let Some((sandbox, main)) = Box::pin(new_sandbox(&mut caller)).await {
        while !caller.is_over() && alive(main) {
            let (client, began) = (&clients[caller.rng.random_range(0..clients.len())], liveness_log::now());
            let input = (0..chunks * CHUNK).map(|_| caller.rng.random()).collect();
            let mut echo = Echo { id: caller.request_id("x-"), input, output: Vec::new(), error: None };
            if let Err(error) = Box::pin(run(client, &sandbox.sandbox_id, &log, &mut echo)).await {
                let error = echo.error.insert(error.to_string().replace('\n', " "));
                caller.oracle().remark(&format!("command {} in {}: {error}", echo.id, sandbox.sandbox_id));
                sleep(DYING).await;
            }
            let may_fail = !alive(main) || had_full_disk(&caller, &sandbox.agent_id, began);
            let logged = std::io::read_to_string(&mut starts).expect("the log is readable");
            let result = commands.judge(&echo, &logged, may_fail);
            // A campaign in which no command succeeds must not count as checked.
            if echo.error.is_none() || result.is_err() {
                let result = result.map_err(|breach| breach.about(&sandbox.sandbox_id));
                caller.oracle().checked(Invariant::Commands, result);
            }
            caller.rest(PAUSE).await;
        }
        change(&mut caller, "terminate", sandbox.sandbox_id).await;
    }
}

/// Returns a running sandbox and the id of its main process, or `None` at the end of the work. The sandbox has neither
/// a lease nor a volume, so it outlives outages and drains.
async fn new_sandbox(caller: &mut Caller) -> Option<(v1::Sandbox, i32)> {
    while !caller.is_over() {
        let request_id = caller.request_id("c-");
        let request = v1::CreateSandboxRequest {
            name: request_id.clone(),
            request_id,
            namespace: "commands".to_owned(),
            pool_ref: REAL.to_owned(),
            command: MAIN.map(str::to_owned).into(),
            mode: v1::Mode::Strong.into(),
            ..v1::CreateSandboxRequest::default()
        };
        if let Outcome::Created { sandbox, .. } = create(caller, request).await {
            let processes = block_in_place(|| children_of(&sandbox.sandbox_id));
            if let Some((main, _)) = processes.into_iter().find(|(_, line)| *line == MAIN.join(" ")) {
                return Some((*sandbox, main));
            }
            change(caller, "terminate", sandbox.sandbox_id).await;
        }
        caller.rest(PAUSE).await;
    }
    None
}

fn had_full_disk(caller: &Caller, agent: &str, since: u64) -> bool {
    caller.oracle().notes().full_disks.iter().any(|full| full.agent == agent && full.until >= since)
}

/// Runs the command, and collects its output.
async fn run(client: &Client, sandbox_id: &str, log: &Path, echo: &mut Echo) -> anyhow::Result<()> {
    let script = format!("echo {} >> '{}'; exec cat", echo.id, log.display());
    let command = vec!["sh".to_owned(), "-c".to_owned(), script];
    let command = v1::ExecCommand { command, stdin: true, ..v1::ExecCommand::default() };
    let (input, mut output) = client.exec(by_id(sandbox_id), ExecTask::Command(command)).await?.split();
    let write = async {
        for (index, chunk) in echo.input.chunks(CHUNK).enumerate() {
            if index > 0 {
                sleep(PAUSE).await;
            }
            input.write(Bytes::copy_from_slice(chunk)).await;
        }
        input.end().await;
        Ok(())
    };
    let read = async {
        loop {
            match output.next().await? {
                ExecEvent::Stdout(bytes) => echo.output.extend_from_slice(&bytes),
                ExecEvent::Exited(0) => return Ok(()),
                other => bail!("unexpected {other:?}"),
            }
        }
    };
    tokio::try_join!(write, read).map(drop)
}
