// SPDX-License-Identifier: Apache-2.0
// `yeto launch`, with or without --resume-run, in four steps: prepare_launch, confirm_cost,
// write_run and start_run.
#pragma once

#include <memory>
#include <optional>

#include "yeto/export/temporary_folder.h"
#include "yeto/fleet/ops/context.h"
#include "yeto/lineage/parent.h"

namespace yeto::fleet {
struct ChosenFleet;
struct DataSize;
struct ShapeAnswer;
}  // namespace yeto::fleet

namespace yeto::fleet::ops {

using Notes = std::vector<std::string>;

// What the learner's --check reports about the model and the data. Unknown values are empty.
struct LearnerCheck {
  std::string model_type;
  std::optional<std::int64_t> parameters, vocabulary;
  std::optional<std::int64_t> rows, trainable_rows, tokens, targets, heldout_rows, heldout_targets;
  std::optional<std::int64_t> steps;  // Optimizer steps per island.
  std::string epochs;                 // What --epochs auto stands for.
  std::string training;               // Length, batch size and learning rate, in words.
  std::string tokenizer_digest, template_digest, cache_digest;
  // Commits on the Hub, empty for local files. Sources are in the order of the command line.
  std::string model_revision;
  std::vector<std::string> source_revisions;
  std::string recipe_json = "null";  // The input of lineage::recipe_from_json.
  Notes mixture, warnings;
  Notes metadata_fields{};   // A line for each unused field that cannot change what is trained.
  Notes rl_plan{};           // Lines about placement, algorithm, rewards, engine and store.
  Notes media{};             // Lines about the images and clips of a diffusion run.
  std::string rl_backend{};  // Of the first trainer.
  std::string teacher_revision{}, teacher_digest{};
  std::optional<double> gradient_batch = {}, gradient_batch_tokens = {};  // With either exchange.
  std::optional<double> epoch_examples = {}, epoch_tokens = {};  // With repeats and weights.
  std::optional<double> batch_examples = {};                     // The mean of a step.
  std::optional<double> learning_rate = {};
  Notes length_lines{};  // The share of the target tokens that is trained, and what was split.
};
LearnerCheck parse_learner_check(const std::string& text);

// The adapter or snapshot of --resume-from or --branch-from.
struct StartingPoint {
  std::string mode;  // "resume" or "branch"
  lineage::Parent parent;
  artifact::Manifest child;                             // The lineage of the run's result.
  std::shared_ptr<exporting::TemporaryFolder> scratch;  // Holds a downloaded parent.
};

struct Launch {
  // A run that is over is resumed. One that has only lost its controller is taken over. Of one
  // whose delivery has failed, only the delivery is repeated.
  enum class Kind { kNew, kResume, kTakeOver, kDeliver };
  Kind kind = Kind::kNew;
  RunRecord record;
  RunPaths paths;  // Until write_run, the folder and id of a new run are placeholders.
  LearnerCheck check;
  std::optional<StartingPoint> start;
  Notes notes;
  bool creates_bucket = false;  // Its control store is a temporary bucket that does not exist yet.
  std::vector<std::string> secret_names;             // Of the variables that other machines get.
  std::shared_ptr<const ShapeAnswer> estimate;       // The plan of a rented fleet or an RL dry run.
  std::shared_ptr<exporting::TemporaryFolder> code;  // The check of an RL run packs code/ into it.
  bool fleet_changed = false;                        // A resumed run was placed again.
  bool resized = false;  // It has another number of islands than before.
  bool waits = false;    // --wait, which belongs to this command and not to the run.
  bool moved = false;    // The folder of a resumed run is not the one that it was in before.
  std::vector<Machine> old_heads;  // Of a resumed run: they wait for a submitter that is away.
};

// Runs every check, the learner's included. Creates no run and rents nothing.
Outcome<Launch> prepare_launch(config::ParsedLine line, const Context& context);
// Whether to proceed. Asks if the launch rents machines; `given` are the flags of the command line.
Result<bool> confirm_cost(const Launch& launch, const FlagValues& given, const Context& context);
// Claims the name and writes the run's folder. After an error the name is free again.
Status write_run(Launch& launch, const Context& context);
// Starts the controller, here or on a new head node, and waits until it has the run. If it does not
// start, a new or resumed run is torn down and ends as FAILED.
Status start_run(const Launch& launch, const Context& context);

// Counts the data if the choice of the fleet depends on it. What cannot be counted stays unknown.
DataSize measure_data(FlagValues flags, const Context& context);
// For `yeto shape`: gives the plan the errors of a launch of it, as far as they need no network.
// With --data it counts the data by the learner's check, or adds a note if that cannot run.
void check_as_launch(ShapeAnswer& answer, const Context& context);

// The output of --dry-run, of -o json, and for people.
std::string plan_json(const Launch& launch, const Context& context);
std::string launched_json(const Launch& launch);
std::string launched_text(const Launch& launch);

}  // namespace yeto::fleet::ops
