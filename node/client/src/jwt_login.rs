//! Signs in with the JWT in a file, and renews that login.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

use sandkeeper_proto::v1;
use tokio::io::AsyncReadExt as _;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::builder::ClientBuilder;
use crate::client::Client;
use crate::error::ClientError;

/// Twice the largest JWT that a cluster accepts.
const MAX_FILE_BYTES: u64 = 64 * 1024;
/// The longest pause after a renewal has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// A sign-in with a JWT file has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JwtLoginError {
    /// The file cannot be read. The message omits its path, which may be a JWT that was passed by mistake.
    #[error("cannot read the JWT file: {0}")]
    File(#[from] io::Error),
    /// The cluster is unreachable, or refuses the JWT.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A client that has signed in with the JWT of a CI job or a Kubernetes service account. Until this is dropped, it reads
/// the file again and renews its login whenever half of the login's lifetime has passed. Open calls continue.
///
/// ```no_run
/// # async fn example() -> Result<(), sandkeeper_client::JwtLoginError> {
/// use sandkeeper_client::{Client, JwtLogin};
///
/// let builder = Client::builder().servers(["node-1:7600"]).ca_file("ca.crt");
/// let login = JwtLogin::start(builder, "/var/run/secrets/sandkeeper/token", None).await?;
/// println!("{}", login.client().who_am_i().await?.namespace);
/// # Ok(())
/// # }
/// ```
pub struct JwtLogin {
    client: Client,
    first_token: String,
    _renewal: AbortOnDropHandle<()>,
}

impl JwtLogin {
    /// Signs in. With a `namespace`, only the issuer's rules that give access to it count.
    ///
    /// # Errors
    /// See [`JwtLoginError`].
    pub async fn start(
        builder: ClientBuilder,
        file: impl Into<PathBuf>,
        namespace: Option<&str>,
    ) -> Result<Self, JwtLoginError> {
        let file = file.into();
        let anonymous = builder.clone().build().map_err(ClientError::from)?;
        let namespace = namespace.unwrap_or_default().to_owned();
        let request =
            v1::SignInRequest { jwt: Self::read_jwt(&file).await?, namespace, ..Default::default() };
        let first = anonymous.sign_in(request).await?;
        let client = builder.token(&first.token).build().map_err(ClientError::from)?;
        let first_token = first.token.clone();
        let renewal = tokio::spawn(renew(client.clone(), file, first));
        Ok(Self { client, first_token, _renewal: AbortOnDropHandle::new(renewal) })
    }

    /// The client. Its clones get the renewed login too.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The secret of the login, for other programs. Renewals keep it valid for up to 30 days.
    pub fn token(&self) -> &str {
        &self.first_token
    }

    /// Reads the JWT in a file.
    ///
    /// # Errors
    /// If the file cannot be read, or is no text.
    pub async fn read_jwt(file: &Path) -> Result<String, JwtLoginError> {
        let mut text = String::new();
        tokio::fs::File::open(file).await?.take(MAX_FILE_BYTES).read_to_string(&mut text).await?;
        Ok(text.trim().to_owned())
    }
}

impl fmt::Debug for JwtLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JwtLogin").field("client", &self.client).finish_non_exhaustive()
    }
}

async fn renew(client: Client, file: PathBuf, mut login: v1::SignInResponse) {
    loop {
        let lifetime = login.ttl.and_then(|ttl| Duration::try_from(ttl).ok()).unwrap_or(RETRY_PAUSE);
        let lifetime = lifetime.max(Duration::from_secs(1));
        sleep(lifetime / 2).await;
        login = loop {
            match renew_once(&client, &file, &login).await {
                Ok(renewed) => break renewed,
                Err(error) => {
                    tracing::warn!(%error, "cannot renew the login; it stays in use until it expires")
                }
            }
            sleep(RETRY_PAUSE.min(lifetime / 8)).await;
        };
    }
}

async fn renew_once(
    client: &Client,
    file: &Path,
    login: &v1::SignInResponse,
) -> Result<v1::SignInResponse, JwtLoginError> {
    let request = v1::SignInRequest {
        jwt: JwtLogin::read_jwt(file).await?,
        // A new rule must not move a running program to another namespace.
        namespace: login.info.as_ref().map_or_default(|info| info.namespace.clone()),
        renews: login.token.clone(),
        ..Default::default()
    };
    let renewed = client.sign_in(request).await?;
    client.replace_token(&renewed.token).map_err(ClientError::from)?;
    Ok(renewed)
}
