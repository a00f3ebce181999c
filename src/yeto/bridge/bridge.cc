// SPDX-License-Identifier: Apache-2.0
#include "yeto/bridge/bridge.h"

#include <poll.h>
#include <signal.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/process.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/bridge/rpc.h"

namespace yeto::bridge {
namespace {

constexpr std::size_t kMaxStarts = 3;
constexpr Nanos kStartWindow = 60 * kSecond;
constexpr Nanos kAskEvery = 100 * kMillisecond;  // whether the call is cancelled

}  // namespace

Bridge::Bridge(BridgeOptions options) : options_(std::move(options)) {}

Bridge::~Bridge() {
  stopped_ = true;
  MutexLock lock(call_mutex_);
  end_child(options_.stop_grace);
}

std::string Bridge::place() const { return strf("bridge {}", options_.name); }

void Bridge::stop() {
  stopped_ = true;
  const pid_t pid = pid_.exchange(0);
  if (pid > 0) {
    ::kill(pid, SIGKILL);  // the call in progress sees the end of its stream
  }
}

// ---- the child

Status Bridge::start() {
  if (child_) {
    return Unit{};
  }
  const Nanos now = monotonic_now();
  while (!starts_.empty() && now - starts_.front() > kStartWindow) {
    starts_.pop_front();
  }
  if (starts_.size() >= kMaxStarts) {
    return fail(ErrorCode::kSetup,
                strf("the Python helper process exited {} times within a minute; it will not be "
                     "restarted until that minute is over",
                     kMaxStarts),
                place(), "see its output in the log");
  }
  starts_.push_back(now);
  std::vector<std::string> command = options_.command;
  if (command.empty()) {
    YETO_ASSIGN(const std::string python, find_python());
    command = {python, "-m", "yeto.bridge", options_.name};
  }
  // The child has its own process group, so Ctrl-C does not end it while its parent still needs it.
  YETO_ASSIGN(ChildProcess child, ChildProcess::start({.argv = std::move(command),
                                                       .streams = ChildStreams::kSocket,
                                                       .where = place(),
                                                       .hint = kPythonHint}));
  child_.emplace(std::move(child));
  received_.clear();
  pid_ = child_->pid();
  stderr_reader_ =
      JoiningThread([this, pipe = std::move(child_->err())]() mutable { stderr_.read_from(pipe); });
  return Unit{};
}

std::string Bridge::end_child(Nanos grace) {
  if (!child_) {
    return "not running";
  }
  pid_ = 0;
  child_->out().reset();
  const ExitStatus status = child_->stop(grace);
  child_.reset();
  stderr_reader_.join();
  return status.text();
}

Error Bridge::died() {
  // A child that closes its side but lives on is of no use either.
  const std::string how = end_child(options_.stop_grace);
  if (stopped_) {
    return {ErrorCode::kClosed, "the Python helper process was stopped", place(), ""};
  }
  const std::string said = stderr_.last_lines();
  return {ErrorCode::kClosed, strf("the Python helper process ended ({}) during a request", how),
          said.empty() ? place() : strf("{}: {}", place(), said),
          "try again; the process is restarted automatically"};
}

// ---- calls

Status Bridge::wait_for(short events, Nanos deadline) {
  for (;;) {
    if (CancelScope::is_cancelled()) {
      end_child(0);
      return fail(ErrorCode::kClosed, "interrupted", place());
    }
    const Nanos left = deadline - monotonic_now();
    if (left <= 0) {
      end_child(0);
      return fail(ErrorCode::kTimeout, "the Python helper process timed out and was killed",
                  place(), "try again; the process is restarted automatically");
    }
    pollfd entry{child_->out().get(), events, 0};
    const auto millis = static_cast<int>(std::min(left, kAskEvery) / kMillisecond + 1);
    const int ready = ::poll(&entry, 1, millis);
    if (ready > 0) {
      return Unit{};
    }
    if (ready < 0 && errno != EINTR) {
      return fail(io_error("cannot wait for the Python helper process", place(), errno));
    }
  }
}

Status Bridge::send(std::string_view line, Nanos deadline) {
  while (!line.empty()) {
    const ssize_t sent =
        ::send(child_->out().get(), line.data(), line.size(), MSG_NOSIGNAL | MSG_DONTWAIT);
    if (sent >= 0) {
      line.remove_prefix(static_cast<std::size_t>(sent));
    } else if (errno == EAGAIN || errno == EWOULDBLOCK) {
      YETO_TRY(wait_for(POLLOUT, deadline));
    } else if (errno != EINTR) {
      return fail(died());
    }
  }
  return Unit{};
}

Result<std::string> Bridge::receive(Nanos deadline) {
  const Nanos patience = deadline - monotonic_now();
  std::size_t searched = 0;
  for (;;) {
    const std::size_t at = received_.find('\n', searched);
    if (at != std::string::npos) {
      std::string line = received_.substr(0, at);
      received_.erase(0, at + 1);
      return line;
    }
    searched = received_.size();
    if (searched > kMaxReplyBytes) {
      end_child(0);
      return fail(ErrorCode::kProtocol, "the reply of the Python helper process is too long",
                  place());
    }
    char buffer[16384];
    // NOLINTNEXTLINE(clang-analyzer-unix.BlockInCriticalSection): it does not wait
    const ssize_t got = ::recv(child_->out().get(), buffer, sizeof buffer, MSG_DONTWAIT);
    if (got > 0) {
      received_.append(buffer, static_cast<std::size_t>(got));
      if (buffer[0] == ' ') {  // Spaces before the answer say that a long transfer makes progress.
        deadline = monotonic_now() + patience;
      }
    } else if (got < 0 && (errno == EAGAIN || errno == EWOULDBLOCK)) {
      YETO_TRY(wait_for(POLLIN, deadline));
    } else if (got == 0 || errno != EINTR) {
      return fail(died());
    }
  }
}

Result<std::string> Bridge::call(std::string_view method, std::string_view params, Nanos timeout) {
  MutexLock lock(call_mutex_);
  if (stopped_) {
    return fail(ErrorCode::kClosed, "the Python helper process was stopped", place());
  }
  const Nanos deadline = monotonic_now() + timeout;
  YETO_TRY(start());
  if (stopped_) {  // meanwhile: stop() may have seen no child yet
    return fail(died());
  }
  const std::uint64_t id = next_id_++;
  YETO_ASSIGN(std::string line, request_line(id, method, params));
  YETO_TRY(send(line + "\n", deadline));
  YETO_ASSIGN(const std::string reply, receive(deadline));
  Result<std::string> result = parse_reply(reply, id);
  if (!result && result.error().code == ErrorCode::kProtocol) {
    end_child(0);  // what comes after it cannot be told apart
    return result;
  }
  starts_.clear();
  return result;
}

}  // namespace yeto::bridge
