# SPDX-License-Identifier: Apache-2.0
# Rooms from the ground floor up; a room may use only rooms above it in this list.
foreach(room base config tensor bridge wire net store codec rl/delta merge weights artifact
    data/rows data/tokens data/plan data/build data/traces
    lineage sync/session sync/round sync/broadcast sync/core sync/jobs sync/client sync/link sync/server
    sync/boundary sync/sim
    rl/buffer rl/sim
    adapter export fleet/catalogue fleet/spec fleet/plan fleet/run
    fleet/rent fleet/relay fleet/providers fleet/node fleet/control fleet/view fleet/shape fleet/ops
    fleet/sim)
  add_subdirectory(${room})
endforeach()
yeto_write_arrows()
