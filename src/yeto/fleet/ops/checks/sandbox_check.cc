// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/checks/sandbox_check.h"

#include <algorithm>
#include <set>

#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet::ops {
namespace {

// Prints why neither mechanism of python/yeto/rl/rewards/isolation works. Yeto may not be
// installed there yet; the node runs a real program later.
constexpr const char* kProbe = R"sh(
if [ "$(uname -s)" != Linux ]; then echo "it does not run Linux"
elif [ "$(id -u)" = 0 ]; then :
elif ! command -v bwrap >/dev/null; then echo "bubblewrap is not installed"
else said=$(bwrap --unshare-user --unshare-net --ro-bind / / true 2>&1) || echo "${said:-bwrap fails}"
fi
)sh";
constexpr const char* kHint =
    "on Linux, install bubblewrap and allow it to create user namespaces (docs/rl/sandbox.md); or "
    "add --sandbox-url, or remove that machine";

bool runs_code_on_islands(const FlagValues& flags) {
  return !flags.has("sandbox-url") &&
         std::ranges::any_of(flags.list("reward-function"), [](const std::string& name) {
           // code:NAME is a function of the user's.
           return name == "code" || name == "open-r1:code" || name == "open-r1:binary_code" ||
                  (name.starts_with("code:") && name.find_first_of("0123456789.") == 5);
         });
}

// The rollout islands score, or else the trainers.
std::vector<Slot> scoring_machines(const RunRecord& record) {
  const int end = record.seats_before_teacher();
  std::vector<Slot> out;
  for (int seat = record.trainer_seats() < end ? record.trainer_seats() : 0; seat < end; ++seat) {
    std::ranges::move(machines_for(record, seat), std::back_inserter(out));
  }
  return out;
}

// Empty if there is none, or if the machine cannot be asked. An island checks again when it starts.
std::string problem_of(const Slot& slot, const FlagValues& flags) {
  if (slot_device(slot).name == "mlx") {
    return "it does not run Linux";
  }
  if (slot.is_slurm() || (slot.cloud == "ssh" && (is_kept_offline() || contacts_nothing(flags)))) {
    return "";
  }
  const Result<std::string> said = Providers().hosts.run({.slot = slot}, 0, kProbe);
  return said ? said->substr(0, said->find('\n')) : "";
}

}  // namespace

Status check_sandboxes(Launch& launch) {
  const RunRecord& record = launch.record;
  if (!runs_code_on_islands(record.flags)) {
    return Unit{};
  }
  std::set<std::string> asked;
  for (const Slot& slot : scoring_machines(record)) {
    if (slot.is_rented() || !asked.insert(slot.place()).second) {
      continue;
    }
    if (const std::string problem = problem_of(slot, record.flags); !problem.empty()) {
      const std::string what =
          strf("{} cannot run the code reward's sandbox: {}", slot.text(), problem);
      if (launch.kind == Launch::Kind::kNew) {
        return fail(ErrorCode::kSetup, what, "", kHint);
      }
      launch.notes.push_back(what);
    }
  }
  return Unit{};
}

}  // namespace yeto::fleet::ops
