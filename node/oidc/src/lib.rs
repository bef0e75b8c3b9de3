//! Signs in with OpenID Connect providers, and verifies their JWTs.
//!
//! | module | job | used by |
//! | --- | --- | --- |
//! | `provider` | Reaches a provider, and reads its metadata and keys. | all |
//! | `flows` | Obtains an ID token, with a browser, a device code or a refresh token. | the command line and gateways |
//! | `jwt` | Checks a JWT against keys. | control nodes |
//!
//! Internal to Sandkeeper: any release may change it.

mod flows;
mod jwt;
mod provider;

pub use flows::{Authorization, DeviceAuthorization, Flows, Tokens};
pub use jwt::{Claims, JwtError, KeySet, KeySetError, MAX_JWT_BYTES, UnverifiedJwt};
pub use provider::{Connection, ProviderError, check_ca, is_secure_url};
