// SPDX-License-Identifier: Apache-2.0
// `yeto export`: a run's checkpoint becomes an artifact, in a folder or far away.
#include "export.h"

#include <cstdio>
#include <filesystem>
#include <optional>

#include "cli.h"
#include "merge.h"
#include "verbs.h"
#include "yeto/artifact/draft.h"
#include "yeto/artifact/send.h"
#include "yeto/base/format.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/export/export.h"
#include "yeto/export/temporary_folder.h"
#include "yeto/fleet/run/delivery.h"

namespace yeto::apps {
namespace {

namespace fs = std::filesystem;

// Flags that say nothing without another one.
Status check_flags(const fleet::FlagValues& values) {
  for (const char* flag : {"base", "dtype", "tied", "nf4-base", "resume"}) {
    if (values.given(flag) && !values.on("merge")) {
      return fail(ErrorCode::kConflict, strf("--{} belongs to --merge", flag), "",
                  strf("add --merge, or leave --{} out", flag));
    }
  }
  if (values.given("max-shard") && values.text("version") == "best" && !values.on("merge")) {
    return fail(ErrorCode::kConflict, "the best version is copied in the files that it was kept in",
                "--max-shard", "leave --max-shard out");
  }
  if (values.on("hf-public") && !artifact::is_on_hub(values.text("to"))) {
    return fail(ErrorCode::kConflict, "--hf-public belongs to a --to on the Hub", "",
                "add --to hf://org/name");
  }
  if (!values.has("out") && !values.has("to")) {
    return fail(ErrorCode::kUsage, "--out is missing", "", "add --out DIR, or --to PLACE");
  }
  return Unit{};
}

Status choose_checkpoint(const VerbLine& line, exporting::ExportOptions& options) {
  const std::string given = line.values.text("checkpoint");
  if (line.name.empty() == given.empty()) {
    return fail(ErrorCode::kUsage,
                given.empty() ? "yeto export needs the name of a run, or --checkpoint"
                              : "a run's name and --checkpoint exclude each other",
                "", "yeto export NAME --out DIR; yeto status lists the runs");
  }
  options.checkpoint = given;
  if (given.empty()) {
    YETO_ASSIGN(const fleet::RunPaths paths, open_registry().find(line.name));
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
  return Unit{};
}

Result<artifact::Manifest> export_merged(adapter::MergeOptions merge,
                                         exporting::ExportOptions options, const fs::path& out,
                                         ExportReport& report) {
  YETO_TRY(artifact::check_target(out));
  YETO_ASSIGN(const auto folder, exporting::TemporaryFolder::make());
  merge.adapter = folder.path() / "adapter";
  merge.out = out;
  options.adapter_only = true;
  YETO_ASSIGN(const artifact::Manifest exported,
              exporting::export_checkpoint(options, merge.adapter));
  YETO_ASSIGN(adapter::MergeJob job, adapter::prepare_merge(merge));
  job.manifest.checkpoint = exported.checkpoint;
  report.notes = job.notes;
  return merge_visibly(job, std::move(merge));
}

Status make(const VerbLine& line, ExportReport& report) {
  YETO_TRY(check_flags(line.values));
  exporting::ExportOptions options;
  YETO_TRY(choose_checkpoint(line, options));
  options.version = line.values.text("version");
  YETO_ASSIGN(const adapter::MergeOptions shared, merge_options(line.values));
  options.key = shared.key ? &*shared.key : nullptr;
  options.shard_bytes_max = shared.shard_bytes_max;
  options.workers = shared.workers;
  options.go_on = [] { return !interrupted(); };
  const std::string to = line.values.text("to");
  if (!to.empty()) {
    YETO_TRY(artifact::check_remote(to));
  }
  report.folder = line.values.text("out");
  std::optional<exporting::TemporaryFolder> temporary;
  fs::path out = report.folder;
  if (out.empty()) {
    YETO_ASSIGN(auto made, exporting::TemporaryFolder::make());
    out = temporary.emplace(std::move(made)).path() / "artifact";
  }
  YETO_ASSIGN(report.manifest, line.values.on("merge")
                                   ? export_merged(shared, options, out, report)
                                   : exporting::export_checkpoint(options, out));
  if (!to.empty()) {
    YETO_ASSIGN(report.sent, artifact::send(out, to, {line.values.on("hf-public")}));
  }
  return Unit{};
}

std::string export_text(const ExportReport& report) {
  std::string out;
  for (const std::string& note : report.notes) {
    out += strf("note: {}\n", note);
  }
  const artifact::Count step = report.manifest.run.global_step;
  for (const std::string& place : {report.folder, report.sent}) {
    if (!place.empty()) {
      out += strf("{}: {}{}\n", place, report.manifest.kind,
                  step ? strf(" of global step {}", *step) : std::string());
    }
  }
  return out;
}

}  // namespace

int run_export(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kExport, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  catch_interrupt();
  const bridge::CancelScope scope(interrupted);
  ExportReport done;
  if (const Status made = make(line, done); !made) {
    const int exit = report(made.error(), line.json);
    return interrupted() ? kInterrupted : exit;
  }
  print_answer(line.json ? export_json(done) : export_text(done));
  return 0;
}

}  // namespace yeto::apps
