// SPDX-License-Identifier: Apache-2.0
// The commands of `yeto`: their names and the part of their help that is not about one flag.
#pragma once

#include <span>
#include <string>
#include <string_view>

#include "yeto/config/flags.h"

namespace yeto::config {

struct Command {
  Verb verb;
  std::string_view name;
  std::string_view purpose = {};  // Empty for an internal command, which no help text lists.
  std::string_view usage = {};
  std::string_view notes = {};
  std::string_view example = {};
  // The flags that a plain --help shows, separated by spaces. If empty, it shows all of them.
  std::string_view main_flags = {};
};

// The subcommands of `yeto rl-ssh`, and the commands that launch on SSH hosts.
inline constexpr Verbs kSshCommands = kSshPrepare | kSshStart | kSshStatus | kSshKill |
                                      kSshRestart | kSshVerify | kSshExport | kSshStop;
inline constexpr Verbs kSshLaunch = kSshPrepare | kStage1;

// All commands, in their order within the groups of `yeto --help`.
std::span<const Command> commands();
const Command& command_of(Verb verb);
// The text of `yeto rl --help`.
std::string rl_overview_text();
// The text of `yeto rl-ssh --help`.
std::string rl_ssh_overview_text();
// The help of `yeto dashboard`.
std::string dashboard_overview_text();
// The text of `yeto diffusion --help`.
std::string diffusion_overview_text();

}  // namespace yeto::config
