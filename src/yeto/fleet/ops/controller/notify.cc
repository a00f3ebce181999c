// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/controller/notify.h"

#include <cstdlib>

#include "yeto/base/json_impl.h"
#include "yeto/base/log.h"
#include "yeto/bridge/bridge.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::fleet::ops {
namespace {

constexpr Nanos kNotifyPoll = 2 * kSecond;
constexpr Nanos kNotifyLimit = 20 * kSecond;  // For one message with its retries.
constexpr int kNotifyTries = 3;
constexpr Nanos kProblemLasts = 30 * kSecond;
constexpr Nanos kProblemForgotten = 3600 * kSecond;
constexpr Nanos kMessagesApart = 60 * kSecond;
constexpr std::size_t kProblemsNamedMax = 10;

void pause_unless(Nanos duration, const std::function<bool()>& cancelled) {
  for (const Nanos end = monotonic_now() + duration; !cancelled() && monotonic_now() < end;) {
    sleep_seconds(0.05);
  }
}

std::string notification_text(const RunStatus& run) {
  std::string out = run.over ? strf("Yeto run {} has ended: {}\n", run.name, run.shown_state())
                             : strf("Yeto run {} has a problem\n", run.name);
  for (std::size_t i = 0; i < std::min(run.problems.size(), kProblemsNamedMax); ++i) {
    out += problem_text(run.problems[i], "  problem");
  }
  if (run.problems.size() > kProblemsNamedMax) {
    out += strf("  for the other problems: yeto status {}\n", run.name);
  }
  const double spent = run.spent_usd.value_or(0);
  return out + result_text(run) + (spent > 0 ? strf("  spent {:.2f} $\n", spent) : "");
}

bool send_notification(
    const RunStatus& run, const std::function<bool()>& cancelled = [] { return false; }) {
  const Nanos deadline = monotonic_now() + kNotifyLimit;
  const auto gives_up = [&] { return cancelled() || monotonic_now() > deadline; };
  const bridge::CancelScope scope(gives_up);
  const std::string params =
      json_line({{"target", read_text_file(run.paths.notify_target()).value_or("")},
                 {"text", notification_text(run)},
                 {"event", run.over ? "end" : "problem"},
                 {"status", status_json(run)}});
  bridge::Bridge sender({"notify", {}});
  Result<std::string> sent = sender.call("send", params, kNotifyLimit);
  for (int tries = 1; !sent && tries < kNotifyTries && !gives_up(); ++tries) {
    pause_unless(tries * kSecond, gives_up);
    sent = sender.call("send", params, kNotifyLimit);
  }
  if (!sent && !cancelled()) {
    log(LogLevel::kWarn, "notify", "a notification was not sent: {}",
        gives_up() ? "the receiver took too long" : sent.error().what);
  }
  return sent.has_value();
}

// The end is not in state.json until the machines are released.
RunStatus status_at_end(const RunPaths& paths, const CoreView& end) {
  RunLook look = look_at(paths);
  StoredState state = look.state.value_or(StoredState{});
  state.state = end.state;
  state.exit = end.exit;
  state.error = end.error;
  state.artifact = end.artifact;
  state.steps = end.steps;
  if (look.record && look.record->has_head() && end.artifact.starts_with('/')) {
    state.artifact = strf("on the head node; yeto status {} downloads it", look.name);
  }
  look.state = std::move(state);
  return status_of(look);
}

}  // namespace

std::string take_notify_target(config::ParsedLine& line) {
  std::string target = line.values.text("notify", variable("YETO_NOTIFY"));
  line.values.forget("notify");
  ::unsetenv("YETO_NOTIFY");
  for (FlagError& error : line.errors) {
    if (error.flag == "--notify") {
      error = config::flag_error_of({error.code, "--notify takes one URL or command", "",
                                     "give it once, on one line and in quotes"});
    }
  }
  return target;
}

Status check_notify_target(const std::string& target, bool on_head) {
  if (!target.empty() && target != "off") {
    const std::string params = json_line({{"target", target}, {"on_head", on_head}});
    YETO_TRY(bridge::Bridge({"notify", {}}).call("check", params, 60 * kSecond));
  }
  return Unit{};
}

Status store_notify_target(const RunPaths& paths, const std::string& target) {
  return target.empty()
             ? Unit{}
             : write_file_atomic(paths.notify_target(), target == "off" ? "" : target, 0600);
}

std::vector<RunProblem> ProblemFilter::due(const std::vector<RunProblem>& problems, Nanos now) {
  std::vector<RunProblem> out;
  for (const RunProblem& problem : problems) {
    Seen& seen = seen_.try_emplace(problem.key(), Seen{now}).first->second;
    seen.last = now;
    // The budget's forecast follows the speed, which is unsteady after each start.
    const bool may_pass =
        problem.code == "budget" || (problem.degrades && problem.code != "stalled");
    const bool lasts = !may_pass || now - seen.first >= kProblemLasts;
    if (lasts && !seen.reported && now >= quiet_until_) {
      out.push_back(problem);
    }
  }
  std::erase_if(seen_, [&](const auto& one) {
    return now - one.second.last > (one.second.reported ? kProblemForgotten : kProblemLasts);
  });
  quiet_until_ = out.empty() ? quiet_until_ : now + kMessagesApart;
  return out;
}

void ProblemFilter::reported(const std::vector<RunProblem>& problems) {
  for (const RunProblem& problem : problems) {
    seen_[problem.key()].reported = true;
  }
}

Notifier::Notifier(RunPaths paths, std::set<std::string> codes)
    : paths_(std::move(paths)),
      codes_(std::move(codes)),
      done_(size_of(paths_.notify_target()) == 0) {
  if (!done_) {
    watcher_ = JoiningThread([this] { watch(); });
  }
}

Notifier::~Notifier() { closing_ = true; }

bool Notifier::report_end(const CoreView& end) {
  if (!done_ && !closing_.exchange(true)) {
    end_sender_ = JoiningThread([this, run = status_at_end(paths_, end)] {
      send_notification(run);
      done_ = true;
    });
  }
  return done_;
}

void Notifier::watch() {
  const auto closing = [this] { return closing_.load(); };
  ProblemFilter filter;
  for (pause_unless(kNotifyPoll, closing); !closing_; pause_unless(kNotifyPoll, closing)) {
    RunStatus run = read_status(paths_);
    // The message of the end is near, and has the problems of the result.
    const bool ends =
        run.phase == "FINISHING" || run.phase == "DELIVERING" || run.phase == "TEARDOWN";
    std::erase_if(run.problems, [&](const RunProblem& problem) {
      return codes_.empty() ? problem.code == "ended_early" || (ends && !problem.degrades)
                            : !codes_.contains(problem.code);
    });
    run.problems = filter.due(run.problems, monotonic_now());
    if (!run.problems.empty() && send_notification(run, closing)) {
      filter.reported(run.problems);
    }
  }
}

bool notify_now(const RunPaths& paths) {
  return size_of(paths.notify_target()) > 0 && send_notification(read_status(paths));
}

void notify_of_leftovers(const RunPaths& paths) {
  if (read_state(paths).value_or(StoredState{}).state == RunState::kTeardownIncomplete) {
    notify_now(paths);
  }
}

}  // namespace yeto::fleet::ops
