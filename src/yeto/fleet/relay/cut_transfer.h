// SPDX-License-Identifier: Apache-2.0
// An RL trainer's cut on its way through the relay, as one stream of its files in name order. Each
// call handles one chunk, so a cut of any size never holds up a heartbeat. Not thread-safe.
#pragma once

#include "yeto/base/digest.h"
#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/run/run_paths.h"
#include "yeto/store/snapshots.h"

namespace yeto::fleet {

using RelayCall = std::function<Result<Reply>(const Request&)>;

inline std::filesystem::path cuts_folder(const RunPaths& paths, int seat) {
  return paths.island(seat) / "snapshots";
}

// Holds the files open, so the trainer may prune the cut while it is sent.
class CutReader {
 public:
  // kNotFound, kDamaged.
  static Result<CutReader> open(const std::filesystem::path& folder);
  const store::Snapshot& cut() const { return cut_; }
  // At most kChunkBytes, all of one file. kDamaged.
  Result<std::string> read(std::uint64_t offset) const;

 private:
  store::Snapshot cut_;
  std::vector<FileHandle> files_;
};

// The cut appears in `root` when its last byte is verified and durable. One for a root at a time.
class CutWriter {
 public:
  CutWriter(store::Snapshot cut, std::filesystem::path root);
  ~CutWriter();
  const store::Snapshot& cut() const { return cut_; }
  std::uint64_t received() const { return received_; }
  // Takes the next chunk of a CutReader. kDamaged, kIo; the writer is of no use after an error.
  Status append(std::string_view bytes);

 private:
  Status finish_files();

  const store::Snapshot cut_;
  const std::filesystem::path root_, draft_;
  std::size_t file_ = 0;
  std::uint64_t received_ = 0, in_file_ = 0;
  std::optional<Sha256Stream> digest_{std::in_place};
};

// The relay's end for one trainer: `keep` cuts in `root`, and at most one that is arriving.
class CutInbox {
 public:
  CutInbox(std::filesystem::path root, std::size_t keep) : root_(std::move(root)), keep_(keep) {}
  // Answers cut-offer, cut-put, cut-find and cut-get.
  Result<Reply> answer(const Request& request);

 private:
  Result<Reply> offer(const std::string& manifest);
  Result<Reply> put(const Request& request);

  const std::filesystem::path root_;
  const std::size_t keep_;
  std::optional<CutWriter> writer_;
};

// Sends what the relay lacks of the cut. `on_progress` gets the bytes that are left, and returns
// false to stop with kClosed.
Status send_cut(const RelayCall& call, const CutReader& reader,
                const std::function<bool(std::uint64_t)>& on_progress);
// Brings the relay's newest intact cut into `root`, if it is of a round after `above`. kDamaged if
// it has only damaged ones and `above` is 0.
Status fetch_cut(const RelayCall& call, int seat, const std::filesystem::path& root,
                 std::int64_t above);

}  // namespace yeto::fleet
