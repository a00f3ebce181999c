// SPDX-License-Identifier: Apache-2.0
// Tells a plan whether a launch would accept it, and how much data its job has.
#include <algorithm>
#include <cmath>

#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/ops/launch_steps.h"
#include "yeto/fleet/ops/learner_check.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/lineage/lineage.h"

namespace yeto::fleet::ops {
namespace {

DataSize data_size_of(const Launch& launch, const ModelShape& model) {
  const LearnerCheck& check = launch.check;
  DataSize out;
  if (check.tokens && launch.record.flags.has("epochs")) {
    out.tokens = static_cast<double>(*check.tokens) * launch.record.flags.number("epochs");
  }
  const auto found = try_parse_json(launch.record.check_json);
  out.image_tokens = number_in(found, "image_tokens_max");
  out.image_share = number_in(found, "image_share");
  out.batch = check.gradient_batch;
  if (out.batch && check.gradient_batch_tokens && !model.is_diffusion()) {
    out.sample_tokens = *check.gradient_batch_tokens / *out.batch;
  }
  if (const std::int64_t rows = check.trainable_rows.value_or(0); rows > 0 && check.tokens) {
    out.example_tokens = static_cast<double>(*check.tokens) / static_cast<double>(rows);
  }
  if (check.steps) {
    out.steps = static_cast<double>(*check.steps);
  }
  if (check.trainable_rows && config::is_diffusion(launch.record.flags)) {
    out.examples = static_cast<double>(*check.trainable_rows);
    // The plan's speed is that of samples of the largest size, with their captions.
    const auto samples = number_in(found, "samples");
    if (out.tokens && samples) {
      out.tokens = *samples * launch.record.flags.number("epochs") * model.sample_tokens;
    }
  }
  return out;
}

// The images and clips in local folders. This needs neither the model nor Python.
std::optional<double> count_images(const FlagValues& flags) {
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
      out += kind == ".txt" || kind == ".caption" || kind == ".jsonl" || kind == ".csv" ? 0 : 1;
    }
  }
  return out > 0 ? std::optional(out) : std::nullopt;
}

// The tokens of one epoch of local text, from the sizes of its files.
std::optional<double> estimate_tokens(const FlagValues& flags) {
  constexpr double kBytesPerToken = 4, kCompression = 3;
  double bytes = 0;
  for (const std::string& text : flags.list("data")) {
    data::Source source;
    source.word = data::parse_source(text).value_or(data::SourceWord{});
    source.version = config::recipe_version_of(flags);
    if (source.word.place.empty() || !data::find_here(source).value_or(false) ||
        !data::add_digests(source, false)) {
      return std::nullopt;
    }
    for (const data::SourceFile& file : source.files) {
      const bool compressed =
          file.packing != data::Packing::kPlain || file.name.ends_with(".parquet");
      bytes +=
          static_cast<double>(file.bytes * source.word.repeat) * (compressed ? kCompression : 1);
    }
  }
  return bytes > 0 ? std::optional(bytes / kBytesPerToken) : std::nullopt;
}

// A rough size of local SFT or diffusion data, for when the learner cannot count it.
DataSize estimate_data(const FlagValues& flags, const ModelShape& model) {
  constexpr double kAutoSamples = 1500;  // Of --epochs auto, in tasks/diffusion/data.py.
  const std::optional<double> epochs = number_of(flags.text("epochs"));
  if (config::is_diffusion(flags)) {
    if (const std::optional<double> images = count_images(flags)) {
      const double samples = *images * epochs.value_or(std::ceil(kAutoSamples / *images));
      return {.tokens = samples * model.sample_tokens, .examples = images};
    }
  } else if (const auto tokens = estimate_tokens(flags); tokens && !config::is_rl(flags)) {
    return {.tokens = std::ceil(*tokens * epochs.value_or(1))};
  }
  return {};
}

// Whether the learner's check needs no network. The paths are absolute by now.
Status check_inputs_are_here(const FlagValues& flags) {
  const auto is_here = [](const std::string& place) {
    return place.starts_with('/') || place.starts_with("file:");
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
  if (config::is_rl(flags) && !flags.has("reward-function") && !flags.has("rl-env") &&
      !flags.has("teacher") && !flags.has("custom-agent-function-path")) {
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

// Whether the estimate considers gradients, whose speed and traffic depend on the global batch.
// The disks of a diffusion job depend on the number of its images, which the same check counts.
bool needs_count(const FlagValues& flags) {
  return flags.has("data") && has_known_links(flags) &&
         (exchange_by_flags(flags).value_or(ExchangeChoice{true, ""}).gradients ||
          (config::is_diffusion(flags) && !count_images(flags)));
}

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
  YETO_TRY(check_learner_flags(launch.record, answer.chosen.notes));
  if (!(data_sets_length(flags) || needs_count(answer.asked)) ||
      !answer.plan.figures.egress_usd_h) {
    return Unit{};
  }
  const Checked prepared = prepare_check(launch.record);
  Checked checked = prepared ? run_learner_check(launch, context) : prepared;
  if (checked) {
    answer.data = data_size_of(launch, answer.model.shape);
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
           answer.data.tokens ? "a rough estimate from its files" : "unknown", error.what));
  return Unit{};
}

}  // namespace

DataSize measure_data(FlagValues flags, const Context& context) {
  DataSize out;
  out.examples = config::is_diffusion(flags) ? count_images(flags) : std::nullopt;
  if (!needs_count(flags) && (!sizes_fleet_to_job(flags) || !data_sets_length(flags))) {
    return out;
  }
  // The learner's check needs a fleet, and any data is enough for that of the smallest job.
  flags.forget("strict-capacity-check");
  if (flags.has("gpu")) {
    flags.forget("budget");  // The traffic is not known yet.
  }
  set_by_rule(flags, "skip-capacity-check", "true");
  Result<ShapeAnswer> smallest = make_plan(flags, {.tokens = 1, .steps = 1, .examples = 1});
  if (!smallest || !smallest->chosen.errors.empty()) {
    return out;
  }
  smallest->data = out;
  // Only the size is wanted, and the parent has not been fetched yet.
  smallest->launch.forget("resume-from");
  smallest->launch.forget("branch-from");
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

void size_estimate(Launch& launch) {
  if (launch.estimate) {
    ShapeAnswer sized = *launch.estimate;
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
  }
}

}  // namespace yeto::fleet::ops
