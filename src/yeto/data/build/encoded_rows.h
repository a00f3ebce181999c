// SPDX-License-Identifier: Apache-2.0
// EncodedRows: the rows of the sources with their tokens, in reading order, after all rules. What
// build, check and preview see is this one sequence.
//
// A thread reads and normalises rows into batches (at most 256 rows or 1 MiB), text workers turn
// them into tokens, next() gives them out. Not thread-safe; the reading thread is its own.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/queue.h"
#include "yeto/base/result.h"
#include "yeto/base/thread.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/data/build/known_rows.h"
#include "yeto/data/build/worker_pool.h"
#include "yeto/data/rows/row.h"
#include "yeto/data/rows/row_stream.h"

namespace yeto::data {

struct TokenRow {
  NormalRow row;       // without `json`, which went to a worker
  EncodedRow encoded;  // dropped rows are given out too

  // The row that this sample is of: the second one of a pair is its rejected side.
  const NormalRow& side(std::size_t sample) const {
    return sample > 0 && !row.partner.empty() ? row.partner.front() : row;
  }
};

struct EncodeOptions {
  std::size_t workers = 1;
  std::size_t batch_rows = 256;          // less, where the first row is waited for
  std::vector<std::string> command;      // of a worker; empty: Python's
  std::function<Status()> still_wanted;  // asked while it waits; an error ends next()
  // Other rows are neither rendered nor given out. It is called on the reading thread.
  std::function<bool(const NormalRow&)> is_wanted;
  std::shared_ptr<WorkerPool> pool;  // That of earlier rows, as for WorkerPool::change_settings().
};

class EncodedRows {
 public:
  // Finds sources and formats and starts the first worker. Reads no rows yet.
  static Result<std::unique_ptr<EncodedRows>> open(const BuildRecipe& recipe,
                                                   EncodeOptions options);
  ~EncodedRows();
  EncodedRows(const EncodedRows&) = delete;
  EncodedRows& operator=(const EncodedRows&) = delete;

  const std::shared_ptr<WorkerPool>& pool() const { return pool_; }
  const Greeting& greeting() const { return greeting_; }
  const std::vector<Source>& sources() const { return sources_; }
  const std::vector<RowFormat>& formats() const { return stream_->formats(); }

  // These two are called before the first next().
  void reuse(std::shared_ptr<const TokenCache> whole, std::uint32_t seq_len) {
    unsplit_.emplace(std::move(whole), seq_len);
  }
  void render_only_sample() { sample_.emplace(); }
  // Of find_template_fit(), once next() has been called. Empty if the template needs none.
  const std::vector<std::string>& template_fit() const { return template_fit_; }
  std::uint64_t imputed_rows() const { return sample_ ? sample_->imputed() : 0; }

  // The next row; nothing at the end. kData where reading stops, or for a row that kills workers.
  Result<std::optional<TokenRow>> next();
  // What the rules said. Complete once next() gave nothing or an error.
  const RuleReport& report() const { return report_; }
  // Of the source files, behind the rows given out.
  std::uint64_t bytes_read() const { return bytes_read_; }
  std::uint64_t bytes_total() const { return bytes_total_; }
  // Text of pieces of a sample, for people.
  Result<std::vector<std::string>> decode(std::span<const std::uint32_t> ids,
                                          std::span<const std::uint32_t> cuts) {
    return pool_->decode(ids, cuts);
  }

 private:
  struct PendingRow {
    NormalRow row;
    std::optional<EncodedRow> known{};  // Its tokens, if it is in the sample and needs no worker.
    RowSample::Draw draw{};
    bool needs_one_prompt = false;
  };
  struct Batch {
    std::vector<PendingRow> rows;
    std::uint64_t bytes_read = 0;
  };
  EncodedRows(const BuildRecipe& recipe, EncodeOptions options);
  Status fit_template();
  void read();  // the reading thread
  Status read_batches();
  void fill_pool();
  void prepare(PendingRow& pending, std::vector<std::string>& texts);
  bool has_unscored_content(const NormalRow& side) const;
  Status take_batch();
  Status judge(const TokenRow& row);
  void finish();

  const EncodeOptions options_;
  BuildRecipe recipe_;  // Its `rows` have what the greeting says.
  const std::shared_ptr<WorkerPool> pool_;
  Greeting greeting_;
  std::vector<std::string> template_fit_;
  std::vector<Source> sources_;
  std::uint64_t bytes_total_ = 0;

  // Of the reading thread until it has ended.
  std::unique_ptr<RowStream> stream_;
  class Repeats;
  std::unique_ptr<Repeats> repeats_;
  Status read_status_ = Unit{};

  BoundedQueue<Batch> queue_;
  bool started_ = false;
  bool all_read_ = false;
  std::optional<UnsplitRows> unsplit_;
  std::optional<RowSample> sample_;
  std::deque<Batch> at_work_;  // as the pool's batches
  std::deque<TokenRow> ready_;
  RuleReport report_;
  std::uint64_t bytes_read_ = 0;
  JoiningThread reader_;  // last: it ends before what it uses
};

}  // namespace yeto::data
