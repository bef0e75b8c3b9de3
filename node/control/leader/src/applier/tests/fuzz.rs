//! Fuzzes what agents report about their sandboxes and volumes.

use std::collections::BTreeMap;

use prost::Message;
use sandkeeper_proto::v1;
use test_lives::world::{World, agent};
use uuid::Uuid;

use crate::applier::volumes::Inventory;
use crate::applier::wire::{create_command, decode_report};

#[test]
fn fuzz_agent_reports() {
    let mut world = World::with_agent();
    let (id, _) = world.create_strong("web");
    let state = world.state;
    let report = v1::SandboxReport {
        sandbox_id: id.to_string(),
        generation: 1,
        state: v1::SandboxState::Running.into(),
        endpoints: vec!["host.example:80".into()],
        lease: Some(v1::Lease { length_millis: 60_000, revision: 3 }),
        spec: Some(create_command(
            &state,
            state.sandbox(&id).unwrap(),
            1,
            Some(i64::MAX),
            BTreeMap::new(),
            None,
        )),
        ..Default::default()
    };
    let uuid = Uuid::from_u128(7).to_string();
    let cluster_id = state.cluster().unwrap().id.to_string();
    let checkpoint = v1::Checkpoint {
        name: format!("clusters/{cluster_id}/volumes/{uuid}/1-0000feed00000000/manifest"),
        digest: "ab".repeat(32),
        size_bytes: 1 << 30,
        ..Default::default()
    };
    let offer = v1::CheckpointOffer {
        volume_id: uuid.clone(),
        checkpoint: Some(checkpoint.clone()),
        ..Default::default()
    };
    let copy = v1::VolumeCopy {
        copy_id: uuid.clone(),
        volume_id: uuid,
        namespace: "default".into(),
        name: "data".into(),
        cluster_id,
        salvaged: Some(checkpoint),
        ..Default::default()
    };
    let volumes = v1::VolumeInventory { copies: vec![copy], offers: vec![offer], ..Default::default() };
    test_fuzz::fuzz!("agent reports", [report.encode_to_vec(), volumes.encode_to_vec()], |bytes: &[u8]| {
        let has_copies = |wire| !Inventory::decode(wire, &agent(), &state).copies.is_empty();
        v1::SandboxReport::decode(bytes).is_ok_and(|report| decode_report(&report).is_ok())
            | v1::VolumeInventory::decode(bytes).is_ok_and(has_copies)
    });
}
