// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/rl_rules.h"

#include <algorithm>
#include <iterator>
#include <span>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/rules.h"
#include "yeto/config/secrets.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {
namespace {

// The flags of the group "sync" that change no result.
constexpr std::string_view kSyncFlagsOfRl[] = {
    "fragments", "streams", "max-alone", "lease-ms", "round-timeout", "http", "final-timeout"};

// The parser of a fleet names --gpu in its errors.
void add_fleet_errors(std::vector<FlagError> errors, FlagName flag, std::vector<FlagError>& out) {
  constexpr std::string_view kGpu = "--gpu";
  for (FlagError& error : errors) {
    error.flag = config::dashed(flag);
    if (error.what.starts_with(kGpu)) {
      error.what.replace(0, kGpu.size(), error.flag);
    }
    out.push_back(std::move(error));
  }
}

// Every machine that an island of this flag may run on, if its type is known already.
std::vector<Slot> known_machines(const FlagValues& values, FlagName flag) {
  const FleetParse parse = parse_fleet(values.text(flag));
  std::vector<Slot> out;
  for (const Slot& slot : parse.errors.empty() ? parse.fleet.slots : std::vector<Slot>()) {
    out.push_back(slot);
    out.back().others.clear();
    out.insert(out.end(), slot.others.begin(), slot.others.end());
  }
  std::erase_if(out, [](const Slot& slot) { return slot.gpu.empty(); });
  return out;
}

class RlRules {
 public:
  explicit RlRules(const FlagValues& values) : values_(values) {}

  std::vector<FlagError> check() {
    if (config::is_rl(values_)) {
      out_ = config::broken_rules("rl", values_);
      check_flags();
      check_sync();
      check_trainers();
      check_teacher_island();
      check_devices();
      check_store();
    }
    return std::move(out_);
  }

 private:
  // Copies of one island are one mistake.
  void refuse(std::string_view flag, std::string what, std::string why, std::string hint,
              ErrorCode code = ErrorCode::kConflict) {
    if (std::ranges::count(out_, what, &FlagError::what) == 0) {
      out_.push_back(flag_error(code, config::dashed(flag), std::move(what), std::move(why),
                                {std::move(hint)}));
    }
  }

  void check_flags() {
    for (const FlagName flag : FlagNames{"reward-function", "rl-env", "rollout-url", "teacher-url",
                                         "rl-store", "sandbox-url"}) {
      for (const std::string& value : values_.list(flag)) {
        if (Place(value).is_url() && config::looks_secret("URL=" + value)) {
          refuse(flag, strf("the URL of --{} contains a password or key", flag),
                 "flags are stored in the run's folder, and other users can read command lines",
                 "remove it from the URL, and pass credentials in environment variables",
                 ErrorCode::kUnsafe);
        }
      }
    }
    for (const std::string& setting : values_.list("rl-env-arg")) {
      const std::string name = setting.substr(0, setting.find('='));
      // api_key_var names a variable, and answer_key a column.
      const bool is_reference =
          name.ends_with("_var") || (name.ends_with("_key") && !name.ends_with("api_key"));
      const std::string last = is_reference ? "NAME" : name.substr(name.rfind('.') + 1);
      if (config::looks_secret(last + setting.substr(name.size()))) {
        refuse("rl-env-arg", "a value of --rl-env-arg contains a password or key",
               "flags are stored in the run's folder, and other users can read command lines",
               "let the environment read it from a variable that --reward-env names",
               ErrorCode::kUnsafe);
      }
    }
  }

  void check_trainers() {
    if (!values_.has("gpu") && values_.has("rl-rollout-fleet")) {
      refuse("rl-rollout-fleet", "--rl-rollout-fleet needs --gpu",
             "with --budget, Yeto chooses the trainer and the rollout islands together",
             "name the trainer's machine with --gpu, or remove --rl-rollout-fleet");
    }
  }

  void check_teacher_island() {
    const FleetParse parse = parse_fleet(values_.text("teacher-island"));
    if (!values_.has("teacher-island") || !parse.errors.empty()) {
      return;
    }
    if (!values_.has("gpu")) {
      refuse("teacher-island", "--teacher-island needs --gpu",
             "with --budget alone, Yeto plans the teacher beside the engines",
             "name the trainer's machine with --gpu, or remove --teacher-island");
    }
    if (values_.integer("external-learners") > 0) {
      refuse("teacher-island", "--external-learners and --teacher-island exclude each other",
             "a trainer that joins by itself may not reach the store", "remove one of them");
    }
    if (parse.fleet.slots.size() != 1 || parse.fleet.slots.front().has("optional") ||
        std::ranges::any_of(known_machines(values_, "teacher-island"),
                            [](const Slot& slot) { return slot.nodes > 1; })) {
      refuse("teacher-island", "--teacher-island takes one machine, which cannot be optional",
             "one server on all of its GPUs scores every response",
             "name one island, such as aws:8xh100; alternatives with | are allowed");
    }
  }

  void check_sync() {
    const std::int64_t trainers = count_trainers(values_);
    const bool strict = trainers > 1 && values_.text("rl-sync-mode") == "strict";
    for (const config::FlagSpec& spec : config::flag_table()) {
      if (spec.section != "sync" || (spec.verbs & config::kLaunch) == 0 ||
          (spec.kinds & config::kRl) == 0 || !values_.given(spec.name)) {
        continue;
      }
      const std::string what = strf("--{} does not apply to RL", values_.typed_name(spec.name));
      const bool harmless = std::ranges::count(kSyncFlagsOfRl, spec.name) > 0;
      if (trainers == 1 && !harmless) {
        refuse(spec.name, what + " with one trainer island", "there are no updates to merge",
               "remove it");
      } else if (strict && (!harmless || spec.name == "fragments")) {
        refuse(spec.name, what + " with --rl-sync-mode strict",
               "every step averages the whole model over all islands, in float32",
               "remove it, or use --rl-sync-mode async");
      }
    }
    const bool external = values_.integer("external-learners") > 0;
    const auto is_optional = [](const Slot& slot) { return slot.has("optional"); };
    if (strict && (external || std::ranges::any_of(parse_fleet(values_.text("gpu")).fleet.slots,
                                                   is_optional))) {
      refuse("rl-sync-mode",
             "--rl-sync-mode strict excludes --external-learners and optional trainer islands",
             "every round waits for every island", "use --rl-sync-mode async");
    }
    const FleetParse rollout = parse_fleet(values_.text("rl-rollout-fleet"));
    if (!values_.has("rl-rollout-fleet") || !rollout.errors.empty()) {
      return;
    }
    if (external) {
      refuse("external-learners", "--external-learners and --rl-rollout-fleet exclude each other",
             "a trainer that joins by itself would have no rollout island",
             "remove --rl-rollout-fleet, so that each trainer runs its own engine");
    } else if (std::ssize(rollout.fleet.slots) < trainers) {
      refuse("rl-rollout-fleet", "--rl-rollout-fleet leaves a trainer without a rollout island",
             strf("--gpu names {} trainer islands, and --rl-rollout-fleet names {}", trainers,
                  rollout.fleet.slots.size()),
             strf("name at least {} rollout islands", trainers));
    }
  }

  void check_devices() {
    const std::int64_t taken = values_.integer("rl-rollout-gpus");
    if (values_.on("rl-elastic") && values_.given("ranks")) {
      refuse("ranks", "--ranks and --rl-elastic exclude each other",
             "the trainer has one rank for each of its devices or cores", "remove --ranks");
    }
    if (values_.has("rl-rollout-fleet")) {
      for (const Slot& slot : known_machines(values_, "rl-rollout-fleet")) {
        if (slot.nodes > 1) {
          refuse("rl-rollout-fleet", strf("the rollout island {} has several nodes", slot.text()),
                 "an engine runs on one machine", "name each machine as an island of its own");
        }
        check_engine_size(slot, slot.count);
      }
      return;
    }
    for (const Slot& slot : known_machines(values_, "gpu")) {
      if (slot.nodes > 1) {
        refuse("gpu", strf("{} has several nodes, so it cannot also run the engine", slot.text()),
               "an engine can share only a single machine with the trainer",
               "add --rl-rollout-fleet FLEET and --rl-store URL");
      } else if (taken >= slot.count) {
        refuse("rl-rollout-gpus", strf("--rl-rollout-gpus {} leaves the trainer no device", taken),
               strf("{} has {}", slot.text(), slot.count),
               "use a larger island or a lower number; without the flag, both share all devices");
      } else {
        check_engine_size(slot, taken > 0 ? taken : slot.count);
      }
    }
  }

  void check_engine_size(const Slot& slot, std::int64_t devices) {
    const std::int64_t each = values_.integer("rollout-num-gpus-per-engine");
    if (slot.gpu != "cpu" && each > 0 && devices % each != 0) {
      refuse("rollout-num-gpus-per-engine",
             strf("--rollout-num-gpus-per-engine {} does not divide the {} rollout GPUs of {}",
                  each, devices, slot.text()),
             "every engine uses that many GPUs", strf("use a divisor of {}", devices));
    }
  }

  void check_store() {
    const FleetParse parse = parse_islands(values_);
    const bool decoupled = values_.has("rl-rollout-fleet");
    if ((!decoupled && !values_.has("teacher-island")) || !parse.errors.empty()) {
      return;
    }
    bool apart = false;
    bool rented = false;
    for (const Slot& slot : parse.fleet.slots) {
      apart = apart || slot.cloud != "local" || slot.nodes > 1 || !slot.others.empty();
      rented = rented || slot.is_rented() || std::ranges::any_of(slot.others, &Slot::is_rented);
    }
    const std::string store = values_.text("rl-store", default_store(values_, StoreKind::kRl));
    constexpr const char* kWhy = "the islands exchange samples and weights there";
    if (apart && store.empty()) {
      refuse("rl-store",
             decoupled ? "rollout islands on other machines than the trainer need --rl-store"
                       : "a teacher on another machine than the trainer needs --rl-store",
             kWhy,
             "add --rl-store with an s3://, oss:// or modal:// URL, or a folder that all mount");
    } else if (rented && (store.empty() || Place(store).is_folder())) {
      refuse("rl-store", "rented machines cannot share a folder as --rl-store", kWhy,
             "use an s3://, oss:// or modal:// URL");
    }
  }

  const FlagValues& values_;
  std::vector<FlagError> out_;
};

}  // namespace

FleetParse parse_islands(const FlagValues& values) {
  FleetParse out = parse_fleet(values.text("gpu"));
  for (const FlagName flag : std::span(kFleetFlags).subspan(1)) {
    if (values.has(flag)) {
      FleetParse more = parse_fleet(values.text(flag));
      std::ranges::move(more.fleet.slots, std::back_inserter(out.fleet.slots));
      add_fleet_errors(std::move(more.errors), flag, out.errors);
    }
  }
  return out;
}

std::vector<FlagError> island_refusals(const FlagValues& values) {
  std::vector<FlagError> out;
  for (const FlagName flag : kFleetFlags) {
    if (values.has(flag)) {
      const FleetParse parse = parse_fleet(values.text(flag));
      add_fleet_errors(
          parse.errors.empty() ? launch_refusals(parse.fleet, values.text(flag)) : parse.errors,
          flag, out);
    }
  }
  return out;
}

// Those that may join by themselves are included.
std::int64_t count_trainers(const FlagValues& values) {
  const std::int64_t named = std::ssize(parse_fleet(values.text("gpu")).fleet.slots);
  return std::max<std::int64_t>(1, values.has("gpu") ? named : values.integer("min-islands")) +
         values.integer("external-learners");
}

std::vector<FlagError> rl_conflicts(const FlagValues& values) { return RlRules(values).check(); }

}  // namespace yeto::fleet
