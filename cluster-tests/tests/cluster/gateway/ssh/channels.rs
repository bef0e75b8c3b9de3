//! Terminals, file transfers and port forwards into a box.

use std::fs;
use std::process::{Command, Stdio};

use cluster_tests::{Cluster, ClusterOptions, LONG, eventually, run_command};
use test_ports::Ports;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::super::harness::{Containers, Gateways, IMAGE, Scripts};
use super::harness::{HOST, Person};
use crate::exec::pty::Session;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH, rsync and git"]
async fn the_clients_of_openssh_work_as_with_sshd() {
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box").await;
    let ports = Ports::take(3);
    let port = ports.socket(0).port();
    cluster.cli(&format!("template create box --network host --port {port} -- sleep 600")).await;
    let ada = Person::registered(&cluster, &gateways, "ada").await;
    ada.run("true").await;

    tokio::join!(
        Box::pin(terminal(&ada)),
        Box::pin(commands(&cluster, &ada)),
        Box::pin(transfers(&cluster, &ada)),
        Box::pin(forwards(&ada, &ports)),
        Box::pin(stalled_channels(&cluster, &ada)),
        Box::pin(closed_pipes(&cluster, &ada)),
    );

    let name = ada.sandbox(&cluster, "default").await.name;
    let suspend = async {
        ada.run("until [ -e frozen ]; do sleep 0.05; done").await;
        cluster.cli(&format!("suspend {name}")).await;
    };
    tokio::join!(ada.fails("", "touch frozen; sleep 600", 255, "the box was suspended"), suspend);

    let terminate = async {
        ada.run("until [ -e last ]; do sleep 0.05; done").await;
        cluster.terminate_all().await;
    };
    tokio::join!(ada.fails("", "touch last; sleep 600", 255, "the box has stopped"), terminate);

    // A session outlives the only control node and the agent.
    let go = cluster.folder().join("go");
    let waits = format!("echo ready; until [ -e {} ]; do sleep 0.05; done; echo resumed", go.display());
    let session = ada.spawn("", &waits);
    session.prints("ready").await;
    cluster.kill_node(0);
    cluster.kill_agent(0);
    fs::write(go, "").unwrap();
    cluster.start_node(0);
    cluster.start_agent(0);
    session.prints("ready\nresumed\n").await;
    cluster.terminate_all().await;
}

/// Runs a script on the client's side, which must succeed. `$O` holds the clients' options, and `$H` the host.
async fn script(cluster: &Cluster, person: &Person, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-exc", script]).current_dir(cluster.folder());
    command.env("O", person.options().join(" ")).env("H", HOST);
    let ended = run_command(command).await;
    assert_eq!(ended.code, Some(0), "{ended:#?}");
    ended.stdout
}

/// Waits until a process of the box has exited.
async fn exits(ada: &Person, pid: &str) {
    ada.run(&format!("while kill -0 {}; do sleep 0.05; done", pid.trim())).await;
}

async fn terminal(ada: &Person) {
    let mut terminal = Session::start(&ada.ssh("", "").into(), 30, 100);
    terminal.type_in("echo $TERM $(stty size)\n");
    terminal.until_shown("vt100 30 100").await;
    terminal.resize(40, 120);
    terminal.type_in("until [ \"$(stty size)\" = '40 120' ]; do sleep 0.05; done; sh -c 'echo $((6*7))sleeps; exec sleep 600'\n");
    terminal.until_shown("42sleeps").await;
    terminal.type_in("\x03");
    terminal.until_shown("^C").await;
    terminal.type_in("echo status $?; exit 7\n");
    terminal.until_shown("status 130").await;
    assert_eq!(terminal.ended().await.code(), Some(7));

    // A lost connection hangs up the shell, and spares what `nohup` has started.
    let mut terminal = Session::start(&ada.ssh("", "").into(), 30, 200);
    terminal.type_in("echo $$ > shell; nohup sh -c 'echo $$ > kept; exec sleep 600' >/dev/null 2>&1 &\n");
    let pids = ada.run("until [ -s kept ]; do sleep 0.05; done; cat shell kept").await;
    let (shell, kept) = pids.split_once('\n').unwrap();
    terminal.program.kill().await.unwrap();
    exits(ada, shell).await;
    ada.run(&format!("kill {kept}")).await;
}

async fn commands(cluster: &Cluster, ada: &Person) {
    let pid = ada.run("nohup sleep 600 >/dev/null 2>&1 & echo $!").await;
    ada.run(&format!("kill {pid}")).await;
    let ended = ada.try_run("-oLogLevel=DEBUG1", "kill -USR1 $$").await;
    assert!(ended.code == Some(255) && ended.stderr.contains("rtype exit-signal"), "{ended:#?}");
    let variables = "LC_PAPER=a4 PYTHONPATH=x ssh $O -oSendEnv=LC_PAPER -oSendEnv=PYTHONPATH $H 'echo $LC_PAPER$PYTHONPATH'";
    assert_eq!(script(cluster, ada, variables).await, "a4\n");
    ada.fails("-s", "netconf", 255, "subsystem request failed").await;

    let port =
        ada.options().iter().find_map(|option| option.strip_prefix("-oPort=").map(str::to_owned)).unwrap();
    let line = r#"set -- $SSH_CONNECTION; test "$SSH_CLIENT" = "$1 $2 $4" -a "$SSH_TTY" = "$(tty)" && echo $1 $3 $4"#;
    assert_eq!(ada.try_run("-tt", line).await.stdout.trim(), format!("{HOST} {HOST} {port}"));
}

/// Starts a connection that other clients share with `-S NAME`.
async fn share_connection(cluster: &Cluster, ada: &Person, name: &str) -> impl Sized + use<> {
    let socket = cluster.folder().join(name);
    let master = ada.spawn(&format!("-N -M -S {}", socket.display()), "");
    eventually("the master listens", || async { socket.metadata().map_err(|error| error.to_string()) }).await;
    master
}

/// If this times out after an upgrade of russh, its log message has changed: see the gateway's `end_of_write.rs`.
async fn closed_pipes(cluster: &Cluster, ada: &Person) {
    let _master = share_connection(cluster, ada, "pipes").await;
    // Only the writer gets SIGPIPE, also if the client's window is full, or an earlier session has used the connection.
    let remote = "yes; code=$?; echo discarded >&2; exit $code";
    for (socket, reader) in [("none", "head -n 1"), ("pipes", "head -n 1"), ("pipes", "(sleep 1; head -n 1)")]
    {
        let ssh = format!("ssh $O -S {socket} $H '{remote}' </dev/zero");
        let closed = format!("({ssh} || echo $? >status) | {reader}; cat status; rm status");
        assert_eq!(script(cluster, ada, &closed).await, "y\n141\n");
    }

    let overlapping = "
        ssh $O -S pipes $H 'touch waits; until [ -e closed ]; do sleep 0.05; done; echo whole' </dev/zero >other &
        ssh $O $H 'until [ -e waits ]; do sleep 0.05; done'
        ssh $O -S pipes -n $H yes | head -n 1
        ssh $O $H touch closed; wait; cat other
    ";
    assert_eq!(script(cluster, ada, overlapping).await, "y\nwhole\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static and OpenSSH"]
async fn a_box_with_a_home_is_a_new_account() {
    let mut containers = Containers::start().await;
    let Containers { cluster, gateways, .. } = &mut containers;
    gateways.serve_ssh("--ssh-template=box").await;
    cluster
        .cli(&format!("template create box --image {IMAGE} --home-size 16MiB --grace 0s -- exec sleep 600"))
        .await;
    let ada = Person::registered(cluster, gateways, "ada").await;
    assert_eq!(ada.run("echo $HOME ~user").await, "/home/agent /home/agent\n");

    let name = ada.sandbox(cluster, "default").await.name;
    let files = "mkdir /etc/skel /etc/default; echo export A=profile > /etc/skel/.profile
        echo B=environment > /etc/environment; echo C=locale > /etc/default/locale";
    let mut exec = cluster.command(&format!("exec --user root {name} --"));
    exec.args(["sh", "-c", files]);
    assert_eq!(run_command(exec).await.code, Some(0));
    ada.run("mkdir .ssh; echo echo rc > .ssh/rc").await;
    let login = script(cluster, &ada, "echo 'echo $A $B $C $(stat -c %u .profile)' | ssh $O $H").await;
    assert_eq!(login, "rc\nprofile environment locale 1000\n");
    cluster.terminate_all().await;
}

async fn transfers(cluster: &Cluster, ada: &Person) {
    let transfers = r#"
        mkdir -p tree/sub; head -c 8000000 /dev/urandom > large; echo text > 'tree/sub/a b'
        chmod 751 tree/sub/*; touch -d @1000000000 tree/sub/*
        for protocol in s O; do
            scp $O -$protocol -rp tree $H:up$protocol; scp $O -$protocol -rp $H:~/up$protocol down$protocol
            diff -r tree down$protocol; test "$(stat -c '%a %Y' down$protocol/sub/*)" = '751 1000000000'
        done
        printf 'put large\nrename large moved\nget moved back\n' | sftp $O -b - $H; cmp large back
        test "$(ssh $O $H 'cksum < moved')" = "$(cksum < large)"
        rsync -a -e "ssh $O" tree/ $H:synced; rsync -a -e "ssh $O" $H:synced/ synced; diff -r tree synced

        export GIT_SSH_COMMAND="ssh $O" GIT_CONFIG_GLOBAL=/dev/null
        ssh $O $H git init -q --bare -b main repo.git; git init -q -b main tree; git -C tree add .
        git -C tree -c user.name=ada -c user.email=ada@example.com commit -qm first
        git -C tree push -q $H:repo.git main; git clone -q $H:repo.git clone; diff -r tree/sub clone/sub
    "#;
    script(cluster, ada, transfers).await;
}

async fn forwards(ada: &Person, ports: &Ports) {
    let [inside, local, other] = [0, 1, 2].map(|index| ports.socket(index));
    // On the host's network, the test can stand in for the box's server.
    let server = TcpListener::bind(inside).await.unwrap();
    let _forwarder = ada.spawn(&format!("-N -L {local}:localhost:{}", inside.port()), "");
    let connect = || async { TcpStream::connect(local).await.map_err(|error| error.to_string()) };
    let mut client = eventually("ssh listens", connect).await;
    let request: Vec<u8> = (0..4_000_000_u32).map(|index| (index % 251) as u8).collect();
    let respond_after_the_end = async {
        let (mut socket, mut received) = (server.accept().await.unwrap().0, Vec::new());
        socket.read_to_end(&mut received).await.unwrap();
        socket.write_all(&received).await.unwrap();
    };
    let mut response = Vec::new();
    let exchange = async {
        client.write_all(&request).await.unwrap();
        client.shutdown().await.unwrap();
        client.read_to_end(&mut response).await.unwrap();
    };
    timeout(LONG, async { tokio::join!(respond_after_the_end, exchange) }).await.unwrap();
    assert!(response == request);

    // This listener belongs to the box's machine, but not to the box.
    let _not_the_box = TcpListener::bind(other).await.unwrap();
    let refused =
        async |flags: String, message| ada.fails(&format!("-oLogLevel=INFO {flags}"), "", 255, message).await;
    refused(format!("-W localhost:{}", other.port()), "open failed").await;
    refused(format!("-W elsewhere.invalid:{}", inside.port()), "only your own box").await;
    refused(format!("-N -oExitOnForwardFailure=yes -R 0:{other}"), "remote port forwarding failed").await;
}

/// One channel reads no input, and nobody reads its output. The connection's other channels continue.
async fn stalled_channels(cluster: &Cluster, ada: &Person) {
    let (master, socket) = (share_connection(cluster, ada, "mux").await, cluster.folder().join("mux"));
    let stalled = ada.ssh(&format!("-S {}", socket.display()), "echo $$ > stalled; exec cat /dev/zero");
    let mut stalled = tokio::process::Command::from(stalled);
    stalled.stdin(fs::File::open("/dev/zero").unwrap()).stdout(Stdio::piped()).stderr(Stdio::null());
    let _stalled = stalled.kill_on_drop(true).spawn().unwrap();
    let pid = ada.run("until [ -s stalled ]; do sleep 0.05; done; cat stalled").await;

    // This command's input is backpressured for as long as it writes.
    let busy = "head -c 6000000 /dev/zero | ssh $O -S mux $H 'head -c 20000000 /dev/zero; wc -c' | tail -c 8";
    assert_eq!(script(cluster, ada, busy).await, "6000000\n");
    drop(master);
    exits(ada, &pid).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH and Python"]
async fn another_client_creates_links_and_survives_late_requests() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box").await;
    cluster.cli("template create box -- sleep 600").await;
    let ada = Person::registered(&cluster, &gateways, "ada").await;
    let scripts = Scripts::new(&cluster, &gateways)
        .env("SANDKEEPER_TEST_SSH_PORT", gateways.ssh_address(0).port().to_string())
        .env("SANDKEEPER_TEST_SSH_KEY", &ada.key);
    scripts.pytest(&["test_ssh.py"]).await;
    cluster.terminate_all().await;
}
