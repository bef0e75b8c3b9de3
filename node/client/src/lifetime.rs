//! When a sandbox loses its files.

use sandkeeper_proto::v1;

/// When the home of a sandbox that is not paused is deleted because its time is up, in Unix nanoseconds. None: it has no
/// home, or is paused first.
pub fn home_deletion_time(sandbox: &v1::Sandbox) -> Option<i64> {
    let has_home = sandbox.volumes.iter().any(|mount| mount.kind() == v1::VolumeKind::Home);
    let pauses = sandbox.options.as_ref().is_some_and(|options| {
        matches!(options.on_expiry(), v1::ExpiryAction::Suspend | v1::ExpiryAction::Stop)
    });
    let times = [sandbox.lifetime_end, if pauses { 0 } else { sandbox.expire_time }];
    times.into_iter().filter(|time| has_home && *time != 0).min()
}
