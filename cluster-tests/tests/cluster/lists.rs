//! List pages across nodes, and label selectors.

use cluster_tests::{Cluster, ClusterOptions, Ended, refused, run_to_end, shell};
use sandkeeper_client::{Code, v1};

fn options(nodes: usize) -> ClusterOptions {
    let agent_flags = ["--runtime", "simulated", "--label", "zone=a,disk=ssd"].map(str::to_owned).to_vec();
    ClusterOptions { nodes, agents: 1, slots: 16, agent_flags, ..ClusterOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_from_different_nodes_reflect_one_revision() {
    let mut cluster = Cluster::start_with(options(3)).await;
    for name in ["a", "b", "c", "d", "e"] {
        cluster.cli(&format!("create {name} -l name={name} -- true")).await;
    }
    let mut request =
        v1::ListSandboxesRequest { page_size: 1, selector: "name!=c".into(), ..Default::default() };
    let (mut names, mut revisions, mut tokens) = (Vec::new(), Vec::new(), Vec::new());
    for turn in 0.. {
        let page =
            cluster.raw(turn % 3).sandboxes().list_sandboxes(request.clone()).await.unwrap().into_inner();
        assert_eq!(page.selector, request.selector);
        names.extend(page.sandboxes.into_iter().map(|sandbox| sandbox.name));
        revisions.push(page.header.unwrap().revision);
        if page.next_page_token.is_empty() {
            break;
        }
        tokens.push(page.next_page_token.clone());
        request.page_token = page.next_page_token;
        cluster.client().create(shell(&format!("late-{turn}"), "true")).await.unwrap();
        cluster.wait_identical().await;
    }
    names.sort();
    revisions.dedup();
    assert_eq!((names.concat().as_str(), revisions.len()), ("abde", 1));

    // Without the node that holds the view, the list fails instead of mixing revisions.
    cluster.kill_node(0);
    request.page_token = tokens.remove(0);
    let expired = cluster.raw(1).sandboxes().list_sandboxes(request).await.unwrap_err();
    assert_eq!(expired.code(), Code::Aborted, "{expired}");
}

async fn list(cluster: &Cluster, flags: &[&str]) -> Ended {
    let mut arguments = vec!["--servers", &cluster.nodes[0].api, "list"];
    arguments.extend(flags.iter().flat_map(|flag| ["-l", flag]));
    run_to_end(arguments).await
}

#[tokio::test(flavor = "multi_thread")]
async fn selectors_are_understood_or_rejected() {
    let cluster = Cluster::start_with(options(1)).await;
    cluster.cli("create one -l team=a -l tier=web --agent-label zone==a,disk=ssd -- true").await;
    cluster.cli("create two -l team=b -l tier=web -l gpu= -- true").await;
    let odd = cluster.try_cli("create odd -l zones=a,b -l note=no -l note=hi! -l old=1,b=2 -- true").await;
    assert!(
        odd.stderr.contains("the one label `old`") && odd.stderr.contains("`hi!` replaces `no`"),
        "{odd:#?}"
    );
    for (flags, expected) in [
        (&["team=a,tier=web"][..], "one"),
        (&["team==a"], "one"),
        (&["team!=a"], "odd two"),
        (&["team=a", "team=b"], ""),
        (&["team in (a, b)", "team notin (b)"], "one"),
        (&["tier=web,gpu"], "two"),
        (&["!tier"], "odd"),
        (&["zones=a,b", "note=hi!"], "odd"),
        (&["old=1,b=2"], "odd"),
        (&["zones=a,b", "tier!=web", "note"], "odd"),
        (&[r#"json={"a":1,"b":2}"#], ""),
        (&[r#"zones="a,b",!gpu"#], "odd"),
    ] {
        let ended = list(&cluster, flags).await;
        let names: Vec<_> = ended.stdout.lines().skip(1).filter_map(|row| row.split(' ').next()).collect();
        assert_eq!((ended.code, names.join(" ").as_str()), (Some(0), expected), "{flags:?}: {ended:#?}");
    }
    cluster.cli("update two -l zones=a -l b=1").await;
    for (flag, why) in
        [("zones=a,b", "ambiguous"), ("team=a,", "expected a label key"), ("team>=1", "invalid")]
    {
        let ended = list(&cluster, &[flag]).await;
        assert!(ended.code == Some(2) && ended.stderr.contains(why), "{flag}: {ended:#?}");
    }
    for line in ["create x --agent-label zone!=b -- true", "create x --agent-label a=1,a=2 -- true"] {
        assert_eq!(cluster.try_cli(line).await.code, Some(2), "{line}");
    }
    let malformed = v1::ListSandboxesRequest { selector: "team in a".into(), ..Default::default() };
    refused("list", cluster.raw(0).sandboxes().list_sandboxes(malformed).await).names(&["selector"]);
}
