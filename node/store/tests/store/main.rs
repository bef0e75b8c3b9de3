//! The public API against real stores: a directory, and MinIO.

#![allow(clippy::unwrap_used)]

mod blobs;
mod collection;
mod damage;
mod directory;
mod fixture;
mod histories;
mod outages;
mod restores;
mod transfers;

use fixture::Fixture;
use test_minio::Minio;

/// Makes each scenario a test against a directory, and runs all of them against one MinIO.
macro_rules! scenarios {
    ($($module:ident::$name:ident,)*) => {
        $(
            #[tokio::test]
            async fn $name() {
                // Spawning also proves that the futures of the API are `Send`.
                tokio::spawn($module::$name(Fixture::directory().await)).await.unwrap();
            }
        )*

        #[tokio::test]
        #[ignore = "needs minio"]
        async fn all_scenarios_pass_with_minio() {
            let minio = Minio::start();
            $(
                println!("scenario {}", stringify!($name));
                Box::pin($module::$name(Fixture::minio(&minio, stringify!($name)).await)).await;
            )*
        }
    };
}

scenarios! {
    blobs::a_blob_is_verified_and_copied_part_by_part,
    transfers::a_sparse_image_round_trips,
    transfers::only_changed_blocks_are_uploaded,
    transfers::a_hint_limits_reading_but_not_holes,
    transfers::a_resized_image_round_trips,
    transfers::a_cancelled_upload_resumes,
    transfers::a_base_saves_fetching_but_is_not_trusted,
    transfers::sparse_packs_are_compacted_within_a_budget,
    transfers::another_cluster_shares_no_packs,
    transfers::a_blank_checkpoint_has_no_blocks,
    transfers::more_transfers_than_buffers_finish,
    transfers::a_marker_is_for_one_cluster_and_url,
    damage::damaged_objects_are_named_and_leave_no_file,
    damage::an_incomplete_copy_is_detected,
    damage::a_lost_parent_leads_to_a_full_upload,
    damage::an_upload_shares_no_missing_or_corrupt_pack,
    damage::a_verifier_reads_the_chosen_packs_once,
    damage::a_replacement_must_have_the_same_data,
    restores::the_newest_complete_checkpoint_of_each_owner_is_found,
    restores::an_adopted_checkpoint_outlives_the_old_cluster,
    damage::a_lost_manifest_keeps_only_the_objects_of_its_volume,
    damage::the_lost_manifest_of_a_fork_keeps_all_older_uploads,
    damage::a_damaged_garbage_list_restarts_the_retention,
    collection::garbage_is_deleted_after_the_retention,
    collection::open_uploads_are_kept,
    collection::a_new_reference_restarts_the_retention,
    collection::foreign_objects_are_never_deleted,
    collection::uploads_during_a_run_are_kept,
    collection::overlapping_and_cancelled_runs_are_safe,
}
