// SPDX-License-Identifier: Apache-2.0
// WorkerPool: text workers that turn batches of rows into tokens. Results come in the order in
// which batches were given, whatever the workers' number and speed. Not thread-safe; it works
// inside next() and waits nowhere else.
//
// Workers are started when there is work for them, so a small job pays for one. A dead worker is
// replaced. The batch it worked on is tried once more, then halved until the row is found; the rest
// of its work is done again. A worker that is silent for `patience` counts as dead. Where
// further workers keep dying at their start, those that live do all the work.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "yeto/base/clock.h"
#include "yeto/base/result.h"
#include "yeto/data/build/frames.h"
#include "yeto/data/build/greeting.h"
#include "yeto/data/build/text_worker.h"

namespace yeto::data {

inline constexpr std::size_t kBatchesPerWorker = 4;

struct PoolOptions {
  std::vector<std::string> command;  // the worker's program and arguments
  std::string settings;              // JSON, its first frame
  std::size_t workers = 1;
  Nanos patience = 600 * kSecond;
};

class WorkerPool {
 public:
  explicit WorkerPool(PoolOptions options);

  // Starts the first worker without waiting for it.
  Status begin();
  // What the workers say about themselves. Waits for the first one. The refusal of a worker keeps
  // its code, place and hint; kSetup if workers end without a word.
  Result<Greeting> greeting();

  // For an idle pool. Only `parts_cutoff` and `template_fit` may differ from before.
  void change_settings(std::string settings);

  bool full() const { return batches_.size() >= options_.workers * kBatchesPerWorker; }
  bool idle() const { return batches_.empty(); }
  // Rows as canonical JSON. YETO_CHECKs !full().
  void submit(std::vector<std::string> rows);
  // The oldest batch, if it is done within `wait`.
  Result<std::optional<std::vector<EncodedRow>>> next(Nanos wait);
  // Text of the pieces between `cuts`. Work in hand is finished first and kept for next().
  Result<std::vector<std::string>> decode(std::span<const std::uint32_t> ids,
                                          std::span<const std::uint32_t> cuts);

  std::uint64_t deaths() const { return deaths_; }
  std::vector<pid_t> pids() const;

 private:
  struct Batch {
    std::vector<std::string> rows;
    std::vector<EncodedRow> done;
    std::size_t missing = 0;
  };
  struct Piece {  // rows [begin, end) of a batch
    std::uint64_t batch = 0;
    std::size_t begin = 0;
    std::size_t end = 0;
    int deaths = 0;
    bool halved = false;
  };
  struct Worker {
    std::unique_ptr<TextWorker> process;
    bool greeted = false;
    std::deque<Piece> at_work;  // in the order in which it will answer
    Nanos heard = 0;            // last answer, or when its work began
  };
  Batch& batch_of(const Piece& piece) { return batches_[piece.batch - first_]; }
  Status start_worker();
  void hand_out();
  Status poll_once(Nanos until);
  bool at_rest() const;
  Status serve(Worker& worker);
  Status greet(Worker& worker, const std::string& frame);
  Status take_answer(Worker& worker, const std::string& frame);
  Status bury(std::size_t index, Nanos grace);
  void retry(Piece piece);

  PoolOptions options_;
  std::vector<Worker> workers_;
  std::optional<Greeting> greeting_;
  std::string greeting_text_;
  std::deque<Batch> batches_;  // in order; the front has number first_
  std::uint64_t first_ = 0;
  std::deque<Piece> waiting_;
  std::uint64_t deaths_ = 0;
  int silent_deaths_ = 0;  // in a row, before a first word
};

}  // namespace yeto::data
