//! Plans and proposals for pairs of a state and an inventory.

use sandkeeper_proto::v1::CopyAction;
use sandkeeper_statemachine::{Actor, CheckpointOffer, Command, VolumeName};
use test_lives::world::{World, agent};

use super::inventory::MAX_COPIES;
use super::*;

const COPY: Uuid = Uuid::from_u128(0xc0);
const INTERVAL: Duration = Duration::from_secs(60);

fn decode(world: &World, copies: &[v1::VolumeCopy], offers: &[v1::CheckpointOffer]) -> Inventory {
    let wire = v1::VolumeInventory { copies: copies.to_vec(), offers: offers.to_vec(), ..Default::default() };
    Inventory::decode(wire, &agent(), &world.state)
}

fn plan_for(world: &World, copies: &[v1::VolumeCopy]) -> v1::VolumePlan {
    whole_plan(world, &agent(), &decode(world, copies, &[])).complete()
}

fn whole_plan(world: &World, agent: &AgentId, inventory: &Inventory) -> Plan {
    plan(&world.state, agent, inventory, &all_volumes(&world.state, agent, inventory), INTERVAL)
}

fn actions(world: &World, copy: &v1::VolumeCopy) -> Vec<CopyAction> {
    plan_for(world, std::slice::from_ref(copy)).orders.iter().map(v1::CopyOrder::action).collect()
}

/// Decides what follows from the inventory, and returns how many commands that took.
fn follow(world: &mut World, copies: &[v1::VolumeCopy], offers: &[v1::CheckpointOffer]) -> usize {
    let inventory = decode(world, copies, offers);
    let commands = proposals(&world.state, &agent(), &inventory, &inventory.volumes());
    let count = commands.len();
    for (_, command) in commands {
        let before = world.state.revision();
        world.run_volume(command);
        assert!(world.state.revision() > before, "a proposal must change the state");
    }
    count
}

/// The agent's unmounted copy of a pinned volume.
fn copy_of(world: &World, name: &VolumeName) -> v1::VolumeCopy {
    let volume = world.volume(name);
    v1::VolumeCopy {
        copy_id: COPY.to_string(),
        volume_id: volume.id.to_string(),
        namespace: "default".into(),
        name: name.short(),
        cluster_id: Uuid::nil().to_string(),
        pin: volume.pin.as_ref().unwrap().since.0,
        size_bytes: volume.size_bytes,
        ..Default::default()
    }
}

fn wire_offer(offer: CheckpointOffer) -> v1::CheckpointOffer {
    v1::CheckpointOffer {
        volume_id: offer.volume.to_string(),
        pin: offer.pin.0,
        attachment: offer.attachment.0,
        parent: offer.parent.unwrap_or_default(),
        checkpoint: offer.checkpoint.as_ref().map(checkpoint),
        checkpoint_request: offer.request.0,
        is_final: offer.is_final,
        repaired: offer.repaired,
        repair_id: String::new(),
    }
}

#[test]
fn an_assignment_follows_its_volume_until_the_final_checkpoint() {
    let mut world = World::with_volumes();
    let empty = plan_for(&world, &[]);
    assert_eq!((empty.store_url.as_str(), empty.checkpoint_interval_millis), ("s3://bucket", 60_000));
    let (id, home) = world.run_with_home("web");
    let assigned = |world: &World| plan_for(world, &[]).assignments.pop().unwrap();
    let first = assigned(&world);
    assert_eq!((first.name.as_str(), first.kind()), ("web.home", v1::VolumeKind::Home));
    assert!(first.copy_expected && !first.detached && first.head.is_none());
    assert_eq!((first.next_sequence, first.checkpoint_request), (1, 0));
    let mounts = attached(&world.state, world.state.sandbox(&id).unwrap());
    assert_eq!((mounts[0].path.as_str(), mounts[0].attachment), ("/home/agent", first.attachment));
    let other = whole_plan(&world, &"a2".parse().unwrap(), &Inventory::default()).complete();
    assert_eq!(other, empty);

    world.run_volume(VolumeCommand::RequestCheckpoint(home.clone()));
    assert!(assigned(&world).checkpoint_request > first.attachment);
    let offers = [wire_offer(world.offer(&home, false))];
    assert_eq!([(); 2].map(|()| follow(&mut world, &[], &offers)), [1, 0], "it is proposed once");
    let second = assigned(&world);
    assert_eq!((second.next_sequence, second.checkpoint_request), (2, 0));
    assert_eq!(second.head.unwrap().name, offers[0].checkpoint.as_ref().unwrap().name);

    world.stop(&id);
    assert!(assigned(&world).detached);
    let (mut copy, last) = (copy_of(&world, &home), wire_offer(world.offer(&home, true)));
    copy.matches.clone_from(&last.checkpoint.as_ref().unwrap().name);
    assert_eq!(actions(&world, &copy), []);
    assert_eq!(follow(&mut world, &[], &[last]), 1);
    assert_eq!(plan_for(&world, &[]), empty);
    assert_eq!(actions(&world, &copy), [CopyAction::Cache]);
    world.terminate(&id);
    assert_eq!(actions(&world, &copy), [CopyAction::Remove]);
}

#[test]
fn only_ready_snapshots_with_data_are_pools() {
    let mut world = World::with_volumes();
    let (_, home) = world.run_with_home("web");
    world.checkpoint(&home, false);
    let blank = World::volume_name("blank");
    world.run_volume(VolumeCommand::Create { name: blank.clone(), size_bytes: None, from: None });
    for (volume, name, ready) in [(&home, "ready", 3), (&home, "plain", 0), (&blank, "empty", 2)] {
        let (volume, name, ready) = (volume.clone(), name.parse().unwrap(), Some(ready));
        world.run_volume(VolumeCommand::CreateSnapshot { volume, name, ready });
    }
    let pools = plan_for(&world, &[]).pools;
    assert_eq!(pools.iter().map(|pool| pool.clones).collect::<Vec<_>>(), [3]);
    assert_eq!(pools[0].checkpoint, world.volume(&home).head.as_ref().map(checkpoint));
}

/// A world with a broken pin, and the copy that it left on the agent.
fn broken_pin() -> (World, v1::VolumeCopy) {
    let mut world = World::with_volumes();
    let (id, home) = world.run_with_home("web");
    let copy = copy_of(&world, &home);
    world.stop(&id);
    world.run_volume(VolumeCommand::Unpin(home));
    (world, copy)
}

#[test]
fn the_copy_of_a_broken_pin_is_salvaged_before_it_is_removed() {
    let (mut world, mut copy) = broken_pin();
    assert_eq!(actions(&world, &copy), []);
    assert_eq!([(); 2].map(|()| follow(&mut world, &[copy.clone()], &[])), [1, 0]);
    assert_eq!(actions(&world, &copy), [CopyAction::Salvage]);
    let upload = |owner| {
        let name = World::manifest(Uuid::nil(), owner, 1);
        Some(v1::Checkpoint { name, digest: "0".repeat(64), ..Default::default() })
    };
    copy.salvaged = upload(copy.volume_id.parse().unwrap());
    assert_eq!(follow(&mut world, &[copy.clone()], &[]), 0, "the owner must be the copy");
    copy.salvaged = upload(COPY);
    assert_eq!([(); 2].map(|()| follow(&mut world, &[copy.clone()], &[])), [1, 0]);
    assert_eq!(actions(&world, &copy), [CopyAction::Remove]);
}

#[test]
fn nothing_is_removed_or_salvaged_until_a_restore_is_confirmed() {
    let (mut world, unsaved) = broken_pin();
    let restored = Uuid::from_u128(0xbeef);
    let obsolete = v1::VolumeCopy {
        copy_id: Uuid::max().to_string(),
        cluster_id: restored.to_string(),
        pin: 1,
        ..unsaved.clone()
    };
    let copies = [unsaved, obsolete];
    world.run(Command::RestoreCluster { cluster_id: restored }, Actor::Leader);
    assert_eq!((plan_for(&world, &copies).orders.len(), follow(&mut world, &copies, &[])), (0, 0));
    world.run(Command::ConfirmRestore, Actor::Leader);
    assert_eq!(follow(&mut world, &copies, &[]), 1);
    assert_eq!(copies.map(|copy| actions(&world, &copy)), [[CopyAction::Salvage], [CopyAction::Remove]]);
}

#[test]
fn an_invalid_offer_is_reported_and_does_not_block_the_others() {
    let mut world = World::with_volumes();
    let (web, db) = (world.run_with_home("web").1, world.run_with_home("db").1);
    let (good, base) = (wire_offer(world.offer(&db, false)), wire_offer(world.offer(&web, false)));
    let (ours, id, data) = (Uuid::nil(), world.volume(&web).id, base.checkpoint.clone().unwrap());
    let named = |name| v1::Checkpoint { name, ..data.clone() };
    let checkpoints = [
        named(World::manifest(Uuid::max(), id, 1)),
        named(World::manifest(ours, world.volume(&db).id, 1)),
        named(World::manifest(ours, id, 0)),
        named(data.name.replace("manifest", "00000000000000cd.pack")),
        named(format!("{}/../x", data.name)),
        v1::Checkpoint { digest: "xyz".into(), ..data.clone() },
        v1::Checkpoint { size_bytes: data.size_bytes + 1, ..data.clone() },
    ];
    let offers = checkpoints.map(|bad| v1::CheckpointOffer { checkpoint: Some(bad), ..base.clone() });
    let fields = [
        v1::CheckpointOffer { volume_id: "web".into(), ..base.clone() },
        v1::CheckpointOffer { parent: "x".repeat(1_000), ..base.clone() },
    ];
    for bad in offers.into_iter().chain(fields) {
        let inventory = decode(&world, &[], &[bad.clone(), good.clone()]);
        assert!(inventory.problem.is_some(), "{bad:?}");
        assert_eq!(inventory.offers, [world.offer(&db, false)], "{bad:?}");
    }
    let other_pin = v1::CheckpointOffer { pin: base.pin + 1, ..base };
    assert_eq!(follow(&mut world, &[], &[other_pin]), 0);
}

#[test]
fn copies_are_bounded_and_invalid_ones_get_no_order() {
    let (world, copy) = broken_pin();
    let obsolete = v1::VolumeCopy { pin: 1, ..copy };
    let numbered = |id| v1::VolumeCopy { copy_id: Uuid::from_u128(id).to_string(), ..obsolete.clone() };
    let many: Vec<_> = (1..).take(MAX_COPIES + 1).map(numbered).collect();
    assert_eq!(plan_for(&world, &many).orders.len(), MAX_COPIES);
    for bad in [
        v1::VolumeCopy { copy_id: "../x".into(), ..obsolete.clone() },
        v1::VolumeCopy { cluster_id: String::new(), ..obsolete.clone() },
        v1::VolumeCopy { name: "No".into(), ..obsolete.clone() },
        v1::VolumeCopy { matches: "x".repeat(1_000), ..obsolete.clone() },
    ] {
        assert_eq!(actions(&world, &bad), [], "{bad:?}");
    }
}

#[test]
fn partial_plans_and_inventories_add_up_to_complete_ones() {
    let mut world = World::with_volumes();
    let ((_, other), (id, home)) = (world.run_with_home("db"), world.run_with_home("web"));
    let other = v1::VolumeCopy { copy_id: Uuid::max().to_string(), ..copy_of(&world, &other) };
    let mut inventory = decode(&world, &[other, copy_of(&world, &home)], &[]);
    let mut sent = whole_plan(&world, &agent(), &inventory);
    let volumes = BTreeSet::from([world.volume(&home).id]);
    let mut send = |world: &World, inventory: &Inventory| {
        let newer = plan(&world.state, &agent(), inventory, &volumes, INTERVAL);
        let changed = newer.changes_from(&sent, &volumes).unwrap();
        let message = newer.partial(&changed, 1);
        sent.update(newer, &changed);
        assert_eq!(sent, whole_plan(world, &agent(), inventory));
        [changed.len(), message.assignments.len(), message.orders.len()]
    };
    assert_eq!(send(&world, &inventory), [0, 0, 0]);
    world.stop(&id);
    assert_eq!(send(&world, &inventory), [1, 1, 0]);
    world.checkpoint(&home, true);
    assert_eq!(send(&world, &inventory), [1, 0, 1]);
    inventory.update(Inventory { changed: Some(volumes.clone()), ..Inventory::default() });
    assert_eq!(inventory.copies.len(), 1);
    assert_eq!(send(&world, &inventory), [1, 0, 0]);
}
