# SPDX-License-Identifier: Apache-2.0
# The modules, in the groups that are compiled together. A module may use only modules before it.
# A larger group compiles faster as a whole, but an edit recompiles one of its three units: keep
# each below a minute on a slow core.
yeto_group(foundation base bridge store tensor codec merge rl/delta wire weights config
  fleet/catalogue fleet/spec)
yeto_group(models model)
yeto_group(data data/rows data/tokens data/plan data/build data/traces migrate)
yeto_group(configs translate)
yeto_group(protocol net sync/session sync/round sync/broadcast sync/core sync/client sync/link)
yeto_group(syncer sync/jobs sync/server sync/boundary sync/sim rl/buffer rl/sim)
yeto_group(results artifact adapter lineage export)
yeto_group(runs fleet/plan fleet/run)
yeto_group(machines fleet/rent fleet/relay fleet/providers fleet/node fleet/control)
yeto_group(reports fleet/view fleet/shape)
yeto_group(decisions fleet/resolve)
yeto_group(commands fleet/ops)
if(YETO_TESTS OR YETO_BENCH)
  yeto_group(nights fleet/sim)
endif()
yeto_write_arrows()
