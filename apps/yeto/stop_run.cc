// SPDX-License-Identifier: Apache-2.0
// `yeto stop-run`: stores the request in the run folder and waits until the controller has
// acknowledged it.
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/ulid.h"

namespace yeto::apps {
namespace {

bool acknowledged(const fleet::RunPaths& paths, const std::string& id) {
  const auto entries = fleet::read_journal(paths.journal());
  return entries &&
         std::any_of(entries->begin(), entries->end(), [&](const fleet::JournalEntry& entry) {
           return entry.kind == "stop" && entry.what == id;
         });
}

int answer(const RunLook& run, bool json, const std::string& text) {
  if (json) {
    std::printf(
        "{\"schema\": \"yeto.stop-run/1\", \"name\": \"%s\", \"state\": \"%s\", \"warnings\": "
        "[]}\n",
        run.name.c_str(), run.state_text().c_str());
  } else {
    std::printf("%s\n", text.c_str());
  }
  return 0;
}

std::string user() {
  const char* name = std::getenv("USER");
  return name != nullptr && *name != '\0' ? name : strf("uid {}", ::getuid());
}

}  // namespace

int run_stop_run(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kStopRun, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  const Result<fleet::RunPaths> paths = find_run(line);
  if (!paths) {
    return report(paths.error(), line.json);
  }
  keep_up(*paths);
  const RunLook before = look_at(*paths);
  if (before.is_over()) {
    return answer(before, line.json,
                  strf("run {} is over already: {}", before.name, before.state_text()));
  }
  if (before.phase_text() == fleet::run_phase_name(fleet::RunPhase::kKept)) {
    return answer(before, line.json,
                  strf("run {0} is done; yeto down {0} ends its machines", before.name));
  }
  const fleet::StopMode mode = fleet::stop_mode_of(line.values.text("mode"));
  if (const Status asked = ask_controller(*paths, {.mode = mode, .reason = "yeto stop-run"},
                                          line.values.number("timeout"));
      !asked) {
    return report(asked.error(), line.json);
  }
  const RunLook now = look_at(*paths);
  return answer(now, line.json,
                now.is_over()
                    ? strf("run {} is over: {}", now.name, now.state_text())
                    : strf("run {0} {1}; follow it: yeto status {0} --watch", now.name,
                           mode == fleet::StopMode::kNoRelaunch ? "replaces no island any more"
                                                                : "is stopping"));
}

Status ask_controller(const fleet::RunPaths& paths, fleet::StopRequest request, double timeout_s) {
  request.id = fleet::make_ulid();
  request.by = user();
  YETO_TRY(fleet::write_stop(paths, request));
  const Nanos end = monotonic_now() + from_seconds(timeout_s);
  while (true) {
    keep_up(paths);
    const RunLook now = look_at(paths);
    if (acknowledged(paths, request.id) || now.is_over()) {
      return Unit{};
    }
    if (monotonic_now() >= end) {
      const bool lost = now.phase_text() == "CONTROL_LOST";
      return fail(
          ErrorCode::kNoAck,
          lost ? "the request is stored, but the controller is gone"
               : "the request is stored, but the controller did not answer in time",
          paths.stop().string(),
          lost ? strf("take the run over: yeto launch --resume-run {0}; or end it: yeto down {0}",
                      now.name)
               : strf("it acts when it can; look with: yeto status {}", now.name));
    }
    wait_seconds(now.far ? 1 : 0.1);
  }
}

}  // namespace yeto::apps
