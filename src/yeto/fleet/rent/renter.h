// SPDX-License-Identifier: Apache-2.0
// Renter: Rentals with a journal, a clock and a provider. Each call runs on a thread of its own, at
// most one for each machine and cloud. Not thread-safe.
#pragma once

#include <atomic>
#include <functional>
#include <list>

#include "yeto/base/thread.h"
#include "yeto/fleet/rent/rentals.h"
#include "yeto/fleet/run/machines.h"

namespace yeto::fleet {

// Called on the threads of calls. Who only gives machines back needs neither.
struct RentHooks {
  // Makes the journal durable elsewhere too; after an error nothing is created.
  std::function<Status()> before_create = {};
  // Fills an empty folder with what the machine boots from.
  std::function<Status(const Machine&, const std::filesystem::path&)> fill = {};
  // NAME=VALUE; masked in what providers say, as is all that has the shape of a token.
  std::vector<std::string> secrets = {};
};

class Renter {
 public:
  // `journal` and `provider` outlive it, and the provider is cancelled with it.
  Renter(RunPaths paths, Rentals rentals, Journal& journal, Provider& provider,
         RentHooks hooks = {});
  ~Renter();
  Renter(const Renter&) = delete;
  Renter& operator=(const Renter&) = delete;

  Rentals& rentals() { return rentals_; }
  const Rentals& rentals() const { return rentals_; }
  // Takes answers, writes lines, makes calls. Never waits for a provider.
  void step(const Feed& feed);

 private:
  struct Task {
    Call call;
    Answer answer;
    std::atomic<bool> done = false;
    JoiningThread thread;
  };
  void flush(const Feed& feed);
  Result<Answer> make(const Call& call) const;
  Status boot(const Machine& machine) const;
  void keep_log(const Machine& machine) const;

  const RunPaths paths_;
  Rentals rentals_;
  Journal& journal_;
  Provider& provider_;
  const RentHooks hooks_;
  std::deque<JournalEntry> unwritten_;  // while the disk takes nothing
  std::list<Task> tasks_;
};

// Wall nanoseconds as they were at the first call, and monotonic since.
Nanos steady_wall_now();

}  // namespace yeto::fleet
