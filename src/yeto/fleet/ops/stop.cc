// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/stop.h"

#include <unistd.h>

#include <algorithm>

#include "yeto/fleet/ops/follow.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/ulid.h"

namespace yeto::fleet::ops {
namespace {

bool acknowledged(const RunPaths& paths, const std::string& id) {
  const auto entries = read_journal(paths.journal());
  return entries && std::ranges::any_of(*entries, [&](const JournalEntry& entry) {
           return entry.kind == "stop" && entry.what == id;
         });
}

}  // namespace

Status ask_controller(const RunPaths& paths, StopRequest request, double timeout_s,
                      const Context& context) {
  request.id = make_ulid();
  request.by = variable("USER").empty() ? strf("uid {}", ::getuid()) : variable("USER");
  YETO_TRY(write_stop(paths, request));
  const Nanos end = monotonic_now() + from_seconds(timeout_s);
  while (true) {
    refresh_run(paths, context);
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
          lost ? strf("restart it: yeto launch --resume-run {0}; or end the run: yeto down {0}",
                      now.name)
               : strf("it will act on the request later; check with: yeto status {}", now.name));
    }
    context.sleep(now.far ? 1 : 0.1);
  }
}

Result<Stopped> stop_run(const RunPaths& paths, const FlagValues& flags, const Context& context) {
  refresh_run(paths, context);
  const RunLook run = look_at(paths);
  if (run.is_over() || run.phase_text() == run_phase_name(RunPhase::kKept)) {
    return run.is_over() ? Stopped::kWasOver : Stopped::kOnlyMachinesLeft;
  }
  YETO_TRY(ask_controller(paths,
                          {.mode = stop_mode_of(flags.text("mode")), .reason = "yeto stop-run"},
                          flags.number("timeout"), context));
  return Stopped::kAcknowledged;
}

}  // namespace yeto::fleet::ops
