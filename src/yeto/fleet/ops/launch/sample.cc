// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/launch/sample.h"

#include "yeto/artifact/draft.h"
#include "yeto/base/capture.h"
#include "yeto/base/process.h"
#include "yeto/base/words.h"
#include "yeto/fleet/ops/checks/learner_check.h"
#include "yeto/fleet/ops/stop/stop.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet::ops {
namespace {

namespace fs = std::filesystem;

bool is_machine_flag(const std::string& name) {
  const config::FlagSpec* const spec = config::find_flag(config::kSampleRemote, name);
  return spec != nullptr && spec->section == "machine";
}

// Python checks the request and writes it into `folder`, which becomes the run's --data. It answers
// with the flags that describe the model and the size of the samples, one per line.
Outcome<config::ParsedLine> sampling_line(const FlagValues& flags, const fs::path& folder) {
  YETO_ASSIGN(const std::string python, find_python());
  std::vector<std::string> argv = {python, "-m", "yeto.tasks.diffusion", "request",
                                   "--request-dir=" + folder.string()};
  std::ranges::move(adapter_command_flags(flags), std::back_inserter(argv));
  YETO_ASSIGN(const Captured ran, run_captured(argv));
  if (ran.exit != 0) {
    return fail(python_failure(ran, python));
  }
  std::vector<std::string> words = split(ran.out, '\n');
  std::erase(words, "");
  words.emplace_back("--no-temporary-bucket");  // The job has no checkpoint.
  for (const auto& [name, setting] : flags.all()) {
    if (is_machine_flag(name) && setting.text != "false") {
      words.push_back(name == "yes" ? "--yes" : strf("--{}={}", name, setting.text));
    }
  }
  return config::parse_line(config::kLaunch, words);
}

Result<StoredState> await_end(const Launch& launch, const Context& context) {
  std::string shown;
  while (!context.interrupted()) {
    const RunLook look = look_at(launch.paths);
    if (look.is_over()) {
      return *look.state;
    }
    if (look.phase_text() == "CONTROL_LOST") {
      return fail(ErrorCode::kUnreachable, "the job's controller is gone", "",
                  "see yeto logs " + launch.record.name);
    }
    const bool has_island = look.state && !look.state->islands.empty();
    const std::string now = has_island ? look.state->islands.front().state : shown;
    if (std::exchange(shown, now) != now) {
      context.say(strf("machine: {}\n", now));
    }
    context.sleep(0.2);  // The controller reports only through the run's folder.
  }
  return fail(ErrorCode::kClosed, "interrupted");
}

Result<std::string> copy_samples(const Launch& launch, const StoredState& end,
                                 const fs::path& out) {
  const fs::path from = launch.paths.artifacts() / "samples";
  const std::vector<FileEntry> files = files_in(from, from);
  if (end.exit != 0 || files.empty()) {
    return fail(ErrorCode::kDelivery, "the job has made no samples: " + end.error, "",
                "see yeto logs " + launch.record.name);
  }
  YETO_TRY(artifact::copy_files(from, out));
  std::string text;
  for (const FileEntry& file : files) {
    text += (out / file.name).string() + "\n";
  }
  return text;
}

}  // namespace

std::vector<std::string> adapter_command_flags(const FlagValues& flags) {
  std::vector<std::string> out;
  for (const auto& [name, setting] : flags.all()) {
    for (const std::string& value : name == "prompt" || name == "model-file"
                                        ? flags.list(FlagName::unchecked(name))
                                        : Notes{setting.text}) {
      if (!is_machine_flag(name)) {
        out.push_back(strf("--{}={}", name, value));
      }
    }
  }
  return out;
}

Outcome<std::string> sample_remotely(const FlagValues& flags, const Context& context) {
  const FleetSpec fleet = parse_fleet(flags.text("gpu")).fleet;
  if (fleet.slots.size() > 1 || (!fleet.slots.empty() && fleet.slots.front().nodes > 1)) {
    return fail(ErrorCode::kConflict, "--gpu names several machines, but sampling uses one", "",
                "name one, such as --gpu aws:1xl40s");
  }
  if (fleet.joining() > 0) {
    return fail(ErrorCode::kConflict, "sampling cannot use a machine that joins", "",
                "name one that Yeto can start, such as --gpu aws:1xl40s");
  }
  YETO_ASSIGN(const auto request, exporting::TemporaryFolder::make());
  YETO_ASSIGN(config::ParsedLine line, sampling_line(flags, request.path()));
  YETO_ASSIGN(Launch launch, prepare_launch(std::move(line), context));
  launch.notes.clear();  // They are about training.
  YETO_ASSIGN(const bool agreed, confirm_cost(launch, flags, context));
  if (!agreed) {
    return "";
  }
  YETO_TRY(write_run(launch, context));
  YETO_TRY(start_run(launch, context));
  context.say(strf("sampling; yeto logs {} -f shows the progress\n", launch.record.name));
  const Result<StoredState> end = await_end(launch, context);
  if (!end) {
    YETO_TRY(tear_down(launch.paths, {.discard_artifact = true}, context));
    return fail(end.error());
  }
  YETO_ASSIGN(std::string written, copy_samples(launch, *end, flags.text("out")));
  return written;
}

}  // namespace yeto::fleet::ops
