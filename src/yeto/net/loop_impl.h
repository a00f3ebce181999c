// SPDX-License-Identifier: Apache-2.0
// Inside of Loop, for the .cc files of this room only.
#pragma once

#include <asio/executor_work_guard.hpp>
#include <asio/io_context.hpp>
#include <asio/steady_timer.hpp>
#include <memory>
#include <unordered_map>

#include "yeto/net/loop.h"
#include "yeto/net/shared_work.h"

namespace yeto::net {

struct Loop::Impl {
  // Outlives `io`, whose end destroys callbacks; what they own may still cancel a timer. Each timer
  // is owned by its own callback.
  std::unordered_map<TimerId, std::weak_ptr<asio::steady_timer>> timers;
  TimerId last_timer = 0;
  asio::io_context io{1};
  asio::executor_work_guard<asio::io_context::executor_type> work{io.get_executor()};
  std::unique_ptr<SharedWork> shared_work;  // Null with one thread. Its tasks own sockets of `io`.
};

}  // namespace yeto::net
