// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/text_worker.h"

#include <fcntl.h>
#include <sys/socket.h>

#include <cerrno>
#include <cstring>
#include <utility>

#include "yeto/base/process.h"

namespace yeto::data {
namespace {

void make_nonblocking(int fd) { ::fcntl(fd, F_SETFL, ::fcntl(fd, F_GETFL) | O_NONBLOCK); }

bool is_only_busy(int error) { return error == EAGAIN || error == EWOULDBLOCK; }

}  // namespace

Result<std::unique_ptr<TextWorker>> TextWorker::start(std::vector<std::string> command) {
  // The child has its own process group, so only this process handles Ctrl-C.
  YETO_ASSIGN(ChildProcess child, ChildProcess::start({.argv = std::move(command),
                                                       .streams = ChildStreams::kSocket,
                                                       .where = "text worker",
                                                       .hint = kPythonHint}));
  make_nonblocking(child.out().get());
  make_nonblocking(child.err().get());
  return std::unique_ptr<TextWorker>(new TextWorker(std::move(child)));
}

void TextWorker::send(std::string frame) { out_.push_back(std::move(frame)); }

void TextWorker::add_polls(std::vector<pollfd>& out) {
  const short events = out_.empty() ? POLLIN : POLLIN | POLLOUT;
  out.push_back({socket_, events, 0});
  if (child_.err()) {
    out.push_back({child_.err().get(), POLLIN, 0});
  }
}

bool TextWorker::pump() {
  stderr_.read_from(child_.err());
  // Reads even where writing failed: answers may have come before the end.
  const bool written = write_some();
  return read_some() && written;
}

bool TextWorker::write_some() {
  while (!out_.empty()) {
    const std::string& frame = out_.front();
    const ssize_t sent = ::send(socket_, frame.data() + out_done_, frame.size() - out_done_,
                                MSG_NOSIGNAL | MSG_DONTWAIT);
    if (sent < 0) {
      if (errno == EINTR) {
        continue;
      }
      return is_only_busy(errno);
    }
    out_done_ += static_cast<std::size_t>(sent);
    if (out_done_ == frame.size()) {
      out_.pop_front();
      out_done_ = 0;
    }
  }
  return true;
}

bool TextWorker::read_some() {
  char piece[1 << 16];
  for (;;) {
    const ssize_t got = ::recv(socket_, piece, sizeof piece, MSG_DONTWAIT);
    if (got > 0) {
      in_.append(piece, static_cast<std::size_t>(got));
    } else if (got < 0 && errno == EINTR) {
      continue;
    } else {
      return got < 0 && is_only_busy(errno);
    }
  }
}

std::optional<std::string> TextWorker::take_frame() {
  std::uint32_t bytes = 0;
  const std::size_t there = in_.size() - in_taken_;
  if (there < sizeof bytes) {
    return std::nullopt;
  }
  std::memcpy(&bytes, in_.data() + in_taken_, sizeof bytes);
  if (there - sizeof bytes < bytes) {
    return std::nullopt;
  }
  std::string out = in_.substr(in_taken_ + sizeof bytes, bytes);
  in_taken_ += sizeof bytes + bytes;
  if (in_taken_ >= in_.size() / 2) {  // so each byte is moved once at most
    in_.erase(0, in_taken_);
    in_taken_ = 0;
  }
  return out;
}

std::string TextWorker::end(Nanos grace) {
  const std::string how = child_.stop(grace).text();
  stderr_.read_from(child_.err());
  const std::string said = stderr_.last_lines();
  return said.empty() ? how : how + ": " + said;
}

}  // namespace yeto::data
