// SPDX-License-Identifier: Apache-2.0
// Parts of `yeto shape`, and the plan of `yeto launch`.
#pragma once

#include <array>
#include <filesystem>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/config/flags.h"
#include "yeto/fleet/plan/best_buy.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

struct ShapeAnswer;

// The checked samples of a diffusion job, as `SampleSizes` in tasks/diffusion/sizes.py has them.
struct SampleSizes {
  double mean_tokens = 1;
  double largest_tokens = 1;
  double attended_tokens = 1;
  double cache_bytes = 0;
  double encoding_s = 0;
  std::string unit = "images";
};
// From a report with `sample_sizes`. Nothing if it has none.
std::optional<SampleSizes> parse_sample_sizes(std::string_view report_json);

// What has been counted of the data.
struct DataSize {
  std::optional<double> tokens = {};          // Of all epochs.
  std::optional<double> steps = {};           // Optimizer steps per island.
  std::optional<double> examples = {};        // The images or clips of a diffusion job.
  std::optional<double> batch = {};           // The examples of a step on all islands.
  std::optional<double> sample_tokens = {};   // Their mean length.
  std::optional<double> example_tokens = {};  // The mean length of a row.
  std::optional<double> image_tokens = {};    // As in TrainShape.
  std::optional<double> image_share = {};
  std::optional<double> epoch_examples = {};  // With repeats.
  std::optional<double> heldout_share = {};   // The tokens of an evaluation over an epoch's.
  std::optional<double> learning_rate = {};
  std::optional<double> longest_row = {};  // These two as in TrainShape.
  std::optional<double> target_share = {};
  std::optional<double> attended_tokens = {};
  std::optional<std::int64_t> seq_len = {};    // The one that all this was counted at.
  std::optional<double> trained_share = {};    // Of the target tokens.
  std::vector<std::string> length_lines = {};  // That share, and what was split.
  std::string length_note = {};                // Why the length is below what the data needs.
  std::optional<SampleSizes> samples = {};
};

struct ChosenFleet {
  std::vector<Slot> slots;
  std::vector<std::vector<PricedSlot>> offers;  // for each seat, in the order to try
  double store_usd_h = 0;                       // See RunRecord.
  double last_download_usd = 0;
  std::vector<std::string> notes;
  std::set<std::string> minor_notes;  // They ask nothing of the user, so a brief plan omits them.
  std::vector<FlagError> errors;
  FlagTexts picks;      // The flags that the planner has chosen, the fleet of a search included.
  FlagTexts spellings;  // Given flags that it has completed.
  bool lone_island_merges = false;              // Its state is too large for --exchange none.
  config::Facts model;                          // As far as the plan has read it.
  std::shared_ptr<const ShapeAnswer> estimate;  // Of a rented fleet, or of an RL dry run.
};

// What is wrong with the flags of a plan, but for what parse_fleet says. Asks no network.
std::vector<FlagError> plan_conflicts(const FlagValues& flags);

// The plan of flags without conflicts. Asks no cloud where nothing is rented.
ChosenFleet choose_fleet(const FlagValues& flags, const DataSize& data = {});

// For a plan that asks no cloud about its stock.
FlagValues without_capacity_check(const FlagValues& flags);

// False if the flags have no plan with this data, as when it needs more memory than there is. True
// if that is unknown. Asks no cloud.
bool has_plan(const FlagValues& flags, const DataSize& data);
// Whether the choice of the fleet depends on the size of the job.
bool sizes_fleet_to_job(const FlagValues& flags);

// They say what fleet to look for, and so do not go with --gpu.
inline constexpr FlagName kSearchFlags[] = {
    "flops", "objective", "clouds", "regions",    "gpus",        "max-islands",     "max-nodes",
    "risk",  "min-score", "top",    "actor-gpus", "actor-nodes", "rollout-num-gpus"};

FlagError plan_error(ErrorCode code, std::string what, std::string why, std::string hint);

// A model's sizes and where they are from.
struct SizedModel {
  std::string name;
  ModelShape shape;
  std::string source;         // "config.json", "weights", "table" or "--weights-gb"
  std::string revision = {};  // the commit of a config.json from the Hub
  config::Facts facts = {};
  std::string unit = "tokens";             // Of work. In diffusion "images", "clips" or "prompts",
  double unit_tokens = 1;                  // with so many tokens on average.
  std::optional<ModelShape> teacher = {};  // One that the run starts itself.
};

// By an alias, a folder or a Hub id. Of the Hub only config.json is fetched; where it cannot be
// had, or --offline forbids it, the table of models may still know how large the model is. kModel
// for one that cannot be trained as it is stored.
Result<SizedModel> size_model(const FlagValues& flags);
// Reads the images and clips of --data as the learner's check does, but needs only the model's
// family. The JSON answer has the keys of that check that tell the size of the data.
Result<std::string> count_samples(const FlagValues& flags);
// The JSON answer of `python -m yeto.tasks.diffusion ARGV`. kModel if it cannot read `what`.
Result<std::string> ask_diffusion(std::vector<std::string> argv, std::string_view what);
// The folder in the Hub's cache with the model's chat template, which is fetched unless --offline.
Result<std::filesystem::path> fetch_chat_template(const std::string& id, const FlagValues& flags);
// Whether the model reasons before it answers. It may fetch the chat template.
bool is_thinking_model(const FlagValues& flags);

// What is known of the model without the network.
config::Facts local_model_facts(const FlagValues& flags);

// What the flags ask for, without the model. Refusals name flag and value.
PlanRequest plan_request(const FlagValues& flags, std::vector<FlagError>& errors);
// Adds the model, and what depends on its size.
void add_model(const FlagValues& flags, const SizedModel& sized, Workload& job);
// What the job that the flags describe needs.
Workload workload_of(const FlagValues& flags, const SizedModel& model);

// Where a run with a rented head copies its checkpoint to; empty if nowhere.
std::string checkpoint_store(const FlagValues& flags);

// The hosts in hosts.yaml, or none if there is no such file.
Result<std::vector<KnownHost>> known_hosts();

// What would keep the GPUs of a plan busier.
struct IdleAdvice {
  std::optional<Purchase> fewer_gpus;
  std::optional<Purchase> larger_batch;
};

struct ShapeAnswer {
  FlagValues asked;
  SizedModel model;
  PlanRequest request;
  Plan plan;
  ChosenFleet chosen;               // its errors are why a launch would be refused
  std::optional<RlFigures> better;  // For named RL islands: a faster layout, or one that fits.
  std::string calibration;          // the lines that the job's was made of
  bool reaches_tokens = true;       // within --max-hours and --max-cost
  FlagValues launch;       // launch_flags(), if a command has set it and there are no errors.
  FlagTexts picks;         // The flags that the planner has set, except those of a search.
  FlagTexts layout_picks;  // Those of them that are the backend and layout of RL.
  DataSize data;
  double spent_usd = 0;               // By a resumed run, so far.
  std::optional<double> stop_at_usd;  // The spending at which the controller will end the run.
  std::optional<Purchase> single, quickest;  // See Purchases.
  std::optional<Purchase> with_weights;
  std::optional<Purchase> with_bucket;     // Of a lone island that has none.
  std::optional<IdleAdvice> idle;          // Only if the GPUs wait for much of the time.
  std::optional<Purchase> other_exchange;  // What --exchange auto did not choose,
  std::string exchange_reason;             // or why it did not compare them.
};
// The one way from flags to a plan, which also chooses layouts for --gpu. Errors of size_model.
Result<ShapeAnswer> make_plan(const FlagValues& flags, const DataSize& data = {});
// Adds a note if the same job costs much less with the bf16 copy of its quantized model.
void note_cheaper_copy(ShapeAnswer& answer);
// The flags with the backends and layouts that make_plan() writes into --gpu.
FlagValues with_planned_layouts(const FlagValues& flags);

// Replaces those that this home's efficiency.json names. kConfig for a wrong one.
Status read_priors(Priors& priors);
// Gives the job what this home knows: its own constants, and what its newest runs have shown. What
// cannot be read of a run is passed over. Errors of read_priors.
Status add_experience(const FlagValues& flags, ShapeAnswer& answer);

JobSize job_size(const ShapeAnswer& answer);
// SizedModel::unit, and so many tokens in it.
const char* work_unit(const SizedModel& model);
double in_work_units(const SizedModel& model, double tokens);
// Such as "1.2 B tokens".
std::string work_text(const SizedModel& model, const JobTotal& total);
// Seconds of training between two merges of the slowest island, or two cuts of an RL trainer. With
// --exchange none, until the next state has arrived.
std::optional<double> work_at_risk_s(const Plan& plan);
// How the plan compares with `answer.single`: its hours and dollars over those of that machine.
// Nothing if there is none, or if it would train another amount of data.
std::optional<Effort> relative_to_single(const ShapeAnswer& answer);
// Whole days since a built-in price was read; nothing if it has no date.
std::optional<int> age_days(const Offer& offer);

// A setting of the plan that lowers its traffic, whoever chose it.
struct TrafficSetting {
  FlagName flag;
  std::string value;
  std::string effect;
  // Percent more validation loss, far from the optimum and near it; nothing if not measured.
  std::optional<std::array<double, 2>> loss_percent = {};
};
inline constexpr const char* kLossSource = "docs/benchmarks/convergence.md";
std::vector<TrafficSetting> traffic_settings(const ShapeAnswer& answer);
// "aws/us-west-2", "nebius/" or "local".
std::string syncer_place(const Job& job);
// "8.03 B", "41.9 M".
std::string count_text(double count);

// The one that needs most of its card, of at least one.
const Island& fullest_of(const std::vector<Island>& islands);
// The flags that change `from` into `to`, as a user would type them.
std::string layout_text(const Layout& from, const Layout& to);
// Of a plan with islands: what fits on one screen, all its figures, and what --explain adds.
std::string plan_brief(const ShapeAnswer& answer);
std::string plan_summary(const ShapeAnswer& answer);
std::string plan_details(const ShapeAnswer& answer);
// The lines of the summary about the plans that a search did not choose.
std::string alternatives_text(const ShapeAnswer& answer);
// Such as "149,000 tokens per second".
std::string speed_text(const SizedModel& model, double tokens_per_s);
// `columns` is the width of the terminal, which gets a brief plan; 0 gives the whole one.
std::string shape_text(const ShapeAnswer& answer, std::size_t columns = 0);
// The `note` lines of a plan, which may be null.
std::string note_lines(const std::vector<std::string>& notes, const ShapeAnswer* answer,
                       std::size_t columns);
// The last note of a plan.
std::string estimates_line(bool explains, std::size_t columns);
// Wraps a plan's lines for a terminal. With 0 columns, the text stays as it is.
std::string fit_to_terminal(const std::string& text, std::size_t columns);
std::string shape_json(const ShapeAnswer& answer);
// The `cost` and `rl` objects of shape_json(), as documents.
std::string cost_estimate_json(const ShapeAnswer& answer);
std::string rl_estimate_json(const ShapeAnswer& answer);

}  // namespace yeto::fleet
