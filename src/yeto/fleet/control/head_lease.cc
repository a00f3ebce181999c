// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/head_lease.h"

#include <poll.h>

#include <cmath>

#include "yeto/base/words.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {
namespace {

// Others count kLeaseLapseS, which leaves the head time to stop.
constexpr double kHeadLeaseS = 45;
// The launching machine renews the lease more often, so the hosts are asked only while it is off.
constexpr double kAskHostsAfterS = 20;

// Each side writes its own file before it reads the other's, so they cannot both succeed.
constexpr const char* kRenewOnHost = R"sh(
mkdir -p "$home/heads" && cd "$home/heads" && date +%s >"$name.new" && mv "$name.new" "$name" || exit 1
if [ -e "$name.blocked" ]; then echo blocked
elif [ -e "$name.revoked" ]; then echo revoked
else echo renewed; fi
)sh";
constexpr const char* kBlockOnHost =
    R"(mkdir -p "$home/heads" && touch "$home/heads/$name.blocked")";
constexpr const char* kUnblockOnHost = R"(rm -f "$home/heads/$name.blocked")";
constexpr const char* kRevokeOnHost =
    R"(mv "$home/heads/$name.blocked" "$home/heads/$name.revoked")";
constexpr const char* kLeaseAgeOnHost = R"sh(
echo $(($(date +%s) - $(cat "$home/heads/$name" 2>/dev/null || echo 0)))
)sh";

Machine head_at(const std::string& head, const std::string& host) {
  return {head, {.cloud = "ssh", .hosts = {host}}};
}

}  // namespace

std::vector<std::string> lease_hosts(const RunRecord& record) {
  const std::string head = head_host(record);
  if (head.empty() || !record.run_spec().head.public_address.empty() ||
      !record.slurm_offers().empty() || record.run_spec().fleet.external_islands > 0) {
    return {};
  }
  std::set<std::string> hosts;
  bool all_need_a_host = true;
  for (const auto& [seat, offers] : record.offers) {
    for (const PricedSlot& offer : offers) {
      std::vector<std::string> others = offer.slot.hosts;
      std::erase(others, head);
      hosts.insert(others.begin(), others.end());
      all_need_a_host = all_need_a_host && !others.empty();
    }
  }
  if (hosts.size() == 1 && !all_need_a_host) {
    return {};
  }
  return {hosts.begin(), hosts.end()};
}

// The head counts from a time before this machine's record of the renewal.
Status renew_lease(const RunPaths& paths, const std::string& head, const RelayCall& call) {
  YETO_ASSIGN(const Reply clock, call({"lease"}));
  YETO_TRY(put_file(paths.far().head_lease(), strf("{} {:.3f}", head, wall_now())));
  YETO_TRY(call({.method = "lease", .bytes = strf("{:.3f}", clock.orders.time)}));
  return Unit{};
}

Status check_lease_expired(const RunPaths& paths, const RunRecord& record,
                           const std::string& head) {
  const std::vector<std::string> renewal =
      split(read_text_file(paths.far().head_lease()).value_or(""), ' ');
  if (renewal.front() != head) {  // It has no lease.
    return fail(ErrorCode::kConflict, "it may still be working");
  }
  if (wall_now() - number_of(renewal.back()).value_or(wall_now()) < kLeaseLapseS) {
    return fail(ErrorCode::kConflict, "it answered less than a minute ago");
  }
  const HostProvider provider(paths.known_hosts());
  for (const std::string& host : lease_hosts(record)) {
    YETO_ASSIGN(const std::string age_s, provider.run(head_at(head, host), 0, kLeaseAgeOnHost));
    if (number_of(age_s).value_or(0) < kLeaseLapseS) {
      return fail(ErrorCode::kConflict, "it is still in contact with " + host);
    }
  }
  return Unit{};
}

Status revoke_lease(const RunPaths& paths, const RunRecord& record, const std::string& head) {
  const HostProvider provider(paths.known_hosts());
  const auto block = [&]() -> Status {
    for (const std::string& host : lease_hosts(record)) {
      YETO_TRY(provider.run(head_at(head, host), 0, kBlockOnHost));
    }
    return check_lease_expired(paths, record, head);
  };
  // The head removes itself when it finds the lease revoked, so that must be final.
  Status blocked = block();
  for (const std::string& host : lease_hosts(record)) {
    static_cast<void>(
        provider.run(head_at(head, host), 0, blocked ? kRevokeOnHost : kUnblockOnHost));
  }
  return blocked;
}

HeadLease::HeadLease(RunPaths paths, std::vector<std::string> hosts)
    : paths_(std::move(paths)),
      hosts_(std::move(hosts)),
      node_folder_(paths_.root.parent_path()),
      provider_(paths_.known_hosts()),
      thread_([this] { keep(); }) {}

HeadLease::~HeadLease() { release(); }

HeadLease::State HeadLease::release() {
  ended_ = true;
  provider_.cancel();
  last_state_ = state();
  return last_state_;
}

HeadLease::State HeadLease::state() const {
  if (last_state_ != State::kAwaited) {
    return last_state_;
  }
  if (renewed_at_ == 0) {
    return State::kAwaited;
  }
  return std::abs(wall_now() - renewed_at_) < kHeadLeaseS ? State::kHeld : State::kExpired;
}

void HeadLease::keep() {
  for (Nanos due = 0; !ended_ && state() <= State::kHeld; ::poll(nullptr, 0, 200)) {
    extend(number_of(read_text_file(paths_.head_lease()).value_or("")).value_or(0));
    if (wall_now() - renewed_at_ > kAskHostsAfterS && monotonic_now() >= due) {
      due = monotonic_now() + 2 * kSecond;
      renew_on_next_host();
    }
  }
}

void HeadLease::renew_on_next_host() {
  const double asked_at = wall_now();
  const Machine head = head_at(node_folder_.filename(), hosts_[next_host_]);
  const std::string answer = provider_.run(head, 0, kRenewOnHost).value_or("");
  if (answer == "renewed") {
    extend(asked_at);
  } else if (answer == "revoked") {
    last_state_ = State::kRevoked;
  } else {
    next_host_ = (next_host_ + 1) % hosts_.size();
  }
}

void HeadLease::extend(double from) {
  if (state() <= State::kHeld && from > renewed_at_ && std::abs(wall_now() - from) < kHeadLeaseS) {
    renewed_at_ = from;
  }
}

void HeadLease::vacate_host() const {
  const std::filesystem::path holder = node_folder_.parent_path() / "lease-head";
  std::error_code problem;
  if (std::filesystem::read_symlink(holder, problem) == node_folder_.filename()) {
    std::filesystem::remove_all(node_folder_, problem);
    std::filesystem::remove(holder, problem);
  }
}

}  // namespace yeto::fleet
