// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/rescue.h"

#include <poll.h>

#include "yeto/artifact/description.h"
#include "yeto/artifact/manifest.h"
#include "yeto/artifact/send.h"
#include "yeto/artifact/verdict.h"
#include "yeto/artifact/versions.h"
#include "yeto/base/child_process.h"
#include "yeto/base/process.h"
#include "yeto/base/transfer_time.h"
#include "yeto/fleet/node/version_uploader.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/folder_transfer.h"
#include "yeto/fleet/relay/link_files.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/store/snapshots.h"
#include "yeto/sync/jobs/checkpoint.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr int kRescuePollMs = 100;
constexpr Nanos kRescueRetry = 30 * kSecond;
constexpr Nanos kLastRescue = 120 * kSecond;  // Besides the time for its bytes.
constexpr int kLastRescueTries = 3;

// 0 without a checkpoint.
std::int64_t backup_step(const RunPaths& paths) {
  const auto text = read_text_file(paths.checkpoint() / sync::checkpoint::kManifestName,
                                   sync::checkpoint::kMaxManifestBytes);
  const auto manifest = sync::checkpoint::manifest_from_json(text.value_or(""), "");
  return manifest ? static_cast<std::int64_t>(manifest->state.global_step) : 0;
}

bool has_artifact(const fs::path& folder) { return size_of(folder / artifact::kManifestName) > 0; }

}  // namespace

Rescuer::Rescuer(NodeSpec spec, std::string run_id, std::function<bool()> is_orphaned, Say say)
    : spec_(std::move(spec)),
      run_id_(std::move(run_id)),
      is_orphaned_(std::move(is_orphaned)),
      say_(std::move(say)) {
  set_secrets(spec_.rescue.secrets);
  thread_.emplace([this] { run(); });
}

void Rescuer::set_secrets(std::vector<std::string> secrets) {
  const MutexLock lock(mutex_);
  secrets_ = std::move(secrets);
}

fs::path Rescuer::newest() const {
  const MutexLock lock(mutex_);
  return newest_;
}

void Rescuer::keep_state() {
  const MutexLock lock(mutex_);
  const RunPaths node{"."};
  const fs::path snapshots = cuts_folder(node, spec_.seat);
  const std::int64_t own_step = spec_.rescue.snapshots ? store::newest_snapshot_step(snapshots) : 0;
  const std::int64_t step = own_step > 0 ? own_step : backup_step(node);
  const bool has_finished = has_artifact(node.result(spec_.seat));
  const fs::path rescue =
      yeto_home() / "rescued" / run_id_ /
      strf("island-{}-step-{}{}", spec_.seat, step, has_finished ? "-final" : "");
  // A trainer's last cut may have been moved away by now, and the backup is older.
  const bool lost_snapshot = spec_.cuts && own_step == 0 && !newest_.empty();
  if ((step == 0 && !has_finished) || lost_snapshot || rescue == newest_) {
    return;
  }
  if (const Status kept = link_state(rescue, snapshots / store::snapshot_name(own_step)); kept) {
    newest_ = rescue;
  } else if (std::exchange(link_problem_, kept.error().what) != kept.error().what) {
    say_("cannot keep the newest state: " + kept.error().text());
  }
}

Status Rescuer::link_state(const fs::path& to, const fs::path& snapshot) const {
  const RunPaths node{"."};
  const fs::path draft = node.root / "rescue-draft";
  std::error_code problem;
  fs::remove_all(draft, problem);
  for (const fs::path& part : {node.checkpoint(), node.description(), snapshot}) {
    YETO_TRY(link_files(node.root, part, draft / "state"));
  }
  YETO_TRY(put_file(draft / "state/complete", "\n"));
  const fs::path best = artifact::find_saved(node.root, "best").value_or("best");
  for (const auto& [name, folder] :
       {std::pair("result", node.result(spec_.seat)), {"best", best}}) {
    YETO_TRY(has_artifact(folder) ? link_files(folder, folder, draft / name) : Unit{});
  }
  YETO_TRY(link_files(node.root, artifact::versions_folder(node.root), draft));
  const fs::path held = held_versions_folder(node);  // The run may end here.
  YETO_TRY(link_files(held, held, artifact::versions_folder(draft)));
  fs::permissions(draft, fs::perms::owner_all, problem);
  fs::remove_all(to, problem);
  return move_file(draft, to);
}

void Rescuer::finish() {
  keep_state();
  std::uint64_t bytes = 0;
  for (const FileEntry& file : files_in(newest(), newest())) {
    bytes += file.bytes;
  }
  deadline_ = monotonic_now() + kLastRescue + transfer_time(bytes);
  finishing_ = true;
  thread_.reset();
}

void Rescuer::run() {
  fs::path saved;
  Nanos next_try = 0;
  int last_tries = 0;
  for (; monotonic_now() < deadline_; ::poll(nullptr, 0, kRescuePollMs)) {
    const bool is_last = finishing_;
    if (!is_last && !is_orphaned_()) {
      continue;
    }
    keep_state();
    const fs::path rescue = newest();
    if (is_last && (rescue == saved || ++last_tries > kLastRescueTries)) {
      return;
    }
    if (rescue == saved || (!is_last && monotonic_now() < next_try)) {
      continue;
    }
    if (const Status done = save(rescue); done) {
      saved = rescue;
    } else {
      say_("cannot save the newest state: " + done.error().what);
      next_try = monotonic_now() + kRescueRetry;
    }
  }
}

Status Rescuer::save(const fs::path& rescue) {
  if (const Status exported = export_result(rescue); !exported) {
    say_("saving only the state, because its export failed: " + exported.error().what);
  }
  const std::string& output = spec_.rescue.output;
  if (!output.empty()) {
    // The weights of a run with validation data have not been evaluated yet.
    const artifact::Verdict verdict = artifact::verdict_in(rescue / "result");
    const bool is_public = spec_.rescue.is_public && !verdict.has_validation;
    if (spec_.rescue.is_public && !is_public) {
      YETO_TRY(artifact::withhold(output, "the rescued state was not evaluated"));
    }
    YETO_ASSIGN(const std::string python, find_python());
    YETO_TRY(run_step({python, "-m", "yeto.bridge._rescued", "upload", output, run_id_,
                       rescue.string(), is_public ? "public" : "private"}));
  }
  remove_others(rescue);
  say_(strf("the controller cannot be reached; saved {} in {}", rescue.filename().string(),
            output.empty() ? rescue.parent_path().string() : output));
  return Unit{};
}

Status Rescuer::export_result(const fs::path& rescue) {
  if (has_artifact(rescue / "result")) {
    return Unit{};
  }
  const RunPaths state{rescue / "state"};
  const fs::path snapshots = cuts_folder(state, spec_.seat);
  const std::int64_t step = store::newest_snapshot_step(snapshots);
  const fs::path source = step > 0 ? snapshots / store::snapshot_name(step) : state.checkpoint();
  std::vector<std::string> argv = {own_program(), "export", "--checkpoint=" + source.string(),
                                   "--out=" + (rescue / "result").string()};
  for (const std::string& flag : spec_.flags) {
    // The recorded path of a local base model is that of the launching machine.
    if (flag.starts_with("--model=./") && artifact::export_needs_base(state.description())) {
      argv.push_back("--base" + flag.substr(flag.find('=')));
    }
  }
  return run_step(std::move(argv));
}

Status Rescuer::run_step(std::vector<std::string> argv) {
  ChildOptions options{.argv = std::move(argv),
                       .env = spec_.env,
                       .streams = ChildStreams::kLogFile,
                       .log_file = "./node.log"};
  {
    const MutexLock lock(mutex_);
    const std::vector<std::string>& secrets = secrets_.empty() ? spec_.secrets : secrets_;
    options.env.insert(options.env.end(), secrets.begin(), secrets.end());
  }
  YETO_ASSIGN(ChildProcess child, ChildProcess::start(std::move(options)));
  while (!child.poll() && monotonic_now() < deadline_) {
    ::poll(nullptr, 0, kRescuePollMs);
    if (is_orphaned_()) {
      keep_state();  // The node may be killed before this step ends.
    }
  }
  const ExitStatus ended = child.stop(0);
  return ended.code == 0 ? Status() : fail(ErrorCode::kIo, ended.text());
}

void Rescuer::remove_others(const fs::path& rescue) {
  const MutexLock lock(mutex_);
  std::error_code problem;
  for (const auto& entry : fs::directory_iterator(rescue.parent_path(), problem)) {
    const fs::path& other = entry.path();
    if (other.filename().string().starts_with(strf("island-{}-", spec_.seat)) && other != rescue &&
        other != newest_) {
      fs::remove_all(other, problem);
    }
  }
}

}  // namespace yeto::fleet
