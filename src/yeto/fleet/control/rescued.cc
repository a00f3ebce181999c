// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/rescued.h"

#include <unistd.h>

#include <cstdio>
#include <set>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/send.h"
#include "yeto/artifact/versions.h"
#include "yeto/base/log.h"
#include "yeto/base/process.h"
#include "yeto/base/words.h"
#include "yeto/fleet/control/backup.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/providers/hosts.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/store/snapshots.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

// An SSH host or a remote --output, with one folder for each rescue of the run.
class RescuePlace {
 public:
  RescuePlace(const RunPaths& paths, const RunRecord& record, std::string name)
      : name_(std::move(name)),
        run_id_(record.run_id),
        is_host_(!Place(name_).is_remote()),
        hosts_(paths.known_hosts()) {}

  // The relative names of all files.
  Result<std::vector<std::string>> list() {
    YETO_ASSIGN(const std::string text,
                is_host_ ? on_host(R"(echo "$at"; ! cd "$at" || find . -type f | cut -c3-)")
                         : in_output("list"));
    std::vector<std::string> lines = split(text, '\n');
    root_ = lines.front();
    lines.erase(lines.begin());
    return lines;
  }
  // These two need list() first.
  std::string address(const std::string& folder) const {
    return strf("{}{}/{}", is_host_ ? name_ + ":" : "", root_, folder);
  }
  Status download(const std::string& folder, const fs::path& to) const {
    if (is_host_) {
      return hosts_.download(name_, root_ + "/" + folder, {}, to);
    }
    YETO_TRY(in_output("download", {folder, to.string()}));
    return Unit{};
  }
  Status remove() const {
    YETO_TRY(is_host_ ? on_host(R"(rm -rf "$at")") : in_output("remove"));
    return Unit{};
  }

 private:
  Result<std::string> on_host(const char* script) const {
    return hosts_.run({.slot = {.cloud = "ssh", .hosts = {name_}}}, 0,
                      strf("at=$home/rescued/{}; {}", shell_word(run_id_), script));
  }
  Result<std::string> in_output(const char* command, std::vector<std::string> argv = {}) const {
    YETO_ASSIGN(const std::string python, find_python());
    argv.insert(argv.begin(), {python, "-m", "yeto.bridge._rescued", command, name_, run_id_});
    YETO_ASSIGN(const Captured ran, run_captured(std::move(argv)));
    if (ran.exit != 0) {
      const std::string said = ran.err.substr(0, ran.err.find_last_not_of('\n') + 1);
      return fail(ErrorCode::kUnreachable, split(said, '\n').back());
    }
    return ran.out;
  }

  const std::string name_;
  const std::string run_id_;
  const bool is_host_;
  const HostProvider hosts_;
  std::string root_;
};

// One line "PLACE<tab>FOLDER" for each state that has been fetched.
std::vector<std::string> fetched_rescues(const RunPaths& paths) {
  std::vector<std::string> lines = split(read_text_file(paths.rescues()).value_or(""), '\n');
  std::erase(lines, "");
  return lines;
}

std::set<std::string> rescue_places(const RunRecord& record) {
  std::set<std::string> out;
  for (const auto& [seat, offers] : record.offers) {
    for (const PricedSlot& offer : offers) {
      const LastingPlace place = record.spec(seat).trains()
                                     ? lasting_place(record.flags, offer.slot)
                                     : LastingPlace::kNone;
      if (place == LastingPlace::kOutput) {
        out.insert(record.output);
      } else if (place == LastingPlace::kHostDisk && !offer.slot.hosts.empty()) {
        out.insert(offer.slot.hosts.front());
      }
    }
  }
  return out;
}

Status take_lone_snapshot(const RunPaths& from, const RunPaths& to) {
  const std::int64_t step = store::newest_snapshot_step(cuts_folder(from, 0));
  if (step <= store::newest_snapshot_step(cuts_folder(to, 0))) {
    return Unit{};
  }
  const fs::path folder = cuts_folder(from, 0) / store::snapshot_name(step);
  YETO_ASSIGN(const store::Snapshot snapshot, store::read_snapshot(folder));
  for (const auto& file : snapshot.files) {
    YETO_ASSIGN(const Sha256 digest, sha256_file(folder / file.name));
    if (hex(digest) != file.sha256) {
      return fail(ErrorCode::kDamaged, file.name + " does not match its checksum");
    }
  }
  if (size_of(from.description()) > 0) {
    YETO_TRY(move_file(from.description(), to.description()));
  }
  return move_file(folder, cuts_folder(to, 0) / folder.filename());
}

Status take_rescued_state(const RescuePlace& place, const std::string& rescue,
                          const RunPaths& paths, const RunRecord& record) {
  const RunPaths copy{paths.incoming() / strf("rescued-{}", ::getpid())};
  std::error_code problem;
  fs::create_directories(copy.root, problem);
  const char* kind = record.run_spec().job.is_full_tuning ? "model" : "adapter";
  for (const auto& [part, folder] : {std::pair("/best", copy.island(0) / "best" / kind),
                                     {"/versions", artifact::versions_folder(copy.root)}}) {
    fs::create_directories(folder, problem);
    static_cast<void>(place.download(rescue + part, folder));  // It may have none.
  }
  Status taken = place.download(rescue + "/state", copy.root).and_then([&](Unit) {
    return take_newer_state(copy, paths, record);
  });
  if (taken && record.run_spec().trains_alone()) {
    taken = take_lone_snapshot(copy, paths);
  }
  fs::remove_all(copy.root, problem);
  return taken;
}

// A run that was stopped early may not have caught up with a rescue that could not be fetched.
Status remove_outdated(const RunPaths& paths, const RunRecord& record, const std::string& name,
                       const StoredState& state) {
  RescuePlace place(paths, record, name);
  if (state.has_finished()) {
    return place.remove();
  }
  const SyncerStatus status = read_syncer_status(paths.status_json()).value_or(SyncerStatus{});
  YETO_ASSIGN(const std::vector<std::string> files, place.list());
  for (const std::string& file : files) {
    int seat = 0;
    long long step = 0;
    if (std::sscanf(file.c_str(), "island-%d-step-%lld", &seat, &step) == 2 &&
        step > status.weights_step(record.run_spec().exchange) &&
        step > store::newest_snapshot_step(cuts_folder(paths, seat))) {
      return fail(ErrorCode::kConflict, "it is newer than the delivered result");
    }
  }
  return files.empty() ? Unit{} : place.remove();
}

}  // namespace

RescueSpec rescue_spec(const RunPaths& paths, const RunRecord& record, int seat, const Slot& slot) {
  if (!record.offers.contains(seat) || !record.spec(seat).trains()) {
    return {};
  }
  const LastingPlace place = lasting_place(record.flags, slot);
  return {.enabled = place == LastingPlace::kHostDisk || place == LastingPlace::kOutput,
          .output = place == LastingPlace::kOutput ? record.output : "",
          .is_public = record.run_spec().places.hub_public,
          .snapshots = record.run_spec().is_rl() || record.run_spec().trains_alone(),
          .restores = rescued_snapshot(paths, record).has_value()};
}

bool rescues_to_output(const RunRecord& record) {
  return rescue_places(record).contains(record.output);
}

Result<std::vector<std::string>> fetch_rescued(const RunPaths& paths, const RunRecord& record) {
  const std::vector<std::string> fetched = fetched_rescues(paths);
  std::vector<std::string> sentences;
  for (const std::string& name : rescue_places(record)) {
    RescuePlace place(paths, record, name);
    const auto files = place.list();
    if (!files) {
      sentences.push_back(
          strf("{} was not searched for rescued results: {}", name, files.error().what));
      continue;
    }
    for (const std::string& file : *files) {
      const std::string rescue = file.substr(0, file.find('/'));
      const std::string entry = strf("{}\t{}", name, rescue);
      if (file == strf("{}/result/{}", rescue, artifact::kManifestName)) {
        sentences.push_back("an island saved its result in " + place.address(rescue + "/result"));
      }
      if (file != rescue + "/state/complete" || std::ranges::count(fetched, entry) > 0) {
        continue;
      }
      if (const Status taken = take_rescued_state(place, rescue, paths, record); taken) {
        YETO_TRY(append_to(paths.rescues(), entry + "\n"));
      } else {
        sentences.push_back(strf("the state in {} could not be fetched: {}", place.address(rescue),
                                 taken.error().what));
      }
    }
  }
  return sentences;
}

std::optional<fs::path> rescued_snapshot(const RunPaths& paths, const RunRecord& record) {
  const std::int64_t step = store::newest_snapshot_step(cuts_folder(paths, 0));
  if (step == 0 || !record.run_spec().trains_alone() || !record.offers.contains(0)) {
    return std::nullopt;
  }
  const CheckpointManifest checkpoint = local_checkpoint(paths).value_or(std::nullopt);
  if (checkpoint && std::cmp_greater_equal(
                        sync::checkpoint::whole_state_of(*checkpoint).state.global_step, step)) {
    return std::nullopt;
  }
  return cuts_folder(paths, 0) / store::snapshot_name(step);
}

void remove_rescued(const RunPaths& paths, const RunRecord& record, const StoredState& state) {
  // A run that has failed may have delivered something older than its islands have saved.
  if (state.artifact.empty() || state.state == RunState::kFailed || state.steps.has_gap()) {
    return;
  }
  std::set<std::string> names = rescue_places(record);
  for (const std::string& entry : fetched_rescues(paths)) {  // The fleet may have changed since.
    names.insert(entry.substr(0, entry.find('\t')));
  }
  std::vector<JoiningThread> removals;  // Each host that is away takes seconds.
  removals.reserve(names.size());
  for (const std::string& name : names) {
    removals.emplace_back([&] {
      if (const Status removed = remove_outdated(paths, record, name, state); !removed) {
        log(LogLevel::kInfo, "rescue", "any rescued state stays in {}: {}", name,
            removed.error().what);
      }
    });
  }
}

}  // namespace yeto::fleet
