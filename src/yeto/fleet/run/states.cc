// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/states.h"

#include <algorithm>
#include <array>
#include <cstddef>

namespace yeto::fleet {
namespace {

constexpr std::array<std::string_view, 7> kRunStates = {
    "PENDING", "RUNNING", "SUCCEEDED", "STOPPED", "FAILED", "DOWN", "TEARDOWN_INCOMPLETE"};
constexpr std::array<std::string_view, 8> kRunPhases = {"SUBMITTED", "PROVISIONING", "TRAINING",
                                                        "DEGRADED",  "FINISHING",    "DELIVERING",
                                                        "TEARDOWN",  "KEPT"};
constexpr std::array<std::string_view, 14> kIslandStates = {
    "PLANNED", "REQUESTING", "BOOTING", "SETUP",     "JOINING",      "RUNNING", "NOTICED",
    "SUSPECT", "RECOVERING", "WAITING", "ABANDONED", "SETUP_FAILED", "FAILED",  "DONE"};

}  // namespace

std::string_view run_state_name(RunState state) {
  return kRunStates[static_cast<std::size_t>(state)];
}
std::string_view run_phase_name(RunPhase phase) {
  return kRunPhases[static_cast<std::size_t>(phase)];
}
std::string_view island_state_name(IslandState state) {
  return kIslandStates[static_cast<std::size_t>(state)];
}

std::optional<RunState> run_state_of(std::string_view name) {
  const auto index = std::ranges::find(kRunStates, name) - kRunStates.begin();
  return index < std::ssize(kRunStates) ? std::optional(static_cast<RunState>(index))
                                        : std::nullopt;
}

std::string left_text(const std::vector<std::string>& left) {
  std::string out;
  for (const std::string& one : left) {
    out += (out.empty() ? "still running, or not confirmed terminated: " : ", ") + one;
  }
  return out;
}

bool is_terminal(RunState state) {
  return state == RunState::kSucceeded || state == RunState::kStopped ||
         state == RunState::kFailed || state == RunState::kDown;
}

}  // namespace yeto::fleet
