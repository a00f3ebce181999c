// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/early_islands.h"

#include <poll.h>

#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/run_machines.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

constexpr std::uint64_t kQuickUploadBytes = std::uint64_t{256} << 20;
// For a head that is there. Its cloud ends it if it is not started within 30 minutes.
constexpr Nanos kIslandsAwaited = 900 * kSecond;
constexpr Nanos kAbandonLimit = 120 * kSecond;

bool head_boots_quickly(const RunPaths& paths) {
  std::uint64_t bytes = 0;
  for (const auto& place : {paths.inputs(), paths.parent()}) {
    for (const FileEntry& file : files_in(paths.root, place)) {
      bytes += file.bytes;
    }
  }
  const auto fits_head = [](const FileEntry& wheel) {
    return wheel.name.find("linux") != std::string::npos && wheel.name.ends_with("x86_64.whl");
  };
  return bytes <= kQuickUploadBytes &&
         std::ranges::any_of(files_in(paths.root, paths.wheels()), fits_head);
}

}  // namespace

EarlyIslands::EarlyIslands(RunPaths paths, RunRecord record)
    : paths_(std::move(paths)),
      record_(std::move(record)),
      providers_(paths_.known_hosts(), cloud_options(record_)) {}

Status EarlyIslands::start() {
  // A resumed run may only have to deliver, which its controller decides.
  if (!head_offer(record_).slot.is_rented() || record_.resumed > 0 || !head_boots_quickly(paths_)) {
    return Unit{};
  }
  YETO_ASSIGN(journal_, Journal::open(paths_.journal()));
  const RentHooks hooks{.fill = std::bind_front(&EarlyIslands::fill, this),
                        .secrets = secrets_for(Holder::kHead, record_.run_spec())};
  renter_.emplace(paths_, Rentals(rent_config(record_), {}, steady_wall_now()), *journal_,
                  providers_, hooks);
  for (const auto& [seat, offers] : record_.offers) {
    renter_->rentals().start(seat, 0);
  }
  stage_ = Stage::kRenting;
  return Unit{};
}

void EarlyIslands::step(const Rental* head, const std::string& relay) {
  if (!renter_) {
    return;
  }
  Rentals& rentals = renter_->rentals();
  if (head != nullptr && head->ending) {  // The next one may take long, and has another address.
    stage_ = Stage::kReleasing;
    rentals.close();
  }
  renter_->step([](const Event&) {});
  if (!relay.empty() && !has_head_) {
    relay_ = relay;
    has_head_ = true;
    deadline_ = monotonic_now() + kIslandsAwaited;
    rentals.rent_no_more();
  }
  const bool is_ready = has_head_ && (!rentals.is_provisioning() || monotonic_now() > deadline_);
  if (stage_ == Stage::kReleasing ? rentals.closed() : is_ready) {
    finish(Stage::kHandedOver);
  }
}

void EarlyIslands::finish(Stage end) {
  stage_ = end;
  renter_.reset();
  journal_.reset();
}

void EarlyIslands::abandon() {
  if (is_active()) {
    finish(Stage::kAbandoned);
    RentConfig config = rent_config(record_);
    config.teardown = kAbandonLimit;
    static_cast<void>(
        give_back(paths_, record_, config, paths_.journal()));  // yeto down repeats it.
  }
}

Status EarlyIslands::await_handover() const {
  while (stage_ < Stage::kHandedOver) {
    ::poll(nullptr, 0, 50);
  }
  return stage_ == Stage::kHandedOver ? Status() : fail(ErrorCode::kClosed, "the launch has ended");
}

Status EarlyIslands::fill(const Machine& machine, const std::filesystem::path& folder) const {
  while (!has_head_) {
    if (stage_ != Stage::kRenting) {
      return fail(ErrorCode::kClosed, "the run has no head node");
    }
    ::poll(nullptr, 0, 50);
  }
  YETO_TRY(fill_for_island(paths_, record_, machine, folder));
  return put_file(RunPaths{folder}.relay_address(), relay_);
}

}  // namespace yeto::fleet
