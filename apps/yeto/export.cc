// SPDX-License-Identifier: Apache-2.0
// `yeto export`: a run's checkpoint becomes an artifact, in a folder or far away.
#include <filesystem>

#include "merge.h"
#include "verbs.h"
#include "yeto/artifact/send.h"
#include "yeto/base/format.h"
#include "yeto/base/place.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/export/deliver.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/ops/results/versions.h"
#include "yeto/fleet/run/delivery.h"

namespace yeto::apps {
namespace {

namespace fs = std::filesystem;

// Flags that say nothing without another one.
Status check_flags(const config::FlagValues& values) {
  for (const config::FlagName flag : config::FlagNames{"dtype", "tied", "nf4-base", "resume"}) {
    if (values.given(flag) && !values.on("merge")) {
      return fail(ErrorCode::kConflict, strf("--{} requires --merge", flag), "",
                  strf("add --merge, or remove --{}", flag));
    }
  }
  if (values.text("style") == "mlx" && values.on("merge")) {
    return fail(ErrorCode::kConflict, "--style mlx and --merge exclude each other", "",
                "remove --style; mlx-lm loads a merged model as it is");
  }
  for (const config::FlagName flag : config::FlagNames{"hf-public", "hf-replace"}) {
    if (values.on(flag) && !Place(values.text("to")).is_hub()) {
      return fail(ErrorCode::kConflict,
                  strf("--{} requires --to with a Hugging Face repository", flag), "",
                  "add --to hf://org/name");
    }
  }
  if (!values.has("out") && !values.has("to")) {
    return fail(ErrorCode::kUsage, "--out is missing", "", "add --out DIR, or --to PLACE");
  }
  return Unit{};
}

Status check_copy_flags(const config::FlagValues& values, const exporting::ExportOptions& options) {
  const bool is_copy = options.version == "best" || exporting::saved_version(options);
  if (!is_copy || values.on("merge")) {
    return Unit{};
  }
  const std::string what = strf("--version {} is copied as it was saved", options.version);
  if (values.given("max-shard")) {
    return fail(ErrorCode::kConflict, what + " and cannot be resharded", "--max-shard",
                "remove --max-shard");
  }
  if (values.given("rounding")) {
    return fail(ErrorCode::kConflict, what, "--rounding", "remove --rounding");
  }
  return Unit{};
}

bool has_delivered_best(const fleet::RunPaths& paths) {
  const Result<fleet::StoredState> state = fleet::read_state(paths);
  return state && fleet::is_terminal(state->state) && state->steps.is_best;
}

Status choose_checkpoint(const VerbLine& line, exporting::ExportOptions& options) {
  const std::string given = line.values.text("checkpoint");
  if (line.name.empty() == given.empty()) {
    return fail(ErrorCode::kUsage,
                given.empty() ? "yeto export needs the name of a run, or --checkpoint"
                              : "a run name and --checkpoint exclude each other",
                "", "yeto export NAME --out DIR; yeto status lists the runs");
  }
  options.checkpoint = given;
  if (given.empty()) {
    const std::size_t at = open_registry().find(line.name) ? line.name.npos : line.name.rfind('@');
    if (at != line.name.npos && line.values.given("version")) {
      return fail(ErrorCode::kConflict, "NAME@VERSION and --version exclude each other", line.name,
                  "remove one of the two");
    }
    options.version = at == line.name.npos ? options.version : line.name.substr(at + 1);
    YETO_ASSIGN(const fleet::RunPaths paths, open_registry().find(line.name.substr(0, at)));
    ops::refresh_login(paths, terminal());
    if (at == line.name.npos && !line.values.given("version") && has_delivered_best(paths)) {
      options.version = "best";
    }
    options.checkpoint = paths.root.string();
  }
  // A checkpoint that lies in its run's folder has the run's record beside it.
  for (const char* up : {".", ".."}) {
    const fleet::RunPaths paths{fs::path(options.checkpoint) / up};
    if (fleet::read_run_record(paths)) {
      options.add_origin = [paths](artifact::Manifest& manifest) {
        fleet::add_origin(paths, manifest);
      };
    }
  }
  YETO_TRY(ops::locate_version(options));
  return check_copy_flags(line.values, options);
}

}  // namespace

ops::Outcome<int> run_export(const VerbLine& line) {
  catch_interrupt();
  const bridge::CancelScope scope(interrupted);
  YETO_TRY(check_flags(line.values));
  exporting::DeliveryRequest request;
  exporting::ExportOptions& options = request.options;
  options.version = line.values.text("version");
  YETO_ASSIGN(const adapter::MergeOptions shared, merge_options(line.values));
  YETO_TRY(choose_checkpoint(line, options));
  options.base = line.values.text("base");
  options.key = shared.key ? &*shared.key : nullptr;
  options.shard_bytes_max = shared.shard_bytes_max;
  options.rounding = shared.rounding;
  options.workers = shared.workers;
  options.go_on = [] { return !interrupted(); };
  if (line.values.on("merge")) {
    request.merge = shared;
    request.run_merge = merge_visibly;
  }
  request.mlx_style = line.values.text("style") == "mlx";
  request.folder = line.values.text("out");
  request.remote = line.values.text("to");
  request.hub = fleet::send_options(line.values);
  YETO_ASSIGN(const exporting::Delivery done, deliver(request));
  print_answer(line.json ? delivery_json(done) : delivery_text(done));
  return 0;
}

}  // namespace yeto::apps
