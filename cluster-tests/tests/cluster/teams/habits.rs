//! IDs in place of names, `list -q`, `run -it`, `version` and `login`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use cluster_tests::{Cluster, ClusterOptions, Security, binary, command_of, eventually, run_command};
use sandkeeper_client::v1::Role;
use tokio::process::Command;

use super::command_line::{assert_shows, json};
use crate::exec::pty::Session;
use crate::exec::run;

async fn start() -> Cluster {
    Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await
}

async fn create(cluster: &Cluster, arguments: &str) -> String {
    let created = json(cluster, &format!("create {arguments} -- echo begun; exec sleep 600")).await;
    created["sandbox"]["sandbox_id"].as_str().unwrap().to_owned()
}

/// The command as one whose arguments carry its variables, because a [`Session`] takes only arguments.
fn with_env(command: &std::process::Command) -> Command {
    let mut env = Command::new("env");
    env.args(
        command.get_envs().filter(|(_, value)| value.is_none()).flat_map(|(name, _)| ["-u".as_ref(), name]),
    );
    env.args(
        command
            .get_envs()
            .filter_map(|(name, value)| Some(format!("{}={}", name.display(), value?.display()))),
    );
    env.arg(command.get_program()).args(command.get_args());
    env
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_works_wherever_a_name_does() {
    let cluster = start().await;
    assert_eq!(cluster.cli("list -q").await, "");
    let fast = create(&cluster, "fast").await;
    let strong = create(&cluster, "strong -n team --mode strong").await;
    assert_eq!(cluster.cli("list -A -q").await, format!("{fast}\n{strong}\n"));
    assert_eq!(cluster.try_cli("list -q -o json").await.code, Some(2));
    let copy = cluster.folder().join("copy");
    for (name, id) in [("fast", &fast), ("strong", &strong)] {
        for (line, shown) in [
            ("wait ID", name),
            ("get ID", name),
            ("explain ID", name),
            ("history ID", "created"),
            ("exec ID -- echo in > note; cat note", "in"),
            ("exec ID --detach --name nap -- exec sleep 600", ""),
            ("process list ID", "nap"),
            ("process signal ID nap", "Sent"),
            ("files read ID:note", "in"),
            (&format!("cp ID:note {}", copy.display()), ""),
            ("logs ID", "begun"),
            ("activity ID", ""),
            ("stats ID --once", ""),
            ("update ID --label a=b", name),
            ("reset ID", name),
        ] {
            assert_shows(&cluster.cli(&line.replacen(" ID", &format!(" {id}"), 1)).await, &[shown]);
        }
    }
    assert_eq!(fs::read_to_string(copy).unwrap(), "in\n");

    let token = cluster.create_token("ada", Role::User, "team").await;
    assert_shows(&cluster.cli_with_token(&token, &format!("get {strong}")).await, &["strong"]);
    cluster
        .try_cli_with_token(&token, &format!("terminate {fast}"))
        .await
        .failed_saying(&["SANDBOX_NOT_FOUND"]);

    cluster.cli(&format!("terminate {fast} {strong}")).await;
    cluster.cli(&format!("wait {strong} --for gone")).await;
    assert_shows(&cluster.cli(&format!("explain {strong}")).await, &["no longer exists"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_wins_over_an_id_even_after_its_sandbox_is_gone() {
    let cluster = start().await;
    let first = create(&cluster, "first --mode strong").await;
    let second = create(&cluster, &format!("{first} --mode strong")).await;
    assert_eq!(json(&cluster, &format!("get {first}")).await["sandbox"]["sandbox_id"], second);
    cluster.cli(&format!("terminate {first}")).await;
    cluster.cli(&format!("wait {second} --for gone")).await;
    cluster.try_cli(&format!("terminate {first}")).await.failed_saying(&["SANDBOX_NOT_FOUND"]);
    assert_shows(&cluster.cli(&format!("get --id {first}")).await, &["first", "RUNNING"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn run_connects_input_and_a_terminal_and_removes_its_sandbox() {
    let cluster = start().await;
    cluster.cli("template create shell -- exec sleep 600").await;
    for flags in ["", "--template shell"] {
        let piped = cluster.admin_command(&format!("run -i --rm {flags} -- sort; exit 3"));
        let (ended, _) = run(piped.into(), b"b\na\n").await;
        assert_eq!((ended.code, ended.stdout.as_str()), (Some(3), "a\nb\n"), "{ended:#?}");
    }
    for line in ["run -it -- exec sh", "run -it"] {
        let mut session = Session::start(&with_env(&cluster.admin_command(line)), 31, 97);
        let before = session.settings().local_modes;
        // The terminal echoes the input, but only the shell's output has the joined words.
        session.type_in("echo it-\"runs\" $TERM $(stty size)\n");
        session.until_shown("it-runs vt100 31 97").await;
        // Ctrl-C is for the job, and does not remove the sandbox.
        session.type_in(
            "sh -c 'trap \"echo caught-$1; exit\" INT; echo now-$1; while :; do sleep 1; done' - it\n",
        );
        session.until_shown("now-it").await;
        session.type_in("\x03");
        session.until_shown("caught-it").await;
        session.type_in("exit 9\n");
        assert_eq!(session.ended().await.code(), Some(9), "{}", session.shown());
        assert_eq!(session.settings().local_modes, before);
    }
    assert_eq!(cluster.try_cli("run -i --ready-tcp 80 -- true").await.code, Some(2));
    eventually("every sandbox is removed", || async {
        let left = cluster.cli("list -q").await;
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn login_saves_a_context_that_flags_and_variables_override() {
    let cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        agents: 0,
        security: Security::Secured,
        ..Default::default()
    })
    .await;
    let ada = cluster.create_token("ada", Role::User, "team").await;
    let bob = cluster.create_token("bob", Role::Viewer, "").await;
    let file = cluster.folder().join("config/contexts.toml");
    let command = |line: &str| {
        let mut command = command_of(binary());
        command.env_remove("SANDKEEPER_SERVERS").env("SANDKEEPER_CONTEXTS_FILE", &file).args(line.split(' '));
        command
    };
    let stdout = async |command| {
        let ended = run_command(command).await;
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        ended.stdout
    };
    let ca = cluster.folder().join("downloaded.crt");
    fs::copy(cluster.ca_file(), &ca).unwrap();
    let api = &cluster.nodes[0].api;
    let login = format!("login --servers {api} --ca-file {}", ca.display());
    run_command(command(&login)).await.failed_saying(&["SANDKEEPER_TOKEN"]);
    let foreign = format!("{login} --token {ada} -n other");
    run_command(command(&foreign)).await.failed_saying(&["limited to namespace team"]);
    let invalid = format!("{login} --token {bob} -n Team_A");
    run_command(command(&invalid)).await.failed_saying(&["namespace", "Team_A"]);
    assert!(!file.exists());

    let mut session = Session::start(&with_env(&command(&login)), 24, 80);
    session.until_shown("Token for").await;
    session.type_in(&format!("{ada}\n"));
    session.until_shown("as ada (user)").await;
    assert!(session.ended().await.success() && !session.shown().contains(&ada), "{}", session.shown());
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    let other = format!("{} --token {bob}", login.replace(api, &format!("{api},{api}")));
    run_command(command(&other)).await.failed_saying(&["context default has other servers"]);
    fs::remove_file(&ca).unwrap();
    assert_shows(&stdout(command("whoami")).await, &["name ada"]);
    let version = sandkeeper_client::PRODUCT_VERSION;
    assert_shows(
        &stdout(command("version")).await,
        &[&format!("sandkeeper {version}"), &format!("server {version}")],
    );

    let mut as_bob = command("whoami");
    as_bob.env("SANDKEEPER_TOKEN", &bob);
    assert_shows(&stdout(as_bob).await, &["name bob"]);
    // Servers from a flag or a variable get no token.
    let whoami = format!("whoami --ca-file {}", cluster.ca_file().display());
    let mut by_variable = command(&whoami);
    by_variable.env("SANDKEEPER_SERVERS", api).env("SANDKEEPER_CONTEXT", "default");
    for anonymous in [command(&format!("{whoami} --servers {api}")), by_variable] {
        run_command(anonymous).await.failed_saying(&["SANDKEEPER_TOKEN"]);
    }

    let preview = run_command({
        let mut preview = command(&format!("preview web 80 --gateway https://{api}"));
        preview.env_remove("E2B_API_KEY");
        preview
    });
    assert!(preview.await.stderr.contains("login --gateway"), "another gateway gets no saved token");

    cluster.cli("token revoke ada").await;
    run_command(command("whoami")).await.failed_saying(&["sandkeeper login default"]);
    stdout(command(&format!("login --token {bob}"))).await;
    assert_shows(&stdout(command("whoami")).await, &["name bob"]);

    // A saved namespace does not prevent a change to the token of another one.
    stdout(command("login -n team")).await;
    let eve = cluster.create_token("eve", Role::User, "other").await;
    let changed = run_command(command(&format!("login --token {eve}"))).await;
    assert!(changed.code == Some(0) && changed.stderr.contains("now uses namespace other"), "{changed:#?}");
    stdout(command("list")).await;
}
