//! Obtains an ID token as a public OAuth client: with a browser and PKCE, with a device code, or with a refresh token.

use std::pin::Pin;
use std::time::Duration;

use oauth2::basic::{
    BasicErrorResponse, BasicErrorResponseType, BasicRevocationErrorResponse,
    BasicTokenIntrospectionResponse, BasicTokenType,
};
use oauth2::{
    AuthUrl, AuthorizationCode, ClientId, CsrfToken, DeviceAuthorizationUrl, EndpointNotSet, EndpointSet,
    ErrorResponse, ExtraTokenFields, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RefreshToken,
    RequestTokenError, Scope, StandardDeviceAuthorizationResponse, StandardRevocableToken,
    StandardTokenResponse, TokenResponse, TokenUrl,
};
use sandkeeper_proto::v1;
use serde::{Deserialize, Serialize};

use crate::provider::{Connection, Metadata, ProviderError, quoted};

/// Asks for a refresh token.
const OFFLINE_ACCESS: &str = "offline_access";
/// The default scopes that every provider has.
const STANDARD_SCOPES: [&str; 3] = ["openid", "email", "profile"];
/// The default scopes that some providers refuse.
const OPTIONAL_SCOPES: [&str; 2] = ["groups", OFFLINE_ACCESS];
/// The longest wait for a device code, whatever the provider allows.
const DEVICE_TIMEOUT: Duration = Duration::from_mins(15);

#[derive(Clone, Debug, Deserialize, Serialize)]
struct IdToken {
    id_token: Option<String>,
}

impl ExtraTokenFields for IdToken {}

type Response = StandardTokenResponse<IdToken, BasicTokenType>;
type Client = oauth2::Client<
    BasicErrorResponse,
    Response,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointSet,
>;

/// The result of a sign-in at a provider.
#[non_exhaustive]
pub struct Tokens {
    /// The JWT for the cluster. The cluster verifies it.
    pub id_token: String,
    /// None: the provider allows no renewal, or an earlier refresh token stays valid.
    pub refresh_token: Option<String>,
}

/// A sign-in that a browser is to complete.
#[non_exhaustive]
pub struct Authorization {
    /// The page to open.
    pub url: String,
    /// The redirect must bring this back.
    pub state: String,
    /// Redeems the code that the redirect brings.
    pub verifier: String,
}

/// A sign-in that a person is to complete on any device.
pub struct DeviceAuthorization(StandardDeviceAuthorizationResponse);

impl DeviceAuthorization {
    /// The page to open.
    pub fn url(&self) -> String {
        quoted(self.0.verification_uri())
    }

    /// The code to enter there.
    pub fn user_code(&self) -> String {
        quoted(self.0.user_code().secret())
    }
}

/// The ways to sign in with one provider.
pub struct Flows {
    connection: Connection,
    metadata: Metadata,
    client: Client,
    scopes: Vec<String>,
}

impl Flows {
    /// Reads the provider's metadata.
    pub async fn discover(provider: &v1::Provider) -> Result<Self, ProviderError> {
        let connection = Connection::new(&provider.url, &provider.ca).await?;
        let metadata = connection.metadata().await?;
        let token_url = TokenUrl::from_url(connection.endpoint(metadata.token_endpoint.as_ref(), "tokens")?);
        let client = oauth2::Client::new(ClientId::new(provider.client_id.clone())).set_token_uri(token_url);
        let is_listed =
            |scope: &&str| metadata.scopes_supported.iter().flatten().any(|listed| listed == scope);
        let mut scopes = provider.scopes.clone();
        if scopes.is_empty() {
            let optional = OPTIONAL_SCOPES.into_iter().filter(is_listed);
            scopes.extend(STANDARD_SCOPES.into_iter().chain(optional).map(str::to_owned));
        }
        Ok(Self { connection, metadata, client, scopes })
    }

    /// Whether the provider issues device codes.
    pub fn has_device_codes(&self) -> bool {
        self.metadata.device_authorization_endpoint.is_some()
    }

    /// Begins a sign-in with a browser. Unless `is_renewable`, it asks for no refresh token, and so for no consent.
    pub fn authorize(&self, redirect_uri: &str, is_renewable: bool) -> Result<Authorization, ProviderError> {
        let endpoint = self.connection.endpoint(self.metadata.authorization_endpoint.as_ref(), "browsers")?;
        let client = self
            .client
            .clone()
            .set_auth_uri(AuthUrl::from_url(endpoint))
            .set_redirect_uri(redirect(redirect_uri)?);
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let scopes: Vec<_> =
            self.scopes.iter().filter(|scope| is_renewable || *scope != OFFLINE_ACCESS).collect();
        let mut request = client
            .authorize_url(CsrfToken::new_random)
            .add_scopes(scopes.iter().map(|scope| Scope::new((*scope).clone())))
            .set_pkce_challenge(challenge);
        // OpenID Connect has providers ignore that scope without this parameter.
        if scopes.iter().any(|scope| *scope == OFFLINE_ACCESS) {
            request = request.add_extra_param("prompt", "consent");
        }
        let (url, state) = request.url();
        Ok(Authorization { url: url.into(), state: state.into_secret(), verifier: verifier.into_secret() })
    }

    /// Completes a sign-in with a browser.
    pub async fn redeem(
        &self,
        code: &str,
        verifier: &str,
        redirect_uri: &str,
    ) -> Result<Tokens, ProviderError> {
        let client = self.client.clone().set_redirect_uri(redirect(redirect_uri)?);
        let request = client
            .exchange_code(AuthorizationCode::new(code.to_owned()))
            .set_pkce_verifier(PkceCodeVerifier::new(verifier.to_owned()));
        tokens(&request.request_async(&self.http()).await.map_err(explain)?)
    }

    /// Begins a sign-in with a device code.
    pub async fn authorize_device(&self) -> Result<DeviceAuthorization, ProviderError> {
        let endpoint = self.metadata.device_authorization_endpoint.as_ref();
        let endpoint = DeviceAuthorizationUrl::from_url(self.connection.endpoint(endpoint, "device codes")?);
        let client = self.client.clone().set_device_authorization_url(endpoint);
        let request = client.exchange_device_code().add_scopes(self.scopes.iter().cloned().map(Scope::new));
        request.request_async(&self.http()).await.map(DeviceAuthorization).map_err(explain)
    }

    /// Waits until the person has entered the code.
    pub async fn await_device(&self, authorization: &DeviceAuthorization) -> Result<Tokens, ProviderError> {
        let timeout = authorization.0.expires_in().min(DEVICE_TIMEOUT);
        let request = self.client.exchange_device_access_token(&authorization.0);
        tokens(
            &request.request_async(&self.http(), tokio::time::sleep, Some(timeout)).await.map_err(explain)?,
        )
    }

    /// Gets a new ID token. The provider may replace the refresh token, and end the session if the old one is used again.
    pub async fn refresh(&self, refresh_token: &str) -> Result<Tokens, ProviderError> {
        let refresh_token = RefreshToken::new(refresh_token.to_owned());
        match self.client.exchange_refresh_token(&refresh_token).request_async(&self.http()).await {
            // Only the errors that OAuth defines for this request are final. `temporarily_unavailable` is another.
            Err(RequestTokenError::ServerResponse(response))
                if matches!(response.error(), BasicErrorResponseType::Extension(_)) =>
            {
                Err(ProviderError::unreachable(self.client.token_uri().as_str(), response))
            }
            refreshed => tokens(&refreshed.map_err(explain)?),
        }
    }

    fn http(&self) -> Http {
        Http(self.connection.clone())
    }
}

/// Gives the OAuth library our client. A closure would do, but its future could not be sent between threads.
struct Http(Connection);

impl<'c> oauth2::AsyncHttpClient<'c> for Http {
    type Error = ProviderError;
    type Future = Pin<Box<dyn Future<Output = Result<oauth2::HttpResponse, ProviderError>> + Send + 'c>>;

    fn call(&'c self, request: oauth2::HttpRequest) -> Self::Future {
        Box::pin(self.0.send(request))
    }
}

fn redirect(uri: &str) -> Result<RedirectUrl, ProviderError> {
    RedirectUrl::new(uri.to_owned())
        .map_err(|error| ProviderError::Refused(format!("invalid redirect URI: {error}")))
}

fn tokens(response: &Response) -> Result<Tokens, ProviderError> {
    let id_token = response.extra_fields().id_token.clone();
    Ok(Tokens {
        id_token: id_token.ok_or_else(|| {
            ProviderError::Unsuitable("it sent no ID token; its client needs the scope openid".to_owned())
        })?,
        refresh_token: response.refresh_token().map(|token| token.secret().clone()),
    })
}

fn explain<T: ErrorResponse>(error: RequestTokenError<ProviderError, T>) -> ProviderError {
    match error {
        RequestTokenError::Request(error) => error,
        RequestTokenError::ServerResponse(response) => ProviderError::Refused(quoted(&response.to_string())),
        // The body may hold tokens, so the error only says where it is wrong.
        RequestTokenError::Parse(error, _) => ProviderError::Unsuitable(format!(
            "its response is invalid at `{}`",
            quoted(&error.path().to_string())
        )),
        RequestTokenError::Other(why) => ProviderError::Unsuitable(quoted(&why)),
    }
}
