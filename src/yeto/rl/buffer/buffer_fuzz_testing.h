// SPDX-License-Identifier: Apache-2.0
// What the buffer's fuzz targets share. Whatever a decoder accepts must also be safe to act on, so
// they give their input to a trainer and a worker that poll.
#pragma once

#include <string>
#include <vector>

#include "yeto/base/fuzz_testing.h"
#include "yeto/rl/buffer/examples_testing.h"
#include "yeto/rl/buffer/reader.h"
#include "yeto/rl/buffer/writer.h"

namespace yeto::rl::examples {

// The input with a matching SHA-256. Without it nearly every mutation would stop at that check.
inline Bytes sealed(const std::uint8_t* data, std::size_t size) {
  Bytes bytes(data, data + size);
  seal(bytes);
  return bytes;
}

// One poll of a store that lists only `key` and answers every read with `content`.
inline void poll_one_object(Poller& poller, const std::string& key, const Bytes& content) {
  poller.begin_poll(0);
  while (poller.next(0) != nullptr) {
    poller.complete(Reply{{key}, content});
  }
}

inline void run_trainer(const Cut& start, const std::string& key, const Bytes& content) {
  ReaderSettings settings;
  settings.rules = {1, 2, true, true, 1, std::nullopt, start.seat, start.seats};
  Reader reader(settings, start);
  YETO_CHECK(reader.announce({"v", start.version}), "the trainer's own version is refused");
  poll_one_object(reader, key, content);
  reader.take();
  YETO_CHECK(reader.rounds().ledger().balances(), "the ledger does not balance");
  static_cast<void>(reader.cut_is_durable(reader.state()));
  poll_one_object(reader, key, content);
}

}  // namespace yeto::rl::examples
