//! Decides where a connection goes, and opens it. No name is looked up before the policy has allowed that.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name as DnsName, RData, RecordType};
use ipnet::Ipv4Net;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::log::Stopped;
use crate::policy::{Destination, Policy, Refusal};
use crate::sandbox::{Connection, Route, Sandbox};
use crate::stream::Stream;
use crate::upstream::UpstreamProxy;
use sandkeeper_egress_rules::{Name, WEB_PORTS};

/// Private ranges, where services may trust any caller, as Sandkeeper does, and where clouds serve instance metadata:
/// RFC 1918, RFC 6598, RFC 3927, and Azure's agent configuration address.
pub const PRIVATE_NETWORKS: [Ipv4Net; 6] = [
    network([10, 0, 0, 0], 8),
    network([172, 16, 0, 0], 12),
    network([192, 168, 0, 0], 16),
    network([100, 64, 0, 0], 10),
    network([169, 254, 0, 0], 16),
    network([168, 63, 129, 16], 32),
];
/// These never lead to a server.
const SPECIAL_NETWORKS: [Ipv4Net; 3] =
    [network([0, 0, 0, 0], 8), network([127, 0, 0, 0], 8), network([224, 0, 0, 0], 3)];
/// Sandboxes get *placeholders*, addresses of this range (RFC 2544), for names that only the upstream proxy can
/// resolve.
pub(crate) const PLACEHOLDERS: Ipv4Net = network([198, 18, 0, 0], 15);

/// The limit on each attempt to connect, and on a TLS handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most addresses of a name that are tried.
const MAX_ATTEMPTS: usize = 3;
/// The most addresses of a name that are remembered.
pub(crate) const MAX_ADDRESSES: usize = 256;
/// The limit on each of two attempts to look up a name. The C library waits 5 s twice.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on each lookup with an upstream proxy. A placeholder must arrive before the sandbox gives up.
const UPSTREAM_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The most names that are looked up to identify an address, and how often that happens for a port.
const MAX_SEARCHED: usize = 16;
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// A connection that is idle for this long is probed, so that a vanished peer frees it.
const KEEPALIVE: Duration = Duration::from_secs(60);

const fn network([a, b, c, d]: [u8; 4], prefix: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), prefix)
}

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// What a connection to a server carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// Bytes that the proxy does not read.
    Opaque,
    /// The sandbox's own TLS.
    PassedTls,
    /// Requests without TLS.
    Http,
    /// The proxy's own TLS.
    Https,
}

/// A connection to a server.
pub(crate) struct Dialed {
    pub stream: Box<dyn Io>,
    /// Set if it leads only to this proxy, which needs requests in absolute form.
    pub proxy: Option<UpstreamProxy>,
}

/// Why there is no connection to a server.
pub(crate) struct DialError {
    pub stopped: Stopped,
    /// How the sandbox's `connect` fails.
    pub cause: io::ErrorKind,
}

impl From<Stopped> for DialError {
    fn from(stopped: Stopped) -> Self {
        Self { stopped, cause: io::ErrorKind::ConnectionRefused }
    }
}

pub(crate) struct Dialer {
    resolver: TokioResolver,
    /// An address rule for it allows all lookups.
    name_server: Option<Ipv4Addr>,
    subnet: Ipv4Net,
    allowed_private: Vec<Ipv4Net>,
    /// With a runtime in the host's network, since the proxy may be in a private network or on the host.
    upstream: Option<(UpstreamProxy, Handle)>,
    tls: ClientConfig,
}

impl Dialer {
    /// Blocks while it reads the host's authorities.
    pub(crate) fn new(
        name_servers: &[Ipv4Addr],
        subnet: Ipv4Net,
        allowed_private: Vec<Ipv4Net>,
        upstream: Option<(UpstreamProxy, Handle)>,
    ) -> io::Result<Self> {
        let servers = name_servers.iter().map(|server| NameServerConfig::udp_and_tcp((*server).into()));
        let config = ResolverConfig::from_name_servers(servers.collect());
        let mut resolver = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let options = resolver.options_mut();
        options.attempts = 1;
        options.use_hosts_file = ResolveHosts::Never;
        if upstream.is_some() {
            options.timeout = UPSTREAM_LOOKUP_TIMEOUT;
        } else {
            // A cache would hide new records, and the name server's rotation of addresses.
            options.timeout = LOOKUP_TIMEOUT;
            options.cache_size = 0;
        }
        let tls = crate::tls::client_config().map_err(io::Error::other)?;
        let resolver = resolver.build().map_err(io::Error::other)?;
        Ok(Self {
            resolver,
            name_server: name_servers.first().copied(),
            subnet,
            allowed_private,
            upstream,
            tls,
        })
    }

    pub(crate) fn has_upstream(&self) -> bool {
        self.upstream.is_some()
    }

    /// Checks that the policy allows looking up `name`.
    pub(crate) fn check_lookup(&self, policy: &Policy, name: &Name) -> Result<(), Stopped> {
        policy.check_lookup(name, self.name_server).map_err(Stopped::from)
    }

    /// The caller must have checked the name.
    pub(crate) async fn look_up(&self, name: &Name, kind: RecordType) -> Result<Lookup, NetError> {
        // The resolver would apply IDNA to text, which forbids an underscore inside a label.
        self.resolver.lookup(DnsName::from_ascii(format!("{name}."))?, kind).await
    }

    /// The name that a connection is for, as far as its address tells.
    ///
    /// A program may have the address from before its rules, a move or the loss of a proxy. Where no SNI or `Host`
    /// follows, the proxy then looks up the names that the rules allow on the port.
    pub(crate) async fn identify(self: &Arc<Self>, sandbox: &Sandbox, chosen: SocketAddrV4) -> Option<Name> {
        let policy = sandbox.policy();
        let address = *chosen.ip();
        let port = chosen.port();
        let known = Destination { name: sandbox.name_of(address, port), address: Some(address), port };
        if known.name.is_some() || WEB_PORTS.contains(&port) || policy.check(&known).is_ok() {
            return known.name;
        }
        let mut names = policy.names_for(address, port);
        names.retain(|name| self.check_lookup(&policy, name).is_ok());
        if names.is_empty() {
            return None;
        }
        let search = async {
            // The lock is held throughout, so that concurrent connections share one search.
            let mut searched = sandbox.searched.lock().await;
            searched.retain(|_, time| time.elapsed() < SEARCH_INTERVAL);
            if searched.contains_key(&port) {
                return;
            }
            let mut lookups = JoinSet::new();
            for name in names.into_iter().take(MAX_SEARCHED) {
                let this = Arc::clone(self);
                let name = name.clone();
                lookups.spawn(async move { (this.look_up(&name, RecordType::A).await, name) });
            }
            while let Some(done) = lookups.join_next().await {
                if let Ok((Ok(found), name)) = done {
                    addresses(&found)
                        .take(MAX_ADDRESSES)
                        .for_each(|address| sandbox.remember(address, &name));
                }
            }
            searched.insert(port, Instant::now());
        };
        let _ = timeout(LOOKUP_TIMEOUT, search).await;
        sandbox.name_of(address, port)
    }

    /// Connects to the chosen address before the sandbox has named its server. `name` is from [`Self::identify`].
    /// `None`: that address may not be where the connection leads.
    pub(crate) async fn dial_early(
        &self,
        connection: &Connection,
        name: Option<&Name>,
        chosen: SocketAddrV4,
    ) -> Result<Option<BufReader<Stream>>, DialError> {
        let address = *chosen.ip();
        if self.is_behind_upstream(address) || self.check(address).is_err() {
            return Ok(None);
        }
        let name = match name {
            Some(name) if self.confirm_answer(&connection.sandbox, name, address).await => Some(name),
            _ => None,
        };
        let to = Destination { name: name.cloned(), address: Some(address), port: chosen.port() };
        // The name that the sandbox has yet to send may be a denied one.
        if name.is_none() && connection.sandbox.policy().denies_names() {
            return Ok(None);
        }
        let followed = connection.follow(Route { to, is_by_name: name.is_some(), passes_tls: false });
        if followed.is_err() {
            return Ok(None);
        }
        let stream = attempt(async { tuned(TcpStream::connect(chosen).await?) }).await?;
        Ok(Some(BufReader::with_capacity(1, stream)))
    }

    /// Whether an address that the sandbox was given still belongs to its name. This renews an expired answer.
    async fn confirm_answer(&self, sandbox: &Sandbox, name: &Name, address: Ipv4Addr) -> bool {
        if !sandbox.touch_answer(address, name)
            && self.check_lookup(&sandbox.policy(), name).is_ok()
            && let Ok(found) = self.look_up(name, RecordType::A).await
            && addresses(&found).any(|current| current == address)
        {
            sandbox.remember(address, name);
        }
        sandbox.touch_answer(address, name)
    }

    /// Connects to the server that a sandbox wants, if it may. `chosen` is the address that the sandbox connected to.
    pub(crate) async fn dial(
        &self,
        connection: &Connection,
        name: Option<&Name>,
        chosen: SocketAddrV4,
        content: Content,
    ) -> Result<Dialed, Stopped> {
        self.reach(connection, name, chosen, content).await.map_err(|error| error.stopped)
    }

    /// Like [`Self::dial`], with the cause of a failure.
    pub(crate) async fn reach(
        &self,
        connection: &Connection,
        name: Option<&Name>,
        chosen: SocketAddrV4,
        content: Content,
    ) -> Result<Dialed, DialError> {
        let mut early = connection.replace_early(None);
        let mut failure = DialError::from(Stopped::Failed("the name has no IPv4 address".to_owned()));
        for route in self.routes(&connection.sandbox, name, chosen, content).await? {
            connection.follow(route.clone())?;
            if let Some(stream) = early.take().filter(|_| route.to.address == Some(*chosen.ip())) {
                return Ok(Dialed { stream: Box::new(stream), proxy: None });
            }
            match attempt(self.connect(&route, content)).await {
                Ok(dialed) => return Ok(dialed),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// The permitted ways to the server, in the order in which they are tried. If the chosen address is one of the
    /// name's, it is the only one, and the sandbox falls back to others by itself.
    async fn routes(
        &self,
        sandbox: &Sandbox,
        name: Option<&Name>,
        chosen: SocketAddrV4,
        content: Content,
    ) -> Result<Vec<Route>, Stopped> {
        let policy = &sandbox.policy();
        let route = |address, is_by_name| Route {
            to: Destination { name: name.cloned(), address, port: chosen.port() },
            is_by_name,
            passes_tls: content == Content::PassedTls,
        };
        let direct = route(Some(*chosen.ip()), false);
        let check = |route: &Route| {
            route.check(policy).and_then(|()| route.to.address.map_or(Ok(()), |to| self.check(to)))
        };
        // An upstream proxy has rules for names, and the chosen address may be a placeholder.
        let is_behind_upstream = self.is_behind_upstream(*chosen.ip());
        let is_for_upstream = |name| is_behind_upstream && self.check_lookup(policy, name).is_ok();
        let resolved = route(Some(*chosen.ip()), true);
        // After its handshake a client no longer falls back, so the proxy replaces a forbidden address.
        let is_final = !is_behind_upstream && (content == Content::Opaque || check(&resolved).is_ok());
        let needs_name =
            |name| content == Content::Https || direct.check(policy).is_err() || is_for_upstream(name);
        let candidates = match name.filter(|name| needs_name(name)) {
            None => vec![direct],
            Some(name) if is_final && sandbox.touch_answer(*chosen.ip(), name) => vec![resolved],
            Some(name) => {
                self.check_lookup(policy, name)?;
                match self.look_up(name, RecordType::A).await {
                    Ok(found) => addresses(&found).map(|address| route(Some(address), true)).collect(),
                    Err(_) if self.has_upstream() => vec![route(None, true)],
                    Err(error) => return Err(lookup_failure(&error)),
                }
            }
        };
        let mut refusal = None;
        let mut routes = Vec::new();
        for route in candidates {
            match check(&route) {
                Ok(()) => routes.push(route),
                Err(error) => refusal = Some(error),
            }
        }
        if let Some(index) = routes.iter().position(|route| route.to.address == Some(*chosen.ip())) {
            return Ok(vec![routes.swap_remove(index)]);
        }
        routes.truncate(MAX_ATTEMPTS);
        match refusal {
            Some(refusal) if routes.is_empty() => Err(refusal.into()),
            _ => Ok(routes),
        }
    }

    fn is_behind_upstream(&self, address: Ipv4Addr) -> bool {
        self.has_upstream() && !is_in(&self.allowed_private, address)
    }

    /// Applies the agent's own rules. Its packet filter also keeps the proxy from the host's addresses.
    fn check(&self, address: Ipv4Addr) -> Result<(), Refusal> {
        if is_in(&SPECIAL_NETWORKS, address) || self.subnet.contains(&address) {
            return Err(Refusal::new(format!("{address} is a local or reserved address")));
        }
        if is_in(&PRIVATE_NETWORKS, address) && !is_in(&self.allowed_private, address) {
            return Err(Refusal::new(format!(
                "{address} is a private address, which the agent's --network-allow does not list"
            )));
        }
        Ok(())
    }

    async fn connect(&self, Route { to, is_by_name, .. }: &Route, content: Content) -> io::Result<Dialed> {
        let is_nearby = to.address.is_some_and(|address| is_in(&self.allowed_private, address));
        let Some((proxy, host_runtime)) = self.upstream.as_ref().filter(|_| !is_nearby) else {
            let stream =
                tuned(TcpStream::connect((to.address.ok_or(io::ErrorKind::NotFound)?, to.port)).await?)?;
            return Ok(Dialed { stream: Box::new(stream), proxy: None });
        };
        let address = proxy.address.clone();
        let target = to.address;
        let connecting = host_runtime.spawn(async move {
            // The packet filter cannot see where the upstream proxy connects.
            if target.is_some_and(is_own) {
                return Ok(Err(io::Error::other("it must not lead to the agent's host")));
            }
            timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await
        });
        let stream =
            connecting.await??.map_err(|error| io::Error::other(format!("upstream proxy: {error}")))?;
        // Register it with this runtime, so that its traffic does not wake the host's.
        let stream = tuned(TcpStream::from_std(stream.into_std()?)?)?;
        // Proxies usually refuse tunnels to port 80.
        if content == Content::Http && (*is_by_name || to.name.is_none()) {
            return Ok(Dialed { stream: Box::new(stream), proxy: Some(proxy.clone()) });
        }
        let server = Destination { name: to.name.clone().filter(|_| *is_by_name), ..to.clone() }.host();
        Ok(Dialed {
            stream: Box::new(proxy.tunnel(stream, &format!("{server}:{}", to.port)).await?),
            proxy: None,
        })
    }

    /// Starts TLS, and verifies that the server is `name`. `protocols` are offered with ALPN.
    pub(crate) async fn secure(
        &self,
        stream: Box<dyn Io>,
        name: &Name,
        protocols: Vec<Vec<u8>>,
    ) -> Result<TlsStream<Box<dyn Io>>, Stopped> {
        let mut config = self.tls.clone();
        config.alpn_protocols = protocols;
        let handshake = async {
            let name = ServerName::try_from(name.to_string()).map_err(io::Error::other)?;
            timeout(CONNECT_TIMEOUT, TlsConnector::from(Arc::new(config)).connect(name, stream)).await?
        };
        handshake.await.map_err(|error| Stopped::Failed(format!("TLS with the server failed: {error:.200}")))
    }
}

async fn attempt<T>(connecting: impl Future<Output = io::Result<T>>) -> Result<T, DialError> {
    let silence =
        || io::Error::new(io::ErrorKind::TimedOut, format!("no response within {CONNECT_TIMEOUT:?}"));
    let connected = timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|_| Err(silence()));
    connected.map_err(|error| DialError {
        stopped: Stopped::Failed(format!("cannot connect: {error}")),
        cause: error.kind(),
    })
}

/// The IPv4 addresses in an answer.
pub(crate) fn addresses(found: &Lookup) -> impl Iterator<Item = Ipv4Addr> {
    found.answers().iter().filter_map(|record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    })
}

pub(crate) fn lookup_failure(error: &NetError) -> Stopped {
    Stopped::Failed(if error.is_no_records_found() {
        "the name has no IPv4 address".to_owned()
    } else {
        format!("cannot look up the name: {error}")
    })
}

/// Whether the calling thread's network has this address. Nothing is sent.
fn is_own(address: Ipv4Addr) -> bool {
    // With `ip_nonlocal_bind`, only the second call fails for a foreign address.
    UdpSocket::bind((address, 0)).and_then(|socket| socket.connect((address, 1))).is_ok()
}

fn is_in(networks: &[Ipv4Net], address: Ipv4Addr) -> bool {
    networks.iter().any(|network| network.contains(&address))
}

pub(crate) fn tuned(stream: TcpStream) -> io::Result<Stream> {
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    Stream::new(stream)
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1;

    use super::*;
    use crate::log::Log;

    #[tokio::test]
    async fn an_expired_answer_needs_a_new_lookup() {
        // Without a name server, every lookup fails.
        let dialer = Dialer::new(&[], PLACEHOLDERS, Vec::new(), None).unwrap();
        let own =
            v1::EgressRules { egress: Some(v1::Egress { allow: vec!["a.test".into()] }), deny: Vec::new() };
        let policy = Policy::new(&v1::EgressPlan { own: Some(own), ..Default::default() }).unwrap();
        let sandbox = Sandbox::new(policy.into(), Log::default(), |_, _| {});
        let name: Name = "a.test".parse().unwrap();
        let address = Ipv4Addr::new(192, 0, 2, 1);
        for (seconds, is_open) in [(600, true), (0, false)] {
            sandbox.remember_until(address, &name, Instant::now() + Duration::from_secs(seconds));
            let routes =
                dialer.routes(&sandbox, Some(&name), SocketAddrV4::new(address, 80), Content::Http).await;
            assert_eq!([routes.is_ok(), dialer.confirm_answer(&sandbox, &name, address).await], [is_open; 2]);
        }
    }
}
