//! Responds to the messages of one connection: first its login, then its channels.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use russh::keys::HashAlg;
use russh::server::{Auth, ChannelOpenHandle, Msg, PublicKeyOffer, Session, VerifiedPublicKey};
use russh::{Channel, ChannelId, Disconnect, Error, Pty, Sig};
use sandkeeper_client::ClientError;
use sandkeeper_telemetry::audit::{self, Outcome};
use sandkeeper_transport::shares::Permit;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::channels::{Addresses, Forward, Link, Readers, Reverse, Target};
use super::commands::BoxName;
use super::local::{self, Destination};
use super::logins::{LoginRefusal, Logins, Registration, acceptable_key};
use super::messages::plain;
use super::socket::SocketState;
use super::user::User;
use crate::gateway::reference;
use crate::telemetry::metrics::SshLogin;

/// The most failed attempts to log in on one connection, and the most keys that it may offer.
pub(super) const MAX_LOGIN_ATTEMPTS: usize = 12;
/// The most open channels of a connection.
pub(super) const MAX_CHANNELS: usize = 256;
/// The most unread input of a channel.
pub(super) const WINDOW_BYTES: u32 = 1024 * 1024;
/// The most unread input of a channel once input flows, if its connection has a permit for that and at most
/// [`MAX_WIDE_CHANNELS`] channels.
const WIDE_WINDOW_BYTES: u32 = 4 * WINDOW_BYTES;
const MAX_WIDE_CHANNELS: usize = 2;
/// The longest name of a signal.
const MAX_SIGNAL_BYTES: usize = 16;
/// The most bytes of late requests on one channel, and what each counts besides its text. russh queues them behind the
/// session's input, without a limit on their size.
const MAX_LATE_BYTES: usize = 1024 * 1024;
const REQUEST_OVERHEAD: usize = 1024;
/// The longest bind address of a remote forward.
const MAX_ADDRESS_BYTES: usize = 255;
/// How long a remote forward waits for its box. russh handles nothing else of the connection meanwhile.
const LISTEN_TIMEOUT: Duration = Duration::from_mins(2);
/// The most refusals that are kept for the first session.
const MAX_NOTICES: usize = 8;

/// The state of one connection.
pub(super) struct Handler {
    logins: Arc<Logins>,
    remote: SocketAddr,
    local: SocketAddr,
    socket: SocketState,
    readers: Readers,
    /// Cancelled when the connection has closed.
    closed: CancellationToken,
    /// Whether the client has asked to log in. A health check does not.
    has_tried: bool,
    /// The fingerprints of the keys that it has offered.
    offers: Vec<String>,
    /// The key that was accepted last, but has not signed yet.
    offered: Option<OfferedKey>,
    /// SSH cannot say why a login fails. So a key that is valid, but cannot be served now, is accepted and then
    /// disconnected with this message.
    refusal: Option<String>,
    user: Option<Arc<User>>,
    logged_in: Option<oneshot::Sender<Arc<User>>>,
    channels: HashMap<ChannelId, OpenChannel>,
    /// The permit for [`WIDE_WINDOW_BYTES`].
    wide: Option<Permit>,
    reverse: Option<Arc<Reverse>>,
    /// The bytes of late requests on the channels that the gateway has opened.
    stray_bytes: usize,
    /// Why remote forwards were refused, until the first session prints that.
    notices: Option<Vec<String>>,
}

struct OfferedKey {
    public_key: String,
    registration: Result<Registration, ClientError>,
}

struct OpenChannel {
    /// Cancelled when the client closes the channel, or its task ends.
    closed: CancellationToken,
    has_started: bool,
    late_bytes: usize,
}

/// What a request does to a session that has not started yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestEffect {
    Prepares,
    Starts,
    Unsupported,
}

impl Handler {
    pub(super) fn new(
        logins: Arc<Logins>,
        Addresses { remote, local }: Addresses,
        socket: SocketState,
        readers: Readers,
        closed: CancellationToken,
        logged_in: oneshot::Sender<Arc<User>>,
    ) -> Self {
        Self {
            logins,
            remote,
            local,
            socket,
            readers,
            closed,
            has_tried: false,
            offers: Vec::new(),
            offered: None,
            refusal: None,
            user: None,
            logged_in: Some(logged_in),
            channels: HashMap::new(),
            wide: None,
            reverse: None,
            stray_bytes: 0,
            notices: Some(Vec::new()),
        }
    }

    async fn log_in(
        &self,
        user_name: &str,
        public_key: String,
        registration: Result<Registration, ClientError>,
    ) -> Result<User, LoginRefusal> {
        let selected = BoxName::from_user_name(user_name)?;
        let key = match registration {
            Ok(Registration::Known(key)) => *key,
            Ok(Registration::Open) => Box::pin(self.logins.sign_up(&public_key, self.remote)).await?,
            Ok(Registration::Denied) => return Err(LoginRefusal::NotRegistered),
            Err(error) => {
                tracing::warn!(%error, "cannot look up an SSH key");
                return Err(LoginRefusal::LookupFailed);
            }
        };
        Ok(User::new(self.logins.log_in(key, public_key, self.remote)?, selected))
    }

    fn open_channels(&self) -> usize {
        self.channels.values().filter(|channel| !channel.closed.is_cancelled()).count()
    }

    /// Counts a new channel, or names the limit that is reached.
    fn admit_channel(&self, user: &User) -> Result<Permit, russh::ChannelOpenFailure> {
        let admitted = if self.open_channels() < MAX_CHANNELS {
            self.logins.admit_channel(&user.login).map_err(|full| full.to_string())
        } else {
            Err(format!(
                "the connection has reached its limit of {MAX_CHANNELS} channels; open another connection"
            ))
        };
        let code = russh::ChannelOpenFailure::ResourceShortage.code();
        admitted.map_err(|reason| russh::ChannelOpenFailure::Other { code, reason })
    }

    /// Returns the token that ends the new channel.
    fn open(&mut self, id: ChannelId, is_session: bool) -> CancellationToken {
        self.channels.retain(|_, channel| !channel.closed.is_cancelled());
        let closed = self.closed.child_token();
        self.channels
            .insert(id, OpenChannel { closed: closed.clone(), has_started: !is_session, late_bytes: 0 });
        closed
    }

    /// Replies to a request that has `bytes` of text. Every request fails once the session has started.
    fn reply(
        &mut self,
        id: ChannelId,
        bytes: usize,
        effect: RequestEffect,
        session: &mut Session,
    ) -> Result<(), Error> {
        let late_bytes = match self.channels.get_mut(&id) {
            Some(channel) if !channel.has_started => {
                channel.has_started = effect == RequestEffect::Starts;
                return if effect == RequestEffect::Unsupported {
                    session.channel_failure(id)
                } else {
                    session.channel_success(id)
                };
            }
            Some(channel) => &mut channel.late_bytes,
            None => &mut self.stray_bytes,
        };
        *late_bytes += bytes + REQUEST_OVERHEAD;
        if *late_bytes > MAX_LATE_BYTES {
            let message = "a session has exceeded the limit of 1 MiB of requests after its start";
            return session.disconnect(Disconnect::ByApplication, message, "");
        }
        session.channel_failure(id)
    }

    async fn open_local(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        destination: Destination,
    ) -> Result<(), Error> {
        let user = self.user.clone().ok_or(Error::NotAuthenticated)?;
        let permit = match self.admit_channel(&user) {
            Ok(permit) => permit,
            Err(failure) => {
                reply.reject(failure).await;
                return Ok(());
            }
        };
        let closed = self.open(channel.id(), false);
        let gateway = self.logins.gateway();
        // It outlives its channel briefly, to deliver what the client has sent.
        gateway.tasks().spawn(gateway.stopping().clone().run_until_cancelled_owned(async move {
            let _permit = permit;
            Box::pin(local::serve(&user, channel, reply, destination, closed.clone())).await;
            closed.cancel();
        }));
        Ok(())
    }

    fn reverse(&mut self, session: &Session) -> Result<Arc<Reverse>, Error> {
        let user = self.user.clone().ok_or(Error::NotAuthenticated)?;
        let reverse = self.reverse.get_or_insert_with(|| {
            let logins = Arc::clone(&self.logins);
            let admit = Box::new(move || logins.admit_channel(&user.login));
            let gateway = self.logins.gateway().clone();
            Reverse::new(gateway, session.handle(), self.socket.clone(), self.closed.clone(), admit)
        });
        Ok(Arc::clone(reverse))
    }

    /// Listens in the selected box. Returns the port, which is 0 for a Unix socket, or `None` after a refusal.
    async fn open_remote(&mut self, forward: Forward, session: &mut Session) -> Result<Option<u16>, Error> {
        let user = self.user.clone().ok_or(Error::NotAuthenticated)?;
        let reverse = self.reverse(session)?;
        let listened = timeout(LISTEN_TIMEOUT, Box::pin(listen(&user, &reverse, forward))).await;
        let reason = match listened {
            Ok(Ok(port)) => return Ok(Some(port)),
            Ok(Err(reason)) => reason,
            Err(_) => "the box is not running yet; try again later".to_owned(),
        };
        // A refusal carries no text, and `ssh` shows this message only with -v.
        let notice = plain(&format!("a remote forward is refused: {reason}"));
        session.debug(true, &notice, "")?;
        if let Some(notices) = self.notices.as_mut().filter(|notices| notices.len() < MAX_NOTICES) {
            notices.push(notice);
        }
        Ok(None)
    }
}

async fn listen(user: &User, reverse: &Arc<Reverse>, forward: Forward) -> Result<u16, String> {
    let permit = reverse.admit_listener().map_err(|refusal| refusal.to_string())?;
    let client = user.login.boxes.client();
    let opened = user.in_selected_box(|sandbox| {
        let target = Target { client: client.clone(), sandbox: reference(&sandbox) };
        let address = forward.address();
        async move { Ok((client.listen(target.sandbox.clone(), address).await?, target)) }
    });
    let (listener, target) = opened.await.map_err(|error| error.to_string())?;
    let port = listener.port();
    reverse.add(forward, target, listener, permit);
    Ok(port)
}

fn port_forward(address: &str, port: u32) -> Option<Forward> {
    let port = u16::try_from(port).ok().filter(|_| address.len() <= MAX_ADDRESS_BYTES)?;
    Some(Forward::Port { address: address.to_owned(), port })
}

impl Drop for Handler {
    fn drop(&mut self) {
        if self.has_tried && self.user.is_none() {
            let reason = self.refusal.as_deref().unwrap_or("no registered key");
            tracing::info!(remote = %self.remote, reason, "SSH login failed");
            // The user name is left out, because people type passwords there.
            audit::log("login", Outcome::Refused, None, |line| {
                line.add("interface", "ssh").add("remote", self.remote).add("keys", self.offers.join(" "));
                line.add("reason", "LOGIN_FAILED").add("detail", reason);
            });
            self.logins.count_failure(self.remote);
            self.logins.gateway().metrics().count_ssh_login(SshLogin::Failed);
        }
    }
}

impl russh::server::Handler for Handler {
    type Error = Error;

    /// Called once, at the first attempt of any method.
    async fn authentication_banner(&mut self) -> Result<Option<String>, Error> {
        self.has_tried = true;
        Ok(None)
    }

    async fn auth_publickey_offered(&mut self, user: &str, offer: PublicKeyOffer<'_>) -> Result<Auth, Error> {
        self.offers.push(offer.public_key.fingerprint(HashAlg::Sha256).to_string());
        if self.offers.len() > MAX_LOGIN_ATTEMPTS {
            return Err(Error::NoAuthMethod);
        }
        let Some(public_key) = acceptable_key(offer.public_key, offer.algorithm) else {
            return Ok(Auth::reject());
        };
        let registration = Box::pin(self.logins.look_up(&public_key, user)).await;
        if matches!(registration, Ok(Registration::Denied)) {
            return Ok(Auth::reject());
        }
        self.offered = Some(OfferedKey { public_key, registration });
        Ok(Auth::Accept)
    }

    async fn auth_publickey(&mut self, user_name: &str, key: VerifiedPublicKey<'_>) -> Result<Auth, Error> {
        let signer = acceptable_key(key.public_key, key.algorithm);
        let offered = self.offered.take().filter(|offered| Some(&offered.public_key) == signer.as_ref());
        let Some(OfferedKey { public_key, registration }) = offered else { return Ok(Auth::reject()) };
        match self.log_in(user_name, public_key, registration).await {
            Ok(user) => self.user = Some(Arc::new(user)),
            Err(refusal) => self.refusal = Some(refusal.to_string()),
        }
        Ok(Auth::Accept)
    }

    async fn auth_succeeded(&mut self, session: &mut Session) -> Result<(), Error> {
        let logged_in = self.logged_in.take();
        if let Some(user) = &self.user
            && let Some(logged_in) = logged_in
        {
            return logged_in.send(Arc::clone(user)).map_err(|_| Error::Disconnect);
        }
        let refusal = plain(self.refusal.as_deref().unwrap_or_default());
        session.disconnect(Disconnect::ByApplication, &refusal, "")
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        session: &mut Session,
    ) -> Result<(), Error> {
        let user = self.user.clone().ok_or(Error::NotAuthenticated)?;
        let permit = match self.admit_channel(&user) {
            Ok(permit) => permit,
            Err(failure) => {
                reply.reject(failure).await;
                return Ok(());
            }
        };
        let closed = self.open(channel.id(), true);
        let connection = session.handle();
        let link = Link {
            addresses: Addresses { remote: self.remote, local: self.local },
            reader_gone: self.readers.add(channel.id(), session),
            reverse: self.reverse(session)?,
            // Only the first session prints them.
            notices: self.notices.take().unwrap_or_default(),
        };
        reply.accept().await;
        self.logins.gateway().tasks().spawn(async move {
            let _permit = permit;
            closed.run_until_cancelled(Box::pin(link.serve(user.session(channel, connection)))).await;
            closed.cancel();
        });
        Ok(())
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: Channel<Msg>,
        host: &str,
        port: u32,
        _: &str,
        _: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        let Ok(port @ 1..) = u16::try_from(port) else {
            reply.reject(local::prohibited("the port must be from 1 to 65535".to_owned())).await;
            return Ok(());
        };
        self.open_local(channel, reply, Destination::Port { host: host.to_owned(), port }).await
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        channel: Channel<Msg>,
        path: &str,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        self.open_local(channel, reply, Destination::Path(path.to_owned())).await
    }

    async fn tcpip_forward(
        &mut self,
        address: &str,
        port: &mut u32,
        session: &mut Session,
    ) -> Result<bool, Error> {
        let Some(forward) = port_forward(address, *port) else { return Ok(false) };
        let bound = self.open_remote(forward, session).await?;
        *port = bound.map_or(*port, u32::from);
        Ok(bound.is_some())
    }

    async fn cancel_tcpip_forward(
        &mut self,
        address: &str,
        port: u32,
        session: &mut Session,
    ) -> Result<bool, Error> {
        let Some(forward) = port_forward(address, port) else { return Ok(false) };
        Ok(self.reverse(session)?.cancel(&forward).await)
    }

    async fn streamlocal_forward(&mut self, path: &str, session: &mut Session) -> Result<bool, Error> {
        Ok(self.open_remote(Forward::Path(path.to_owned()), session).await?.is_some())
    }

    async fn cancel_streamlocal_forward(&mut self, path: &str, session: &mut Session) -> Result<bool, Error> {
        Ok(self.reverse(session)?.cancel(&Forward::Path(path.to_owned())).await)
    }

    async fn agent_request(&mut self, _: ChannelId, session: &mut Session) -> Result<bool, Error> {
        self.reverse(session)?.request_agent();
        Ok(true)
    }

    fn adjust_window(&mut self, _: ChannelId, _: u32) -> u32 {
        let reverse_channels = self.reverse.as_ref().map_or(0, |reverse| reverse.open_channels());
        if self.open_channels() + reverse_channels > MAX_WIDE_CHANNELS {
            return WINDOW_BYTES;
        }
        if self.wide.is_none()
            && let Some(user) = &self.user
        {
            self.wide = self.logins.widen(&user.login);
        }
        if self.wide.is_some() { WIDE_WINDOW_BYTES } else { WINDOW_BYTES }
    }

    async fn channel_close(&mut self, id: ChannelId, _: &mut Session) -> Result<(), Error> {
        if let Some(channel) = self.channels.remove(&id) {
            channel.closed.cancel();
        } else if let Some(reverse) = &self.reverse {
            reverse.close_channel(id);
        }
        Ok(())
    }

    async fn pty_request(
        &mut self,
        id: ChannelId,
        term: &str,
        _: u32,
        _: u32,
        _: u32,
        _: u32,
        _: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reply(id, term.len(), RequestEffect::Prepares, session)
    }

    async fn env_request(
        &mut self,
        id: ChannelId,
        name: &str,
        value: &str,
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reply(id, name.len() + value.len(), RequestEffect::Prepares, session)
    }

    async fn x11_request(
        &mut self,
        id: ChannelId,
        _: bool,
        protocol: &str,
        cookie: &str,
        _: u32,
        session: &mut Session,
    ) -> Result<(), Error> {
        self.reply(id, protocol.len() + cookie.len(), RequestEffect::Unsupported, session)
    }

    async fn shell_request(&mut self, id: ChannelId, session: &mut Session) -> Result<(), Error> {
        self.reply(id, 0, RequestEffect::Starts, session)
    }

    async fn exec_request(&mut self, id: ChannelId, line: &[u8], session: &mut Session) -> Result<(), Error> {
        self.reply(id, line.len(), RequestEffect::Starts, session)
    }

    async fn subsystem_request(
        &mut self,
        id: ChannelId,
        name: &str,
        session: &mut Session,
    ) -> Result<(), Error> {
        let effect = if name == "sftp" { RequestEffect::Starts } else { RequestEffect::Unsupported };
        self.reply(id, name.len(), effect, session)
    }

    async fn window_change_request(
        &mut self,
        id: ChannelId,
        _: u32,
        _: u32,
        _: u32,
        _: u32,
        session: &mut Session,
    ) -> Result<(), Error> {
        session.channel_success(id)
    }

    async fn signal(&mut self, id: ChannelId, signal: Sig, session: &mut Session) -> Result<(), Error> {
        match signal {
            Sig::Custom(name) if name.len() > MAX_SIGNAL_BYTES => {
                self.reply(id, name.len(), RequestEffect::Unsupported, session)
            }
            _ => session.channel_success(id),
        }
    }
}
