// SPDX-License-Identifier: Apache-2.0
// `yeto launch --wait`: stays with a run until it has ended.
#pragma once

#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

// Asks for what `yeto stop-run` asks for. Launch and controller may both have got the signal.
Status stop_for_signal(const RunPaths& paths);

// Says the run's problems and the warnings that it has logged `since` (wall seconds), and returns
// its exit code. An interruption stops the run. A local controller that dies is replaced three
// times; after that, or when a head is silent for --stall-timeout, it fails with kUnreachable.
// `show_progress` gets a line without a newline. If it is null, that line is said now and then.
Result<int> wait_for_run(Launch launch, double since, const Context& context,
                         const std::function<void(const std::string&)>& show_progress);

}  // namespace yeto::fleet::ops
