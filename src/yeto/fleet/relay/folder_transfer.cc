// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/folder_transfer.h"

#include "yeto/base/log.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kTransferAbandoned = 1800 * kSecond;
constexpr const char* kContinueVersion = "continue";

// How "put" and "get" say which version they mean.
std::string version_name(const SavedFolder& folder, const std::string& manifest) {
  return folder.has_steps() ? store::snapshot_name(folder.step_of(manifest))
                            : hex(sha256(as_bytes_view(manifest)));
}

std::string folder_method(const SavedFolder& folder, std::string_view action) {
  return strf("{}-{}", folder.name(), action);
}

class RelayTarget final : public store::Target {
 public:
  RelayTarget(const RelayCall& call, const SavedFolder& folder) : call_(call), folder_(folder) {}

  Result<std::uint64_t> begin(const store::FolderManifest& manifest) override {
    name_ = version_name(folder_, manifest.manifest);
    return ask({.method = folder_method(folder_, "offer"), .bytes = manifest.manifest});
  }
  Result<std::uint64_t> take(const store::Source& source, std::uint64_t position) override {
    Request request{folder_method(folder_, "put"), name_, position};
    YETO_ASSIGN(request.bytes, source.read(position));
    return ask(request);
  }
  Status publish() override { return Unit{}; }  // The relay has done so with the last chunk.

 private:
  Result<std::uint64_t> ask(const Request& request) const {
    YETO_ASSIGN(const Reply reply, call_(request));
    return reply.size;
  }

  const RelayCall& call_;
  const SavedFolder& folder_;
  std::string name_;
};

using ChunkRequest = std::function<Request(const store::FolderManifest&, std::uint64_t position)>;

Status download_version(const RelayCall& call, const SavedFolder& folder, const std::string& text,
                        const FetchOptions& options, const ChunkRequest& request_for) {
  YETO_ASSIGN(const store::FolderManifest manifest, folder.parse(text));
  if (!folder.wants(text) || (options.is_wanted && !options.is_wanted(text))) {
    return Unit{};
  }
  const store::StreamSource source(manifest, [&](std::uint64_t position) -> Result<std::string> {
    YETO_ASSIGN(Reply reply, call(request_for(manifest, position)));
    return std::move(reply.bytes);
  });
  SavedFolderTarget target(folder, text, folder.scratch());
  return store::transfer(source, target);
}

// For a head that pins nothing, but serves each file by its name.
Status fetch_by_file_names(const RelayCall& call, const SavedFolder& folder,
                           const FetchOptions& options) {
  const fs::path manifest_name = folder.manifest_path(0).lexically_relative(folder.paths.root);
  std::string text;
  for (bool more = true; more;) {
    const Result<Reply> reply = call({"get", manifest_name, text.size()});
    if (!reply) {
      return reply.error().code == ErrorCode::kNotFound ? Status() : fail(reply.error());
    }
    text += reply->bytes;
    more = reply->bytes.size() == kChunkBytes;
  }
  const auto request_for = [&](const store::FolderManifest& manifest, std::uint64_t position) {
    const auto [index, offset] = manifest.locate(position);
    return Request{"get", manifest_name.parent_path() / manifest.files[index].name, offset};
  };
  return download_version(call, folder, text, options, request_for);
}

}  // namespace

Status send_version(const RelayCall& call, const SavedFolder& folder, const store::Source& version,
                    const store::OnProgress& on_progress) {
  RelayTarget target(call, folder);
  return store::transfer(version, target, on_progress);
}

Status fetch_version(const RelayCall& call, const SavedFolder& folder,
                     const FetchOptions& options) {
  Request find{folder_method(folder, "find"), std::to_string(folder.seat)};
  if (std::error_code problem; options.continues && fs::exists(folder.scratch(), problem)) {
    find.bytes = kContinueVersion;
  }
  for (Status fetched = Unit{};;) {
    const Result<Reply> found = call(find);
    if (!found && found.error().code == ErrorCode::kRefused) {
      return fetch_by_file_names(call, folder, options);
    }
    YETO_TRY(found);
    if (found->bytes.empty() && found->size == 0) {
      return folder.newest_step() > 0 ? Unit{} : fetched;
    }
    const std::string name = strf("{}/{}", folder.seat, version_name(folder, found->bytes));
    const auto request_for = [&](const store::FolderManifest&, std::uint64_t position) {
      return Request{folder_method(folder, "get"), name, position};
    };
    fetched = download_version(call, folder, found->bytes, options, request_for);
    if (!fetched && is_connection_error(fetched.error())) {
      return fetched;
    }
    static_cast<void>(call({folder_method(folder, "done"), name}));  // Otherwise the pins expire.
    find.offset = found->size;
    if (fetched && folder.kind == SavedFolder::Kind::kVersion && found->size > 0) {
      continue;
    }
    if (fetched || fetched.error().code != ErrorCode::kDamaged || found->size == 0) {
      return fetched;
    }
    log(LogLevel::kWarn, "relay", "skipping the damaged {} {}: {}",
        folder.kind == SavedFolder::Kind::kCut ? "snapshot of round" : "version of step",
        found->size, fetched.error().what);
  }
}

Status fetch_cut(const RelayCall& call, const SavedFolder& cuts, std::int64_t above) {
  const auto is_newer = [&](const std::string& manifest) { return cuts.step_of(manifest) > above; };
  const Status fetched = fetch_version(call, cuts, {is_newer});
  return !fetched && fetched.error().code == ErrorCode::kDamaged && above > 0 ? Unit{} : fetched;
}

std::optional<FolderMethod> FolderMethod::parse(const std::string& method) {
  for (const SavedFolder::Kind kind : SavedFolder::kKinds) {
    for (const char* action : {"offer", "put", "find", "get", "done"}) {
      if (method == folder_method({kind, {}}, action)) {
        return FolderMethod{kind, action};
      }
    }
  }
  return std::nullopt;
}

bool FolderServer::is_abandoned() const { return monotonic_now() - used_at_ > kTransferAbandoned; }

Result<Reply> FolderServer::answer(const Request& request) {
  used_at_ = monotonic_now();
  if (request.method.ends_with("-offer")) {
    return offer(request.bytes);
  }
  if (request.method.ends_with("-put")) {
    if (!upload_ || request.offset != upload_->position()) {
      return fail(ErrorCode::kProtocol, "the upload must begin with a new offer");
    }
    return continue_upload(upload_->append(request.bytes));
  }
  if (request.method.ends_with("-find")) {
    return find(request);
  }
  if (request.method.ends_with("-get")) {
    return get(request);
  }
  pinned_.reset();
  return Reply{};
}

Result<Reply> FolderServer::offer(const std::string& manifest) {
  YETO_ASSIGN(const store::FolderManifest offered, folder_.parse(manifest));
  if (!folder_.wants(manifest)) {
    drop_upload();
    return Reply{.size = offered.bytes};
  }
  if (upload_ && upload_->manifest().manifest == manifest) {
    return Reply{.size = upload_->position()};
  }
  upload_.emplace(folder_, manifest, folder_.scratch("from-" + peer_),
                  SavedFolderTarget::Reuse::kNo);
  const Result<store::Snapshot> cut = store::parse_snapshot(manifest);
  awaited_weights_ = cut && cut->weights_bytes > 0 ? std::optional(*cut) : std::nullopt;
  return continue_upload(upload_->begin(offered));
}

Result<Reply> FolderServer::continue_upload(const Result<std::uint64_t>& position) {
  if (!position || *position == upload_->manifest().bytes) {
    const Status published = position ? upload_->publish() : fail(position.error());
    drop_upload();
    YETO_TRY(published);
  }
  if (folder_.kind == SavedFolder::Kind::kCut) {
    keep_weights(*position);
  }
  return Reply{.size = *position};
}

// A cut's weights can be exported even if the rest never arrives. A whole cut replaces them.
void FolderServer::keep_weights(std::uint64_t position) {
  const fs::path root = folder_.paths.snapshot_weights(folder_.seat);
  const std::int64_t kept_step = store::newest_snapshot_step(root);
  if (std::error_code problem; !upload_ && kept_step <= folder_.newest_step()) {
    fs::remove_all(root, problem);
  } else if (upload_ && awaited_weights_ && position >= awaited_weights_->weights_bytes &&
             awaited_weights_->step > kept_step) {
    const Status kept = store::keep_snapshot_weights(*awaited_weights_, upload_->draft(), root);
    if (!kept) {
      log(LogLevel::kWarn, "relay", "{} ({})", kept.error().what, kept.error().where);
    }
    awaited_weights_.reset();
  }
}

void FolderServer::drop_upload() {
  if (std::error_code problem; upload_) {
    fs::remove_all(upload_->draft(), problem);
    upload_.reset();
  }
}

Status FolderServer::pin(std::int64_t below) {
  pinned_.reset();
  YETO_ASSIGN(pinned_, folder_.pin(peer_, below));
  pinned_name_ = version_name(folder_, pinned_->manifest().manifest);
  return Unit{};
}

Reply FolderServer::find(const Request& request) {
  const auto below = static_cast<std::int64_t>(request.offset);
  if ((pinned_ && request.bytes == kContinueVersion && below == 0) || pin(below)) {
    const std::string& manifest = pinned_->manifest().manifest;
    return {.size = static_cast<std::uint64_t>(folder_.step_of(manifest)), .bytes = manifest};
  }
  // There is none, or it is damaged. The peer finds that out, and may ask for an older one.
  return {.size = static_cast<std::uint64_t>(folder_.newest_step(below)),
          .bytes = folder_.newest_manifest(below)};
}

Result<Reply> FolderServer::get(const Request& request) {
  if (!pinned_) {  // The controller has restarted since "find".
    const std::string step = request.name.substr(request.name.rfind('-') + 1);
    YETO_TRY(pin(std::int64_t{std::atoi(step.c_str())} + 1));
  }
  if (!request.name.ends_with(pinned_name_)) {
    return fail(ErrorCode::kDamaged, "that version has been replaced");
  }
  YETO_ASSIGN(std::string bytes, pinned_->read(request.offset));
  return Reply{.bytes = std::move(bytes)};
}

}  // namespace yeto::fleet
