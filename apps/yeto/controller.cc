// SPDX-License-Identifier: Apache-2.0
// `yeto _controller RUN_DIR`: the controller of one run. Started by launch; started by hand it
// takes over a run whose controller is gone. TERM means `yeto down`, except on a head.
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <unistd.h>

#include <array>
#include <cstdio>
#include <filesystem>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/clock.h"
#include "yeto/fleet/control/run_machines.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/controller.h"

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

// A head has programs of its own, and not the submitter's folders.
Result<fleet::RunRecord> record_here(const fleet::RunPaths& paths) {
  YETO_ASSIGN(fleet::RunRecord record, fleet::read_run_record(paths));
  if (is_far(paths)) {
    return fail(ErrorCode::kConflict, "the run's controller belongs on another machine", "",
                "yeto launch --resume-run " + record.name);
  }
  if (record.has_head()) {
    YETO_ASSIGN(record.programs, fleet::own_programs());
    record.output = record.output.starts_with('/') ? "" : record.output;
  }
  return record;
}

// The submitter ends a head when it has fetched the result. One that is paid for leaves by itself,
// unless something would be lost with it, if only the news of how the run has ended.
void wait_for_submitter(const fleet::RunPaths& paths, const fleet::RunRecord& record,
                        fleet::RunMachines& machines, int wake) {
  std::error_code problem;
  const bool untrained = !std::filesystem::exists(paths.description(), problem) &&
                         !std::filesystem::exists(paths.artifacts(), problem);
  bool stored = machines.store_end();
  const auto leaves = [&] {
    return (stored || untrained) && fleet::head_offer(record).slot.is_rented();
  };
  const Nanos end = monotonic_now() + 300 * kSecond;
  while (down_seen == 0 && !machines.fenced() && !(leaves() && monotonic_now() > end) &&
         machines.listen()) {
    wait_on(wake, 5 * kSecond);
    stored = stored || machines.store_end();
  }
}

}  // namespace

int run_controller(int argc, char** argv) {
  if (argc != 2) {
    std::fputs("usage: yeto _controller RUN_DIR\n", stderr);
    return 64;
  }
  std::error_code problem;
  const std::filesystem::path folder = std::filesystem::canonical(argv[1], problem);
  const fleet::RunPaths paths{problem ? std::filesystem::path(argv[1]) : folder};
  const Result<fleet::RunRecord> record = record_here(paths);
  if (!record) {
    std::fputs(record.error().text().c_str(), stderr);
    return error_exit_code(record.error().code);
  }
  std::array<int, 2> ends{};
  if (!install(ends)) {
    std::fputs("error[E_IO]: cannot make a pipe\n", stderr);
    return 1;
  }
  fleet::LocalSpawner spawner;
  if (record->has_head()) {  // its machine goes down; the islands wait for the next head
    ::signal(SIGTERM, SIG_DFL);
  }
  fleet::RunMachines machines(paths, *record);
  fleet::Controller controller(
      paths, *record, spawner, machines,
      {fleet::own_handle(), [&] { return down_seen != 0 || machines.down_requested(); },
       [&](Nanos limit) { wait_on(ends[0], limit); }});
  const Result<int> code = controller.run();
  if (!code) {
    std::fputs(code.error().text().c_str(), stderr);
    return error_exit_code(code.error().code);
  }
  if (record->has_head()) {
    wait_for_submitter(paths, *record, machines, ends[0]);
  } else {
    machines.store_end();
  }
  return *code;
}

}  // namespace yeto::apps
