// SPDX-License-Identifier: Apache-2.0
// Tells a plan whether a launch would accept it, and how much data its job has.
#include <algorithm>
#include <cmath>
#include <fstream>

#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/agents.h"
#include "yeto/config/conditions.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/ops/checks/learner_check.h"
#include "yeto/fleet/ops/checks/sandbox_check.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/ops/launch/length_limit.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/shape/training.h"
#include "yeto/lineage/lineage.h"

namespace yeto::fleet::ops {
namespace {

DataSize data_size_of(const Launch& launch, const ModelShape& model) {
  const LearnerCheck& check = launch.check;
  DataSize out;
  const auto found = try_parse_json(launch.record.check_json);
  out.image_tokens = number_in(found, "image_tokens_max");
  out.image_share = number_in(found, "image_share");
  out.batch = check.gradient_batch;
  out.learning_rate = check.learning_rate;
  out.steps = check.steps;
  out.epoch_examples = check.epoch_examples;
  std::optional<double> epoch_tokens = check.epoch_tokens;
  if (model.is_diffusion()) {
    out.examples = check.trainable_rows;
    // The plan's speed is that of samples of the largest size, with their captions.
    if (out.epoch_examples) {
      epoch_tokens = *out.epoch_examples * model.sample_tokens;
    }
  } else if (out.batch && check.gradient_batch_tokens) {
    out.sample_tokens = *check.gradient_batch_tokens / *out.batch;
  }
  if (!model.is_diffusion() && found.contains("lengths")) {
    out.longest_row = number_in(found["lengths"], "longest");
    out.target_share =
        number_in(found, "targets").value_or(1) / number_in(found, "tokens").value_or(1);
    out.attended_tokens = number_in(found, "attended_tokens");
    out.trained_share = number_in(member(found, "at_seq_len"), "trained_share");
    out.length_lines = check.length_lines;
    out.seq_len = launch.record.flags.integer("seq-len");
  }
  if (epoch_tokens && out.epoch_examples) {
    out.example_tokens = *epoch_tokens / *out.epoch_examples;
  }
  if (epoch_tokens && launch.record.flags.has("epochs")) {
    out.tokens = *epoch_tokens * launch.record.flags.number("epochs");
  }
  return out;
}

// The images and clips in local folders. This needs neither the model nor Python.
std::optional<double> count_images(const FlagValues& flags, bool with_repeats = false) {
  double out = 0;
  for (const std::string& text : flags.list("data")) {
    data::Source source;
    source.word = data::parse_source(text).value_or(data::SourceWord{});
    if (source.word.place.empty() || !data::find_media(source).value_or(false)) {
      return std::nullopt;
    }
    for (const data::SourceFile& file : source.files) {
      const std::string kind = plain_name(std::filesystem::path(file.name).extension().string());
      if (kind == ".parquet" || kind == ".arrow") {  // These may hold any number of images.
        return std::nullopt;
      }
      if (kind != ".txt" && kind != ".caption" && kind != ".jsonl" && kind != ".csv") {
        out += with_repeats ? static_cast<double>(source.word.repeat) : 1;
      }
    }
  }
  return out > 0 ? std::optional(out) : std::nullopt;
}

// The mean length of the first lines of a plain JSONL file.
std::optional<double> row_bytes(const data::SourceFile& file) {
  if (file.packing != data::Packing::kPlain || !file.name.ends_with(".jsonl")) {
    return std::nullopt;
  }
  std::string start(std::size_t{1} << 20, ' ');
  std::ifstream in(file.path, std::ios::binary);
  in.read(start.data(), std::ssize(start));
  const auto lines = static_cast<double>(std::ranges::count(start, '\n'));
  return lines > 0 ? std::optional(static_cast<double>(in.gcount()) / lines) : std::nullopt;
}

// Of local text, from the sizes of its files.
DataSize estimate_text(const FlagValues& flags, const ModelShape& model) {
  constexpr double kBytesPerToken = 4, kCompression = 3;
  double bytes = 0;
  double rows = 0;
  for (const std::string& text : flags.list("data")) {
    data::Source source;
    source.word = data::parse_source(text).value_or(data::SourceWord{});
    if (source.word.place.empty() || !data::find_here(source).value_or(false) ||
        !data::add_digests(source, false)) {
      return {};
    }
    for (const data::SourceFile& file : source.files) {
      const bool compressed =
          file.packing != data::Packing::kPlain || file.name.ends_with(".parquet");
      const double file_bytes =
          static_cast<double>(file.bytes * source.word.repeat) * (compressed ? kCompression : 1);
      bytes += file_bytes;
      rows +=
          std::ceil(file_bytes / row_bytes(file).value_or(kAssumedExampleTokens * kBytesPerToken));
    }
  }
  return bytes > 0 ? estimate_training(flags, model, rows, bytes / kBytesPerToken / rows)
                   : DataSize{};
}

// A rough size of local SFT or diffusion data, for when the learner cannot count it.
DataSize estimate_data(FlagValues flags, const ModelShape& model) {
  if (config::apply_limit_rule(flags)) {
    set_by_rule(flags, "epochs", "auto");
  }
  if (!config::is_diffusion(flags)) {
    return config::is_rl(flags) ? DataSize{} : estimate_text(flags, model);
  }
  DataSize out;
  if (const std::optional<double> samples = count_images(flags, true)) {
    out = estimate_training(flags, model, *samples, model.sample_tokens);
    out.examples = count_images(flags);
  }
  return out;
}

// Whether the learner's check needs no network. The paths are absolute by now.
Status check_inputs_are_here(const FlagValues& flags) {
  const auto is_here = [](const std::string& place) {
    return Place(place).is_absolute() || Place(place).kind() == Place::Kind::kMount;
  };
  for (const FlagName flag : FlagNames{"model", "teacher", "data", "val-data", "cache-store"}) {
    for (const std::string& place : flags.list(flag)) {
      std::error_code problem;
      const bool is_model =
          flag == std::string_view("model") || flag == std::string_view("teacher");
      if (!is_here(place) &&
          !(is_model && std::filesystem::exists(lineage::hub_folder(place), problem))) {
        return fail(ErrorCode::kUnreachable,
                    strf("--{} is not on this machine, and --offline downloads nothing", flag));
      }
    }
  }
  return Unit{};
}

// Fails if the learner's check cannot run here yet, which says nothing against the plan.
Checked prepare_check(RunRecord& record) {
  FlagValues& flags = record.flags;
  YETO_TRY(fail_if_any({check_inputs(flags)}));
  YETO_TRY(is_kept_offline() ? check_inputs_are_here(flags) : Unit{});
  if (config::apply_limit_rule(flags)) {
    set_by_rule(flags, "epochs", "auto");
  }
  YETO_ASSIGN(record.programs, own_programs());
  if (config::is_rl(flags) && !config::has_reward(flags) && !flags.has("teacher")) {
    return fail(
        Error{ErrorCode::kUsage, "the check of the prompts needs --reward-function", "", ""});
  }
  return Unit{};
}

// What is wrong with the flags on how to read the data, which itself need not exist yet.
std::vector<FlagError> data_flag_errors(FlagValues flags) {
  flags.forget("data");
  flags.forget("val-data");
  std::vector<FlagError> errors;
  check_sources(flags, errors);
  return errors;
}

// With another limit and no --epochs, the length of the job does not depend on the data.
bool data_sets_length(FlagValues flags) {
  return flags.has("data") && (flags.has("epochs") || config::apply_limit_rule(flags));
}

// Except in RL, the speed depends on the batch, and so on the data.
bool needs_count(const FlagValues& flags) { return flags.has("data") && !config::is_rl(flags); }

Checked try_launch(ShapeAnswer& answer, const Context& context) {
  Launch launch;
  FlagValues& flags = launch.record.flags = answer.launch;
  YETO_TRY(fail_if_any({machine_conflicts(flags), data_flag_errors(flags)}));
  YETO_TRY(arrange_islands(launch, answer.chosen));
  // These machines can train the job, so the plan stands, but the user must say how they connect.
  if (const Status arranged = arrange_nodes(launch); !arranged) {
    answer.launch = {};
    answer.chosen.notes.push_back(strf("a launch needs other flags, because {}; {}",
                                       arranged.error().what, arranged.error().hint));
  }
  settle_lone_island(launch);
  YETO_TRY(check_learner_flags(launch.record));
  if (!(data_sets_length(flags) || needs_count(answer.asked)) ||
      !answer.plan.figures.egress_usd_h) {
    return Unit{};
  }
  const Checked prepared = prepare_check(launch.record);
  Checked checked = prepared ? run_learner_check(launch, context) : prepared;
  if (checked) {
    answer.data = data_size_of(launch, answer.model.shape);
    const Json length = member(try_parse_json(launch.record.check_json), "at_seq_len");
    if (const std::string problem = text_in(length, "problem"); !problem.empty()) {
      answer.chosen.notes.push_back(strf("{}; {}", problem, text_in(length, "remedy")));
    }
    return Unit{};
  }
  // The other errors are about files and packages, which may be there by the time of the launch.
  const FlagError& error = checked.error().errors.front();
  if (prepared && (error.code == ErrorCode::kConflict || error.code == ErrorCode::kType ||
                   error.code == ErrorCode::kRange)) {
    return checked;
  }
  answer.data = estimate_data(flags, answer.model.shape);
  answer.chosen.notes.push_back(
      strf("the size of the data is {}: {}",
           answer.data.batch ? "a rough estimate from its files" : "unknown", error.what));
  return Unit{};
}

DataSize count_data(FlagValues flags, const Context& context) {
  DataSize out;
  out.examples = config::is_diffusion(flags) ? count_images(flags) : std::nullopt;
  // The planner knows no speed of CPUs.
  const std::vector<Slot> slots = parse_fleet(flags.text("gpu")).fleet.slots;
  const bool is_estimated = slots.empty() || std::ranges::count(slots, "cpu", &Slot::gpu) == 0;
  if (!(is_estimated && needs_count(flags)) &&
      (!sizes_fleet_to_job(flags) || !data_sets_length(flags))) {
    return out;
  }
  // The learner's check needs a fleet, and any data is enough for that of the smallest job.
  flags.forget("strict-capacity-check");
  if (flags.has("gpu")) {
    flags.forget("budget");  // The traffic is not known yet.
  }
  set_by_rule(flags, "skip-capacity-check", "true");
  DataSize least = {.tokens = 1, .steps = 1, .examples = 1};
  if (!config::is_diffusion(flags) && needs_count(flags)) {
    least.longest_row = 1;  // Rows of --seq-len might not fit, although the real ones do.
  }
  Result<ShapeAnswer> smallest = make_plan(flags, least);
  if (!smallest || !smallest->chosen.errors.empty()) {
    return out;
  }
  smallest->data = out;
  // Only the size is wanted, and the parent has not been fetched yet.
  smallest->launch.forget("resume-from");
  smallest->launch.forget("branch-from");
  if (!exchange_by_flags(smallest->asked)) {  // Fleets are compared on one machine's epochs.
    smallest->launch.forget("sync-interval-steps");
    config::set_exchange(smallest->launch, ExchangeMode::kGradients);
  }
  Context quiet = context;
  quiet.say = [](const std::string&) {};
  return try_launch(*smallest, quiet) ? smallest->data : out;
}

Checked check_reachable_inputs(Launch& launch, const Context& context) {
  FlagValues& flags = launch.record.flags;
  if (!contacts_nothing(flags)) {
    return run_learner_check(launch, context);
  }
  launch.notes.emplace_back("--offline: credentials, hosts, stores and the Hub were not checked");
  const Status here = check_inputs_are_here(flags);
  Checked checked = here ? run_learner_check(launch, context) : Checked(fail(here.error()));
  // The Hub's cache may have only a part of the model, such as the config.json of an earlier plan.
  const auto is_out_of_reach = [&](ErrorCode code) {
    return code == ErrorCode::kUnreachable ||
           (code == ErrorCode::kModel && !flags.text("model").starts_with('/'));
  };
  if (checked || !is_out_of_reach(checked.error().errors.front().code)) {
    return checked;
  }
  launch.notes.push_back("model and data were not checked: " + checked.error().errors.front().what);
  if (flags.text("epochs") == "auto") {
    set_by_rule(flags, "epochs", "1");
  }
  return Unit{};
}

}  // namespace

DataSize measure_data(FlagValues flags, const Context& context) {
  const DataSize whole = count_data(flags, context);
  const std::optional<LowerLength> lower = lower_length(flags, whole);
  if (!lower) {
    return whole;
  }
  set_by_rule(flags, "seq-len", std::to_string(lower->seq_len));
  DataSize out = count_data(flags, context);
  out.seq_len = lower->seq_len;
  out.length_note = lower->note;
  return out;
}

Checked check_inputs_at_length(Launch& launch, const Context& context) {
  YETO_TRY(check_sandboxes(launch));
  const FlagValues before = launch.record.flags;
  YETO_TRY(check_reachable_inputs(launch, context));
  const std::optional<LowerLength> lower = lower_length(before, data_size_of(launch, {}));
  if (!lower) {
    return Unit{};
  }
  launch.record.flags = before;
  set_by_rule(launch.record.flags, "seq-len", std::to_string(lower->seq_len));
  launch.notes.push_back(lower->note);
  return check_reachable_inputs(launch, context);
}

void size_estimate(Launch& launch, double spent_usd) {
  if (launch.estimate) {
    ShapeAnswer sized = *launch.estimate;
    sized.spent_usd = spent_usd;
    if (!launch.record.check_json.empty()) {
      sized.data = data_size_of(launch, sized.model.shape);
    }
    for (const auto& [seat, offers] : launch.record.offers) {  // Some may have been left out.
      sized.chosen.offers.at(static_cast<std::size_t>(seat)) = offers;
    }
    launch.estimate = std::make_shared<ShapeAnswer>(std::move(sized));
  }
}

void check_as_launch(ShapeAnswer& answer, const Context& context) {
  if (!answer.chosen.errors.empty()) {
    return;
  }
  if (const Checked checked = try_launch(answer, context); !checked) {
    answer.chosen.errors = checked.error().errors;
    answer.launch = {};
  } else if (answer.data.seq_len > answer.asked.integer("seq-len")) {
    // For CPUs, the data is first counted here, and its rows are longer than the plan assumed.
    FlagValues flags = answer.asked;
    if (const std::optional<LowerLength> lower = lower_length(flags, answer.data)) {
      answer.data.seq_len = lower->seq_len;
      answer.data.length_note = lower->note;
    }
    if (Result<ShapeAnswer> longer = make_plan(flags, answer.data)) {
      answer = std::move(*longer);
      check_as_launch(answer, context);
    }
  }
}

}  // namespace yeto::fleet::ops
