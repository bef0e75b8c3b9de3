//! The steps of the demo.

use std::time::Instant;

use anyhow::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::{Client, ClientError, Code, v1};

use super::{CALL_DEADLINE, Demo, STEP_DEADLINE, by_id, by_name, linearizable, terminate, workload};
use crate::linux::dev::processes::{self, Process};
use crate::linux::dev::transcript::{list, say};

impl Demo<'_> {
    pub(super) async fn create_through_each_node(&mut self) -> Result<(), CliError> {
        self.transcript.step(
            "Create a sandbox through each control node. Every node forwards the request to the leader.",
        )?;
        let nodes = self.node_clients();
        let mut rows = Vec::new();
        let mut names = Vec::new();
        for (number, (node, client)) in nodes.iter().enumerate() {
            let name = format!("hello-{}", number + 1);
            let began = Instant::now();
            let created = client.create(workload(&name)).await?.sandbox.unwrap_or_default();
            let responded = began.elapsed();
            let running = self.until_running(&created.sandbox_id).await?;
            let runs = began.elapsed();
            let pid = self.pid_of(&running).await?;
            rows.push(vec![
                node.clone(),
                name.clone(),
                created.sandbox_id.clone(),
                running.agent_id,
                pid.to_string(),
                human::stopwatch(responded),
                human::stopwatch(runs),
            ]);
            names.push((name, created.sandbox_id));
        }
        say(output::table(&["THROUGH", "SANDBOX", "ID", "AGENT", "PID", "ANSWERED", "RUNNING"], rows))?;
        self.transcript
            .check(true, "each sandbox runs as a real process on this machine (see ps -fp PID)")?;
        let mut same = true;
        for (_, client) in &nodes {
            for (name, id) in &names {
                let seen = client.get(by_name(name), linearizable()).await?.sandbox.unwrap_or_default();
                same &= seen.sandbox_id == *id && seen.phase() == v1::Phase::Running;
            }
        }
        self.transcript.check(same, "every node returns all sandboxes, with the same IDs")?;
        // Created through the first node and read through the last. The log comes from the agent either way.
        let text = self.first_line(&nodes[nodes.len() - 1].1, &names[0].0).await?;
        let expected = format!("hello from {}", names[0].0);
        self.transcript.check(
            text == expected,
            format!("{} wrote {text:?}, read through {}", names[0].0, nodes[nodes.len() - 1].0),
        )
    }

    pub(super) async fn one_view_of_capacity(&mut self) -> Result<(), CliError> {
        self.transcript.step(
            "Query each node for the capacity. Every agent connects to all nodes but is counted once.",
        )?;
        let responses = self.same_revision().await?;
        say_capacity(&responses)?;
        let total = self.cluster.layout().total_slots();
        let wrong = total * self.cluster.layout().nodes.len() as u64;
        let right = responses.iter().all(|(_, response)| response.total.unwrap_or_default().slots == total);
        self.transcript.check(right, format!("every node reports {total} slots, never {wrong}"))?;
        self.check_digests(&responses)
    }

    pub(super) async fn fill_it_up(&mut self) -> Result<(), CliError> {
        let free = self.client.capacity(linearizable()).await?.free.unwrap_or_default().slots;
        self.transcript.step(&format!(
            "Fill the {free} free slots. The next create is refused before anything starts."
        ))?;
        let mut ids = Vec::new();
        for number in 1..=free {
            let created = self.client.create(workload(&format!("fill-{number}"))).await?;
            ids.push(created.sandbox.unwrap_or_default().sandbox_id);
        }
        let refused = self.client.create(workload("one-too-many")).await;
        let (code, message) = match refused {
            Err(ClientError::Refused(refusal)) => (Some(refusal.code), refusal.to_string()),
            Err(error) => return Err(error.into()),
            Ok(_) => (None, "the create was accepted".to_owned()),
        };
        self.transcript.check(code == Some(Code::ResourceExhausted), message)?;
        for id in &ids {
            let running = self.until_running(id).await?;
            self.pid_of(&running).await?;
            self.client.terminate(terminate(by_id(id))).await?;
        }
        for id in &ids {
            self.client.wait(by_id(id), [v1::Phase::Gone]).await?;
        }
        let now = self.client.capacity(linearizable()).await?.free.unwrap_or_default().slots;
        self.transcript
            .check(now == free, format!("after terminating the {free} sandboxes, {now} slots are free again"))
    }

    pub(super) async fn retry_a_create(&mut self) -> Result<(), CliError> {
        self.transcript
            .step("Repeat one create, as a client does when it gets no response. It takes effect once.")?;
        let request =
            v1::CreateSandboxRequest { request_id: uuid::Uuid::new_v4().to_string(), ..workload("once") };
        say(format!("request ID {}", request.request_id))?;
        let mut rows = Vec::new();
        let mut ids = Vec::new();
        for (node, client) in self.node_clients() {
            let response = client.create(request.clone()).await?;
            let id = response.sandbox.unwrap_or_default().sandbox_id;
            let kind = if response.duplicate { "duplicate" } else { "created" };
            rows.push(vec![format!("through {node}"), id.clone(), kind.to_owned()]);
            ids.push((id, response.duplicate));
        }
        say(output::table(&["", "SANDBOX ID", "ANSWER"], rows))?;
        let one =
            ids.iter().all(|(id, _)| *id == ids[0].0) && ids.iter().filter(|(_, again)| !again).count() == 1;
        self.transcript.check(one, "all retries returned the same sandbox")?;
        let running = self.until_running(&ids[0].0).await?;
        self.pid_of(&running).await?;
        let other = v1::CreateSandboxRequest { working_dir: "/".into(), ..request };
        let refused = self.client.create(other).await.err().and_then(|error| error.code());
        self.transcript
            .check(refused == Some(Code::AlreadyExists), "a different request with the same ID is refused")
    }

    /// Returns the name of the killed node.
    pub(super) async fn kill_the_leader(&mut self) -> Result<String, CliError> {
        self.transcript.step("Kill the leader with kill -9, then create another sandbox.")?;
        let before = self.client.list_all(v1::ListSandboxesRequest::default()).await?.sandboxes;
        let status = self.client.status().await?;
        let leader = status.leader;
        let pid = self
            .cluster
            .launcher
            .pid(&leader)
            .with_context(|| format!("the leader {leader:?} is not a child of this process"))?;
        let survivors = self.node_clients().into_iter().filter(|(name, _)| *name != leader);
        let (names, addresses): (Vec<_>, Vec<_>) = survivors
            .map(|(name, client)| (name, client.servers().next().unwrap_or_default().to_owned()))
            .unzip();
        let client = self.client.to_builder().servers(addresses).deadline(CALL_DEADLINE).build()?;
        // Connect first, as a running service would have.
        client.status().await?;
        let began = Instant::now();
        self.cluster.launcher.kill(&leader).await;
        let created = client.create(workload("after-the-kill")).await?.sandbox.unwrap_or_default();
        let took = began.elapsed();
        let after = client.status().await?;
        say(format!("kill -9 {pid}: {leader} is down. {} are still running.", names.join(" and ")))?;
        self.transcript.check(
            !after.leader.is_empty() && after.leader != leader,
            format!(
                "the next create succeeded {} after the kill; {} is the leader in term {}",
                human::stopwatch(took),
                after.leader,
                after.term
            ),
        )?;
        let running = self.until_running(&created.sandbox_id).await?;
        let pid = self.pid_of(&running).await?;
        let listed = client.list_all(v1::ListSandboxesRequest::default()).await?.sandboxes;
        let kept = before.iter().all(|old| listed.iter().any(|new| new.sandbox_id == old.sandbox_id));
        let unharmed = self.pids.iter().filter(|(pid, _)| processes::is_alive(**pid)).count();
        let expected = before.len() + 1;
        self.transcript.check(
            kept && listed.len() == expected && unharmed == expected,
            format!(
                "the new sandbox is running (pid {pid}), and the {} earlier ones never stopped",
                before.len()
            ),
        )?;
        Ok(leader)
    }

    pub(super) async fn bring_it_back(&mut self, leader: &str) -> Result<(), CliError> {
        self.transcript.step(&format!("Restart {leader}. It catches up from the other nodes' log."))?;
        let began = Instant::now();
        self.cluster.restart_node(leader).await?;
        let responses = self.same_revision().await?;
        let took = human::stopwatch(began.elapsed());
        say_capacity(&responses)?;
        self.check_digests(&responses)?;
        let verified = self.client.verify().await?;
        let compared = verified.nodes.iter().filter(|node| node.error.is_empty()).count();
        self.transcript.check(
            verified.identical && compared == responses.len(),
            format!("{leader} rejoined after {took}; `cluster verify` reports {compared} identical nodes"),
        )
    }

    pub(super) async fn same_name_at_once(&mut self) -> Result<(), CliError> {
        self.transcript.step("Terminate a sandbox and concurrently create another with the same name.")?;
        let name = "hello-1";
        let old = self.client.get(by_name(name), linearizable()).await?.sandbox.unwrap_or_default();
        let old_pid = self.pid_of(&old).await?;
        let client = self.client.clone();
        let (terminated, created) =
            tokio::join!(self.client.terminate(terminate(by_name(name))), create_when_free(&client, name));
        terminated?;
        let (new, refusals) = created?;
        let new = self.until_running(&new.sandbox_id).await?;
        let new_pid = self.pid_of(&new).await?;
        let row = |what: &str, sandbox: &v1::Sandbox, pid: i32| {
            vec![what.to_owned(), sandbox.sandbox_id.clone(), sandbox.agent_id.clone(), pid.to_string()]
        };
        let rows = [row("old", &old, old_pid), row("new", &new, new_pid)];
        say(output::table(&[name, "ID", "AGENT", "PID"], rows))?;
        let how = match refusals {
            0 => "on the first attempt, because the terminate came first".to_owned(),
            1 => "after one refusal, while the name was still taken".to_owned(),
            refusals => format!("after {refusals} refusals, while the name was still taken"),
        };
        self.transcript.check(
            new.sandbox_id != old.sandbox_id,
            format!("the new sandbox has its own ID and was created {how}"),
        )?;
        self.client.wait(by_id(&old.sandbox_id), [v1::Phase::Gone]).await?;
        let seen = self.client.get(by_name(name), linearizable()).await?.sandbox.unwrap_or_default();
        self.transcript.check(
            !processes::is_alive(old_pid)
                && processes::is_alive(new_pid)
                && seen.sandbox_id == new.sandbox_id,
            format!(
                "the old sandbox is gone (pid {old_pid} exited), and the new one is running (pid {new_pid})"
            ),
        )
    }

    pub(super) async fn end_everything(&mut self) -> Result<(), CliError> {
        let listed = self.client.list_all(v1::ListSandboxesRequest::default()).await?.sandboxes;
        self.transcript.step(&format!("Terminate all {} sandboxes.", listed.len()))?;
        let began = Instant::now();
        self.cluster.terminate_sandboxes(CALL_DEADLINE).await?;
        self.transcript
            .check(true, format!("all sandboxes are gone after {}", human::stopwatch(began.elapsed())))?;
        let responses = self.same_revision().await?;
        let total = self.cluster.layout().total_slots();
        let free = responses.iter().all(|(_, response)| response.free.unwrap_or_default().slots == total);
        self.transcript.check(free, format!("every node reports that all {total} slots are free"))?;
        self.check_digests(&responses)?;
        let alive: Vec<_> = self.pids.iter().filter(|(pid, _)| processes::is_alive(**pid)).collect();
        let text = alive.iter().map(|(pid, name)| format!("{pid} of {name}")).collect::<Vec<_>>().join(", ");
        let claim = if alive.is_empty() {
            format!("all {} workload processes have exited", self.pids.len())
        } else {
            format!("all workload processes have exited; still running: {text}")
        };
        self.transcript.check(alive.is_empty(), claim)?;
        let shims: Vec<_> = self.cluster.processes().into_iter().filter(Process::is_shim).collect();
        list(&shims)?;
        self.transcript.check(shims.is_empty(), "all shim processes have exited")
    }
}

/// Prints each node's capacity, side by side.
fn say_capacity(responses: &[(String, v1::GetCapacityResponse)]) -> Result<(), CliError> {
    let slots = |capacity: Option<v1::Capacity>| capacity.unwrap_or_default().slots.to_string();
    let rows = responses.iter().map(|(name, response)| {
        let mut row =
            vec![name.clone(), slots(response.total), slots(response.allocated), slots(response.free)];
        row.push(response.revision.to_string());
        row.extend([human::short(&response.history_digest), human::short(&response.state_digest)]);
        row
    });
    let header = ["NODE", "SLOTS", "ALLOCATED", "FREE", "REVISION", "HISTORY DIGEST", "STATE DIGEST"];
    say(output::table(&header, rows))
}

/// Creates a sandbox whose name is about to become free. Also returns the number of refusals.
async fn create_when_free(client: &Client, name: &str) -> Result<(v1::Sandbox, usize), CliError> {
    let began = Instant::now();
    for refusals in 0.. {
        match client.create(workload(name)).await {
            Ok(response) => return Ok((response.sandbox.unwrap_or_default(), refusals)),
            Err(error) if error.code() == Some(Code::AlreadyExists) && began.elapsed() < STEP_DEADLINE => {}
            Err(error) => return Err(error.into()),
        }
    }
    unreachable!("the deadline passes before the counter overflows")
}
