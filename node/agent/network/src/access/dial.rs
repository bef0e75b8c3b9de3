//! Connects from the agent to the ports of a sandbox.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, TcpStream};

use crate::Networks;

impl Networks {
    /// Connects to a port of a sandbox, whether it is published or not.
    pub async fn dial(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<TcpStream> {
        if sandbox.network == NetworkMode::Host {
            return TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
        }
        let sandbox_id = &sandbox.sandbox_id;
        let address = self.addresses().get(sandbox_id);
        let own = netns::path(&self.names.of_sandbox(sandbox_id));
        // Dial from the bridge, as published ports do. A sandbox without an address is dialled from inside.
        let (from, address) = match address {
            Some(address) => (self.hub.path.clone(), address),
            None => (own, Ipv4Addr::LOCALHOST),
        };
        connect_from(from, (address, port).into()).await
    }

    /// Connects to a port on a sandbox's loopback interface, or else as [`Self::dial`] does.
    pub async fn dial_inside(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<TcpStream> {
        if sandbox.network != NetworkMode::Host {
            let own = netns::path(&self.names.of_sandbox(&sandbox.sandbox_id));
            for loopback in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
                if let Ok(connected) = connect_from(own.clone(), (loopback, port).into()).await {
                    return Ok(connected);
                }
            }
        }
        self.dial(sandbox, port).await
    }
}

/// Connects to `address` from the network namespace at `from`.
async fn connect_from(from: PathBuf, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = netns::on_a_thread(move || {
        // A namespace that is gone is an error: the host's must not take its place.
        netns::enter(&from)?;
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    });
    TcpSocket::from_std_stream(socket.await?.into()).connect(address).await
}
