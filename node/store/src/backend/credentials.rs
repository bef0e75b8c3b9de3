//! Tells a failure to obtain credentials from a failure of the store. Without keys, a client asks an identity service,
//! whose errors look like those of the store itself.

use std::fmt::Debug;
use std::sync::Arc;

use futures::future::BoxFuture;
use object_store::CredentialProvider;

use crate::error::cause;

type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

/// Wraps a provider so that its errors name credentials, and the `variables` that supply keys.
pub(crate) fn with_clear_errors<C: Debug + 'static>(
    provider: &Provider<C>,
    variables: &'static str,
) -> Provider<C> {
    Arc::new(Named { provider: Arc::clone(provider), variables })
}

#[derive(Debug)]
struct Named<C> {
    provider: Provider<C>,
    variables: &'static str,
}

impl<C: Debug + 'static> CredentialProvider for Named<C> {
    type Credential = C;

    fn get_credential<'this, 'future>(&'this self) -> BoxFuture<'future, object_store::Result<Arc<C>>>
    where
        'this: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            self.provider.get_credential().await.map_err(|error| {
                let text = format!(
                    "no credentials; set {}, or check the identity service, which failed with: {}",
                    self.variables,
                    cause(&error)
                );
                object_store::Error::Generic { store: "credentials", source: text.into() }
            })
        })
    }
}
