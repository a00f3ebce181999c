// SPDX-License-Identifier: Apache-2.0
// Ctrl-C and the other signals that ask a command to end.
#include <algorithm>
#include <atomic>
#include <csignal>

#include "cli.h"
#include "yeto/base/clock.h"

namespace yeto::apps {
namespace {

// Workers read these too.
std::atomic<int> ctrl_c_seen = 0;
std::atomic<bool> termination_seen = false;

void on_interrupt(int signal) {
  if (signal == SIGINT) {
    ctrl_c_seen += 1;
  } else {
    termination_seen = true;
  }
}

}  // namespace

void catch_interrupt(std::initializer_list<int> signals) {
  struct sigaction action{};
  action.sa_handler = on_interrupt;
  sigemptyset(&action.sa_mask);
  // No SA_RESTART: a wait ends when Ctrl-C comes.
  for (const int signal : signals) {
    ::sigaction(signal, &action, nullptr);
  }
}

bool interrupted() { return ctrl_c_seen > 0 || termination_seen; }
int ctrl_c_count() { return ctrl_c_seen; }
bool was_terminated() { return termination_seen; }

void wait_seconds(double duration) {
  const Nanos end = monotonic_now() + from_seconds(duration);
  for (Nanos now = monotonic_now(); now < end && !interrupted(); now = monotonic_now()) {
    ops::sleep_seconds(std::min(seconds(end - now) + 0.001, 0.2));
  }
}

}  // namespace yeto::apps
