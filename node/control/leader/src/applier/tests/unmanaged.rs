//! Unmanaged sandboxes, and sandboxes that a restored state does not know.

use sandkeeper_statemachine::Origin;

use super::*;
use crate::applier::reconcile::{Heard, Unmanaged};

fn unmanaged(origin: Origin) -> Heard {
    Heard::Unmanaged(Unmanaged { generation: 1, origin, adoptable: None })
}

#[test]
fn an_unmanaged_sandbox_is_left_alone() {
    let mut world = World::new();
    let unknown = SandboxId::Fast([5; 16]);
    for origin in [Origin::Unlabelled, Origin::Other] {
        world.view.note(&unknown, 1, unmanaged(origin));
        assert_eq!(reconcile(&world.state, &agent(), &world.view, &unknown), [], "{origin:?}");
    }
}

#[test]
fn an_adopted_sandbox_is_labelled_and_then_managed() {
    let mut world = World::new();
    let id = world.id.clone();
    world.view.note(&id, 1, unmanaged(Origin::Unlabelled));
    assert_eq!(world.steps(), [Step::Adopt(1)]);
    world.sent(1, 1, SentKind::Adopt);
    assert_eq!(world.steps(), [], "it was told");
    let target = world.target();
    world.decide(Command::TerminateSandbox { target, grace: None });
    assert_eq!(world.steps(), [], "it is not ours to end yet");
    world.view.sent.get_mut(&id).unwrap().overdue = true;
    assert_eq!(world.steps(), [Step::Adopt(1)]);
    world.view.note(&id, 1, Heard::Ours(Some(runs())));
    assert_eq!(world.steps(), [Step::Terminate(1)]);
}

/// The agent refuses to create it, which proves that nothing was started there.
#[test]
fn another_clusters_sandbox_with_the_same_id_is_not_ours() {
    let mut world = World::new();
    let id = world.id.clone();
    world.view.note(&id, 1, unmanaged(Origin::Other));
    assert_eq!(world.steps(), [Step::Create(1)]);
}

#[test]
fn an_unconfirmed_restore_holds_back_creates_and_terminates() {
    let mut world = World::new();
    world.decide(Command::CreateCluster { cluster_id: Uuid::from_u128(1), cluster_version: 1 });
    world.decide(Command::RestoreCluster { cluster_id: Uuid::from_u128(2) });
    assert_eq!(world.steps(), [], "it may run elsewhere by now");
    let orphan = SandboxId::Fast([5; 16]);
    world.view.actual.insert(orphan.clone(), (1, runs()));
    let exited = Actual::Exited { exit_code: None, reason: String::new(), expired: false, lease_over: false };
    let of_orphan = |world: &World| reconcile(&world.state, &agent(), &world.view, &orphan);
    assert_eq!(of_orphan(&world), [], "it was made after the backup");
    // A later generation than the backup knows.
    world.has(3, runs());
    assert_eq!(world.steps(), []);

    world.decide(Command::ConfirmRestore);
    assert_eq!(of_orphan(&world), [Step::Orphan(1)]);
    world.view.actual.insert(orphan.clone(), (1, exited));
    assert_eq!(of_orphan(&world), [Step::Terminate(1)]);
    assert_eq!(world.steps(), [Step::Create(1), Step::Terminate(3)]);
}
