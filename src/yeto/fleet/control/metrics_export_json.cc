// SPDX-License-Identifier: Apache-2.0
#include <poll.h>

#include "yeto/base/json_impl.h"
#include "yeto/base/log.h"
#include "yeto/base/words.h"
#include "yeto/bridge/bridge.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/control/metrics_export.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kExportCallLimit = 300 * kSecond;
constexpr Nanos kExportInterval = 2 * kSecond;
constexpr Nanos kExportRetryMin = 5 * kSecond;
constexpr Nanos kExportRetryMax = 300 * kSecond;
constexpr Nanos kExportFinishLimit = 90 * kSecond;
constexpr Nanos kExportHurryLimit = 10 * kSecond;

Result<std::string> call_client(bridge::Bridge& client, const char* method, const Json& params) {
  return client.call(method, compact_json(params), metrics_call_limit());
}

}  // namespace

MetricsTarget wandb_target(const RunRecord& record) {
  return {"wandb", record.run_spec().wandb != WandbMode::kOff,
          "to complete it, run yeto-wandb-tape with the run's name"};
}

MetricsTarget tensorboard_target(const RunRecord& record) {
  return {"tensorboard", record.run_spec().writes_tensorboard,
          "yeto plot and yeto dashboard show all metrics"};
}

Nanos metrics_call_limit() {
  Nanos limit = kExportCallLimit;
  for (const char* name : {"WANDB__SERVICE_WAIT", "WANDB_INIT_TIMEOUT"}) {
    const double wait_s = number_of(variable(name)).value_or(0);
    limit += wait_s > 0 ? from_seconds(std::min(wait_s, 86400.0)) : 0;
  }
  return limit;
}

MetricsExport::MetricsExport(RunPaths paths, MetricsTarget target)
    : paths_(std::move(paths)), target_(target), done_(!target.is_on) {}

MetricsExport::~MetricsExport() { deadline_ = 0; }

bool MetricsExport::poll(std::optional<RunState> end, bool hurry) {
  if (end) {
    run_failed_ = end == RunState::kFailed;
    const Nanos limit = hurry ? kExportHurryLimit : kExportFinishLimit;
    deadline_ = std::min(deadline_.load(), monotonic_now() + limit);
  }
  if (!done_ && !std::exchange(started_, true)) {
    thread_ = JoiningThread([this] { retry_until_end(); });
  }
  return done_;
}

void MetricsExport::retry_until_end() {
  const bridge::CancelScope scope([this] { return monotonic_now() > deadline_; });
  Status sent = upload_until_end();
  for (Nanos wait = kExportRetryMin; !sent && !ending();
       wait = std::min(2 * wait, kExportRetryMax)) {
    log(LogLevel::kWarn, target_.part, "{}; training is not affected, next attempt in {}",
        sent.error().what, human_seconds(seconds(wait)));
    pause(wait);
    sent = upload_until_end();
  }
  if (!sent) {
    log(LogLevel::kWarn, target_.part, "the upload is incomplete: {}; {}",
        monotonic_now() > deadline_ ? "it took too long" : sent.error().what, target_.remedy);
  }
  done_ = true;
}

// Each attempt has a new client, which finds out where to continue.
Status MetricsExport::upload_until_end() {
  bridge::Bridge client({target_.part, {}});
  std::error_code problem;
  const std::string folder = std::filesystem::absolute(paths_.root, problem).string();
  for (; !ending(); pause(kExportInterval)) {
    YETO_TRY(call_client(client, "upload", {{"folder", folder}}));
  }
  YETO_TRY(call_client(client, "finish", {{"folder", folder}, {"failed", run_failed_.load()}}));
  return Unit{};
}

void MetricsExport::pause(Nanos duration) const {
  for (const Nanos end = monotonic_now() + duration; !ending() && monotonic_now() < end;) {
    ::poll(nullptr, 0, 100);
  }
}

}  // namespace yeto::fleet
