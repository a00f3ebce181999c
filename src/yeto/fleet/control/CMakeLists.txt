# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/control
  SOURCES backup.cc island_backups.cc
    boot.cc control_store.cc early_islands.cc follower.cc head_lease.cc head_loss.cc
    handover_json.cc inputs.cc job_files.cc kept_machines.cc newer_login.cc rescued.cc run_machines.cc
    settings.cc signpost_json.cc store_cleanup.cc stored_checkpoint.cc stored_cuts.cc stored_versions.cc temporary_bucket.cc wandb_json.cc
    metrics_export_json.cc
  DEPS artifact config bridge data/build data/rows fleet/catalogue fleet/node fleet/providers fleet/relay fleet/rent
    fleet/run fleet/spec net store sync/jobs
  PRIVATE_LIBS yeto::dep::json
  TESTS control_store_test.cc inputs_test.cc)
