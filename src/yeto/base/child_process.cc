// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/child_process.h"

#include <fcntl.h>
#include <signal.h>
#include <spawn.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <mutex>
#include <thread>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/log.h"
#include "yeto/base/process.h"

// The environment of this process. POSIX declares it in no header.
extern char** environ;

namespace yeto {
namespace {

constexpr std::size_t kStderrLinesKept = 5;
constexpr std::size_t kStderrLineBytesMax = 4096;

// No child inherits either end.
bool open_pair(bool socket, std::array<int, 2>& ends) {
#ifdef __linux__
  return (socket ? ::socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data())
                 : ::pipe2(ends.data(), O_CLOEXEC)) == 0;
#else
  return (socket ? ::socketpair(AF_UNIX, SOCK_STREAM, 0, ends.data()) : ::pipe(ends.data())) == 0 &&
         ::fcntl(ends[0], F_SETFD, FD_CLOEXEC) == 0 && ::fcntl(ends[1], F_SETFD, FD_CLOEXEC) == 0;
#endif
}

// Owns the two argument objects of posix_spawn, and the child's ends of its streams.
struct SpawnSetup {
  SpawnSetup() {
    ::posix_spawn_file_actions_init(&files);
    ::posix_spawnattr_init(&attributes);
  }
  ~SpawnSetup() {
    ::posix_spawn_file_actions_destroy(&files);
    ::posix_spawnattr_destroy(&attributes);
  }
  SpawnSetup(const SpawnSetup&) = delete;
  SpawnSetup& operator=(const SpawnSetup&) = delete;

  // Connects the child's descriptor `target` to a new pipe or socket, and returns this side's end.
  Result<FileHandle> connect(int target, bool socket) {
    std::array<int, 2> ends{};
    if (!open_pair(socket, ends)) {
      return fail(io_error("cannot create a pipe to a child process", "", errno));
    }
    child_ends.emplace_back(ends[1]);
    ::posix_spawn_file_actions_adddup2(&files, ends[1], target);
    return FileHandle(ends[0]);
  }

  void leave_group(bool new_session) {
    sigset_t signals;
    sigemptyset(&signals);
    ::posix_spawnattr_setsigmask(&attributes, &signals);
    for (const int signal : {SIGTERM, SIGINT, SIGHUP, SIGPIPE, SIGCHLD, SIGQUIT}) {
      sigaddset(&signals, signal);
    }
    ::posix_spawnattr_setsigdefault(&attributes, &signals);
    const int group = new_session ? POSIX_SPAWN_SETSID : POSIX_SPAWN_SETPGROUP;
    ::posix_spawnattr_setflags(
        &attributes, static_cast<short>(POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSIGDEF | group));
  }

  posix_spawn_file_actions_t files;
  posix_spawnattr_t attributes;
  std::vector<FileHandle> child_ends;
};

std::vector<std::string> with_inherited_environment(const std::vector<std::string>& own) {
  std::vector<std::string> out = own;
  for (char** entry = environ; *entry != nullptr; ++entry) {
    const std::string_view text(*entry);
    const std::string_view name = text.substr(0, text.find('=') + 1);
    if (std::ranges::none_of(own, [&](const std::string& one) { return one.starts_with(name); })) {
      out.emplace_back(text);
    }
  }
  return out;
}

}  // namespace

std::string ExitStatus::text() const {
  if (code) {
    return strf("exit {}", *code);
  }
  return signal != 0 ? strf("killed by signal {}", signal) : "exit status unknown";
}

Result<ChildProcess> ChildProcess::start(ChildOptions options) {
  YETO_CHECK(!options.argv.empty(), "a child process needs a program");
#ifndef __linux__
  // open_pair takes two steps here, and no other thread may start a child between them.
  static std::mutex starting;
  const std::lock_guard lock(starting);
#endif
  ChildProcess child;
  SpawnSetup setup;
  const bool socket = options.streams == ChildStreams::kSocket;
  if (options.streams == ChildStreams::kLogFile) {
    ::posix_spawn_file_actions_addopen(&setup.files, STDOUT_FILENO, options.log_file.c_str(),
                                       O_WRONLY | O_CREAT | O_APPEND, 0644);
    ::posix_spawn_file_actions_adddup2(&setup.files, STDOUT_FILENO, STDERR_FILENO);
  } else {
    YETO_ASSIGN(child.out_, setup.connect(STDOUT_FILENO, socket));
    if (options.streams != ChildStreams::kStdoutPipe) {
      YETO_ASSIGN(child.err_, setup.connect(STDERR_FILENO, false));
    }
  }
  if (socket) {
    ::posix_spawn_file_actions_adddup2(&setup.files, STDOUT_FILENO, STDIN_FILENO);
  } else {
    ::posix_spawn_file_actions_addopen(&setup.files, STDIN_FILENO, "/dev/null", O_RDONLY, 0);
  }
  if (options.group != ChildGroup::kShared) {
    setup.leave_group(options.group == ChildGroup::kOwnSession);
  }
  std::vector<std::string> env = with_inherited_environment(options.env);
  pid_t pid = 0;
  const int problem = ::posix_spawnp(&pid, options.argv[0].c_str(), &setup.files, &setup.attributes,
                                     exec_pointers(options.argv).data(), exec_pointers(env).data());
  if (problem != 0) {
    return fail(ErrorCode::kSetup,
                strf("cannot start {}: {}", options.argv[0], std::strerror(problem)),
                std::move(options.where), std::move(options.hint));
  }
  child.pid_ = pid;
  child.keep_running_ = options.keep_running;
  return child;
}

ChildProcess::ChildProcess(ChildProcess&& other) noexcept
    : pid_(std::exchange(other.pid_, 0)),
      keep_running_(other.keep_running_),
      out_(std::move(other.out_)),
      err_(std::move(other.err_)),
      status_(other.status_) {}

ChildProcess::~ChildProcess() {
  if (pid_ > 0 && !keep_running_) {
    stop(0);
  }
}

void ChildProcess::reap(int flags) {
  YETO_CHECK(pid_ > 0, "the child process was moved away");
  while (!status_) {
    int status = 0;
    const pid_t got = ::waitpid(pid_, &status, flags);
    if (got == 0) {
      return;
    }
    if (got > 0) {
      status_ = WIFEXITED(status) ? ExitStatus{.code = WEXITSTATUS(status)}
                                  : ExitStatus{.signal = WTERMSIG(status)};
    } else if (errno != EINTR) {
      status_ = ExitStatus{};  // SIGCHLD is ignored, so the system discarded the status.
    }
  }
}

std::optional<ExitStatus> ChildProcess::poll() {
  reap(WNOHANG);
  return status_;
}

ExitStatus ChildProcess::wait() {
  reap(0);
  return *status_;
}

void ChildProcess::kill() const {
  if (pid_ > 0 && !status_) {
    ::kill(pid_, SIGKILL);
  }
}

ExitStatus ChildProcess::stop(Nanos grace) {
  const Nanos deadline = monotonic_now() + grace;
  while (!poll()) {
    if (monotonic_now() >= deadline) {
      ::kill(-pid_, SIGKILL);  // This fails without effect if the child leads no group.
      kill();
      break;
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  return wait();
}

void StderrLog::read_from(FileHandle& pipe) {
  std::array<char, 4096> piece{};
  while (pipe) {
    const ssize_t got = ::read(pipe.get(), piece.data(), piece.size());
    if (got < 0 && errno == EAGAIN) {
      return;
    }
    if (got == 0 || (got < 0 && errno != EINTR)) {
      end_line();
      pipe.reset();
    }
    for (ssize_t i = 0; i < got; ++i) {
      const char c = piece[static_cast<std::size_t>(i)];
      if (c != '\n') {
        line_ += c;
      }
      if (c == '\n' || line_.size() >= kStderrLineBytesMax) {
        end_line();
      }
    }
  }
}

void StderrLog::end_line() {
  if (line_.empty()) {
    return;
  }
  log_line(LogLevel::kInfo, who_, line_);
  last_lines_.push_back(std::exchange(line_, {}));
  if (last_lines_.size() > kStderrLinesKept) {
    last_lines_.pop_front();
  }
}

std::string StderrLog::last_lines() const {
  std::string out;
  for (const std::string& line : last_lines_) {
    out += (out.empty() ? "" : " | ") + line;
  }
  return out;
}

}  // namespace yeto
