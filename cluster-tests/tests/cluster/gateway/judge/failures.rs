//! Jobs while control nodes, gateways and agents are killed. The commands record their runs in a file of the host.

use std::path::Path;

use cluster_tests::eventually;
use futures::future::join_all;
use serde_json::{Value, json};

use super::super::harness::{Http, Reply};
use super::{assert_has, start, submit, wait_counts};

const JOBS: usize = 100;

fn lines(file: &Path) -> Vec<String> {
    std::fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

async fn wait_lines(file: &Path, count: usize) {
    eventually(&format!("the jobs have written {count} lines"), || async {
        let found = lines(file).len();
        if found >= count { Ok(()) } else { Err(format!("{found} lines")) }
    })
    .await;
}

/// Runs a job as a careful client does: if a gateway does not respond, it repeats the request at the next one.
pub(super) async fn run_at_any(gateways: Vec<Http>, number: usize, job: Value) -> Reply {
    for http in gateways.iter().cycle().skip(number).take(gateways.len()) {
        let request = http.json_request("POST", "/sandbox/reserve?wait=true", &job);
        let request =
            request.header("Idempotency-Key", format!("job-{number}")).timeout(cluster_tests::LONG * 5);
        if let Ok(reply) = Reply::try_to(request).await {
            return reply;
        }
    }
    panic!("no gateway responded to job {number}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_jobs_run_once_on_four_slots_while_leaders_and_a_gateway_are_killed() {
    let (mut gateways, mut cluster) = start(3, 2, 2, 3).await;
    let clients: Vec<_> = (0..3).map(|index| gateways.http(index)).collect();
    let (folder, log) = (cluster.folder().to_owned(), cluster.folder().join("runs"));
    let spawn = |number: usize| {
        let script = "read n; echo start $n >> $DIR/runs; until test -e $DIR/go; do sleep 0.02; done; \
                      echo $((n * n)); cat name >&2; echo end $n >> $DIR/runs; exit $((n % 7))";
        let job = json!({
            "command": script, "stdin": format!("{number}\n"), "files": { "name": format!("job {number}") },
            "envs": { "DIR": folder }, "time_limit": 600,
        });
        tokio::spawn(run_at_any(clients.clone(), number, job))
    };

    let mut jobs: Vec<_> = (0..JOBS / 2).map(spawn).collect();
    wait_lines(&log, 4).await;
    for http in &clients {
        wait_counts(http, [0, JOBS as u64 / 2 - 4, 4, 4]).await;
    }
    // The first leader dies with four commands running, and with submissions in flight.
    let leader = cluster.wait_leader().await;
    jobs.extend((JOBS / 2..JOBS).map(spawn));
    eventually("more jobs arrive", || async {
        let counts = clients[1].get("/sandbox/status").await.json(200);
        if counts["waiting_count"].as_u64() > Some(JOBS as u64 / 2 - 4) {
            Ok(())
        } else {
            Err(counts.to_string())
        }
    })
    .await;
    cluster.kill_node(leader);
    gateways.kill(0);
    std::fs::write(folder.join("go"), "").unwrap();
    cluster.wait_leader().await;
    cluster.start_node(leader);
    // The second one dies while jobs start and finish.
    wait_lines(&log, JOBS / 2).await;
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);

    let jobs: Vec<Value> = join_all(jobs).await.into_iter().map(|reply| reply.unwrap().json(200)).collect();
    gateways.restart(0).await;
    for (number, job) in jobs.iter().enumerate() {
        let (stdout, stderr) = (format!("{}\n", number * number), format!("job {number}"));
        assert_has(
            job,
            json!({ "status": "exited", "exit_code": number % 7, "stdout": stdout, "stderr": stderr }),
        );
        let again = gateways.http(0).get(&format!("/sandbox/jobs/{}", job["id"].as_str().unwrap())).await;
        assert_eq!(again.json(200), *job);
    }
    for index in 0..3 {
        wait_counts(&gateways.http(index), [4, 0, 0, 4]).await;
    }
    let (mut started, mut running) = (Vec::new(), 0);
    for line in lines(&log) {
        match line.strip_prefix("start ") {
            Some(number) => {
                started.push(number.parse::<usize>().unwrap());
                running += 1;
            }
            None => running -= 1,
        }
        assert!(running <= 4, "{running} jobs ran at once");
    }
    started.sort_unstable();
    assert_eq!(started, (0..JOBS).collect::<Vec<_>>());
    cluster.wait_identical().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_survives_a_restart_of_its_agent_and_a_deleted_one_is_cancelled() {
    let (gateways, mut cluster) = start(1, 1, 1, 1).await;
    let (http, log) = (gateways.http(0), cluster.folder().join("runs"));
    let job = |name: &str, then: &str| json!({ "command": format!("echo {name} >> {}; {then}", log.display()), "time_limit": 600 });
    let go = cluster.folder().join("go");
    let held = format!("until test -e {}; do sleep 0.05; done; echo done", go.display());
    let interrupted = submit(&http, &job("interrupted", &held)).await;
    wait_lines(&log, 1).await;
    let cancelled = submit(&http, &job("cancelled", "sleep 600")).await;
    let never = submit(&http, &job("never", "true")).await;
    assert_has(&http.get(&interrupted).await.json(200), json!({ "status": "running", "exit_code": null }));
    assert_has(&http.get(&never).await.json(200), json!({ "status": "waiting", "finish_time": null }));
    http.delete(&never).await.json(204);
    wait_counts(&http, [0, 1, 1, 1]).await;

    cluster.kill_agent(0);
    cluster.start_agent(0);
    std::fs::write(go, "").unwrap();
    let finished = http.get(&format!("{interrupted}?wait=true")).await.json(200);
    assert_has(&finished, json!({ "status": "exited", "exit_code": 0, "stdout": "done\n" }));

    wait_lines(&log, 2).await;
    let waiting = format!("{cancelled}?wait=true");
    let (waited, deleted) = tokio::join!(http.get(&waiting), http.delete(&cancelled));
    deleted.json(204);
    assert_eq!(waited.json(404)["reason"], "JOB_NOT_FOUND");
    wait_counts(&http, [1, 0, 0, 1]).await;
    assert_eq!(lines(&log), ["interrupted", "cancelled"]);
}
