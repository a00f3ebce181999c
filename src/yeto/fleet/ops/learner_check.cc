// SPDX-License-Identifier: Apache-2.0
// Runs the learner's check of the model and the data, and parses its report.
#include "yeto/base/capture.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/process.h"
#include "yeto/config/conditions.h"
#include "yeto/data/build/report.h"
#include "yeto/fleet/ops/launch_steps.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/run/json_fields.h"

namespace yeto::fleet::ops {
namespace {

using Json = nlohmann::ordered_json;

std::string text_of(const Json& value) {
  return value.is_string() ? value.get<std::string>() : value.is_null() ? "" : value.dump();
}

// The elements of a list as texts, or with `key` that member of each element.
std::vector<std::string> texts_of(const Json& list, const char* key = nullptr) {
  std::vector<std::string> out;
  for (const Json& one : list.is_array() ? list : Json::array()) {
    out.push_back(text_of(key != nullptr ? member(one, key) : one));
  }
  return out;
}

// The code that an error of the learner begins with: "error[E_DATA]: …".
ErrorCode code_of_refusal(std::string_view text) {
  for (const ErrorCode code :
       {ErrorCode::kData, ErrorCode::kModel, ErrorCode::kConfig, ErrorCode::kNotFound,
        ErrorCode::kConflict, ErrorCode::kRange, ErrorCode::kType, ErrorCode::kNotInBuild,
        ErrorCode::kUnreachable, ErrorCode::kTimeout, ErrorCode::kPermission, ErrorCode::kIo}) {
    if (text.starts_with(strf("error[{}]", error_name(code)))) {
      return code;
    }
  }
  return ErrorCode::kSetup;
}

// Names the rows that rules dropped and the fields that were not used.
void add_row_findings(const Json& json, LearnerCheck& out) {
  for (const Json& rule : member(json, "rules")) {
    const std::string name = text_of(member(rule, "rule"));
    const std::int64_t dropped = whole_number<std::int64_t>(member(rule, "dropped")).value_or(0);
    // Rows without trained tokens have a note of their own, and --dedup asks for its drops.
    if (dropped == 0 || name == "empty-answer" || name == "no-target" || name == "duplicate") {
      continue;
    }
    std::string note = strf("{} row{} dropped by rule {}", dropped, dropped == 1 ? "" : "s", name);
    for (const Json& row : member(rule, "first")) {
      if (text_of(member(row, "verdict")) == "drop") {
        note += strf(", first {}: {}", text_of(member(row, "row")), text_of(member(row, "text")));
        break;
      }
    }
    out.warnings.push_back(std::move(note));
  }
  for (const Json& field : member(json, "unused_fields")) {
    (member(field, "affects_training") == true ? out.warnings : out.metadata_fields)
        .push_back(text_of(member(field, "text")));
  }
}

// The island with the most processes makes the fewest steps.
int most_ranks(const RunRecord& record) {
  int out = 1;
  for (int seat = 0; const Slot& slot : record.islands) {
    const IslandSpec spec = record.spec(seat++);
    out = std::max(out, spec.trains() ? slot.nodes * ranks_per_node(record.flags, slot, spec) : 1);
  }
  return out;
}

// Each kind of machine that a trainer may get, as DEVICE:NODESxRANKS with the ranks of one node.
void add_trainer_shapes(const RunRecord& record, std::vector<std::string>& argv) {
  for (int seat = 0; seat < record.trainer_seats() && seat < std::ssize(record.islands); ++seat) {
    const std::vector<PricedSlot> here = {{record.islands[static_cast<std::size_t>(seat)]}};
    for (const PricedSlot& offer : record.offers.contains(seat) ? record.offers.at(seat) : here) {
      const Slot& slot = offer.slot;
      const std::string asked = record.flags.text("device");
      const std::string word = strf(
          "--trainer-shape={}:{}x{}", asked == "auto" ? std::string(slot_device(slot).name) : asked,
          slot.nodes, ranks_per_node(record.flags, slot, record.spec(seat)));
      if (std::ranges::count(argv, word) == 0) {
        argv.push_back(word);
      }
    }
  }
}

// The check of a new RL run packs the user's code. That of a resumed one loads the packed copy.
Status add_rl_flags(Launch& launch, std::vector<std::string>& argv) {
  const RunRecord& record = launch.record;
  const auto device = [&](int seat) {
    const auto offers = record.offers.find(seat);
    return slot_device(offers == record.offers.end()
                           ? record.islands[static_cast<std::size_t>(seat)]
                           : offers->second.front().slot)
        .name;
  };
  if (record.flags.text("device") == "auto") {
    argv.push_back(strf("--device={}", device(0)));
  }
  add_trainer_shapes(record, argv);
  if (record.trainer_seats() < record.seats()) {
    argv.push_back(strf("--rollout-device={}", device(record.trainer_seats())));
  }
  if (record.offers.contains(std::min(record.trainer_seats(), record.seats() - 1))) {
    argv.emplace_back("--rollout-remote");
  }
  if (record.offers.contains(0)) {
    argv.emplace_back("--trainer-remote");
  }
  if (launch.kind != Launch::Kind::kNew) {
    argv.push_back("--run-dir=" + launch.paths.root.string());
    return Unit{};
  }
  YETO_ASSIGN(auto scratch, exporting::TemporaryFolder::make());
  launch.code = std::make_shared<exporting::TemporaryFolder>(std::move(scratch));
  argv.push_back("--out-dir=" + launch.code->path().string());
  return Unit{};
}

// The learner's check passes without PyTorch, but an island on this machine would not start.
Status refuse_local_islands(const RunRecord& record, const std::string& install_command) {
  const FlagValues& flags = record.flags;
  for (int seat = 0; const Slot& slot : record.islands) {
    const bool trains = record.spec(seat++).trains();
    const std::string engine = flags.text("rollout-engine");
    const bool uses_torch = trains ? config::is_rl(flags) || flags.text("island-backend") == "torch"
                                   : engine == "hf" || (engine == "auto" && slot.gpu == "cpu");
    if (uses_torch && std::ranges::count(choices_of(slot), "local", &Slot::cloud) > 0) {
      return fail(ErrorCode::kSetup,
                  strf("the island {} runs on this machine, which has no {}", slot.text(),
                       config::is_diffusion(flags) ? "Diffusers" : "PyTorch"),
                  record.programs.learner.front(), "run: " + install_command);
    }
  }
  return Unit{};
}

}  // namespace

Failure python_failure(const Captured& ran, const std::string& python) {
  const std::string err = ran.err.substr(0, ran.err.find_last_not_of('\n') + 1);
  const std::size_t begin = err.find("error[E_");
  if (begin == err.npos) {
    return flag_error(
        ErrorCode::kSetup, "",
        strf("the learner cannot run: {} exited with code {}", python, ran.exit),
        err.substr(err.rfind('\n') + 1),
        {"install Yeto into that Python; in a clone: pip install '.[train]', or '.[launcher]' to "
         "launch only on other machines",
         "or set YETO_PYTHON to a Python that has it"});
  }
  const std::size_t colon = err.find("]: ", begin);
  Failure out(Error{code_of_refusal(err.substr(begin)),
                    err.substr(colon == err.npos ? begin : colon + 3), "", ""});
  out.text = ran.err.substr(begin);
  out.exit = ran.exit != 0 ? ran.exit : out.exit;
  return out;
}

LearnerCheck parse_learner_check(const std::string& text) {
  const Json json = try_parse_json<Json>(text);
  const auto word = [&](const char* key) { return text_of(member(json, key)); };
  const auto count = [&](const char* key) { return whole_number<std::int64_t>(member(json, key)); };
  LearnerCheck out{.model_type = word("model_type"),
                   .mask_method = word("mask_method"),
                   .parameters = count("model_parameters"),
                   .vocabulary = count("vocabulary"),
                   .rows = count("rows"),
                   .trainable_rows = count("trainable_rows"),
                   .tokens = count("tokens"),
                   .targets = count("targets"),
                   .heldout_rows = count("heldout_rows"),
                   .heldout_targets = count("heldout_targets"),
                   .steps = count("steps"),
                   .epochs = word("epochs"),
                   .training = word("training"),
                   .tokenizer_digest = word("tokenizer"),
                   .template_digest = word("template"),
                   .cache_digest = word("cache"),
                   .model_revision = word("model_revision"),
                   .source_revisions = texts_of(member(json, "sources"), "revision"),
                   .recipe_json = member(json, "recipe").dump(),
                   .mixture = texts_of(member(json, "mixture")),
                   .warnings = texts_of(member(json, "warnings")),
                   .rl_plan = texts_of(member(member(json, "rl"), "plan")),
                   .media = texts_of(member(json, "media"))};
  if (const std::int64_t without = count("rows_without_target").value_or(0); without > 0) {
    std::string places;
    for (const std::string& place : texts_of(member(json, "rows_without_target_listed"))) {
      places += (places.empty() ? "" : ", ") + place;
    }
    out.warnings.insert(
        out.warnings.begin(),
        strf("{} rows have no trained tokens and are skipped: {}", without, places));
  }
  add_row_findings(json, out);
  return out;
}

Checked run_learner_check(Launch& launch, const Context& context) {
  RunRecord& record = launch.record;
  std::vector<std::string> argv = record.programs.learner;
  argv.emplace_back("--check");
  FlagValues flags = record.flags;
  // Another backend of supervised training may not support several ranks.
  if (flags.text("island-backend") == "torch" || config::is_rl(flags)) {
    set_by_rule(flags, "ranks", std::to_string(most_ranks(record)));
  }
  std::ranges::move(learner_flags(flags), std::back_inserter(argv));
  argv.push_back(strf("--seats={}", record.trainer_seats()));
  YETO_TRY(config::is_rl(flags) ? add_rl_flags(launch, argv) : Unit{});
  if (!record.flags.has("recipe-version")) {
    // By this the learner recognises a run of release 0.1.0, whose own learner lacks that flag.
    argv.push_back("--run-dir=" + launch.paths.root.string());
  }
  context.say("checking model and data\n");
  std::string pending;
  const Result<Captured> ran = run_captured(argv, [&](std::string_view piece) {
    pending += piece;
    for (std::size_t end = pending.find('\n'); end != pending.npos; end = pending.find('\n')) {
      if (const auto progress = data::parse_progress(std::string_view(pending).substr(0, end))) {
        context.tokenizing(*progress);
      }
      pending.erase(0, end + 1);
    }
  });
  if (!ran) {
    return fail(ErrorCode::kSetup, ran.error().what, "", kPythonHint);
  }
  if (ran->exit != 0 || !ran->out.starts_with('{')) {
    return fail(python_failure(*ran, argv.front()));
  }
  const std::string install = text_of(member(try_parse_json<Json>(ran->out), "install_torch"));
  YETO_TRY(install.empty() ? Unit{} : refuse_local_islands(record, install));
  record.check_json = ran->out;
  launch.check = parse_learner_check(ran->out);
  if (record.flags.text("epochs") == "auto") {
    set_by_rule(record.flags, "epochs", launch.check.epochs.empty() ? "1" : launch.check.epochs);
  }
  return Unit{};
}

}  // namespace yeto::fleet::ops
