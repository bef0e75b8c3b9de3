//! Follows `docs/operate/manual-recovery.md` line by line on a secured cluster.
//!
//! Only names are replaced: the data directory and the survivor's address. The harness stands in for `systemctl`, and
//! waits where the page says to repeat a command.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use cluster_tests::{
    Cluster, ClusterOptions, Ended, Security, children_of, command_of, eventually, run_command, run_program,
    run_to_end, shell,
};
use sandkeeper_client::v1;
use serde_json::Value;

use super::commands::{Step, steps};

/// The index of the node that the page calls `node-1`.
const SURVIVOR: usize = 0;

/// Runs the page's commands, and returns everything that they printed.
async fn follow_the_page(cluster: &mut Cluster) -> String {
    let home = cluster.folder().join("workstation");
    fs::create_dir_all(home.join("pki/admin/admin")).unwrap();
    symlink(cluster.binary().canonicalize().unwrap(), home.join("sandkeeper")).unwrap();
    let admin = cluster.tls_dir_of_admin();
    let files = [("CA", cluster.ca_file()), ("CERT", admin.join("tls.crt")), ("KEY", admin.join("tls.key"))];
    let exports = files.map(|(kind, file)| format!("export SANDKEEPER_{kind}_FILE='{}'\n", file.display()));
    fs::write(home.join("pki/admin/admin/client.env"), exports.concat()).unwrap();

    let (mut session, mut transcript) = (Vec::new(), String::new());
    // Tests run in the directory of their crate.
    let page = fs::read_to_string("../docs/operate/manual-recovery.md").unwrap();
    for Step { commands, shown } in steps(&page) {
        let (place, lines) = commands.split_once('\n').unwrap();
        let machines: &[usize] = match place {
            "# On each survivor" | "# On the chosen survivor" | "# On your workstation" => &[SURVIVOR],
            "# On each other control node" => &[1, 2],
            other => panic!("a block must begin with the machine that it runs on: {other}"),
        };
        let mut printed = String::new();
        for &node in machines {
            for line in lines.lines() {
                let line = line
                    .replace("/var/lib/sandkeeper/server", cluster.nodes[node].data_dir.to_str().unwrap())
                    .replace("node-1:7600", &cluster.nodes[SURVIVOR].api);
                if line.starts_with(". ") || line.starts_with("export ") {
                    session.push(line);
                } else {
                    printed += &run_line(cluster, node, &home, &session, &line).await;
                }
            }
        }
        if let Some(shown) = shown {
            assert_eq!(labels(&shown), labels(&printed), "{commands}printed:\n{printed}");
        }
        transcript += &printed;
    }
    transcript
}

/// The start of each line, up to a value or a number.
fn labels(text: &str) -> Vec<&str> {
    let first_cells = text.lines().filter_map(|line| line.split("  ").next());
    first_cells.filter_map(|cell| cell.split(|c: char| c.is_ascii_digit()).next()).collect()
}

async fn run_line(cluster: &mut Cluster, node: usize, home: &Path, session: &[String], line: &str) -> String {
    match line {
        "systemctl stop sandkeeper-server" => {
            if cluster.running().contains(&node) {
                cluster.stop_node(node);
            }
            return String::new();
        }
        "systemctl start sandkeeper-server" => {
            cluster.start_node(node);
            if node == SURVIVOR {
                cluster.wait_leader().await;
            }
            return String::new();
        }
        "sandkeeper cluster members" => wait_for_three_voters(cluster).await,
        "sandkeeper agents list" => cluster.wait_ready().await,
        _ => assert!(!line.contains("systemctl") && !line.contains("/var/"), "not for this machine: {line}"),
    }
    let mut bash = command_of(Path::new("bash"));
    bash.args(["-ec", &format!("{}\n{line}", session.join("\n"))]).current_dir(home);
    bash.env("PATH", format!("{}:{}", home.display(), std::env::var("PATH").unwrap()));
    let ended = run_command(bash).await;
    assert_eq!(ended.code, Some(0), "{line}: {ended:#?}");
    ended.stdout
}

async fn wait_for_three_voters(cluster: &Cluster) {
    let client = cluster.client_of(&[SURVIVOR]);
    eventually("there are three voters", || async {
        let members = client.status().await.map_err(|error| error.to_string())?.members;
        let voters = members.iter().filter(|member| member.role() == v1::MemberRole::Voter).count();
        if voters == 3 { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
}

async fn runs(cluster: &Cluster, name: &str) -> String {
    let client = cluster.client_of(&[SURVIVOR]);
    let created = client.create(shell(name, "exec sleep 600")).await.unwrap().sandbox.unwrap();
    eventually("the workload runs", || async {
        let found = children_of(&created.sandbox_id);
        if found.iter().any(|(_, line)| line == "sleep 600") { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    created.sandbox_id
}

async fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&cluster.cli(&format!("{line} -o json")).await).unwrap()
}

/// What must be the same before and after: the records of two sandboxes, a quota, and a removed sandbox's history.
async fn records(cluster: &Cluster) -> Vec<Value> {
    let mut records = Vec::new();
    for line in ["get web", "get db", "quota get -n team", "history gone"] {
        let mut found = json(cluster, line).await;
        found.as_object_mut().unwrap().remove("header");
        // These change because the agent is LOST until it is rehomed.
        if let Some(Value::Object(sandbox)) = found.get_mut("sandbox") {
            sandbox.remove("reason");
            sandbox.remove("revision");
        }
        records.push(found);
    }
    records
}

async fn recover(data_dir: &Path, flags: &[&str]) -> Ended {
    run_to_end([&["cluster", "recover", "--data-dir", data_dir.to_str().unwrap()][..], flags].concat()).await
}

async fn copy(from: &Path, to: &Path) {
    let copied = run_program(Path::new("cp"), [Path::new("-a"), from, to]).await;
    assert_eq!(copied.code, Some(0), "{copied:?}");
}

/// Kills the two followers, and lets the survivor store a create that it can never commit.
async fn lose_the_quorum(cluster: &mut Cluster) {
    let client = cluster.client_of(&[SURVIVOR]);
    cluster.make_leader(SURVIVOR).await;
    // A write proves that the new leader has begun to decide.
    cluster.cli("quota set -n other --sandboxes 1").await;
    cluster.kill_node(1);
    cluster.kill_node(2);
    let journal = cluster.nodes[SURVIVOR].data_dir.join("log/journal");
    let appended = eventually("the survivor has stored the create", || async {
        let is_stored = String::from_utf8_lossy(&fs::read(&journal).unwrap()).contains("undecided");
        if is_stored { Ok(()) } else { Err("it is not in the journal".to_owned()) }
    });
    tokio::select! {
        created = client.create(shell("undecided", "exec sleep 600")) => panic!("without a quorum: {created:?}"),
        () = appended => {}
    }
}

/// A damaged directory, one that is in use, and a missing confirmation are refused.
async fn check_refusals(cluster: &Cluster, lost: &Path) {
    recover(&cluster.nodes[SURVIVOR].data_dir, &["--yes"]).await.failed_saying(&["in use", "stop the node"]);
    let unconfirmed = recover(lost, &[]).await;
    assert!(unconfirmed.code == Some(2) && unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    let damaged = cluster.folder().join("damaged");
    copy(lost, &damaged).await;
    fs::write(damaged.join("log/journal"), "").unwrap();
    recover(&damaged, &["--yes"]).await.failed_saying(&["is damaged"]);
    assert!(!damaged.join("before-recovery").exists() && !damaged.join("recovering").exists());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute"]
async fn the_recovery_page_brings_back_all_that_the_survivor_had() {
    let options =
        ClusterOptions { security: Security::Secured, agents: 1, slots: 5, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    // Some of the state is in a snapshot, and some only in the log.
    let web = runs(&cluster, "web").await;
    let gone = runs(&cluster, "gone").await;
    cluster.cli("terminate gone").await;
    cluster.wait_phase(&gone, v1::Phase::Gone).await;
    cluster.client_of(&[SURVIVOR]).trigger_snapshot().await.unwrap();
    let db = runs(&cluster, "db").await;
    let token = cluster.create_token("ops", v1::Role::Admin, "").await;
    cluster.cli("quota set -n team --sandboxes 7").await;
    for id in [&web, &db] {
        cluster.wait_phase(id, v1::Phase::Running).await;
    }
    let (before, processes) = (records(&cluster).await, [children_of(&web), children_of(&db)]);
    let old_cluster = cluster.client().status().await.unwrap().cluster_id;

    lose_the_quorum(&mut cluster).await;
    let lost = cluster.folder().join("lost");
    copy(&cluster.nodes[1].data_dir, &lost).await;
    check_refusals(&cluster, &lost).await;
    let transcript = follow_the_page(&mut cluster).await;
    println!("{transcript}");
    assert!(transcript.contains("Undecided entries are kept"));

    let status = cluster.client().status().await.unwrap();
    assert_ne!(status.cluster_id, old_cluster);
    assert!(status.secured && status.restored.is_some_and(|restored| restored.confirmed));
    for id in [&web, &db] {
        cluster.wait_phase(id, v1::Phase::Running).await;
    }
    assert_eq!(records(&cluster).await, before);
    cluster.cli_with_token(&token, "list").await;
    let undecided = json(&cluster, "get undecided").await;
    cluster.wait_phase(undecided["sandbox"]["sandbox_id"].as_str().unwrap(), v1::Phase::Running).await;
    for node in 0..3 {
        eventually("every node has the whole history", || async {
            let status = cluster.client_of(&[node]).status().await.map_err(|error| error.to_string())?;
            if status.oldest_revision == 1 { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    }

    // An old node returns at its old address, where the new nodes and the agent connect to it.
    cluster.kill_node(1);
    let logged = cluster.agent_log(0).len();
    let new_data_dir = std::mem::replace(&mut cluster.nodes[1].data_dir, lost);
    cluster.start_node(1);
    eventually("the agent has rejected the old node", || async {
        let log = cluster.agent_log(0);
        let log = &log[logged..];
        let has_rejected =
            log.contains("which this agent has left") || log.contains("belongs to another cluster");
        if has_rejected { Ok(()) } else { Err(log.to_owned()) }
    })
    .await;
    runs(&cluster, "new").await;
    assert_eq!(cluster.client_of(&[1]).status().await.unwrap().cluster_id, old_cluster);
    cluster.kill_node(1);
    cluster.nodes[1].data_dir = new_data_dir;
    cluster.start_node(1);
    cluster.wait_identical().await;
    cluster.assert_nobody_diverged();
    assert_eq!([children_of(&web), children_of(&db)], processes, "no sandbox was restarted");

    cluster.terminate_all().await;
    cluster.kill_node(SURVIVOR);
    let verified =
        run_to_end(["inspect", "--verify", cluster.nodes[SURVIVOR].data_dir.to_str().unwrap()]).await;
    assert_eq!(verified.code, Some(0), "{verified:#?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs strace"]
async fn a_recovery_that_is_killed_at_any_rename_or_fsync_can_be_rerun() {
    let mut cluster = Cluster::start().await;
    runs(&cluster, "web").await;
    cluster.terminate_all().await;
    cluster.wait_identical().await;
    cluster.kill_node(SURVIVOR);
    let (original, data_dir) = (&cluster.nodes[SURVIVOR].data_dir, cluster.folder().join("copy"));
    let revision = |ended: Ended| {
        let report: Value = serde_json::from_str(&ended.stdout).unwrap_or_else(|_| panic!("{ended:#?}"));
        report["revision"].to_string().trim_matches('"').parse::<u64>().unwrap()
    };
    let had = revision(recover(original, &["--dry-run", "-o", "json"]).await);
    let path = data_dir.to_str().unwrap();
    for calls in ["/^rename", "fsync"] {
        for nth in 1.. {
            copy(original, &data_dir).await;
            let mut strace = command_of(Path::new("strace"));
            strace.args(["-f", "-o", "/dev/null", "-e", &format!("inject={calls}:signal=KILL:when={nth}")]);
            strace.arg(cluster.binary()).args(["cluster", "recover", "--yes", "--data-dir", path]);
            strace.env("TMPDIR", cluster.folder());
            let has_finished = run_command(strace).await.code == Some(0);
            let rerun = recover(&data_dir, &["--yes"]).await;
            assert!(
                rerun.code == Some(0) || rerun.stderr.contains("is already the only voter"),
                "{rerun:#?}"
            );
            // One event restores the cluster, and one for each agent marks it as lost.
            let expected = had + 1 + cluster.agents.len() as u64;
            assert_eq!(
                revision(run_to_end(["inspect", path, "-o", "json"]).await),
                expected,
                "{calls} {nth}"
            );
            assert_eq!(run_to_end(["inspect", path, "--verify"]).await.code, Some(0), "{calls} {nth}");
            let aside = recover(&data_dir.join("before-recovery"), &["--dry-run", "-o", "json"]).await;
            assert_eq!(revision(aside), had, "{calls} {nth}");
            fs::remove_dir_all(&data_dir).unwrap();
            if has_finished {
                assert!(nth > 5, "only {nth} calls of {calls}");
                println!("killed at {} calls of {calls}", nth - 1);
                break;
            }
        }
    }
}
