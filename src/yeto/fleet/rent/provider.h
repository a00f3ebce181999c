// SPDX-License-Identifier: Apache-2.0
// The provider port: who has machines. Implemented in fleet/providers. Calls block, each up to a
// deadline of its own, and come from several threads at once.
#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/fleet/run/core.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

inline constexpr int kHeadSeat = kSyncerSeat;

// The nodes of one attempt of a seat, which come and go together.
struct Machine {
  std::string name = {};  // MachineName::text(); never used twice
  Slot slot = {};
  std::string id = {};                    // the provider's; empty until it has said
  std::string address = {};               // of the first node, if known
  std::optional<double> usd_h = {};       // as billed, if the provider says
  std::optional<double> created_at = {};  // wall seconds
  std::string owner = {};
};

// "<run>-l<seat>-a<attempt>" or "<run>-head-a<attempt>"; run is "<name>-<run6>".
struct MachineName {
  std::string run;
  int seat = 0;
  int attempt = 0;
  std::string text() const;
  static std::optional<MachineName> parse(const std::string& text);
};

enum class Presence {
  kUp,
  kIdle,  // there, but what was started on it has ended
  kGone,  // nothing of it is left
  kUnknown,
  kFailed,  // gone, because what was started on it has failed: a container ends with its program
  kQueued,  // a batch job that waits for its nodes
};

constexpr bool is_gone(Presence presence) {
  return presence == Presence::kGone || presence == Presence::kFailed;
}
constexpr bool has_exited(Presence presence) {
  return presence == Presence::kIdle || presence == Presence::kFailed;
}

// After these errors of create() there is no machine. After any other there may be one.
bool made_nothing(ErrorCode code);

// The pause that a cloud has asked for with a kRateLimited ("Retry-After: 20", "try again in 20
// seconds"), at most five minutes. The SDKs pass it on as text only.
std::optional<Nanos> retry_after(const Error& error);

class Provider {
 public:
  virtual ~Provider() = default;
  // Whether such machines can be asked for: credentials, tools, hosts that answer.
  virtual Status check(const Slot& slot) = 0;
  // Idempotent on the name. kNoCapacity, kQuota, kPermission, kCloudRule, kRateLimited, kSetup.
  virtual Result<Machine> create(const Machine& wanted) = 0;
  // Ours on the slot's cloud or hosts whose name begins so; half-made ones too.
  virtual Result<std::vector<Machine>> find(const Slot& slot, const std::string& prefix) = 0;
  // Copies the folder to each node and runs `sh boot.sh RANK` there, unless that was done before.
  virtual Status start(const Machine& machine, const std::filesystem::path& folder) = 0;
  virtual Result<Presence> observe(const Machine& machine) = 0;
  // The scheduler's reason, after observe() has answered kQueued.
  virtual std::string queue_reason(const Machine&) { return ""; }
  // Idempotent; by the name if there is no id. Only observe() can say that it has worked.
  virtual Status terminate(const Machine& machine) = 0;
  // The last lines of provisioning and of boot.sh.
  virtual Result<std::string> log(const Machine& machine) = 0;
  // Calls under way, and all later ones, fail soon.
  virtual void cancel() = 0;
};

}  // namespace yeto::fleet
