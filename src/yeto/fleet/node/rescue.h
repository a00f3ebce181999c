// SPDX-License-Identifier: Apache-2.0
// Saves an orphaned island's newest state and result where they outlive it. The layout is in
// docs/guide/clouds.md, "Orphaned islands". The work has a thread of its own, because the node's
// thread may spend seconds in each call to a relay that is gone.
#pragma once

#include <atomic>
#include <filesystem>
#include <functional>

#include "yeto/base/clock.h"
#include "yeto/base/thread.h"
#include "yeto/fleet/relay/messages.h"

namespace yeto::fleet {

class Rescuer {
 public:
  using Say = std::function<void(const std::string&)>;
  // `is_orphaned` and `say` are called from the rescuer's thread.
  Rescuer(NodeSpec spec, std::string run_id, std::function<bool()> is_orphaned, Say say);
  ~Rescuer() { deadline_ = 0; }

  // Replaces the credentials of --output, which may be temporary.
  void set_secrets(std::vector<std::string> secrets);
  // Hard-links the newest state into the rescue folder, which takes no time at any size.
  void keep_state();
  // Saves the newest state, and waits for that as long as its size may need.
  void finish();

 private:
  void run();
  std::filesystem::path newest() const;
  Status link_state(const std::filesystem::path& to, const std::filesystem::path& snapshot) const;
  Status save(const std::filesystem::path& rescue);
  Status export_result(const std::filesystem::path& rescue);
  Status run_step(std::vector<std::string> argv);
  void remove_others(const std::filesystem::path& rescue);

  const NodeSpec spec_;
  const std::string run_id_;
  const std::function<bool()> is_orphaned_;
  const Say say_;
  mutable Mutex mutex_;
  std::filesystem::path newest_ YETO_GUARDED_BY(mutex_);
  std::vector<std::string> secrets_ YETO_GUARDED_BY(mutex_);
  std::string link_problem_ YETO_GUARDED_BY(mutex_);
  std::atomic<Nanos> deadline_ = INT64_MAX;
  std::atomic<bool> finishing_ = false;
  std::optional<JoiningThread> thread_;
};

}  // namespace yeto::fleet
