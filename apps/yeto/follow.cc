// SPDX-License-Identifier: Apache-2.0
// Runs whose controller is on another machine: how verbs find them and keep up with them, and
// `yeto _follow RUN_DIR`, which does so at the submitter until the head is gone.
#include <cstdio>

#include "cli.h"
#include "verbs.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/store/remote_store.h"

namespace yeto::apps {

using Depth = fleet::ControlStore::Depth;

std::string control_store_of(const fleet::FlagValues& flags) {
  const std::string place = flags.text("control-store");
  return place.empty() || store::is_store_url(place)
             ? place
             : std::filesystem::absolute(place).lexically_normal().string();
}

Result<fleet::RunPaths> find_run(const VerbLine& line) {
  const fleet::Registry registry = open_registry();
  Result<fleet::RunPaths> here = registry.find(line.name);
  const std::string place = control_store_of(line.values);
  if (place.empty() ||
      (here && !look_at(*here).is_over() && fleet::size_of(here->run_token()) > 0)) {
    return here;
  }
  const auto there = fleet::find_in_store(place, line.name);
  if (!there) {
    return here ? here : fail(there.error());
  }
  if (Result<fleet::RunPaths> known = registry.find(there->first)) {
    return known;
  }
  YETO_ASSIGN(const fleet::RunPaths paths, registry.create(line.name, there->first));
  YETO_TRY(fleet::put_file(paths.heard(), "0"));
  YETO_TRY(fleet::put_file(paths.run_json(), there->second));
  YETO_TRY(registry.link_newest(line.name, paths));
  return paths;
}

void keep_up(const fleet::RunPaths& paths, bool with_logs) {
  if (!is_far(paths)) {
    return;
  }
  const Result<fleet::RunRecord> record = fleet::read_run_record(paths);
  const Result<FileHandle> lock = fleet::lock_run(paths, kSecond);  // else somebody is doing it
  if (!record || !lock) {
    return;
  }
  if (const Status followed =
          fleet::Follower(paths, *record).follow(with_logs ? Depth::kLogs : Depth::kState);
      !followed) {
    const Error& error = followed.error();
    std::fputs(strf("warning: this is what was known last: {} ({}) {}\n", error.what, error.where,
                    error.hint)
                   .c_str(),
               stderr);
  }
}

int run_follow(int argc, char** argv) {
  const fleet::RunPaths paths{argc == 2 ? argv[1] : ""};
  const Result<fleet::RunRecord> record = fleet::read_run_record(paths);
  // The one that has followed the head before may be about to end.
  const Result<FileHandle> alone = fleet::lock_run(paths.far(), 5 * kSecond);
  if (!record || !alone) {
    return report(record ? alone.error() : record.error(), false);
  }
  fleet::Follower follower(paths, *record);
  while (is_far(paths)) {
    // Under the lock: who has it may be about to start the next head, or fail to end this one.
    if (const Result<FileHandle> lock = fleet::lock_run(paths, 0)) {
      if (!follower.relay_address()) {
        break;
      }
      static_cast<void>(follower.follow(Depth::kState));  // verbs say what goes wrong
    }
    wait_seconds(std::min(fleet::kLeaseRenewS, record->flags.number("controller-poll")));
  }
  // A head that could not be ended is paid for, and nobody may be looking.
  const auto incomplete = [&] {
    return fleet::read_state(paths).value_or(fleet::StoredState{}).state ==
           fleet::RunState::kTeardownIncomplete;
  };
  for (int tries = 0; tries < 100 && incomplete(); ++tries) {
    if (const Result<FileHandle> lock = fleet::lock_run(paths, 0);
        lock && follower.end_head(30 * kSecond) == std::vector<std::string>()) {
      break;
    }
    wait_seconds(10 * record->flags.number("controller-poll"));
  }
  return 0;
}

}  // namespace yeto::apps
