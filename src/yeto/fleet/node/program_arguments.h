// SPDX-License-Identifier: Apache-2.0
// Arguments and variables of the programs that a node starts.
#pragma once

#include <filesystem>

#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/spec/gpu.h"
#include "yeto/net/address.h"

namespace yeto::fleet {

// The input that is the model's config.json; empty for a model of the Hub.
std::string model_config_name(const NodeSpec& spec);
// The check writes the reason to `verdict` if the machine is unfit.
std::vector<std::string> preflight_argv(const std::string& python, const NodeSpec& spec,
                                        const Slot& slot, const std::filesystem::path& verdict);
// What precedes the program on each node of an island of several.
std::vector<std::string> rendezvous_argv(const std::string& python, const NodeSpec& spec,
                                         const Slot& slot, const net::Address& master);
// A notice may be a TERM to every process, at times twice, and a second signal would end the
// learner without a snapshot. So the program runs with TERM blocked, and the node sends it one INT.
std::vector<std::string> with_term_blocked(std::vector<std::string> argv);
// A cache that the user has put elsewhere stays there, and is not shared.
std::vector<std::string> kernel_cache_env(const std::filesystem::path& archives);

}  // namespace yeto::fleet
