// SPDX-License-Identifier: Apache-2.0
// Applies config/capabilities.def to the islands of a fleet.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "yeto/config/trainer_choice.h"
#include "yeto/fleet/spec/flag_copies.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// The rules about device and size that a trainer on `slot` breaks with any backend and model.
std::vector<FlagError> device_conflicts(const FlagValues& flags, const Slot& slot);

// Whether --dtype auto gives this model float32 on a GPU without bf16.
bool overflows_fp16(const FlagValues& flags, const config::Facts& model);

// The flags and the model of a job. A slot without a GPU type stands for any number of NVIDIA GPUs.
// Copies share a cache with one entry for each question, so all belong to one thread.
class IslandRules {
 public:
  explicit IslandRules(FlagValues flags = {}, config::Facts model = {});
  IslandRules with(const FlagTexts& changes) const;
  const FlagValues& flags() const { return state_->flags; }
  const config::Facts& model() const { return state_->model; }

  // The trainer that the island gets with these changes of the flags, or why it cannot run.
  const config::TrainerChoice& check(const Slot& slot, const FlagTexts& changes = {},
                                     bool trains = true) const;
  // The same refusal for a user: with hints, and in the words of the slot's options.
  std::optional<FlagError> refusal(const Slot& slot, bool trains = true) const;

 private:
  struct State {
    FlagValues flags;
    config::Facts model;
    std::map<std::string, config::TrainerChoice> answers = {};
  };
  std::shared_ptr<State> state_;
};

}  // namespace yeto::fleet
