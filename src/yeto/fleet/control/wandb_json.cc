// SPDX-License-Identifier: Apache-2.0
#include <poll.h>

#include "yeto/base/json_impl.h"
#include "yeto/base/log.h"
#include "yeto/base/words.h"
#include "yeto/bridge/bridge.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/control/wandb.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kWandbCallLimit = 300 * kSecond;
constexpr Nanos kWandbInterval = 2 * kSecond;
constexpr Nanos kWandbRetryMin = 5 * kSecond;
constexpr Nanos kWandbRetryMax = 300 * kSecond;
constexpr Nanos kWandbFinishLimit = 90 * kSecond;
constexpr Nanos kWandbHurryLimit = 10 * kSecond;

Result<std::string> call_wandb(bridge::Bridge& client, const char* method, const Json& params) {
  Nanos limit = kWandbCallLimit;
  for (const char* name : {"WANDB__SERVICE_WAIT", "WANDB_INIT_TIMEOUT"}) {
    const double wait_s = number_of(variable(name)).value_or(0);
    limit += wait_s > 0 ? from_seconds(std::min(wait_s, 86400.0)) : 0;
  }
  return client.call(method, compact_json(params), limit);
}

}  // namespace

Result<WandbLogin> find_wandb_login(const RunRecord& record, bool verify) {
  const RunSpec spec = record.run_spec();
  if (spec.wandb == WandbMode::kOff) {
    return WandbLogin{};
  }
  bridge::Bridge client({"wandb", {}});
  YETO_ASSIGN(const std::string text, call_wandb(client, "check",
                                                 {{"project", spec.wandb_project},
                                                  {"online", spec.wandb == WandbMode::kOnline},
                                                  {"on_head", record.has_head()},
                                                  {"ask_server", verify}}));
  try {
    const auto answer = try_parse_json(text);
    return WandbLogin{answer.at("variables").get<std::vector<std::string>>(),
                      answer.at("note").get<std::string>()};
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "the Python helper process did not check the W&B login");
  }
}

WandbUploader::WandbUploader(RunPaths paths, const RunRecord& record)
    : paths_(std::move(paths)), done_(record.run_spec().wandb == WandbMode::kOff) {}

WandbUploader::~WandbUploader() { deadline_ = 0; }

bool WandbUploader::poll(std::optional<RunState> end, bool hurry) {
  if (end) {
    run_failed_ = end == RunState::kFailed;
    const Nanos limit = hurry ? kWandbHurryLimit : kWandbFinishLimit;
    deadline_ = std::min(deadline_.load(), monotonic_now() + limit);
  }
  if (!done_ && !std::exchange(started_, true)) {
    thread_ = JoiningThread([this] { retry_until_end(); });
  }
  return done_;
}

void WandbUploader::retry_until_end() {
  const bridge::CancelScope scope([this] { return monotonic_now() > deadline_; });
  Status sent = upload_until_end();
  for (Nanos wait = kWandbRetryMin; !sent && !ending(); wait = std::min(2 * wait, kWandbRetryMax)) {
    log(LogLevel::kWarn, "wandb", "{}; training is not affected, next attempt in {}",
        sent.error().what, human_seconds(seconds(wait)));
    pause(wait);
    sent = upload_until_end();
  }
  if (!sent) {
    log(LogLevel::kWarn, "wandb",
        "the upload is incomplete: {}; to complete it, run yeto-wandb-tape with the run's name",
        monotonic_now() > deadline_ ? "it took too long" : sent.error().what);
  }
  done_ = true;
}

// Each attempt has a new client, which asks the server where to continue.
Status WandbUploader::upload_until_end() {
  bridge::Bridge client({"wandb", {}});
  std::error_code problem;
  const std::string folder = std::filesystem::absolute(paths_.root, problem).string();
  for (; !ending(); pause(kWandbInterval)) {
    YETO_TRY(call_wandb(client, "upload", {{"folder", folder}}));
  }
  YETO_TRY(call_wandb(client, "finish", {{"folder", folder}, {"failed", run_failed_.load()}}));
  return Unit{};
}

void WandbUploader::pause(Nanos duration) const {
  for (const Nanos end = monotonic_now() + duration; !ending() && monotonic_now() < end;) {
    ::poll(nullptr, 0, 100);
  }
}

}  // namespace yeto::fleet
