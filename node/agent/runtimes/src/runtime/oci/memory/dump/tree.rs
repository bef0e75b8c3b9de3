//! The process tree. CRIU rebuilds it by forking, so a process must lead its session or be able to inherit it.
//!
//! The exception is a child of process 1, which gets a temporary parent in the right session.

use std::collections::{BTreeMap, BTreeSet};

/// The id of the supervisor, and of the session that only its own processes have.
pub(super) const INIT: u32 = 1;

/// CRIU's `pstree_entry`. A parent precedes its children.
#[derive(Clone, Copy, prost::Message)]
pub(super) struct Task {
    #[prost(uint32, tag = "1")]
    pub(super) pid: u32,
    #[prost(uint32, tag = "2")]
    pub(super) parent: u32,
    #[prost(uint32, tag = "3")]
    pub(super) group: u32,
    #[prost(uint32, tag = "4")]
    pub(super) session: u32,
}

/// Gives process 1 the orphans that the supervisor's monitors have adopted. A command leads its session, or is in that of its
/// monitor, so it stays. `supervisors` run the supervisor's program, which reveals a monitor with a session of its own.
pub(super) fn move_orphans(tasks: &mut [Task], supervisors: &BTreeSet<u32>) {
    let is_ours = |task: &&Task| task.session == INIT || supervisors.contains(&task.pid);
    let ours: BTreeSet<_> = tasks.iter().filter(is_ours).map(|task| task.pid).collect();
    for task in tasks {
        if ours.contains(&task.parent) && ![INIT, task.pid, task.parent].contains(&task.session) {
            task.parent = INIT;
        }
    }
}

/// A process that CRIU could not put into its session. This follows `prepare_pstree_ids` in CRIU's `pstree.c`.
pub(super) fn find_unrestorable(tasks: &[Task]) -> Option<u32> {
    let by_pid: BTreeMap<_, _> = tasks.iter().map(|task| (task.pid, task)).collect();
    // The session that a process must have had before it created its own.
    let mut born_in = BTreeMap::new();
    let mut can_inherit = |task: &Task| {
        let mut next = task.parent;
        while let Some(ancestor) = by_pid.get(&next) {
            let is_member = ancestor.session == task.session;
            if is_member && [task.parent, task.session].contains(&ancestor.pid) {
                return true;
            }
            let passes_it_on = is_member || ancestor.session == ancestor.pid;
            if !passes_it_on || *born_in.entry(ancestor.pid).or_insert(task.session) != task.session {
                return false;
            }
            if is_member && ancestor.parent == INIT {
                return true;
            }
            next = ancestor.parent;
        }
        false
    };
    tasks
        .iter()
        .find(|task| task.session != task.pid && task.parent != INIT && !can_inherit(task))
        .map(|task| task.pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row has an id, a parent and a session. Process 2 is a monitor, and process 3 is its command.
    fn tree(rows: &[[u32; 3]]) -> Vec<Task> {
        let all = [[1, 0, 1], [2, 1, 1], [3, 2, 3]].iter().chain(rows);
        all.map(|&[pid, parent, session]| Task { pid, parent, group: session, session }).collect()
    }

    #[test]
    fn only_the_orphans_of_monitors_move() {
        let mut tasks = tree(&[[4, 2, 3], [6, 2, 5], [7, 6, 5], [8, 2, 8]]);
        assert_eq!(find_unrestorable(&tasks), Some(4));
        move_orphans(&mut tasks, &BTreeSet::new());
        assert_eq!(tasks.iter().map(|task| task.parent).collect::<Vec<_>>(), [0, 1, 2, 1, 1, 6, 2]);
        assert_eq!(find_unrestorable(&tasks), None);
    }

    #[test]
    fn a_monitor_may_lead_the_session_of_its_command() {
        let mut tasks = tree(&[[4, 1, 4], [5, 4, 4], [7, 4, 6]]);
        assert_eq!(find_unrestorable(&tasks), Some(7));
        move_orphans(&mut tasks, &[1, 2, 4].into());
        assert_eq!(tasks.iter().map(|task| task.parent).collect::<Vec<_>>(), [0, 1, 2, 1, 4, 1]);
        assert_eq!(find_unrestorable(&tasks), None);
    }

    #[test]
    fn a_session_must_come_from_an_ancestor() {
        // Process 4 forked before it created its session.
        assert_eq!(find_unrestorable(&tree(&[[4, 3, 4], [5, 4, 3]])), None);
        // It has also lost its parent.
        assert_eq!(find_unrestorable(&tree(&[[4, 1, 4], [5, 4, 3]])), Some(5));
        // The command is a subreaper, and has adopted a daemon.
        assert_eq!(find_unrestorable(&tree(&[[5, 3, 4]])), Some(5));
    }
}
