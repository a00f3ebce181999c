// SPDX-License-Identifier: Apache-2.0
// Sends an RL trainer's cuts to the relay on a thread of its own. It completes the cut that it has
// begun and then takes the newest, so cuts arrive however quickly they are made. A lone
// island's snapshots take the same way while its bucket fails. Thread-safe.
#pragma once

#include <atomic>

#include "yeto/fleet/relay/folder_transfer.h"

namespace yeto::fleet {

class CutUploader {
 public:
  using Say = std::function<void(const std::string&)>;
  // Its thread calls `call` and `say`.
  CutUploader(SavedFolder cuts, RelayCall call, Say say);
  ~CutUploader() { stopped_ = true; }

  // What must still be sent until the relay has the newest cut.
  std::uint64_t unsaved_bytes() const;
  // No further cut will come. The relay is asked again, since it may be another one by now. With
  // `only_newest`, the upload of an older cut is given up.
  void finish(bool only_newest);
  // Whether the relay has confirmed the newest cut since finish().
  bool finished() const { return finished_; }
  // Whether it has confirmed a cut since then, or there is none.
  bool is_confirmed_since(Nanos time) const { return confirmed_at_ >= time; }

 private:
  void run();
  Status upload();

  const SavedFolder cuts_;
  const std::filesystem::path root_;
  const RelayCall call_;
  const Say say_;
  std::unique_ptr<store::FolderSource> cut_;  // Kept after an error, so that the upload continues.
  std::atomic<std::int64_t> step_ = 0;        // Of the cut that is being sent, or was sent last.
  std::atomic<std::uint64_t> left_ = 0;       // Its bytes that the relay lacks.
  std::atomic<bool> finishing_ = false, only_newest_ = false, finished_ = false, stopped_ = false;
  std::atomic<Nanos> confirmed_at_ = 0;
  JoiningThread thread_;
};

// Moves the newest cut of the folder `from` to the folder `to`, if that has none as new.
Status move_newest_cut(const std::filesystem::path& from, const std::filesystem::path& to);

}  // namespace yeto::fleet
