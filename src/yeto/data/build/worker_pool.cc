// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/worker_pool.h"

#include <algorithm>
#include <cerrno>
#include <iterator>
#include <utility>

#include "yeto/base/log.h"

namespace yeto::data {
namespace {

constexpr const char* kPoolLog = "tokenizer workers";
constexpr int kSilentDeathsMax = 3;
constexpr Nanos kLastWords = kSecond;  // from the end of a worker's answers to that of its process

}  // namespace

WorkerPool::WorkerPool(PoolOptions options) : options_(std::move(options)) {}

Status WorkerPool::begin() { return workers_.empty() ? start_worker() : Status(Unit{}); }

Status WorkerPool::start_worker() {
  YETO_ASSIGN(std::unique_ptr<TextWorker> process, TextWorker::start(options_.command));
  process->send(
      frame_of(greeting_ ? settings_for_more(options_.settings, *greeting_) : options_.settings));
  workers_.push_back({std::move(process), false, {}, monotonic_now()});
  return Unit{};
}

Result<Greeting> WorkerPool::greeting() {
  YETO_TRY(begin());
  while (!greeting_) {
    YETO_TRY(poll_once(monotonic_now() + kSecond));
  }
  return *greeting_;
}

void WorkerPool::change_settings(std::string settings) {
  YETO_CHECK(idle(), "the settings of a busy pool were changed");
  options_.settings = std::move(settings);
  for (Worker& worker : workers_) {
    worker.process->send(frame_of(options_.settings));
  }
}

std::vector<pid_t> WorkerPool::pids() const {
  std::vector<pid_t> out;
  for (const Worker& worker : workers_) {
    out.push_back(worker.process->pid());
  }
  return out;
}

void WorkerPool::submit(std::vector<std::string> rows) {
  YETO_CHECK(!full(), "a batch was given to a full pool");
  const std::uint64_t number = first_ + batches_.size();
  const std::size_t count = rows.size();
  batches_.push_back({std::move(rows), std::vector<EncodedRow>(count), count});
  if (count > 0) {
    waiting_.push_back({number, 0, count, 0, false});
  }
}

Result<std::optional<std::vector<EncodedRow>>> WorkerPool::next(Nanos wait) {
  const Nanos until = monotonic_now() + wait;
  while (!batches_.empty()) {
    hand_out();
    if (batches_.front().missing == 0) {
      std::vector<EncodedRow> out = std::move(batches_.front().done);
      batches_.pop_front();
      ++first_;
      return out;
    }
    const bool all_busy = std::all_of(workers_.begin(), workers_.end(), [](const Worker& worker) {
      return worker.greeted && !worker.at_work.empty();
    });
    const bool may_grow = workers_.size() < options_.workers && silent_deaths_ < kSilentDeathsMax;
    if (!waiting_.empty() && all_busy && may_grow) {
      YETO_TRY(start_worker());
    }
    if (monotonic_now() >= until) {
      break;
    }
    YETO_TRY(poll_once(until));
  }
  return std::nullopt;
}

// Work goes to the worker that has least of it.
void WorkerPool::hand_out() {
  while (!waiting_.empty()) {
    Worker* least = nullptr;
    for (Worker& worker : workers_) {
      if (worker.greeted && worker.at_work.size() < kBatchesPerWorker &&
          (least == nullptr || worker.at_work.size() < least->at_work.size())) {
        least = &worker;
      }
    }
    if (least == nullptr) {
      return;
    }
    const Piece piece = waiting_.front();
    waiting_.pop_front();
    const std::span<const std::string> rows(batch_of(piece).rows);
    least->process->send(
        frame_of(request_payload(rows.subspan(piece.begin, piece.end - piece.begin))));
    if (least->at_work.empty()) {
      least->heard = monotonic_now();
    }
    least->at_work.push_back(piece);
  }
}

Status WorkerPool::poll_once(Nanos until) {
  std::vector<pollfd> files;
  for (const Worker& worker : workers_) {
    worker.process->add_polls(files);
  }
  const Nanos left = std::clamp<Nanos>(until - monotonic_now(), 0, kSecond);
  if (::poll(files.data(), files.size(),
             static_cast<int>((left + kMillisecond - 1) / kMillisecond)) < 0 &&
      errno != EINTR) {
    return fail(io_error("cannot wait for the tokenizer workers", kPoolLog, errno));
  }
  for (std::size_t i = workers_.size(); i-- > 0;) {
    Worker& worker = workers_[i];
    const bool open = worker.process->pump();
    YETO_TRY(serve(worker));
    const bool waits = !worker.greeted || !worker.at_work.empty();
    if (!open) {
      YETO_TRY(bury(i, kLastWords));
    } else if (waits && monotonic_now() - worker.heard > options_.patience) {
      YETO_TRY(bury(i, 0));
    }
  }
  return Unit{};
}

Status WorkerPool::serve(Worker& worker) {
  while (const std::optional<std::string> frame = worker.process->take_frame()) {
    worker.heard = monotonic_now();
    YETO_TRY(worker.greeted ? take_answer(worker, *frame) : greet(worker, *frame));
  }
  return Unit{};
}

Status WorkerPool::greet(Worker& worker, const std::string& frame) {
  YETO_ASSIGN(Greeting greeting, parse_greeting(frame));
  if (greeting_ && greeting_text_ != frame) {
    return fail(ErrorCode::kModel, "the model's tokenizer files changed while rows were read",
                kPoolLog, "run the command again when nothing is writing to the model folder");
  }
  greeting_ = std::move(greeting);
  greeting_text_ = frame;
  worker.greeted = true;
  silent_deaths_ = 0;
  return Unit{};
}

Status WorkerPool::take_answer(Worker& worker, const std::string& frame) {
  if (worker.at_work.empty()) {
    return fail(ErrorCode::kProtocol, "a tokenizer worker sent an unexpected response", kPoolLog);
  }
  // The image processor is loaded at the first image, and may fail as the tokenizer can.
  if (frame.starts_with(R"({"error")")) {
    YETO_TRY(parse_greeting(frame));
  }
  const Piece piece = worker.at_work.front();
  worker.at_work.pop_front();
  YETO_ASSIGN(std::vector<EncodedRow> rows,
              parse_rows_reply(as_bytes_view(frame), piece.end - piece.begin));
  Batch& batch = batch_of(piece);
  std::move(rows.begin(), rows.end(),
            batch.done.begin() + static_cast<std::ptrdiff_t>(piece.begin));
  batch.missing -= piece.end - piece.begin;
  return Unit{};
}

// Takes a dead worker's work back. Only the first piece can have killed it.
Status WorkerPool::bury(std::size_t index, Nanos grace) {
  const std::string how = workers_[index].process->end(grace);
  std::deque<Piece> left = std::move(workers_[index].at_work);
  const bool greeted = workers_[index].greeted;
  workers_.erase(workers_.begin() + static_cast<std::ptrdiff_t>(index));
  ++deaths_;
  if (!greeted && ++silent_deaths_ >= kSilentDeathsMax) {
    if (!workers_.empty()) {  // as where memory does not suffice for one more
      log(LogLevel::kWarn, kPoolLog, "cannot start another worker ({}); continuing with {}", how,
          workers_.size());
      return Unit{};
    }
    return fail(ErrorCode::kSetup, "the tokenizer workers cannot be started", how,
                "to see why, run `python -m yeto.text worker --help` with the Python that "
                "YETO_PYTHON points to");
  }
  log(LogLevel::kWarn, kPoolLog, "a worker exited ({}); starting a replacement", how);
  while (left.size() > 1) {
    waiting_.push_front(left.back());
    left.pop_back();
  }
  if (!left.empty()) {
    retry(left.front());
  }
  return workers_.empty() ? start_worker() : Status(Unit{});
}

void WorkerPool::retry(Piece piece) {
  const std::size_t rows = piece.end - piece.begin;
  // A half needs no second chance: if the death was not its fault, its own halves will pass.
  const int deaths_max = piece.halved && rows > 1 ? 1 : 2;
  if (++piece.deaths < deaths_max) {
    waiting_.push_front(piece);
    return;
  }
  if (rows == 1) {
    Batch& batch = batch_of(piece);
    batch.done[piece.begin].killed_worker = true;
    --batch.missing;
    return;
  }
  // The sides of a pair stay together as long as possible, because --overlong turns needs both.
  const std::size_t middle = piece.begin + (rows == 2 ? 1 : (rows + 2) / 4 * 2);
  waiting_.push_front({piece.batch, middle, piece.end, 0, true});
  waiting_.push_front({piece.batch, piece.begin, middle, 0, true});
}

bool WorkerPool::at_rest() const {
  return waiting_.empty() && !workers_.empty() &&
         std::all_of(workers_.begin(), workers_.end(),
                     [](const Worker& worker) { return worker.greeted && worker.at_work.empty(); });
}

Result<std::vector<std::string>> WorkerPool::decode(std::span<const std::uint32_t> ids,
                                                    std::span<const std::uint32_t> cuts) {
  YETO_TRY(greeting());
  while (!at_rest()) {
    hand_out();
    YETO_TRY(poll_once(monotonic_now() + kSecond));
  }
  Worker& worker = workers_.front();
  worker.process->send(frame_of(decode_payload(ids, cuts)));
  worker.heard = monotonic_now();
  for (;;) {
    std::vector<pollfd> files;
    worker.process->add_polls(files);
    ::poll(files.data(), files.size(), 1000);
    const bool open = worker.process->pump();
    if (const std::optional<std::string> frame = worker.process->take_frame()) {
      return parse_decode_reply(as_bytes_view(*frame), cuts.size() + 1);
    }
    if (!open || monotonic_now() - worker.heard > options_.patience) {
      return fail(ErrorCode::kInternal, "a tokenizer worker died while decoding tokens",
                  worker.process->end());
    }
  }
}

}  // namespace yeto::data
