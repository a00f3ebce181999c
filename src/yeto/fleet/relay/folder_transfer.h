// SPDX-License-Identifier: Apache-2.0
// Both ends of a transfer (store/transfer.h) through the relay. Each call moves one chunk, so a
// folder of any size never holds up a heartbeat. Not thread-safe.
#pragma once

#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/relay/saved_folder.h"

namespace yeto::fleet {

using RelayCall = std::function<Result<Reply>(const Request&)>;

// Sends what the relay lacks of this version of `folder`; nothing if it has one as new.
Status send_version(const RelayCall& call, const SavedFolder& folder, const store::Source& version,
                    const store::OnProgress& on_progress = {});

struct FetchOptions {
  // A condition on the manifest, besides SavedFolder::wants.
  std::function<bool(const std::string&)> is_wanted = {};
  // Completes an interrupted version, although the relay may have a newer one. Otherwise nothing
  // would ever arrive over a link that fails more often than a download takes.
  bool continues = false;
};
// Downloads the relay's newest version, if it is wanted. It skips damaged cuts, and fails with
// kDamaged if there is no other, here or there. Of saved versions, it downloads all that are
// wanted.
Status fetch_version(const RelayCall& call, const SavedFolder& folder,
                     const FetchOptions& options = {});
// The newest intact cut of a round after `above`.
Status fetch_cut(const RelayCall& call, const SavedFolder& cuts, std::int64_t above);

// A relay method such as "cut-offer".
struct FolderMethod {
  SavedFolder::Kind kind;
  std::string action;
  static std::optional<FolderMethod> parse(const std::string& method);
  bool is_upload() const { return action == "offer" || action == "put"; }
};

// The relay's end for one folder and one peer.
class FolderServer {
 public:
  FolderServer(SavedFolder folder, std::string peer)
      : folder_(std::move(folder)), peer_(std::move(peer)) {}
  ~FolderServer() { drop_upload(); }
  Result<Reply> answer(const Request& request);
  // Its peer has been silent for so long that its pins and its draft should go.
  bool is_abandoned() const;

 private:
  Result<Reply> offer(const std::string& manifest);
  Result<Reply> continue_upload(const Result<std::uint64_t>& position);
  void drop_upload();
  Reply find(const Request& request);
  Result<Reply> get(const Request& request);
  void keep_weights(std::uint64_t position);
  Status pin(std::int64_t below);

  const SavedFolder folder_;
  const std::string peer_;
  Nanos used_at_ = monotonic_now();
  std::optional<SavedFolderTarget> upload_;
  std::optional<store::Snapshot> awaited_weights_;  // Of `upload_`.
  std::unique_ptr<store::FolderSource> pinned_;
  std::string pinned_name_;
};

}  // namespace yeto::fleet
