// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/best_transfer.h"

#include <algorithm>

#include "yeto/artifact/best.h"
#include "yeto/artifact/manifest.h"
#include "yeto/base/files.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr double kBestBytesPerS = 1e6;  // On average during a run.
constexpr int kBestRepeatsMax = 3;
constexpr const char* kBestOutbox = "outgoing";

bool is_best_manifest(const fs::path& name) {
  return name.filename() == artifact::kManifestName && name.parent_path().parent_path() == "best";
}

Status keep_if_better(const fs::path& arrived, const fs::path& kept) {
  YETO_ASSIGN(const artifact::Manifest manifest, artifact::read_manifest(arrived));
  YETO_TRY(artifact::check_files(arrived, manifest, artifact::Depth::kSizes));
  const auto [fresh, old] = std::pair(artifact::read_scored(arrived), artifact::read_scored(kept));
  if (old && !(fresh && fresh->beats(*old))) {
    return Unit{};
  }
  std::error_code problem;
  fs::rename(kept, arrived.parent_path() / "replaced", problem);
  return move_file(arrived, kept);
}

}  // namespace

// Links keep the files while the learner replaces its best version.
void BestSender::take_newest(const fs::path& island) {
  for (const char* kind : {"best/adapter", "best/model"}) {
    const auto manifest = [&] {
      return read_text_file(island / kind / artifact::kManifestName).value_or("");
    };
    const std::string newest = manifest();
    if (newest.empty() || newest == manifest_) {
      continue;
    }
    const fs::path outbox = island / kBestOutbox;
    std::error_code problem;
    fs::remove_all(outbox, problem);
    fs::create_directories(outbox / kind, problem);
    using Copy = fs::copy_options;
    fs::copy(island / kind, outbox / kind, Copy::recursive | Copy::create_hard_links, problem);
    if (problem) {  // Some file systems have no hard links.
      fs::copy(island / kind, outbox / kind, Copy::recursive, problem);
    }
    files_ = !problem && manifest() == newest ? files_in(outbox, outbox) : std::vector<FileEntry>();
    manifest_ = files_.empty() ? "" : newest;
    std::ranges::partition(files_, is_best_manifest, &FileEntry::name);
    offset_ = 0;
    next_at_ = monotonic_now();
    for (const FileEntry& file : files_) {
      next_at_ += from_seconds(static_cast<double>(file.bytes) / kBestBytesPerS);
    }
  }
}

Result<bool> BestSender::step(const RelayCall& call, const fs::path& island, bool last) {
  if (last || (files_.empty() && monotonic_now() >= next_at_)) {
    take_newest(island);
  }
  if (files_.empty()) {
    return false;
  }
  const FileEntry file = files_.back();
  YETO_ASSIGN(std::string bytes, read_chunk(island / kBestOutbox / file.name, offset_));
  const bool ends = offset_ + bytes.size() >= file.bytes;
  const Result<Reply> reply = call({"put", file.name, offset_, ends, {}, std::move(bytes)});
  if (!reply && reply.error().code == ErrorCode::kDamaged) {  // A new head lacks the first files.
    files_.clear();
    manifest_ = repeats_++ < kBestRepeatsMax ? "" : manifest_;
    return true;
  }
  YETO_TRY(reply);
  offset_ = reply->size < file.bytes ? reply->size : 0;
  if (std::error_code problem; reply->size >= file.bytes) {
    fs::remove(island / kBestOutbox / file.name, problem);
    files_.pop_back();
  }
  return true;
}

Result<Reply> receive_best(const Request& request, const fs::path& incoming,
                           const fs::path& island) {
  const fs::path file = incoming / request.name;
  std::error_code problem;
  if (request.offset == 0) {
    fs::remove(file, problem);
  } else if (request.offset != size_of(file)) {
    return Reply{.size = size_of(file)};
  }
  YETO_TRY(append_to(file, request.bytes));
  YETO_TRY(request.last ? move_file(file, file) : Unit{});  // This makes it durable.
  if (request.last && is_best_manifest(request.name)) {
    const Status kept = keep_if_better(file.parent_path(), (island / request.name).parent_path());
    fs::remove_all(incoming / "best", problem);
    YETO_TRY(kept);
  }
  return Reply{.size = request.offset + request.bytes.size()};
}

}  // namespace yeto::fleet
