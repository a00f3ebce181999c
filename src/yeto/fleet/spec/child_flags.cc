// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/child_flags.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/spec/preemption.h"

namespace yeto::fleet {
namespace {

// The teacher's island is not divided between a trainer and engines.
FlagValues flags_of_role(FlagValues flags, const IslandSpec& spec) {
  if (spec.teaches()) {
    flags.forget("rl-rollout-gpus");
    flags.forget("rl-elastic");
  }
  return flags;
}

}  // namespace

// In lockstep a run is the same each time, so what an island trains must not depend on its speed.
bool leases_rows(const FlagValues& flags) {
  const std::string how = flags.text("data-sharding", "static");
  return config::trains_alone(flags) || how == "lease" || (how == "auto" && !flags.on("lockstep"));
}

std::vector<std::string> syncer_flags(FlagValues flags) {
  if (config::is_rl(flags)) {
    flags.forget("total-steps");  // The trainer counts them.
  }
  std::vector<std::string> out = config::forward_argv(flags, config::kToSyncer);
  if (leases_rows(flags)) {
    out.emplace_back("--data-leases");
    // Who hands the rows out counts the passes over them.
    if (flags.has("epochs")) {
      out.push_back("--data-epochs=" + flags.text("epochs"));
    }
  }
  return out;
}

int ranks_per_node(const FlagValues& flags, const Slot& slot, const IslandSpec& spec) {
  const DeviceKind& device = spec.device_on(slot);
  if (spec.teaches() && device.accelerator) {
    return slot.count;
  }
  return spec.trains() || device.accelerator ? trainer_ranks(flags, slot, device) : 1;
}

std::vector<std::string> learner_flags(const FlagValues& flags) {
  std::vector<std::string> out = config::forward_argv(flags, config::kToLearner);
  if (config::is_rl(flags) && flags.has("total-steps")) {
    out.push_back("--rl-rounds=" + flags.text("total-steps"));
  }
  return out;
}

double snapshot_every_s(const FlagValues& flags, const Slot& slot) {
  constexpr double kFrequentS = 60;
  const bool is_cheap = flags.text("tuning") != "full" && !config::is_rl(flags) &&
                        !flags.has("snapshot-store") && slot.nodes == 1;
  return is_cheap && slot.is_rented() && !flags.given("snapshot-every")
             ? kFrequentS
             : flags.number("snapshot-every", 300);
}

FlagValues flags_on(const RunRecord& record, int seat, const Slot& slot) {
  const IslandSpec spec = record.spec(seat);
  const DeviceKind& device = spec.device_on(slot);
  FlagValues flags = flags_of_role(record.flags, spec);
  const auto set = [&](FlagName flag, std::string text) {
    flags.set(flag, {std::move(text), "", "rule"});
  };
  const bool joins = seat >= std::ssize(record.islands);
  for (const FlagName flag : FlagNames{"ranks", "shard", "snapshot-store", "cache-store"}) {
    if (joins) {  // they are about other machines, and need credentials
      flags.forget(flag);
    }
  }
  const bool is_placed = joins || slot.nodes > 1 || device.accelerator || !spec.device.empty() ||
                         !spec.trains() || flags.on("rl-elastic");
  if (is_placed || slot.has("ranks")) {
    set("ranks", std::to_string(slot.nodes * ranks_per_node(flags, slot, spec)));
  }
  // The choice of an RL engine depends on the device, and a CPU island must not take the
  // accelerator of another island, or the GPU of a Mac.
  const bool must_know = config::is_rl(flags) || backend_of(flags, slot) == "mlx" ||
                         std::ranges::any_of(record.islands, [](const Slot& one) {
                           return one.cloud == "local" && slot_device(one).accelerator;
                         });
  if (is_placed || (must_know && flags.text("device") == "auto")) {
    set("device", device.backend.empty() ? std::string(device.name) : "auto");
  }
  if (const double grace_s = preemption_grace_s(slot, config::is_rl(flags));
      !flags.given("preempt-grace") && grace_s > flags.number("preempt-grace")) {
    set("preempt-grace", strf("{:.0f}", grace_s));
  }
  if (const double every_s = snapshot_every_s(flags, slot);
      every_s < flags.number("snapshot-every", 300)) {
    set("snapshot-every", strf("{:.0f}", every_s));
  }
  apply_backend(flags, slot);
  if (slot.has("micro-batch")) {
    set("micro-batch-size", slot.option("micro-batch"));
  }
  return flags;
}

std::int64_t island_threads(const RunRecord& record, const Slot& slot, const IslandSpec& spec) {
  return threads_of(flags_of_role(record.flags, spec), slot);
}

RunRecord with_node_paths(RunRecord record, const std::string& inputs, const std::string& parent) {
  FlagValues& flags = record.flags;
  for (const FlagName flag :
       FlagNames{"model", "teacher", "chat-template", "diffusion-adapter", "model-file",
                 "training-adapter", "data", "val-data", "image-folder"}) {
    if (flag == "chat-template" && !has_template_file(flags)) {
      continue;
    }
    std::string text;
    for (const std::string& place : flags.list(flag)) {
      text += strf("{}{}{}", text.empty() ? "" : "\n", place.starts_with('/') ? inputs : "", place);
    }
    if (!text.empty()) {
      flags.set(flag, {text, "", "rule"});
    }
  }
  if (flags.has("resume-from")) {
    flags.set("resume-from", {parent, "", "rule"});
  }
  flags.set("cache-dir", {"./cache", "", "rule"});  // no rows stay on a host
  return record;
}

std::map<std::string, std::vector<std::string>, std::less<>> row_flags(const FlagValues& flags) {
  std::map<std::string, std::vector<std::string>, std::less<>> out;
  for (const FlagName name :
       FlagNames{"data", "val-data", "data-revision", "data-columns", "max-rows", "max-row-bytes",
                 "lossy", "cache-dir", "image-folder"}) {
    out[std::string(name)] = flags.list(name);
  }
  return out;
}

std::string extras_for(const FlagValues& flags, const Slot& slot, const IslandSpec& island) {
  const DeviceKind& device = island.device_on(slot);
  const std::string backend = backend_of(flags, slot);
  if (backend == "mlx") {
    return "mlx,object-store";
  }
  // Of a rollout island's programs, only the hf engine and torchrun need Yeto's PyTorch.
  const std::string engine = flags.text("rollout-engine");
  const bool on_cuda = device.name == "cuda" && flags.text("device") != "cpu";
  if (config::is_rl(flags) && !island.trains() && slot.nodes == 1 &&
      (engine == "auto" ? on_cuda : engine != "hf")) {
    return "object-store,rl-rollout";
  }
  const bool may_use_liger = on_cuda && backend != "megatron" && !config::is_diffusion(flags) &&
                             flags.text("kernel-backend") != "native";
  std::string out = strf("train,data,object-store{}{}{}", device.extras.empty() ? "" : ",",
                         device.extras, may_use_liger ? ",a100-liger" : "");
  const std::string_view own = config::kind_of(flags).extra;
  out += own.empty() ? "" : strf(",{}", own);
  out += flags.text("best-metric", "loss") != "loss" ? ",rl-rollout" : "";  // For yeto eval's code.
  // Miles and verl have Megatron-Core in their own environments.
  const std::string framework = flags.text("rl-backend", "native");
  const bool may_be_native = framework == "native" || framework == "auto";
  return out + (backend == "megatron" && island.trains() && may_be_native ? ",megatron" : "");
}

bool has_fast_paths(const RunRecord& record, int seat, const Slot& slot) {
  const FlagValues& flags = record.flags;
  const std::string backend = backend_of(flags, slot);
  const std::string framework = config::is_rl(flags) ? flags.text("rl-backend") : "";
  return record.spec(seat).trains() && flags.text("fast-paths") != "off" &&
         (backend == "torch" || backend == "megatron") && framework != "miles" &&
         framework != "verl";
}

bool uploads_whole_state(const FlagValues& flags, const Slot& slot) {
  return config::trains_alone(flags) && is_among("adamw muon", flags.text("optimizer")) &&
         is_among("torch fsdp megatron", backend_of(flags, slot));
}

}  // namespace yeto::fleet
