//! Stores a protobuf message in JSON as the Base64 of its encoding, so that a new field needs no code here.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(super) fn serialize<M: Message, S: Serializer>(message: &Option<M>, to: S) -> Result<S::Ok, S::Error> {
    message.as_ref().map(|message| BASE64_STANDARD.encode(message.encode_to_vec())).serialize(to)
}

pub(super) fn deserialize<'de, M: Message + Default, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<M>, D::Error> {
    let Some(text) = Option::<String>::deserialize(from)? else { return Ok(None) };
    let bytes = BASE64_STANDARD.decode(text).map_err(D::Error::custom)?;
    M::decode(&bytes[..]).map(Some).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1;

    use super::*;

    #[test]
    fn a_message_survives_json() {
        let message = Some(v1::Egress { allow: vec!["192.0.2.0/24".into()] });
        let json = serialize(&message, serde_json::value::Serializer).unwrap();
        assert_eq!(json, "CgwxOTIuMC4yLjAvMjQ=");
        assert_eq!(deserialize(json).unwrap(), message);
        assert!(deserialize::<v1::Egress, _>(serde_json::json!("not base64")).is_err());
    }
}
