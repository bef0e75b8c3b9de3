//! Recovery, and what keeps running without an agent.

use test_wait::eventually;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn sandboxes_outlive_the_agent_and_are_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let first = agent(dir.path()).await;
    let (runs, ends) = (fresh_id(), fresh_id());
    let mut running = order(&runs, "while ! test -e go; do sleep 0.01; done; exit 5");
    Arc::make_mut(&mut running.spec).generation = 4;
    let expires_at = Some(BootTime::now().after(Duration::from_hours(1)));
    let heard = Some(first.acknowledge().await);
    let lease = Some(LeaseTerms { length: Duration::from_hours(1), revision: 3 });
    first.runtime.create(Order { expires_at, lease, heard, ..running.clone() }).await.unwrap();
    first.runtime.create(order(&ends, "while ! test -e go; do sleep 0.01; done; exit 6")).await.unwrap();
    let work = |id: &str| first.runtime.shims.work(id);
    let (go, go_now) = (work(&runs).join("go"), work(&ends).join("go"));
    let dir_of_ended = first.runtime.shims.guards.dir(&ends);
    first.kill().await;
    // While there is no agent, one of them exits.
    fs::write(go_now, "").unwrap();
    eventually("the shim wrote how it ended", async || dir_of_ended.read_exit().unwrap().is_some()).await;

    let mut second = agent(dir.path()).await;
    let mut recovered = second.runtime.recover().await.unwrap();
    recovered.sort_by_key(|recovered| recovered.order.spec.sandbox_id != runs);
    assert_eq!(recovered[0].order, Order { expires_at, lease, ..running });
    assert_eq!(recovered[0].phase, Phase::Running);
    let exited =
        Phase::Exited { exit_code: Some(6), reason: "exited with code 6".to_owned(), saved_memory: None };
    assert_eq!(recovered[1].phase, exited);
    fs::write(go, "").unwrap();
    assert_eq!(second.exit(&runs).await.exit_code, Some(5));
    for id in [runs, ends] {
        second.runtime.remove(&id, Duration::ZERO).await.unwrap();
        second.nothing_is_left(&id);
    }
    assert_eq!(second.runtime.recover().await.unwrap().len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_a_shim_kills_its_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = agent(dir.path()).await;
    let (seen, hidden_network) = (fresh_id(), fresh_id());
    for id in [&seen, &hidden_network] {
        first.runtime.create(order(id, "setsid sleep 600 & sleep 600")).await.unwrap();
        eventually("all of it runs", async || processes(id).len() >= 3).await;
    }
    let pid = |agent: &Agent, id: &str| {
        nix::unistd::Pid::from_raw(agent.runtime.shims.guards.dir(id).read_process().unwrap().unwrap().pid)
    };
    nix::sys::signal::kill(pid(&first, &seen), Signal::SIGKILL).unwrap();
    let exit = first.exit(&seen).await;
    assert!(exit.exit_code.is_none() && exit.reason.starts_with("vanished"), "{exit:?}");
    assert_eq!(processes(&seen), BTreeSet::new());
    first.runtime.remove(&seen, Duration::ZERO).await.unwrap();

    let lost = pid(&first, &hidden_network);
    first.kill().await;
    nix::sys::signal::kill(lost, Signal::SIGKILL).unwrap();
    let mut second = agent(dir.path()).await;
    // The kernel closes the shim's end of the FIFO a moment after the signal.
    eventually("the shim is gone", async || {
        fs::read_to_string(format!("/proc/{lost}/stat")).map_or(true, |stat| stat.contains(") Z "))
    })
    .await;
    let recovered = second.runtime.recover().await.unwrap();
    let found = recovered.iter().find(|recovered| recovered.order.spec.sandbox_id == hidden_network).unwrap();
    assert!(matches!(&found.phase, Phase::Ending { failure: Some(why) } if why.starts_with("vanished")));
    let exit = second.exit(&hidden_network).await;
    assert!(exit.exit_code.is_none() && exit.reason.starts_with("vanished"), "{exit:?}");
    assert_eq!(processes(&hidden_network), BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_of_the_host_is_not_reported_as_a_successful_exit() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let (id, ready) = (fresh_id(), dir.path().join("ready"));
    let script = format!("trap 'exit 0' TERM; echo > {}; sleep 600 & wait", ready.display());
    agent.runtime.create(order(&id, &script)).await.unwrap();
    eventually("it handles SIGTERM", async || ready.exists()).await;
    agent.runtime.shims.guards.dir(&id).read_process().unwrap().unwrap().signal(Signal::SIGINT);
    let exit = agent.exit(&id).await;
    assert_eq!((exit.exit_code, exit.reason.as_str()), (None, shim::HOST_SHUT_DOWN));
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

/// Simulates a process that is blocked on a hung disk, which no signal ends.
#[tokio::test(flavor = "multi_thread")]
async fn an_unkillable_sandbox_keeps_its_slot_and_does_not_block_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let first = agent(dir.path()).await;
    let id = fresh_id();
    first.runtime.create(order(&id, "exec sleep 600")).await.unwrap();
    let records = first.runtime.shims.guards.dir(&id);
    // A control group whose one process never goes away.
    let stuck = dir.path().join("stuck");
    fs::create_dir(&stuck).unwrap();
    fs::write(stuck.join("cgroup.procs"), i32::MAX.to_string()).unwrap();
    let mut spec = records.read_spec().unwrap().unwrap();
    spec.groups.push(shim::cgroup::Group { path: stuck.clone(), settings: Vec::new() });
    records.write_spec(&spec).unwrap();
    first.kill().await;
    records.read_process().unwrap().unwrap().signal(Signal::SIGKILL);
    eventually("the shim is gone", async || processes(&id).is_empty()).await;

    let mut second = agent(dir.path()).await;
    let recovered = second.runtime.recover().await.unwrap();
    assert!(matches!(recovered[0].phase, Phase::Ending { .. }), "{recovered:?}");
    assert!(second.runtime.end(&id, Duration::ZERO).await.is_err(), "nobody is there to be told");
    let later = Some(BootTime::now().after(Duration::from_hours(1)));
    second.runtime.instruct(&id, later, None);
    assert!(second.runtime.deliver(&id).await.is_err());
    assert_eq!(records.read_instructions().unwrap().unwrap().expires_at, later, "for the next guard");
    let removal = timeout(Duration::from_secs(1), second.runtime.remove(&id, Duration::ZERO)).await;
    assert!(removal.is_err() && records.spec().exists(), "the next generation would be taken for this one");
    fs::remove_dir_all(&stuck).unwrap();
    assert!(second.exit(&id).await.reason.starts_with("vanished"));
    second.runtime.remove(&id, Duration::ZERO).await.unwrap();
    second.nothing_is_left(&id);
}

/// Both agents are on one host, as in a trial cluster.
#[tokio::test(flavor = "multi_thread")]
async fn recovery_spares_the_next_generation_on_another_agent() {
    let (there, here) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let id = fresh_id();
    let old = agent(there.path()).await;
    old.runtime.create(order(&id, "exec sleep 600")).await.unwrap();
    let process = old.runtime.shims.guards.dir(&id).read_process().unwrap().unwrap();
    old.kill().await;
    process.signal(Signal::SIGKILL);
    eventually("the shim is gone", async || processes(&id).is_empty()).await;
    let new = agent(here.path()).await;
    let mut next = order(&id, "sleep 600");
    Arc::make_mut(&mut next.spec).generation = 2;
    new.runtime.create(next).await.unwrap();
    let mut old = agent(there.path()).await;
    old.runtime.recover().await.unwrap();
    assert!(old.exit(&id).await.reason.starts_with("vanished"));
    assert!(!processes(&id).is_empty(), "the second generation runs on");
    new.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shim_enforces_expiry_without_an_agent() {
    let dir = tempfile::tempdir().unwrap();
    let first = agent(dir.path()).await;
    let id = fresh_id();
    let deadline = BootTime::now().after(Duration::from_millis(400));
    first.runtime.create(Order { expires_at: Some(deadline), ..order(&id, "sleep 600") }).await.unwrap();
    let records = first.runtime.shims.guards.dir(&id);
    first.kill().await;
    eventually("it is ended", async || records.read_exit().unwrap().is_some()).await;
    assert!(BootTime::now() >= deadline, "not before its time");
    let second = agent(dir.path()).await;
    let recovered = second.runtime.recover().await.unwrap();
    assert!(recovered[0].expired, "{recovered:?}");
    assert!(matches!(&recovered[0].phase, Phase::Exited { exit_code: Some(143), .. }), "{recovered:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn partly_created_or_removed_sandboxes_are_cleaned_up() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let sandboxes = agent.runtime.shims.guards.data_dir.join("sandboxes");
    fs::create_dir(sandboxes.join("half-made")).unwrap();
    fs::create_dir(sandboxes.join(".gone-x")).unwrap();
    fs::create_dir(sandboxes.join("power-cut")).unwrap();
    fs::write(sandboxes.join("power-cut/spec.json"), "").unwrap();
    assert_eq!(agent.runtime.recover().await.unwrap().len(), 0);
    assert_eq!(fs::read_dir(&sandboxes).unwrap().count(), 0);
    fs::create_dir(sandboxes.join("garbage")).unwrap();
    fs::write(sandboxes.join("garbage/spec.json"), "{").unwrap();
    let fault = agent.runtime.recover().await.unwrap_err();
    assert!(fault.to_string().contains("garbage/spec.json"), "{fault}");
}

/// Simulates an unmanaged sandbox.
#[tokio::test(flavor = "multi_thread")]
async fn an_unlabelled_sandbox_is_recovered_and_adoption_persists() {
    let dir = tempfile::tempdir().unwrap();
    let id = fresh_id();
    let first = agent(dir.path()).await;
    let mut unlabelled = order(&id, "while :; do sleep 0.1; done");
    let spec = Arc::make_mut(&mut unlabelled.spec);
    (spec.cluster_id, spec.generation) = (String::new(), 0);
    first.runtime.create(unlabelled).await.unwrap();
    first.kill().await;

    let second = agent(dir.path()).await;
    let found = second.runtime.recover().await.unwrap();
    let spec = &found[0].order.spec;
    assert_eq!((spec.cluster_id.as_str(), spec.generation), ("", 1));
    second.runtime.adopt(&id, "blue").await.unwrap();
    second.kill().await;

    let third = agent(dir.path()).await;
    let found = third.runtime.recover().await.unwrap();
    let spec = &found[0].order.spec;
    assert_eq!((spec.cluster_id.as_str(), spec.generation), ("blue", 1));
    assert_eq!(found[0].phase, Phase::Running);
    third.runtime.remove(&id, Duration::ZERO).await.unwrap();
    third.nothing_is_left(&id);
    // It is gone before it can be labelled.
    third.runtime.adopt(&id, "blue").await.unwrap();
    assert_eq!(third.runtime.recover().await.unwrap().len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shim_server_is_restarted_and_exits_with_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = agent(dir.path()).await;
    let (before, after) = (fresh_id(), fresh_id());
    first.runtime.create(order(&before, "while ! test -e go; do sleep 0.01; done; exit 5")).await.unwrap();
    let servers = || {
        let all = all_processes().unwrap().flatten();
        let in_dir = all.filter(|process| {
            let line = process.cmdline().unwrap_or_default();
            line.iter().any(|word| Path::new(word) == first.runtime.shims.guards.data_dir)
        });
        let stats = in_dir.filter_map(|process| process.stat().ok());
        // The others are its children.
        let own = std::process::id() as i32;
        stats.filter(|stat| stat.ppid == own).map(|stat| stat.pid).collect::<Vec<_>>()
    };
    let [server] = servers()[..] else { panic!("one process starts all shims: {:?}", servers()) };
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(server), Signal::SIGKILL).unwrap();
    first.runtime.create(order(&after, "exit 6")).await.unwrap();
    assert!(servers().len() == 1 && servers() != [server]);

    // The shim that it had started keeps running, and is still watched.
    fs::write(first.runtime.shims.work(&before).join("go"), "").unwrap();
    let mut exits = [first.exited.recv().await.unwrap(), first.exited.recv().await.unwrap()];
    exits.sort_by_key(|exited| exited.exit.exit_code);
    assert_eq!(
        exits.map(|exited| (exited.sandbox_id, exited.exit.exit_code)),
        [(before.clone(), Some(5)), (after.clone(), Some(6))]
    );
    for id in [before, after] {
        first.runtime.remove(&id, Duration::ZERO).await.unwrap();
        first.nothing_is_left(&id);
    }
    first.runtime.release().await;
    assert!(servers().is_empty());
}
