// SPDX-License-Identifier: Apache-2.0
// `yeto _controller RUN_DIR`: the controller of one run. Started by launch; started by hand it
// takes over a run whose controller is gone. TERM means `yeto down`, except on a head.
// `yeto _follow RUN_DIR` follows the controller of a head node from the machine that launched it.
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <unistd.h>

#include <array>
#include <cstdio>
#include <filesystem>

#include "cli.h"
#include "verbs.h"
#include "yeto/fleet/ops/controller.h"
#include "yeto/fleet/ops/follow.h"
#include "yeto/fleet/providers/process.h"

namespace yeto::apps {
namespace {

volatile sig_atomic_t down_seen = 0;
int wake_pipe = -1;

// A byte in the pipe ends the wait of the main loop; only calls that are safe in a handler are
// used.
void on_signal(int number) {
  if (number != SIGCHLD) {
    down_seen = 1;
  }
  const int before = errno;
  const char byte = 0;
  [[maybe_unused]] const ssize_t count = ::write(wake_pipe, &byte, 1);
  errno = before;
}

bool install(std::array<int, 2>& ends) {
  if (::pipe(ends.data()) != 0) {
    return false;
  }
  for (const int end : ends) {
    ::fcntl(end, F_SETFD, FD_CLOEXEC);
    ::fcntl(end, F_SETFL, O_NONBLOCK);
  }
  wake_pipe = ends[1];
  struct sigaction action{};
  action.sa_handler = on_signal;
  action.sa_flags = SA_RESTART;
  ::sigemptyset(&action.sa_mask);
  for (const int number : {SIGTERM, SIGINT, SIGCHLD}) {
    ::sigaction(number, &action, nullptr);
  }
  ::signal(SIGHUP, SIG_IGN);
  ::signal(SIGPIPE, SIG_IGN);
  return true;
}

void wait_on(int wake, Nanos limit) {
  pollfd file{wake, POLLIN, 0};
  if (::poll(&file, 1, static_cast<int>(limit / kMillisecond)) > 0) {
    std::array<char, 256> bytes{};
    while (::read(wake, bytes.data(), bytes.size()) > 0) {
    }
  }
}

Result<int> control(const fleet::RunPaths& paths) {
  YETO_ASSIGN(const fleet::RunRecord record, ops::controller_record(paths));
  std::array<int, 2> ends{};
  if (!install(ends)) {
    return fail(ErrorCode::kIo, "cannot create a pipe");
  }
  if (record.has_head()) {  // Its machine is shutting down; the islands wait for the next head.
    ::signal(SIGTERM, SIG_DFL);
  }
  return ops::control_run(paths, record,
                          {fleet::own_handle(), [] { return down_seen != 0; },
                           [&](Nanos limit) { wait_on(ends[0], limit); }},
                          terminal());
}

}  // namespace

int run_controller(int argc, char** argv) {
  if (argc != 2) {
    std::fputs("usage: yeto _controller RUN_DIR\n", stderr);
    return 64;
  }
  std::error_code problem;
  const std::filesystem::path folder = std::filesystem::canonical(argv[1], problem);
  return exit_code(control({problem ? std::filesystem::path(argv[1]) : folder}), false);
}

int run_follow(int argc, char** argv) {
  const Status followed = ops::follow_head({argc == 2 ? argv[1] : ""}, terminal());
  return followed ? 0 : report(followed.error(), false);
}

}  // namespace yeto::apps
