// SPDX-License-Identifier: Apache-2.0
// ChildProcess starts a program, holds the descriptors that lead to it, and collects its exit
// status. Any thread may start one; a single object is not thread-safe.
#pragma once

#include <sys/types.h>

#include <deque>
#include <filesystem>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/clock.h"
#include "yeto/base/files.h"
#include "yeto/base/result.h"

namespace yeto {

// Where the child's standard streams lead. stdin is /dev/null except with kSocket.
enum class ChildStreams {
  kPipes,       // stdout to out(), stderr to err()
  kStdoutPipe,  // stdout to out(); stderr is this process's
  kSocket,      // stdin and stdout to the socket out(), stderr to err()
  kLogFile,     // stdout and stderr are appended to `log_file`
};

// With kOwn and kOwnSession the child also starts with no blocked or ignored signal.
enum class ChildGroup {
  kShared,      // this process's group, so Ctrl-C at a terminal reaches the child too
  kOwn,         // a new process group
  kOwnSession,  // a new session, so the child survives the terminal
};

struct ChildOptions {
  std::vector<std::string> argv = {};  // argv[0] is looked up on PATH unless it has a slash
  std::vector<std::string> env = {};   // "KEY=VALUE"; added to, and overrides, the inherited ones
  ChildStreams streams = ChildStreams::kPipes;
  ChildGroup group = ChildGroup::kOwn;
  std::filesystem::path log_file = {};
  bool keep_running = false;  // the destructor leaves the child running instead of killing it
  std::string where = {};     // `where` and `hint` of the error if the program cannot be started
  std::string hint = {};
};

struct ExitStatus {
  std::optional<int> code = {};  // empty if a signal ended the process or the status is lost
  int signal = 0;

  // "exit 3" or "killed by signal 9".
  std::string text() const;
};

class ChildProcess {
 public:
  // Fails with kSetup if the program cannot be started.
  static Result<ChildProcess> start(ChildOptions options);
  ChildProcess(ChildProcess&& other) noexcept;
  ChildProcess& operator=(ChildProcess&&) = delete;
  ~ChildProcess();

  pid_t pid() const { return pid_; }
  FileHandle& out() { return out_; }
  FileHandle& err() { return err_; }

  // Returns the exit status if the child has ended. Never blocks.
  std::optional<ExitStatus> poll();
  ExitStatus wait();
  // Sends SIGKILL to the child alone, unless its exit status has been collected.
  void kill() const;
  // Waits up to `grace` for the child to end, then kills it and the process group that it leads.
  ExitStatus stop(Nanos grace);

 private:
  ChildProcess() = default;
  void reap(int flags);

  pid_t pid_ = 0;
  bool keep_running_ = false;
  FileHandle out_;
  FileHandle err_;
  std::optional<ExitStatus> status_;
};

// Copies a child's stderr to the log line by line, and keeps the last five lines for an error
// message. Lines longer than 4096 bytes are split.
class StderrLog {
 public:
  explicit StderrLog(std::string who) : who_(std::move(who)) {}
  // Reads to the end of the stream, which closes `pipe`, or until a non-blocking read would wait.
  void read_from(FileHandle& pipe);
  // "line | line"; empty if the child wrote nothing.
  std::string last_lines() const;

 private:
  void end_line();

  std::string who_;
  std::string line_;
  std::deque<std::string> last_lines_;
};

}  // namespace yeto
