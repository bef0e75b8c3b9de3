//! The limits on the number and the size of commands.

use cluster_tests::{Cluster, ClusterOptions, Security, by_id, eventually, shell};
use sandkeeper_client::{Client, ClientError, Code, Exec, ExecTask, v1};

use super::{exec, run, sandbox};

async fn secured(server_flags: &[&str], agent_flags: &[&str]) -> Cluster {
    let owned = |flags: &[&str]| flags.iter().map(ToString::to_string).collect();
    let (server_flags, agent_flags) = (owned(server_flags), owned(agent_flags));
    let security = Security::Secured;
    let options =
        ClusterOptions { nodes: 1, agents: 1, security, server_flags, agent_flags, ..Default::default() };
    Cluster::start_with(options).await
}

async fn user(cluster: &Cluster, name: &str, namespace: &str) -> Client {
    cluster.client_with_token(&cluster.create_token(name, v1::Role::User, namespace).await)
}

/// Creates a sandbox, and returns its id.
async fn create(cluster: &Cluster, namespace: &str) -> String {
    let request = v1::CreateSandboxRequest { namespace: namespace.into(), ..shell("web", "sleep 600") };
    cluster.client().create(request).await.unwrap().sandbox.unwrap().sandbox_id
}

async fn sleep(client: &Client, sandbox_id: &str) -> Result<Exec, ClientError> {
    let command = v1::ExecCommand { command: vec!["sleep".into(), "600".into()], ..Default::default() };
    client.exec(by_id(sandbox_id), ExecTask::Command(command)).await
}

fn assert_names_limit(error: &ClientError, parts: &[&str]) {
    assert_eq!(error.code(), Some(Code::ResourceExhausted), "{error}");
    assert!(parts.iter().all(|part| error.to_string().contains(part)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_gets_a_share_of_the_tunnels_and_operators_a_reserve() {
    let limit = &["--max-tunnels=16"][..];
    for (host, server_flags, agent_flags) in [("control node", limit, &[][..]), ("agent", &[], limit)] {
        let cluster = secured(server_flags, agent_flags).await;
        let (busy, quiet) = (create(&cluster, "busy").await, create(&cluster, "quiet").await);
        let users = [user(&cluster, "ann", "busy").await, user(&cluster, "bob", "busy").await];
        let mut held = Vec::new();
        for index in 0..7 {
            held.push(sleep(&users[index % 2], &busy).await.unwrap());
        }
        let refused = sleep(&users[1], &busy).await.unwrap_err();
        assert_names_limit(
            &refused,
            &["namespace busy", "16 tunnels", &format!("`max_tunnels` on the {host}")],
        );
        let _other = sleep(&user(&cluster, "eve", "quiet").await, &quiet).await.unwrap();
        let _operator = sleep(&cluster.client(), &busy).await.unwrap();
        held.clear();
        eventually("the share is free again", || async {
            sleep(&users[0], &busy).await.map(drop).map_err(|error| error.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_of_streams_is_not_reported_as_an_outage() {
    let cluster = secured(&["--user-streams=1"], &[]).await;
    let (id, client) = (create(&cluster, "team").await, user(&cluster, "ann", "team").await);
    let _held = sleep(&client, &id).await.unwrap();
    let watch = client.watch(1, v1::EventFilter::default()).next().await.unwrap_err();
    for error in [sleep(&client, &id).await.unwrap_err(), watch] {
        assert_names_limit(&error, &["limit of 1 open streams", "raise `user_streams`"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_argument_may_be_as_long_as_linux_allows() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    sandbox(&cluster, "web").await;
    let longest = "x".repeat(128 * 1024 - 1);
    let mut command = exec(&cluster, &[0]);
    command.args(["web", "--", "sh", "-c", "echo $# ${#5}", "sh"]).args([&longest; 5]).args(["y"; 1_000]);
    assert_eq!(run(command, b"").await.0.stdout, "1005 131071\n");

    let command =
        v1::ExecCommand { command: vec!["echo".into(), format!("{longest}x")], ..Default::default() };
    let refused = cluster.client().exec(cluster_tests::by_name("web"), ExecTask::Command(command)).await;
    assert!(refused.unwrap_err().to_string().contains("at most 131071 bytes in one element"));

    let printed = cluster.try_cli(&format!("run main -- printf %.3s {}", &longest[12..])).await;
    assert_eq!(printed.stdout, "xxx", "{}", printed.stderr);
}
