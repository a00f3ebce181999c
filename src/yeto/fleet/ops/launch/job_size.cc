// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/launch/job_size.h"

#include <algorithm>
#include <cmath>
#include <fstream>

#include "yeto/base/json_impl.h"
#include "yeto/config/agents.h"
#include "yeto/config/conditions.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/ops/checks/input_checks.h"
#include "yeto/fleet/ops/checks/learner_check.h"
#include "yeto/fleet/ops/launch/gather.h"
#include "yeto/fleet/ops/launch/length_limit.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/shape/training.h"

namespace yeto::fleet::ops {
namespace {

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

// Fails if the learner's check cannot run here yet, which says nothing against the plan.
Checked prepare_check(const FlagValues& flags, Facts& facts) {
  const Located inputs = locate_inputs(flags);
  YETO_TRY(fail_if_any({inputs.errors}));
  facts.spellings = inputs.spellings;
  YETO_TRY(is_kept_offline() ? check_inputs_are_here(with_spelling(flags, inputs.spellings))
                             : Unit{});
  YETO_ASSIGN(facts.programs, own_programs());
  if (config::is_rl(flags) && !config::has_reward(flags) && !flags.has("teacher")) {
    return fail(
        Error{ErrorCode::kUsage, "the check of the prompts needs --reward-function", "", ""});
  }
  return Unit{};
}

// With another limit and no --epochs, the length of the job does not depend on the data.
bool data_sets_length(const FlagValues& flags) { return flags.has("data") && counts_epochs(flags); }

// Except in RL, the speed depends on the batch, and so on the data.
bool needs_count(const FlagValues& flags) { return flags.has("data") && !config::is_rl(flags); }

// Gives the plan the size of its data. `facts` gain the learner's check if that can run.
Checked count_for_plan(const FlagValues& flags, Facts& facts, ShapeAnswer& answer, CheckScope scope,
                       const Context& context) {
  const Checked prepared = prepare_check(flags, facts);
  YETO_ASSIGN(const Resolved run, resolve(flags, facts, Stage::kLearner));
  const Outcome<LearnerCheck> check =
      prepared ? run_learner_check(run.record, {}, context, scope) : fail(prepared.error());
  if (check) {
    facts.check = *check;
    answer.data = data_size_of(*check, run.record.flags);
    const Json report = try_parse_json(check->json);
    if (std::string note = text_in(report, "download_note"); !note.empty()) {
      answer.chosen.notes.push_back(std::move(note));
    }
    // The estimate counts on these kernels. The check warns of them only for a local GPU.
    const std::string missing = text_in(member(report, "cuda_packages"), "recommended");
    for (const std::string& warning : check->warnings) {
      if (!missing.empty() && warning.find(missing) != std::string::npos) {
        answer.chosen.notes.push_back(warning);
      }
    }
    const Json length = member(report, "at_seq_len");
    if (const std::string problem = text_in(length, "problem"); !problem.empty()) {
      answer.chosen.notes.push_back(strf("{}; {}", problem, text_in(length, "remedy")));
    }
    if (std::string estimate = text_in(length, "estimate_text"); !estimate.empty()) {
      answer.chosen.notes.push_back(std::move(estimate));
    }
    return Unit{};
  }
  // The other errors are about files and packages, which may be there by the time of the launch.
  const FlagError& error = check.error().errors.front();
  if (prepared && (error.code == ErrorCode::kConflict || error.code == ErrorCode::kType ||
                   error.code == ErrorCode::kRange || error.code == ErrorCode::kData)) {
    return fail(check.error());
  }
  if (config::is_diffusion(flags)) {
    answer.data = estimate_samples(run.record.flags);
  } else {
    answer.data =
        config::is_rl(flags) ? DataSize{} : estimate_text(run.record.flags, answer.model.shape);
  }
  answer.chosen.notes.push_back(
      strf("the size of the data is {}: {}",
           answer.data.batch ? "a rough estimate from its files" : "unknown", error.what));
  return Unit{};
}

// Resolves a launch of `answer.launch`, with the facts that need no network.
Checked try_launch(ShapeAnswer& answer, Stage until, CheckScope scope, const Context& context) {
  const FlagValues flags = answer.launch;
  Located sources;  // The data itself need not exist yet.
  locate_sources(without_flags(flags, {"data", "val-data"}), sources);
  YETO_TRY(fail_if_any({machine_conflicts(flags), sources.errors}));
  Facts facts{.only_plans = true, .fleet = answer.chosen};
  facts.fleet.picks.clear();  // The flags have them.
  YETO_ASSIGN(const Resolved run, resolve(flags, facts, Stage::kLearner));
  if (const std::optional<Error>& error = run.cannot_connect) {
    answer.launch = {};
    answer.chosen.notes.push_back(
        strf("a launch needs other flags, because {}; {}", error->what, error->hint));
  }
  YETO_TRY(check_learner_flags(run.record));
  // In diffusion, memory depends on the data too, even where the speed is unknown.
  const bool uses_size = answer.plan.figures.egress_usd_h || config::is_diffusion(flags);
  if ((data_sets_length(flags) || needs_count(flags)) && uses_size) {
    YETO_TRY(count_for_plan(flags, facts, answer, scope, context));
  }
  if (run.cannot_connect || until != Stage::kRun) {
    return Unit{};
  }
  facts.fleet.estimate = std::make_shared<ShapeAnswer>(answer);
  YETO_ASSIGN(const Resolved placed, resolve(flags, facts, Stage::kMachines));
  static_cast<void>(gather_sizes(placed, facts));  // Its errors are about the data's files.
  YETO_ASSIGN(const Resolved whole, resolve(flags, facts));
  answer.stop_at_usd = whole.estimate->stop_at_usd;
  return Unit{};
}

DataSize count_data(const FlagValues& flags, const Context& context) {
  // The planner knows no speed of CPUs.
  const std::vector<Slot> slots = parse_fleet(flags.text("gpu")).fleet.slots;
  const bool is_estimated =
      config::is_diffusion(flags) || std::ranges::count(slots, "cpu", &Slot::gpu) == 0;
  if (!(is_estimated && needs_count(flags)) &&
      (!sizes_fleet_to_job(flags) || !data_sets_length(flags))) {
    return {};
  }
  // The learner's check needs a fleet, and any data is enough for that of the smallest job.
  FlagValues asked = without_capacity_check(flags);
  if (flags.has("gpu")) {
    asked = without_flags(asked, {"budget"});  // The traffic is not known yet.
  }
  DataSize least = {.tokens = 1, .steps = 1, .examples = 1};
  if (config::is_diffusion(flags)) {
    least.samples.emplace();  // Samples of the default size might not fit.
  } else if (needs_count(flags)) {
    least.longest_row = 1;  // Rows of --seq-len might not fit, although the real ones do.
  }
  Result<ShapeAnswer> smallest = make_plan(asked, least);
  if (!smallest || !smallest->chosen.errors.empty()) {
    return estimate_samples(flags);
  }
  smallest->data = {};
  // Only the size is wanted, and the parent has not been fetched yet.
  smallest->launch = without_flags(launch_flags(*smallest), {"resume-from", "branch-from"});
  if (!exchange_by_flags(smallest->asked)) {  // Fleets are compared on one machine's epochs.
    smallest->launch = with_flags(without_flags(smallest->launch, {"sync-interval-steps"}),
                                  {{"exchange", "gradients"}});
  }
  Context quiet = context;
  quiet.say = [&](const std::string& text) {
    if (text.starts_with(kDownloadLine)) {
      context.say(text);
    }
  };
  // With given islands this is usually the final check too, whose output is then reused.
  const CheckScope scope = slots.empty() ? CheckScope::kData : CheckScope::kAll;
  return try_launch(*smallest, Stage::kLearner, scope, quiet) ? smallest->data
                                                              : estimate_samples(flags);
}

}  // namespace

DataSize estimate_samples(const FlagValues& flags) {
  if (config::kind_of(flags).bit != config::kDiffusionSft || !flags.has("data")) {
    return {};
  }
  const std::string answer = count_samples(flags).value_or("");
  const std::optional<SampleSizes> samples = parse_sample_sizes(answer);
  if (!samples) {
    return {};
  }
  const Json json = try_parse_json(answer);
  DataSize out =
      estimate_training(flags, {.sample_tokens = samples->largest_tokens},
                        number_in(json, "epoch_examples").value_or(1), samples->mean_tokens);
  out.examples = number_in(json, "trainable_rows");
  out.samples = samples;
  return out;
}

DataSize measure_data(const FlagValues& flags, const Context& context) {
  const DataSize whole = count_data(flags, context);
  const std::optional<LowerLength> lower = lower_length(flags, whole);
  if (!lower) {
    return whole;
  }
  DataSize out =
      count_data(with_flags(flags, {{"seq-len", std::to_string(lower->seq_len)}}), context);
  out.seq_len = lower->seq_len;
  out.length_note = lower->note;
  return out;
}

Outcome<ShapeAnswer> plan_run(const FlagValues& flags, const Context& context) {
  const Facts facts{.only_plans = true, .model = model_traits(flags)};
  YETO_ASSIGN(const Resolved request, resolve(flags, facts, Stage::kPlanner));
  const FlagValues& asked = request.record.flags;
  YETO_ASSIGN(ShapeAnswer out, make_plan(asked, measure_data(asked, context)));
  note_cheaper_copy(out);
  std::ranges::copy(request.notes, std::back_inserter(out.chosen.notes));
#if !defined(__linux__) || !defined(__x86_64__)  // There a plan saves the time to start Python.
  out.request.job.head_must_build = is_rented(out.request.job.syncer_cloud) && head_must_build();
#endif
  return out;
}

void check_as_launch(ShapeAnswer& answer, const Context& context) {
  if (!answer.chosen.errors.empty()) {
    return;
  }
  answer.launch = launch_flags(answer);
  if (const Checked checked = try_launch(answer, Stage::kRun, CheckScope::kAll, context);
      !checked) {
    answer.chosen.errors = checked.error().errors;
    answer.launch = {};
  } else if (answer.data.seq_len > answer.asked.integer("seq-len")) {
    // For CPUs, the data is first counted here, and its rows are longer than the plan assumed.
    const FlagValues flags = answer.asked;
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
