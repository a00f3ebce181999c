// SPDX-License-Identifier: Apache-2.0
// EarlyIslands: the launching machine rents a run's first islands while it rents the head node. It
// writes the run's journal, from which the head adopts them.
#pragma once

#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/rent/renter.h"

namespace yeto::fleet {

class EarlyIslands {
 public:
  EarlyIslands(RunPaths paths, RunRecord record);

  // Rents nothing if the head would keep them waiting for a large upload or a source build.
  Status start();
  // `head` is the newest request for a head, if any; `relay` its address, once that is known.
  void step(const Rental* head, const std::string& relay);
  bool is_active() const { return renter_.has_value(); }
  // Terminates the islands, unless the head has been given them.
  void abandon();
  // Blocks until the journal is complete. Only this may be called from another thread. kClosed.
  Status await_handover() const;

 private:
  enum class Stage { kRenting, kReleasing, kHandedOver, kAbandoned };

  void finish(Stage end);
  Status fill(const Machine& machine, const std::filesystem::path& folder) const;

  const RunPaths paths_;
  const RunRecord record_;
  std::atomic<Stage> stage_ = Stage::kHandedOver;
  std::string relay_;  // Written once, before has_head_.
  std::atomic<bool> has_head_ = false;
  Nanos deadline_ = 0;
  Providers providers_;
  std::optional<Journal> journal_;
  std::optional<Renter> renter_;
};

}  // namespace yeto::fleet
