// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/follow/mirror.h"

#include <algorithm>

#include "yeto/base/words.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/providers/hosts.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::fleet::ops {
namespace {

// Keys, weights and training data are not copied.
constexpr std::string_view kMirroredFiles =
    "run.json resumed.json state.json status.json journal.jsonl far/ far/journal.jsonl events/ "
    "events/syncer.jsonl logs/ logs/*/ logs/**.log islands/ islands/*/ islands/*/metrics.jsonl "
    "islands/*/samples/ islands/*/samples/*.jpg artifacts/ artifacts/summary.json";

struct MirrorSource {
  std::string host, run;
};

// The run's folder on its host. An empty answer means that there is none.
Result<std::string> find_on_host(const MirrorSource& source) {
  const std::string script = strf(
      R"(runs=${{YETO_RUNS_DIR:-$home/runs}}; run={}; cd; )"
      R"(for at in "$runs/$run" "$run"; do [ -f "$at/run.json" ] && cd -- "$at" && pwd -P && break; done; true)",
      shell_word(source.run));
  Machine machine;
  machine.slot.hosts = {source.host};
  YETO_ASSIGN(std::string folder,
              HostProvider(yeto_home() / "known_hosts").run(machine, 0, script));
  if (!folder.starts_with('/') || folder.find('\n') != std::string::npos) {
    return fail(ErrorCode::kNotFound, strf("there is no run \"{}\"", source.run), source.host,
                "give the run's name, or the path of its folder on that host");
  }
  return folder;
}

// The folder is looked up once and recorded, because a later run may take over the name.
Result<std::string> open_mirror(const MirrorSource& source, const RunPaths& copy) {
  const std::string origin = strf("yeto.mirror/1\n{}:{}\n", source.host, source.run);
  const std::string recorded = read_text_file(copy.mirror()).value_or("");
  if (recorded.starts_with(origin)) {
    return recorded.substr(origin.size());
  }
  if (std::error_code problem; std::filesystem::exists(copy.root, problem) &&
                               !std::filesystem::is_empty(copy.root, problem)) {
    return fail(ErrorCode::kConflict, "--out is neither empty nor an earlier copy of this run",
                copy.root.string(), "name a new directory");
  }
  YETO_ASSIGN(std::string folder, find_on_host(source));
  YETO_TRY(put_file(copy.mirror(), origin + folder));
  return folder;
}

Status update_over_ssh(const MirrorSource& source, const std::string& folder,
                       const RunPaths& copy) {
  std::vector<std::string> rules;
  for (const std::string& pattern : split(kMirroredFiles, ' ')) {
    rules.push_back("--include=/" + pattern);
  }
  rules.emplace_back("--exclude=*");
  // This marks the folder as remote, so that nobody looks for its processes on this machine.
  YETO_TRY(is_far(copy) ? Unit{} : put_file(copy.heard(), "0"));
  YETO_TRY(
      HostProvider(yeto_home() / "known_hosts").download(source.host, folder, rules, copy.root));
  // A host that answers says nothing about the run. What the run has written does.
  const double written =
      std::max(read_state(copy).value_or(StoredState{}).updated_at,
               read_syncer_status(copy.status_json()).value_or(SyncerStatus{}).updated_at);
  return put_file(copy.heard(), strf("{:.0f}", written));
}

Status update_from_controller(const RunPaths& paths) {
  YETO_ASSIGN(const RunRecord record, read_run_record(paths));
  YETO_ASSIGN(const FileLock lock, lock_run(paths, 60 * kSecond));
  return Follower(paths, record).follow(ControlStore::Depth::kLogs, Follower::AtEnd::kOnlyReport);
}

Result<RunPaths> keep_updating(const RunPaths& copy, const std::function<Status()>& update,
                               const FlagValues& flags, const Context& context) {
  context.say(strf("copying to {0}; to see it: yeto dashboard serve {0}\n", copy.root.string()));
  std::string trouble;
  while (!context.interrupted()) {
    // The state may be copied after the events, so one more update follows the one that shows the
    // end.
    const bool was_over = glance_at(copy).is_over();
    const Status updated = update();
    const bool is_over = glance_at(copy).is_over();
    if (updated && is_over && !was_over) {
      continue;
    }
    if (flags.on("once") || (updated && is_over)) {
      YETO_TRY(updated);
      return copy;
    }
    if (const std::string now = updated ? "" : updated.error().what; now != trouble) {
      trouble = now;
      context.say(updated ? "connected again\n" : strf("warning: {}; trying again\n", trouble));
    }
    context.sleep(flags.number("interval"));
  }
  return fail(ErrorCode::kClosed, "the mirror was interrupted");
}

}  // namespace

Result<RunPaths> mirror_run(const std::string& source, const FlagValues& flags,
                            const Context& context) {
  const std::size_t colon = source.substr(0, source.find('/')).rfind(':');
  if (flags.has("out") != (colon != std::string::npos) || colon == 0 || source.starts_with('-')) {
    return fail(ErrorCode::kUsage, "give either HOST:RUN with --out, or RUN without it", source,
                "yeto dashboard mirror me@box1:NAME --out DIR");
  }
  if (colon != std::string::npos) {
    const MirrorSource remote{source.substr(0, colon), source.substr(colon + 1)};
    const RunPaths copy{std::filesystem::absolute(flags.text("out")).lexically_normal()};
    YETO_ASSIGN(const std::string folder, open_mirror(remote, copy));
    make_private(copy.root);
    return keep_updating(
        copy, [&] { return update_over_ssh(remote, folder, copy); }, flags, context);
  }
  YETO_ASSIGN(const RunPaths paths, find_run(source, flags, context.registry));
  if (!is_far(paths) || size_of(paths.mirror()) > 0) {
    return fail(ErrorCode::kConflict,
                strf("{} is not on a head node or in a control store", source), paths.root.string(),
                "yeto dashboard serve shows a local run; to copy one from another machine: yeto "
                "dashboard mirror HOST:RUN --out DIR");
  }
  return keep_updating(paths, [&] { return update_from_controller(paths); }, flags, context);
}

}  // namespace yeto::fleet::ops
