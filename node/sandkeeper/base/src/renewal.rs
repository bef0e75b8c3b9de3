//! Renews the login of a context. Commands take turns, because a provider may accept each refresh token only once.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use sandkeeper_async::try_blocking;
use sandkeeper_client::{Client, Code, JwtLogin, v1};
use sandkeeper_oidc::{Flows, ProviderError};
use sandkeeper_system::unix_time;
use tokio::time::sleep;

use crate::contexts::{Contexts, Locked, Saved, SavedLogin, SavedSession};
use crate::output::warning;

/// How long commands use a login as it is after its renewal has failed.
const RETRY_PAUSE: Duration = Duration::from_mins(1);
/// How often a running command looks at the clock. Timers stand still while a laptop sleeps.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for asking whether a login still works. A command that needs no quorum must not wait long for one.
const CHECK_DEADLINE: Duration = Duration::from_secs(2);

impl SavedLogin {
    /// The record of a new login, which cannot be renewed yet.
    pub fn new(response: &v1::SignInResponse) -> Self {
        let info = response.info.clone().unwrap_or_default();
        let lifetime = response.ttl.and_then(|ttl| Duration::try_from(ttl).ok()).unwrap_or_default();
        Self {
            subject: info.subject.unwrap_or_default().id,
            namespace: info.namespace,
            renew_time: time_after(lifetime / 2),
            ..Self::default()
        }
    }

    fn is_due(&self) -> bool {
        self.renew_time <= time_after(Duration::ZERO)
    }

    fn is_renewable(&self) -> bool {
        self.jwt_file.is_some() || self.session.is_some()
    }
}

fn time_after(delay: Duration) -> i64 {
    (unix_time::now() + delay).as_millis() as i64
}

/// Keeps a client's login valid. A failure is only a warning, because the login may still work.
pub(crate) struct Renewal {
    /// The name of the context.
    pub name: String,
    pub client: Client,
    /// The secret that the client has.
    pub token: String,
    pub login: SavedLogin,
}

impl Renewal {
    /// Renews the login if that is due, or if the cluster no longer accepts it.
    pub(crate) async fn before_command(&mut self) {
        if self.login.is_renewable() && (self.login.is_due() || self.has_ended().await) {
            self.renew().await;
        }
    }

    async fn has_ended(&self) -> bool {
        let asked = self.client.with_deadline(CHECK_DEADLINE).who_am_i().await;
        asked.is_err_and(|error| error.code() == Some(Code::Unauthenticated))
    }

    /// Renews the login whenever that is due.
    pub(crate) async fn run(mut self) {
        while self.login.is_renewable() {
            sleep(CHECK_INTERVAL).await;
            if self.login.is_due() {
                self.renew().await;
            }
        }
    }

    /// Renews the login now.
    pub(crate) async fn renew(&mut self) {
        if !self.login.is_renewable() {
            return;
        }
        if let Err(error) = Box::pin(self.take_turn()).await {
            warning(&format!("cannot renew the login of context {}: {error:#}", self.name));
            self.login.renew_time = time_after(RETRY_PAUSE);
        }
    }

    async fn take_turn(&mut self) -> Result<()> {
        let mut locked = try_blocking(Contexts::lock).await??;
        let saved = self.own_context(&mut locked)?;
        let Some((token, login)) = saved.token.clone().zip(saved.login.clone()) else { return Ok(()) };
        let has_changed = token != self.token || login.renew_time != self.login.renew_time;
        self.adopt(token, login)?;
        // Another command has had its turn since this one read the context.
        if has_changed && !self.login.is_due() {
            return Ok(());
        }
        self.login.renew_time = time_after(RETRY_PAUSE);
        let jwt = self.next_jwt().await;
        // The provider may have replaced the refresh token, whatever the cluster does next.
        let locked = self.save(locked).await?;
        let namespace = self.login.namespace.clone();
        let request =
            v1::SignInRequest { jwt: jwt?, namespace, renews: self.token.clone(), ..Default::default() };
        let response = self.client.sign_in(request).await?;
        let SavedLogin { jwt_file, session, .. } = self.login.clone();
        self.adopt(response.token.clone(), SavedLogin { jwt_file, session, ..SavedLogin::new(&response) })?;
        self.save(locked).await.map(drop)
    }

    /// The context, unless `login` has given it another cluster or subject since this command began.
    fn own_context<'a>(&self, locked: &'a mut Locked) -> Result<&'a mut Saved> {
        let is_own = |saved: &&mut Saved| {
            saved.servers.iter().map(String::as_str).eq(self.client.servers())
                && saved.login.as_ref().is_some_and(|login| {
                    login.subject == self.login.subject && login.namespace == self.login.namespace
                })
        };
        locked.contexts.contexts.get_mut(&self.name).filter(is_own).context("it was removed or replaced")
    }

    fn adopt(&mut self, token: String, login: SavedLogin) -> Result<()> {
        self.client.replace_token(&token)?;
        self.token = token;
        self.login = login;
        Ok(())
    }

    async fn save(&self, mut locked: Locked) -> Result<Locked> {
        let saved = locked.contexts.contexts.get_mut(&self.name).context("it was removed")?;
        saved.token = Some(self.token.clone());
        saved.login = Some(self.login.clone());
        try_blocking(move || locked.save().map(|()| locked)).await?
    }

    /// Gets a fresh JWT, and updates the session.
    async fn next_jwt(&mut self) -> Result<String> {
        if let Some(file) = &self.login.jwt_file {
            return Ok(JwtLogin::read_jwt(file).await?);
        }
        let session = self.login.session.as_mut().context("its provider allows no renewal")?;
        let SavedSession { url, client_id, ca, refresh_token } = session.clone();
        let provider = v1::Provider { url, client_id, ca, ..Default::default() };
        match Flows::discover(&provider).await?.refresh(&refresh_token).await {
            Ok(tokens) => {
                session.refresh_token = tokens.refresh_token.unwrap_or(refresh_token);
                Ok(tokens.id_token)
            }
            Err(error @ ProviderError::Refused(_)) => {
                self.login.session = None;
                Err(anyhow!("{error}; run `sandkeeper login {}` before it expires", self.name))
            }
            Err(error) => Err(error.into()),
        }
    }
}
