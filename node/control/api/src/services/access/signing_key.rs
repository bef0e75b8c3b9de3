//! Keeps a gateway's signing key with its token, so that what the gateway has issued survives a rotation.

use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{AccessCommand, Credential, Rejection};
use tonic::Status;

use crate::services::call::Call;
use crate::services::convert::invalid;
use crate::services::status::{rejected, unavailable};
use crate::services::{Api, Read};

const KEY_BYTES: usize = 32;

impl Api {
    pub(super) async fn signing_key(
        &self,
        call: &Call,
        offered: &[u8],
    ) -> Result<v1::KeepSigningKeyResponse, Status> {
        if offered.len() != KEY_BYTES {
            return Err(rejected(invalid("key", format!("must have {KEY_BYTES} bytes"))));
        }
        let secrets = &self.parts().secrets;
        let failed = |why| rejected(Rejection::FailedPrecondition(why));
        let Some(Credential::Token(proof)) = call.actor.principal().map(|caller| &caller.credential) else {
            return Err(failed("a signing key is kept with a token, and the call has none".to_owned()));
        };
        let stored = |read: &Read| {
            let token = read.state.authenticate(proof, read.state.now(wall())).map_err(rejected);
            token.map(|token| token.signing_key.clone())
        };
        let mut read = self.read(None, call.deadline).await?;
        let replaces = stored(&read)?;
        // A stored key is encrypted again if the secrets key has changed.
        let key =
            replaces.as_ref().map_or_else(|| Ok(offered.to_vec()), |sealed| secrets.open_signing_key(sealed));
        let sealed = key.and_then(|key| secrets.seal_signing_key(&key)).map_err(failed)?;
        if replaces.as_ref() != Some(&sealed) {
            read = self.change_access(call, None, AccessCommand::SetSigningKey { sealed, replaces }).await?;
        }
        let sealed =
            stored(&read)?.ok_or_else(|| unavailable("the token was rotated at the same time; try again"))?;
        let key = secrets.open_signing_key(&sealed).map_err(failed)?;
        Ok(v1::KeepSigningKeyResponse { header: Some(self.header(&read)), key })
    }
}
