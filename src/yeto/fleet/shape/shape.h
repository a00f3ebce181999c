// SPDX-License-Identifier: Apache-2.0
// Parts of `yeto shape`, and the plan of `yeto launch`.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/config/flags.h"
#include "yeto/fleet/plan/planner.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

struct ShapeAnswer;

struct ChosenFleet {
  std::vector<Slot> slots;
  std::vector<std::vector<PricedSlot>> offers;  // for each seat, in the order to try
  std::string table;  // to be shown before money is spent; empty if nothing is rented
  std::vector<std::string> notes;
  std::vector<FlagError> errors;
  std::shared_ptr<const ShapeAnswer> estimate;  // The plan of an RL dry run, if one can be made.
};

// What is wrong with the flags of a plan, but for what parse_fleet says. Asks no network.
std::vector<FlagError> plan_conflicts(const FlagValues& flags);

// The plan of flags without conflicts, which gain --gpu and the place of --syncer-region. Asks
// no cloud where nothing is rented.
ChosenFleet choose_fleet(FlagValues& flags);

// They say what fleet to look for, and so do not go with --gpu.
inline constexpr const char* kSearchFlags[] = {
    "flops", "objective", "clouds", "regions",    "gpus",        "max-islands",     "max-nodes",
    "risk",  "min-score", "top",    "actor-gpus", "actor-nodes", "rollout-num-gpus"};

FlagError plan_error(ErrorCode code, std::string what, std::string why, std::string hint);

// A model's sizes and where they are from.
struct SizedModel {
  std::string name;
  ModelShape shape;
  std::string source;         // "config.json", "weights", "table" or "--weights-gb"
  std::string revision = {};  // the commit of a config.json from the Hub
};

// By an alias, a folder or a Hub id. Of the Hub only config.json is fetched; where it cannot be
// had, or --offline forbids it, the table of models may still know how large the model is. kModel
// for one that cannot be trained as it is stored.
Result<SizedModel> size_model(const FlagValues& flags);

// What the flags ask for, without the model. Refusals name flag and value.
PlanRequest plan_request(const FlagValues& flags, std::vector<FlagError>& errors);
// Adds the model, and what depends on its size.
void add_model(const FlagValues& flags, const ModelShape& model, Workload& job);
// What the job that the flags describe needs. Fails as size_model does.
Result<Workload> workload_of(const FlagValues& flags);

// The hosts in hosts.yaml, or none if there is no such file.
Result<std::vector<KnownHost>> known_hosts();

struct ShapeAnswer {
  FlagValues asked;
  SizedModel model;
  PlanRequest request;
  Plan plan;
  ChosenFleet chosen;               // its errors are why a launch would be refused
  std::optional<RlFigures> better;  // For named RL islands: a faster layout, or one that fits.
  std::string calibration;          // the lines that the job's was made of
  bool reaches_tokens = true;       // within --max-hours and --max-cost
  FlagValues launch;  // the flags that start this very fleet; none if there are errors
};
// The one way from flags to a plan; they gain what they gain by choose_fleet. Errors of size_model.
Result<ShapeAnswer> make_plan(FlagValues& flags);

// Replaces those that this home's efficiency.json names. kConfig for a wrong one.
Status read_priors(Priors& priors);
// Gives the job what this home knows: its own constants, and what its newest runs have shown. What
// cannot be read of a run is passed over. Errors of read_priors.
Status add_experience(const FlagValues& flags, ShapeAnswer& answer);

// The one that needs most of its card, of at least one.
const Island& fullest_of(const std::vector<Island>& islands);
// The flags that change `from` into `to`, without dashes, and as a user would type them.
std::vector<std::pair<std::string, std::string>> layout_flags(const Layout& from, const Layout& to);
std::string layout_text(const Layout& from, const Layout& to);
std::string offer_table(const ShapeAnswer& answer);
std::string shape_text(const ShapeAnswer& answer);
std::string shape_json(const ShapeAnswer& answer);
// The `rl` object of shape_json(), as a document.
std::string rl_estimate_json(const ShapeAnswer& answer);

}  // namespace yeto::fleet
