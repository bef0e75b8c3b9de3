//! I17: every acknowledged image reads back whole, until it is replaced or deleted.

use sandkeeper_client::{ClientError, Code};

use crate::chaos::violation::{Breach, Invariant};

/// Judges a read of an image with all its blobs, which returned the image's digest. `expected` is `None` after a delete.
/// Returns `None` if the read proves nothing, as during an outage.
pub fn read_back(
    name: &str,
    expected: Option<&str>,
    read: Result<String, ClientError>,
) -> Option<Result<(), Breach>> {
    let breach = |what| Some(Err(Breach::of(Invariant::ClusterImages, format!("image {name} {what}"))));
    let found = match read {
        Ok(digest) => Some(digest),
        Err(error) if error.reason() == Some("IMAGE_NOT_FOUND") => None,
        Err(error) if matches!(error.code(), Some(Code::NotFound | Code::DataLoss)) => {
            return breach(format!("has lost a blob: {error}"));
        }
        Err(_) => return None,
    };
    if found.as_deref() == expected {
        Some(Ok(()))
    } else {
        breach(format!("is {found:?}, not {expected:?}"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sandkeeper_client::Refusal;

    use super::*;

    fn refused(code: Code, reason: &str) -> Result<String, ClientError> {
        Err(ClientError::Refused(Box::new(Refusal {
            server: String::new(),
            code,
            message: String::new(),
            reason: Some(reason.to_owned()),
            details: BTreeMap::new(),
            violations: Vec::new(),
            retry_after: None,
        })))
    }

    #[test]
    fn only_the_last_acknowledged_content_passes() {
        let passes = |expected, read| read_back("app", expected, read).map(|result| result.is_ok());
        assert_eq!(passes(Some("new"), Ok("new".into())), Some(true));
        assert_eq!(passes(None, refused(Code::NotFound, "IMAGE_NOT_FOUND")), Some(true));
        assert_eq!(passes(None, Ok("old".into())), Some(false));
        for read in [
            Ok("old".into()),
            refused(Code::NotFound, "IMAGE_NOT_FOUND"),
            refused(Code::NotFound, "BLOB_NOT_FOUND"),
            refused(Code::DataLoss, ""),
        ] {
            assert_eq!(passes(Some("new"), read), Some(false));
        }
        assert_eq!(passes(Some("new"), Err(ClientError::Unreachable(Vec::new()))), None);
    }
}
