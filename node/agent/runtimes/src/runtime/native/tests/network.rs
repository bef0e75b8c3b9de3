//! Sandboxes with their own network. Each test runs in its own network namespace.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};

use test_networks::alone;
use test_wait::eventually;

use super::*;

/// A web server on port 8080 that serves `name`.
fn site(id: &str, name: &str, network: NetworkMode, host_port: u16) -> Order {
    let script = format!("echo {name} > index.html; cat /proc/net/dev; exec busybox httpd -f -p 8080");
    let mut order = order(id, &script);
    let spec = Arc::make_mut(&mut order.spec);
    (spec.network, spec.ports) = (network, vec![8080]);
    spec.host_ports = [(8080, host_port)].into();
    order
}

/// Gets the root page from a host port.
async fn get(port: u16) -> io::Result<String> {
    blocking(move || {
        let mut connection = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        connection.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        assert!(head.contains("200 OK"), "{head}");
        Ok(body.trim().to_owned())
    })
    .await
}

async fn is_served(port: u16, by: &str) {
    // A sandbox that has just started does not listen yet.
    let fetch = async || get(port).await.map_err(|error| error.to_string());
    assert_eq!(eventually(&format!("port {port} is served"), fetch).await, by);
}

fn namespaces() -> usize {
    fs::read_dir("/run/netns").unwrap().count()
}

#[test]
#[ignore = "needs root"]
fn two_sites_on_one_port_get_separate_host_ports() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let mut agent = agent(dir.path()).await;
        let (red, blue, clash) = (fresh_id(), fresh_id(), fresh_id());
        agent.runtime.create(site(&red, "red", NetworkMode::Bridge, 20_000)).await.unwrap();
        agent.runtime.create(site(&blue, "blue", NetworkMode::Bridge, 20_001)).await.unwrap();
        is_served(20_000, "red").await;
        is_served(20_001, "blue").await;
        let error =
            agent.runtime.create(site(&clash, "late", NetworkMode::Bridge, 20_001)).await.unwrap_err();
        assert!(error.to_string().starts_with("host port 20001 is in use"), "{error}");
        agent.nothing_is_left(&clash);

        // Its port is free once its exit is reported, although its record stays.
        agent.runtime.end(&blue, Duration::ZERO).await.unwrap();
        agent.exit(&blue).await;
        assert_eq!(get(20_001).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        agent.runtime.create(site(&clash, "late", NetworkMode::Bridge, 20_001)).await.unwrap();
        is_served(20_001, "late").await;
        for id in [red, blue, clash] {
            agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
            agent.nothing_is_left(&id);
        }
        agent.runtime.release().await;
        assert_eq!(namespaces(), 0);
    });
}

#[test]
#[ignore = "needs root"]
fn a_site_stays_reachable_across_an_agent_restart() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let (stays, ends) = (fresh_id(), fresh_id());
        let first = agent(dir.path()).await;
        first.runtime.create(site(&stays, "stays", NetworkMode::Bridge, 20_000)).await.unwrap();
        first.runtime.create(site(&ends, "ends", NetworkMode::Bridge, 20_001)).await.unwrap();
        is_served(20_001, "ends").await;
        let shim = first.runtime.shims.guards.dir(&ends).read_process().unwrap().unwrap();
        first.runtime.release().await;
        is_served(20_000, "stays").await;
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim.pid), Signal::SIGTERM).unwrap();
        // Its forwarder exits with it, even without an agent. Until the shim exits, it closes what it accepts.
        eventually("its port is closed", async || {
            get(20_001).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        })
        .await;

        let next = agent(dir.path()).await;
        assert_eq!(next.runtime.recover().await.unwrap().len(), 2);
        is_served(20_000, "stays").await;
        assert_eq!(namespaces(), 2, "one sandbox and the bridge");
        for id in [stays, ends] {
            next.runtime.remove(&id, Duration::ZERO).await.unwrap();
        }
        next.runtime.release().await;
        assert_eq!(namespaces(), 0);
    });
}

#[test]
#[ignore = "needs root"]
fn each_sandbox_gets_its_requested_network_mode() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = agent(dir.path()).await;
        for (network, interfaces) in [
            (NetworkMode::None, ["lo:"].as_slice()),
            (NetworkMode::Bridge, &["eth0:", "lo:"]),
            (NetworkMode::Host, &["lo:"]),
        ] {
            let id = fresh_id();
            agent.runtime.create(site(&id, "site", network, 8080)).await.unwrap();
            eventually("it wrote everything", async || agent.log(&id).lines().count() > 2).await;
            let log = agent.log(&id);
            for interface in ["eth0:", "lo:"] {
                assert_eq!(log.contains(interface), interfaces.contains(&interface), "{network:?}: {log}");
            }
            if network == NetworkMode::None {
                assert!(get(8080).await.is_err(), "nothing is published");
            } else {
                is_served(8080, "site").await;
            }
            agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
        }
        agent.runtime.release().await;
    });
}
