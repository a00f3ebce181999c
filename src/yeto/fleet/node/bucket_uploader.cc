// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/bucket_uploader.h"

#include <poll.h>
#include <unistd.h>

#include "yeto/artifact/send.h"
#include "yeto/base/log.h"
#include "yeto/base/process.h"
#include "yeto/base/words.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/version_store.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/verdict.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kBucketRetry = 5 * kSecond;

fs::path outbox_of(const RunPaths& paths) { return paths.island(0) / "outbox"; }

// An island that was replaced may still be running, so none takes itself for the only writer.
Status upload_versions(const VersionStore& store, const std::vector<RunVersion>& local) {
  return local.empty() ? Unit{} : store.upload(local, [] { return false; });
}

// Training must not wait for a bucket that is away, so the outbox is also emptied after a failure.
void watch_versions(const VersionStore& store) {
  std::set<std::string> uploaded;
  Nanos due = 0;
  for (const pid_t node = ::getppid(); ::getppid() == node; ::poll(nullptr, 0, 100)) {
    const std::vector<FileEntry> requests = files_in(store.paths.root, outbox_of(store.paths));
    const std::vector<RunVersion> local = store.local();
    if (key_prefixes(local) != uploaded && monotonic_now() >= due) {
      if (const Status done = upload_versions(store, local); done) {
        uploaded = key_prefixes(local);
      } else if (done.error().code == ErrorCode::kConflict) {
        continue;  // The learner has just saved a better one.
      } else {
        log(LogLevel::kWarn, "node", "cannot upload the versions: {}", done.error().what);
        due = monotonic_now() + kBucketRetry;
      }
    }
    for (const FileEntry& request : requests) {
      std::error_code problem;
      fs::remove(store.paths.root / request.name, problem);
    }
  }
}

// The controller makes the same choice from the store, which may have an earlier machine's best.
Result<fs::path> find_delivered(const VersionStore& store, config::DeliveryRule rule) {
  const fs::path last = store.paths.result(0);
  YETO_ASSIGN(const artifact::Manifest of_last, artifact::read_manifest(last));
  const artifact::HeldoutScores scores = artifact::heldout_scores_of(of_last);
  if (rule == config::DeliveryRule::kLast ||
      (rule != config::DeliveryRule::kBest && scores.scores.empty())) {
    return last;
  }
  YETO_TRY(upload_versions(store, store.local()));
  YETO_ASSIGN(const std::vector<RunVersion> versions, store.list());
  if (versions.empty() || !versions.front().is_best()) {
    return last;
  }
  const RunVersion& best = versions.front();
  YETO_ASSIGN(const store::FolderManifest files, best.folder.parse(best.manifest));
  YETO_ASSIGN(const artifact::Manifest of_best,
              artifact::manifest_from_json(files.manifest, files.manifest_name));
  if (!prefers_best(rule, scores, artifact::heldout_scores_of(of_best))) {
    return last;
  }
  YETO_TRY(best.is_here ? Unit{} : store.download(best));
  return best.folder.path(0);
}

// The controller comes to the same verdict only after this upload. `first_losses` are those of an
// earlier machine, if the run had one.
artifact::Verdict verdict_on_node(const RunPaths& paths, const fs::path& result,
                                  const std::string& first_losses) {
  RunFacts facts;
  for (const std::string& text : split(first_losses, ',')) {
    if (const std::optional<double> loss = number_of(text)) {
      facts.first_losses.push_back(*loss);
    }
  }
  read_training_losses(paths.metrics(0), facts);
  const Result<artifact::Manifest> manifest = artifact::read_manifest(result);
  return manifest ? verdict_of_result(*manifest, facts, result != paths.result(0))
                  : artifact::Verdict{};
}

Status through_outages(const std::function<Status()>& attempt) {
  const Nanos patience = from_seconds(number_of(variable("YETO_BUCKET_PATIENCE")).value_or(0));
  for (const Nanos end = monotonic_now() + patience;;
       ::poll(nullptr, 0, kBucketRetry / kMillisecond)) {
    Status done = attempt();
    if (done || !is_connection_error(done.error()) || monotonic_now() > end) {
      return done;
    }
    log(LogLevel::kWarn, "node", "{}; trying again", done.error().what);
  }
}

}  // namespace

BucketUploader::BucketUploader(const NodeSpec& spec, fs::path log)
    : spec_(spec), log_(std::move(log)) {
  std::error_code problem;
  fs::create_directories(outbox_of({"."}), problem);
  start("watch");
}

BucketUploader::~BucketUploader() { stop(); }

void BucketUploader::start(const char* task) {
  stop();
  const BucketSpec& bucket = spec_.bucket;
  Intent intent{
      strf("upload-{}", task),
      {own_program(), "_upload", task, bucket.versions, std::to_string(bucket.versions_kept),
       bucket.result, std::to_string(static_cast<int>(bucket.delivery)),
       bucket.is_public ? "public" : "private", bucket.may_replace ? "replace" : "keep",
       "losses=" + bucket.first_losses},
      spec_.env,
      log_};
  intent.env.insert(intent.env.end(), spec_.secrets.begin(), spec_.secrets.end());
  if (const Result<Handle> made = spawner_.create(std::move(intent))) {
    child_ = *made;
  }
}

void BucketUploader::stop() {
  if (const std::optional<Handle> child = std::exchange(child_, std::nullopt)) {
    spawner_.signal(*child, Force::kKill);
  }
}

void BucketUploader::keep_running() {
  if (!child_ || spawner_.observe(*child_).state == SpawnState::kGone) {
    start("watch");
  }
}

bool BucketUploader::has_failed() const {
  std::error_code problem;
  return fs::exists(RunPaths{"."}.island(0) / "bucket-failed", problem);
}

BucketUploader::Arrived BucketUploader::finish(bool has_result, const std::function<bool()>& beat) {
  const auto run = [&](const char* task) {
    start(task);
    SpawnReport report;
    for (Nanos due = 0; child_ && report.state == SpawnState::kUp; ::poll(nullptr, 0, 50)) {
      if (monotonic_now() >= due) {
        due = monotonic_now() + kSecond;
        if (!beat()) {
          break;
        }
      }
      report = spawner_.observe(*child_);
    }
    stop();
    return report.exit == 0;
  };
  return {.result = has_result && run("result"), .versions = run("versions")};
}

Status upload_to_bucket(const std::vector<std::string>& arguments) {
  if (arguments.size() != 8) {
    return fail(ErrorCode::kUsage, "yeto _upload is started by a node daemon");
  }
  const VersionStore store{{"."}, arguments[1], std::strtoull(arguments[2].c_str(), nullptr, 10)};
  if (arguments[0] == "watch") {
    watch_versions(store);
    return Unit{};
  }
  return through_outages([&]() -> Status {
    if (arguments[0] == "versions") {
      return upload_versions(store, store.local());
    }
    const auto rule = static_cast<config::DeliveryRule>(number_of(arguments[4]).value_or(0));
    YETO_ASSIGN(const fs::path result, find_delivered(store, rule));
    YETO_TRY(verify_artifact(result));
    bool is_public = arguments[5] == "public";
    const artifact::Verdict verdict =
        verdict_on_node(store.paths, result, arguments[7].substr(arguments[7].find('=') + 1));
    if (is_public && !verdict.may_publish()) {
      YETO_TRY(artifact::withhold(arguments[3], verdict.reason));
      is_public = false;
    }
    YETO_ASSIGN(const std::string place,
                artifact::send(result, arguments[3], {is_public, arguments[6] == "replace"}));
    log(LogLevel::kInfo, "node", "the result was uploaded to {}", place);
    return Unit{};
  });
}

}  // namespace yeto::fleet
