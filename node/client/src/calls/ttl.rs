//! Converts the TTL of an update for a cluster that takes only an expiry time.

use std::time::Duration;

use sandkeeper_proto::v1;
use sandkeeper_system::unix_time;

use crate::client::Client;
use crate::error::ClientError;
use crate::versions::TTL_UPDATES;

impl Client {
    /// Replaces the TTL by a time from this machine's clock, if the cluster is too old for it. Returns the response if that
    /// leaves nothing to update.
    pub(super) async fn adapt_ttl(
        &self,
        update: &mut v1::UpdateSandboxRequest,
    ) -> Result<Option<v1::UpdateSandboxResponse>, ClientError> {
        let mode = update.ttl_mode();
        let Some(mask) =
            update.update_mask.as_mut().filter(|mask| mask.paths.iter().any(|path| path == "ttl"))
        else {
            return Ok(None);
        };
        // Any cluster rejects an invalid TTL.
        let Some(ttl) = update.ttl.and_then(|ttl| Duration::try_from(ttl).ok()) else { return Ok(None) };
        if self.has_version(TTL_UPDATES).await? {
            return Ok(None);
        }
        mask.paths.retain(|path| path != "ttl");
        update.ttl = None;
        update.ttl_mode = 0;
        let end = unix_time::now().saturating_add(ttl);
        update.expire_time = i64::try_from(end.as_nanos()).unwrap_or(i64::MAX);
        if mode != v1::TtlMode::Unspecified {
            let found =
                self.get(update.r#ref.clone().unwrap_or_default(), v1::ReadOptions::default()).await?;
            let sandbox = found.sandbox.unwrap_or_default();
            update.expire_time = applied(update.expire_time, mode, &sandbox);
            // Writing the old time could undo another caller's extension.
            if mode == v1::TtlMode::Extend && update.expire_time == sandbox.expire_time {
                let unchanged = v1::UpdateSandboxResponse {
                    header: found.header,
                    sandbox: Some(sandbox),
                    ..Default::default()
                };
                return Ok(mask.paths.is_empty().then_some(unchanged));
            }
        }
        mask.paths.push("expire_time".to_owned());
        Ok(None)
    }
}

/// The expiry time that a mode other than the default gives a sandbox.
fn applied(time: i64, mode: v1::TtlMode, sandbox: &v1::Sandbox) -> i64 {
    let capped = if sandbox.lifetime_end == 0 { time } else { time.min(sandbox.lifetime_end) };
    let expires_later = sandbox.expire_time == 0 || sandbox.expire_time > capped;
    if mode == v1::TtlMode::Extend && expires_later { sandbox.expire_time } else { capped }
}

#[cfg(test)]
mod tests {
    use v1::TtlMode::{Capped, Extend};

    use super::*;

    #[test]
    fn a_ttl_is_capped_and_an_extension_shortens_nothing() {
        for (mode, expire_time, lifetime_end, expected) in [
            (Capped, 70, 0, 50),
            (Capped, 0, 40, 40),
            (Extend, 30, 40, 40),
            (Extend, 70, 0, 70),
            (Extend, 0, 0, 0),
        ] {
            let sandbox = v1::Sandbox { expire_time, lifetime_end, ..Default::default() };
            assert_eq!(applied(50, mode, &sandbox), expected, "{mode:?} {expire_time} {lifetime_end}");
        }
    }
}
