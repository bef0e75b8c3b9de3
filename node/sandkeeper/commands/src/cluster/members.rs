//! The table of `sandkeeper cluster members`.

use std::time::Duration;

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1::{self, MemberHealth, MemberRole};

pub(super) fn rows(members: &[v1::Member]) -> String {
    let mut members: Vec<_> = members.iter().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let row = |member: &v1::Member| {
        let down_for = member.down_seconds.map(|seconds| Duration::from_secs(seconds as u64));
        vec![
            member.name.clone(),
            member.role().as_str_name().trim_start_matches("MEMBER_ROLE_").to_owned(),
            if member.leader { "yes" } else { human::NONE }.to_owned(),
            member.api_address.clone(),
            member.peer_address.clone(),
            member.node_id.clone(),
            status(member),
            member.lag_entries.map_or_else(|| human::NONE.to_owned(), |lag| lag.to_string()),
            down_for.map_or_else(|| human::NONE.to_owned(), human::duration),
        ]
    };
    output::table(
        &["NODE", "ROLE", "LEADER", "API ADDRESS", "PEER ADDRESS", "NODE ID", "STATUS", "LAG", "DOWN FOR"],
        members.into_iter().map(row),
    )
}

fn status(member: &v1::Member) -> String {
    let health = match member.health() {
        MemberHealth::Unspecified => "UNKNOWN",
        known => known.as_str_name().trim_start_matches("MEMBER_HEALTH_"),
    };
    // Only its response shows that a learner is not a non-voter.
    let responds = matches!(member.health(), MemberHealth::Up | MemberHealth::Lagging);
    match member.role() {
        MemberRole::Learner if member.non_voter => format!("{health}(non-voter)"),
        MemberRole::Learner if responds => format!("{health}(joining)"),
        _ => health.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_who_is_down_lags_or_has_no_vote() {
        let member = |name: &str, role: MemberRole, health: MemberHealth, lag_entries| v1::Member {
            name: name.into(),
            node_id: "7".into(),
            api_address: "api".into(),
            peer_address: "peer".into(),
            role: role.into(),
            leader: name == "n1",
            non_voter: name == "n4",
            health: health.into(),
            lag_entries,
            down_seconds: (health == MemberHealth::Down).then_some(12.7),
            ..v1::Member::default()
        };
        let members = [
            member("n2", MemberRole::Voter, MemberHealth::Down, Some(40)),
            member("n1", MemberRole::Voter, MemberHealth::Up, Some(0)),
            member("n3", MemberRole::Learner, MemberHealth::Lagging, Some(9_000)),
            member("n4", MemberRole::Learner, MemberHealth::Up, Some(0)),
            member("n5", MemberRole::Learner, MemberHealth::Unspecified, None),
        ];
        insta::assert_snapshot!(rows(&members), @r"
        NODE   ROLE      LEADER   API ADDRESS   PEER ADDRESS   NODE ID   STATUS             LAG    DOWN FOR
        n1     VOTER     yes      api           peer           7         UP                 0      -
        n2     VOTER     -        api           peer           7         DOWN               40     12s
        n3     LEARNER   -        api           peer           7         LAGGING(joining)   9000   -
        n4     LEARNER   -        api           peer           7         UP(non-voter)      0      -
        n5     LEARNER   -        api           peer           7         UNKNOWN            -      -
        ");
    }
}
