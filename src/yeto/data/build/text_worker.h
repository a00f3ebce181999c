// SPDX-License-Identifier: Apache-2.0
// TextWorker: one child process `python -m yeto.text worker`. Nothing here waits: who owns it polls
// its descriptors and calls pump(). Not thread-safe. The child ends by itself when this process
// does, because its stdin ends.
#pragma once

#include <poll.h>
#include <sys/types.h>

#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/child_process.h"
#include "yeto/base/clock.h"
#include "yeto/base/result.h"

namespace yeto::data {

class TextWorker {
 public:
  // kSetup if the program cannot be started.
  static Result<std::unique_ptr<TextWorker>> start(std::vector<std::string> command);
  ~TextWorker() { end(); }
  TextWorker(const TextWorker&) = delete;
  TextWorker& operator=(const TextWorker&) = delete;

  void send(std::string frame);
  void add_polls(std::vector<pollfd>& out);
  // Moves bytes both ways as far as that goes without waiting. False once the child has closed its
  // side; frames that came before are still there.
  bool pump();
  std::optional<std::string> take_frame();  // the payload

  pid_t pid() const { return child_.pid(); }
  // Kills it if it is still there after `grace`. How it ended, and its last lines: "killed by
  // signal 9: line | line".
  std::string end(Nanos grace = 0);

 private:
  explicit TextWorker(ChildProcess child) : child_(std::move(child)) {}
  bool write_some();
  bool read_some();

  ChildProcess child_;
  int socket_ = child_.out().get();  // its stdin and stdout
  StderrLog stderr_{"text worker"};
  std::deque<std::string> out_;
  std::size_t out_done_ = 0;  // bytes of out_.front() that are written
  std::string in_;
  std::size_t in_taken_ = 0;  // bytes of in_ that were given out
};

}  // namespace yeto::data
