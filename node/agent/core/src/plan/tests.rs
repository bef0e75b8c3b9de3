//! Scripts with one input per line. The snapshots show the plan under each input, and are meant to be read.

mod script;

use std::collections::BTreeMap;

use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::table::Table;

use self::script::run;
use super::*;

pub(super) fn incarnation(start: u64) -> Incarnation {
    Incarnation { ledger_id: "ledger".to_owned(), start }
}

pub(super) fn fresh_state(capacity: Capacity) -> State {
    State {
        fence: Fence {
            incarnation: incarnation(1),
            cluster_id: None,
            term: 0,
            obeyed: 0,
            sessions: BTreeMap::new(),
            former: BTreeMap::new(),
        },
        table: Table::default(),
        capacity,
    }
}

macro_rules! script {
    ($name:ident, $script:literal) => {
        #[test]
        fn $name() {
            insta::assert_snapshot!(run($script));
        }
    };
}

script!(
    a_volume_plan_is_fenced_and_numbered_like_any_command,
    "open 1
     welcome 1 blue
     open 2
     welcome 2 blue
     volumes via=1
     volumes via=2 term=2
     volumes via=1
     volumes via=2 term=2 start=2
     volumes via=1 term=2
     volumes via=2 term=2 sequence=1"
);

script!(
    freezes_and_thaws_never_overlap_and_are_reported_when_done,
    "open 1
     welcome 1 blue
     create a via=1
     update a frozen via=1
     created a
     update a via=1
     frozen a
     update a frozen via=1
     thawed a
     frozen a
     terminate a via=1
     thawed a
     removed a"
);

script!(
    a_failed_freeze_is_left_to_the_leader_and_expiry_thaws,
    "open 1
     welcome 1 blue
     there a label=blue
     found-frozen a
     thawed a
     update a frozen expires=10 via=1
     tick 10
     frozen a
     exited a
     thawed a"
);

script!(
    the_idle_count_restarts_with_a_new_timeout_and_after_a_thaw,
    "open 1
     welcome 1 blue
     create a probed idle=5 via=1
     created a
     tick 1
     ready a
     idle a since=1 after=5
     used a since=1 after=5
     tick 2
     update a idle=5 via=1
     update a idle=9 via=1
     idle a since=1 after=5
     idle a since=2 after=9
     update a frozen idle=9 via=1
     frozen a
     tick 3
     update a idle=9 via=1
     thawed a
     idle a since=2 after=9
     exited a"
);

script!(
    the_life_of_a_sandbox,
    "open 1
     welcome 1 blue
     create a via=1 cpu=500 memory=60 port=80
     table
     created a
     create a via=1 cpu=500 memory=60 port=80
     inventory via=1
     terminate a via=1
     table
     terminate a via=1
     removed a
     terminate a via=1
     table"
);

script!(
    a_higher_term_takes_over_and_a_lower_one_is_refused,
    "open 1
     welcome 1 blue
     open 2
     welcome 2 blue
     create a via=1 term=4
     inventory via=2 term=5
     create b via=1 term=4
     terminate a via=1 term=4
     inventory via=1 term=0
     table"
);

script!(
    of_two_sessions_in_one_term_the_newer_is_obeyed,
    "open 1
     welcome 1 blue
     inventory via=1 term=4
     open 2
     welcome 2 blue
     inventory via=2 term=4
     create a via=1 term=4
     close 1
     create a via=1 term=9
     table"
);

script!(
    commands_for_another_incarnation_are_refused_and_their_term_is_not_taken_over,
    "open 1
     welcome 1 blue
     create a via=1 term=9 start=2
     create a via=1 term=3"
);

script!(
    sessions_that_break_the_rules_are_closed,
    "open 1
     create a via=1
     open 2
     welcome 2 blue
     create a via=2
     create b via=2 sequence=1
     open 3
     welcome 3 green"
);

script!(
    a_create_over_capacity_is_refused,
    "open 1
     welcome 1 blue
     create a via=1 cpu=800 memory=80 port=80
     create b via=1 cpu=300
     create b via=1 memory=30
     create b via=1 cpu=18446744073709551615
     create b via=1 port=80
     unusable b via=1
     create b via=1 cpu=200 port=81
     create c via=1
     table"
);

script!(
    a_failed_start_is_kept_until_it_is_terminated_and_holds_nothing,
    "open 1
     welcome 1 blue
     create a via=1 port=80
     failed a sh: no such file
     table
     create a via=1 port=80
     create b via=1 port=80
     terminate a via=1
     table"
);

script!(
    an_exit_is_kept_until_it_is_terminated_and_holds_nothing,
    "open 1
     welcome 1 blue
     create a via=1 cpu=1000
     exited a
     created a
     table
     terminate a via=1
     exited a
     removed a"
);

script!(
    a_terminate_during_the_start_waits_for_it,
    "open 1
     welcome 1 blue
     create a via=1
     terminate a via=1
     table
     created a
     removed a
     create b via=1
     terminate b via=1
     failed b sh: no such file
     table"
);

script!(
    the_next_generation_starts_when_the_old_one_is_gone,
    "open 1
     welcome 1 blue
     create a gen=1 via=1 cpu=600 port=80
     created a
     create a gen=3 via=1 cpu=700 port=80
     table
     create a gen=2 via=1
     create a gen=3 via=1
     terminate a gen=1 via=1
     removed a
     created a
     terminate a gen=2 via=1
     update a gen=2 via=1
     table"
);

script!(
    the_next_generation_waits_for_a_start_and_takes_the_place_of_a_failure,
    "open 1
     welcome 1 blue
     create a gen=1 via=1
     create a gen=2 via=1
     failed a no such file
     failed a no such file
     create a gen=3 via=1
     table"
);

script!(
    a_terminate_covers_lower_generations_and_the_one_that_waits,
    "open 1
     welcome 1 blue
     create a gen=1 via=1
     created a
     terminate a gen=4 via=1
     table
     removed a
     create b gen=1 via=1
     created b
     create b gen=2 via=1
     terminate b gen=2 via=1
     table
     removed b
     table"
);

script!(
    a_sandbox_expires_without_any_control_node,
    "open 1
     welcome 1 blue
     create a via=1 expires=100
     create b via=1 expires=200
     tick 150
     created a
     created b
     close 1
     tick 150
     exited a
     table
     tick 150"
);

script!(
    an_update_changes_the_expiry_even_during_the_start,
    "open 1
     welcome 1 blue
     create a via=1 expires=100
     update a via=1 expires=500 lease=7
     created a
     tick 100
     update a via=1
     tick 1000
     update a gen=2 via=1
     update none via=1
     create a gen=2 via=1
     update a gen=2 via=1 expires=700
     removed a
     table"
);

script!(
    a_lease_is_reported_once_its_guard_has_it,
    "open 1
     welcome 1 blue
     create a via=1 lease=3
     created a
     update a via=1 lease=5
     update a via=1 lease=6
     instructed a lease=5
     instructed a lease=6
     instructed a lease=6
     update a via=1
     instructed a
     instructed none
     table"
);

script!(
    unlabelled_and_foreign_sandboxes_are_left_alone_until_adopted,
    "there old
     there foreign label=green
     there own label=blue
     open 1
     welcome 1 blue
     terminate old via=1
     update old via=1
     create old via=1
     create old gen=2 via=1
     terminate foreign gen=9 via=1
     create foreign via=1
     adopt foreign via=1
     adopt none via=1
     adopt old gen=2 via=1
     adopt own via=1
     adopt old via=1
     adopted old label=blue
     adopt old via=1
     terminate old via=1
     terminate own via=1
     table"
);

script!(
    a_rehomed_agent_keeps_its_sandboxes_and_refuses_the_old_cluster,
    "open 1
     welcome 1 blue
     open 2
     welcome 2 blue
     create a via=1 term=7
     created a
     open 3
     welcome 3 green from=red
     open 3
     welcome 3 green from=blue
     terminate a via=1 term=8 sequence=2
     open 4
     welcome 4 green from=blue
     terminate a via=4 term=1
     open 5
     welcome 5 blue
     open 6
     welcome 6 red"
);

script!(
    a_sandbox_is_running_once_it_is_ready,
    "open 1
     welcome 1 blue
     create a via=1 probed within=50
     waits a its image is pulled
     created a
     waits a port 80 takes no connection
     table
     ready a
     ready a
     table
     create b via=1 probed
     created b
     exited b
     ready b
     table"
);

script!(
    a_start_fails_after_its_timeout,
    "open 1
     welcome 1 blue
     create a via=1 within=50
     tick 49
     tick 50
     tick 51
     failed a its image was not there yet
     create b via=1 within=50
     tick 100
     created b
     exited b
     table
     terminate b via=1
     removed b
     create c via=1 probed grace=3
     created c
     unready c was not ready in time: port 80 takes no connection
     exited c
     table"
);

script!(
    a_terminate_can_override_the_grace_period,
    "open 1
     welcome 1 blue
     create a via=1 grace=30
     created a
     terminate a via=1
     terminate a via=1 grace=0
     removed a
     create b via=1 grace=30
     terminate b via=1 grace=5
     created b
     create c via=1
     created c
     terminate c via=1"
);

#[test]
fn admission_counts_reservations_and_an_update_changes_them() {
    let start = "open 1
        welcome 1 blue
        create a cpu=1000 reserves=500 via=1
        create b cpu=1000 reserves=500 via=1
        created a";
    for (update, used) in [("", 1_000), ("update a reserves=100 via=1", 600), ("update a via=1", 1_500)] {
        let plans = run(&format!("{start}\n{update}\ntable"));
        assert!(plans.contains(&format!("used: slots 2, cpu {used}m")), "{plans}");
        assert_eq!(plans.contains("resize"), !update.is_empty(), "{plans}");
    }
}
