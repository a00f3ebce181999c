// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/capture.h"

#include <poll.h>
#include <unistd.h>

#include <array>
#include <cerrno>

#include "yeto/base/child_process.h"

namespace yeto {
namespace {

// What comes on either within a moment, so that neither can fill up and stop the program. False if
// nothing came.
bool read_some(std::vector<pollfd>& files, Captured& into,
               const std::function<void(std::string_view)>& on_err) {
  const bool open = files[0].fd >= 0 || files[1].fd >= 0;
  if (::poll(files.data(), files.size(), open ? 100 : 1) <= 0) {
    return false;
  }
  for (std::size_t i = 0; i < files.size(); ++i) {
    if (files[i].fd < 0 || files[i].revents == 0) {
      continue;
    }
    std::array<char, 1 << 14> piece{};
    const ssize_t count = ::read(files[i].fd, piece.data(), piece.size());
    if (count > 0) {
      const std::string_view text(piece.data(), static_cast<std::size_t>(count));
      (i == 0 ? into.out : into.err).append(text);
      if (on_err && i == 1) {
        on_err(text);
      }
    } else if (count == 0 || errno != EINTR) {
      files[i].fd = -1;
    }
  }
  return true;
}

}  // namespace

Result<Captured> run_captured(std::vector<std::string> argv,
                              const std::function<void(std::string_view)>& on_err,
                              const std::function<bool()>& go_on) {
  YETO_ASSIGN(ChildProcess child,
              ChildProcess::start({.argv = std::move(argv), .group = ChildGroup::kShared}));
  Captured captured;
  std::vector<pollfd> files = {pollfd{child.out().get(), POLLIN, 0},
                               pollfd{child.err().get(), POLLIN, 0}};
  // Its end counts, not that of the pipes: what it has started may keep them open.
  while (!child.poll()) {
    read_some(files, captured, on_err);
    if (go_on && !go_on()) {
      child.kill();
    }
  }
  while (read_some(files, captured, on_err)) {
  }
  const ExitStatus status = child.wait();
  captured.exit = status.signal != 0 ? 128 + status.signal : status.code.value_or(0);
  return captured;
}

}  // namespace yeto
