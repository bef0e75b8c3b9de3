//! What was done in a sandbox, and the end of its log, while it runs and afterwards.

use std::path::PathBuf;

use cluster_tests::{Cluster, ClusterOptions, by_name, eventually};
use sandkeeper_client::ExecTask;
use sandkeeper_client::v1::{self, ActivityKind as Kind, ActivityStatus as Status, Role};

use super::sandbox;

/// Waits until the entries of `web` have these states. They are written in the background.
async fn entries(cluster: &Cluster, states: &[Status]) -> Vec<v1::ActivityEntry> {
    eventually("the activity is complete", || async {
        let request = v1::GetActivityRequest { r#ref: Some(by_name("web")), ..Default::default() };
        let found = cluster.client().activity(request).await.map_err(|error| error.to_string())?;
        let matches = found.entries.iter().map(v1::ActivityEntry::status).eq(states.iter().copied());
        if matches && found.warnings.is_empty() { Ok(found.entries) } else { Err(format!("{found:?}")) }
    })
    .await
}

async fn wait_for_log(cluster: &Cluster) {
    eventually("the sandbox has printed", || async {
        let log = cluster.cli("logs web").await;
        if log == "begun\n" { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn activity_outlives_a_move_the_sandbox_its_agents_and_the_leader() {
    let mut cluster = Cluster::start().await;
    let web = sandbox(&cluster, "web").await;
    let script = r"seq 100000; printf '\033[31mbroken\033[0m\n'; exit 3";
    assert_eq!(cluster.try_cli(&format!("exec web -e KEY=hidden -- {script}")).await.code, Some(3));
    let file = cluster.folder().join("notes");
    std::fs::write(&file, "hidden").unwrap();
    cluster.cli(&format!("cp {} web:notes", file.display())).await;
    cluster.cli(&format!("cp web:notes {}", file.display())).await;
    wait_for_log(&cluster).await;

    cluster.cli("stop web --keep").await;
    cluster.wait_phase(&web.sandbox_id, v1::Phase::Stopped).await;
    assert_eq!(cluster.cli("logs web").await, "begun\n");
    cluster.cli(&format!("agents cordon {}", web.agent_id)).await;
    cluster.cli("start web").await;
    assert_ne!(cluster.wait_phase(&web.sandbox_id, v1::Phase::Running).await.agent_id, web.agent_id);
    cluster.cli("exec web -- echo moved").await;
    wait_for_log(&cluster).await;
    cluster.cli("terminate web --wait").await;

    let states = [Status::Failed, Status::Succeeded, Status::Succeeded, Status::Succeeded];
    let all = entries(&cluster, &states).await;
    assert!(
        all.iter().map(v1::ActivityEntry::kind).eq([
            Kind::Command,
            Kind::Upload,
            Kind::Download,
            Kind::Command
        ]),
        "{all:?}"
    );
    let failed = &all[0];
    assert_eq!((failed.subject.as_str(), failed.exit_code, failed.output_truncated), (script, Some(3), true));
    assert!(failed.output.ends_with("100000\nbroken\n") && failed.output.len() <= 4096, "{failed:?}");
    assert!(
        all.iter().all(|entry| entry.duration.is_some()) && !format!("{all:?}").contains("hidden"),
        "{all:?}"
    );

    cluster.kill_node(cluster.wait_leader().await);
    for agent in 0..2 {
        cluster.kill_agent(agent);
        cluster.start_agent(agent);
    }
    assert_eq!(entries(&cluster, &states).await, all);
    let by_id = format!("--id {}", web.sandbox_id);
    let text = cluster.cli(&format!("activity {by_id} --failed")).await;
    assert!(text.contains("exit 3") && text.contains("  | broken") && !text.contains("moved"), "{text}");
    assert_eq!(cluster.cli("logs web").await, "begun\n");

    sandbox(&cluster, "web").await;
    entries(&cluster, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn activity_has_every_change_through_the_file_api() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    for line in ["mkdir web:a", "list web:a", "move web:a web:b", "remove web:b"] {
        cluster.cli(&format!("files {line}")).await;
    }
    cluster.try_cli("files remove web:b").await.failed_saying(&["b"]);
    let all =
        entries(&cluster, &[Status::Succeeded, Status::Succeeded, Status::Succeeded, Status::Failed]).await;
    let changes: Vec<_> = all.iter().map(|entry| (entry.kind(), entry.subject.as_str())).collect();
    assert_eq!(
        changes,
        [(Kind::Mkdir, "a"), (Kind::Move, "a -> b"), (Kind::Remove, "b"), (Kind::Remove, "b")]
    );
    assert!(all.iter().all(|entry| entry.exit_code.is_none()) && !all[3].error.is_empty(), "{all:?}");
}

/// Starts a detached process in `web` that runs `rest` once the returned file exists.
async fn detach(cluster: &Cluster, name: &str, rest: &str) -> PathBuf {
    let trigger = cluster.folder().join(name);
    let script = format!("until [ -e {} ]; do sleep 0.05; done; {rest}", trigger.display());
    cluster.cli(&format!("exec --detach web -e API_TOKEN=hidden-value -- {script}")).await;
    trigger
}

/// Waits until this many processes of `web` have exited, without reading its activity.
async fn wait_for_exits(cluster: &Cluster, count: usize) {
    eventually("the processes have exited", || async {
        let all = cluster.client().list_processes(by_name("web")).await.map_err(|error| error.to_string())?;
        let exited = all.processes.iter().filter(|process| process.exit_code.is_some()).count();
        if exited == count { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn activity_has_the_end_of_background_commands() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    let failure = detach(&cluster, "failure", "echo port in use: $API_TOKEN; exit 7").await;
    let flood = detach(&cluster, "flood", "yes | head -c 40000000").await;
    detach(&cluster, "never", "true").await;
    entries(&cluster, &[Status::Detached; 3]).await;
    for trigger in [failure, flood] {
        std::fs::write(trigger, "").unwrap();
    }
    wait_for_exits(&cluster, 2).await;
    cluster.cli("terminate web --wait").await;

    let all = entries(&cluster, &[Status::Failed, Status::Succeeded, Status::Interrupted]).await;
    assert!(all.iter().map(|entry| entry.exit_code).eq([Some(7), Some(0), None]), "{all:?}");
    assert_eq!(all[0].output, "port in use: [redacted]\n");
    // The agent has stopped reading the flood.
    assert!(all[1].output.is_empty() && all[1].duration.is_some(), "{all:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn activity_has_the_exit_of_a_background_command_after_a_restart_of_the_agent() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    let trigger = detach(&cluster, "failure", "exit 7").await;
    entries(&cluster, &[Status::Detached]).await;
    cluster.kill_agent(0);
    cluster.start_agent(0);
    entries(&cluster, &[Status::Detached]).await;
    std::fs::write(trigger, "").unwrap();
    assert_eq!(entries(&cluster, &[Status::Failed]).await[0].exit_code, Some(7));
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn activity_needs_the_right_to_read_logs() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let id = sandbox(&cluster, "web").await.sandbox_id;
    cluster.cli("exec web -- echo begun").await;
    wait_for_log(&cluster).await;
    entries(&cluster, &[Status::Succeeded]).await;
    let owner = cluster.create_token("owner", Role::User, "default").await;
    let viewer = cluster.create_token("viewer", Role::Viewer, "default").await;
    let other = cluster.create_token("other", Role::User, "other").await;
    for change in ["get web", "terminate web --wait"] {
        cluster.cli(change).await;
        for line in [format!("activity --id {id}"), format!("logs --id {id}")] {
            assert!(cluster.cli_with_token(&owner, &line).await.contains("begun"));
            cluster.try_cli_with_token(&viewer, &line).await.failed_saying(&["viewer"]);
            cluster.try_cli_with_token(&other, &line).await.failed_saying(&["SANDBOX_NOT_FOUND"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn activity_expires_and_can_be_turned_off() {
    let mut cluster = Cluster::prepare(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    cluster.agents[0].flags.push("--activity-retention=1s".to_owned());
    cluster.start_all().await;
    sandbox(&cluster, "web").await;
    cluster.cli("exec web -- true").await;
    entries(&cluster, &[Status::Succeeded]).await;
    cluster.cli("terminate web --wait").await;
    entries(&cluster, &[]).await;
    cluster.try_cli("logs web").await.failed_saying(&["SANDBOX_NOT_FOUND"]);

    cluster.kill_agent(0);
    *cluster.agents[0].flags.last_mut().unwrap() = "--activity-retention=0s".to_owned();
    cluster.start_agent(0);
    sandbox(&cluster, "web").await;
    cluster.cli("exec web -- true").await;
    let ended = cluster.try_cli("activity web").await;
    assert!(ended.stdout == "No activity.\n" && ended.stderr.contains("activity_retention"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_deletes_activity_on_every_agent() {
    let mut cluster = Cluster::start().await;
    let first = sandbox(&cluster, "web").await;
    cluster.cli("exec web -- echo first").await;
    cluster.cli("stop web --keep").await;
    cluster.wait_phase(&first.sandbox_id, v1::Phase::Stopped).await;
    cluster.cli(&format!("agents cordon {}", first.agent_id)).await;
    cluster.cli("start web").await;
    cluster.wait_phase(&first.sandbox_id, v1::Phase::Running).await;
    let running = cluster.client().exec(by_name("web"), script("echo second; read line")).await.unwrap();
    entries(&cluster, &[Status::Succeeded, Status::Running]).await;

    let viewer = cluster.create_token("viewer", Role::Viewer, "default").await;
    cluster.try_cli_with_token(&viewer, "activity web --delete").await.failed_saying(&["viewer"]);
    let index = cluster.agents.iter().position(|agent| agent.name == first.agent_id).unwrap();
    cluster.kill_agent(index);
    cluster.try_cli("activity web --delete").await.failed_saying(&["ACTIVITY_NOT_DELETED", &first.agent_id]);
    cluster.start_agent(index);
    cluster.wait_ready().await;
    cluster.cli("activity web --delete").await;

    // A command that began before the deletion leaves no entry either.
    drop(running);
    cluster.cli("exec web -- echo third").await;
    cluster.cli("terminate web --wait").await;
    assert_eq!(entries(&cluster, &[Status::Succeeded]).await[0].output, "third\n");
    cluster.try_cli("logs web").await.failed_saying(&["SANDBOX_NOT_FOUND"]);
}

fn script(text: &str) -> ExecTask {
    let command = ["sh", "-c", text].map(str::to_owned).into();
    ExecTask::Command(v1::ExecCommand { command, stdin: true, ..Default::default() })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_or_its_template_turns_activity_off() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    cluster.cli("template create quiet --no-activity -- echo begun; sleep 600").await;
    for flags in ["--no-activity --mode strong -- echo begun; sleep 600", "--template quiet"] {
        cluster.cli(&format!("create web {flags}")).await;
        cluster.cli("exec web -- echo hello").await;
        wait_for_log(&cluster).await;
        assert!(cluster.try_cli("activity web").await.stderr.contains("no_activity"));
        cluster.cli("terminate web --wait").await;
        assert_eq!(std::fs::read_dir(cluster.agents[0].data_dir.join("activity")).unwrap().count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_makes_activity_need_the_grants_of_exec() {
    let cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        agents: 1,
        server_flags: vec!["--activity-needs-grants".to_owned()],
        ..Default::default()
    })
    .await;
    sandbox(&cluster, "web").await;
    cluster.cli("exec web -- echo begun").await;
    wait_for_log(&cluster).await;
    entries(&cluster, &[Status::Succeeded]).await;
    let plain = cluster.cli("token create plain --role user --namespace default").await;
    let granted = cluster.cli("token create granted --role user --namespace default --grant process").await;
    for change in ["get web", "terminate web --wait"] {
        cluster.cli(change).await;
        for line in ["activity web", "logs web", "activity web --delete"] {
            cluster.try_cli_with_token(plain.trim(), line).await.failed_saying(&["`process`"]);
        }
        for line in ["activity web", "logs web"] {
            assert!(cluster.cli_with_token(granted.trim(), line).await.contains("begun"));
        }
    }
}
