// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/encoded_rows.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/process.h"
#include "yeto/data/build/digest_set.h"
#include "yeto/data/build/template_fit.h"

namespace yeto::data {
namespace {

constexpr std::size_t kBatchBytes = std::size_t{1} << 20;
constexpr std::size_t kBatchesRead = 8;         // that may wait for the pool
constexpr std::size_t kSkippedPerBatch = 4096;  // Batches also carry progress and cancellation.
constexpr Nanos kSlice = 20 * kMillisecond;

// A row of ready ids, in the form in which workers answer. As in rows of text, the begin token
// stands once, at its head.
EncodedRow encoded(NormalRow& row, std::optional<std::uint32_t> begin_id) {
  EncodedRow out;
  WorkerSample& sample = out.samples.emplace_back();
  if (begin_id && row.ids.front() != *begin_id) {
    row.ids.insert(row.ids.begin(), *begin_id);
    if (!row.weights.empty()) {
      row.weights.insert(row.weights.begin(), 0.0F);
    }
  }
  sample.ids = std::move(row.ids);
  const auto weight = [&](std::size_t i) { return row.weights.empty() ? 1.0F : row.weights[i]; };
  for (std::size_t begin = 0; begin < sample.ids.size();) {
    std::size_t end = begin + 1;
    while (end < sample.ids.size() && weight(end) == weight(begin)) {
      ++end;
    }
    if (weight(begin) > 0) {
      sample.spans.push_back({static_cast<std::uint32_t>(begin), static_cast<std::uint32_t>(end),
                              weight(begin), SpanRole::kText, 0});
    }
    begin = end;
  }
  return out;
}

// Adds the rejected side of a pair to the chosen one. If either is dropped, both are.
void add_rejected(EncodedRow& pair, EncodedRow rejected, RowKind kind) {
  for (RuleNote& note : rejected.notes) {
    if (std::ranges::find(pair.notes, note.rule, &RuleNote::rule) == pair.notes.end()) {
      pair.notes.push_back(std::move(note));
    }
  }
  pair.killed_worker |= rejected.killed_worker;
  pair.dropped_targets += rejected.dropped_targets;
  const auto is_scored = [](const EncodedRow& side) {
    return side.samples.size() == 1 && !side.samples.front().spans.empty();
  };
  if (!is_scored(pair) || !is_scored(rejected)) {
    pair.dropped = pair.dropped ? pair.dropped : rejected.dropped;
    pair.samples.clear();
  } else if (pair.samples.front().ids == rejected.samples.front().ids) {
    pair.dropped = RuleNote{std::string(rule_name(Rule::kEqualAnswers)),
                            "the chosen and the rejected answer have the same tokens"};
    pair.samples.clear();
  } else {
    pair.samples.push_back(std::move(rejected.samples.front()));
    WorkerSpan& a = pair.samples[0].spans.front();
    WorkerSpan& b = pair.samples[1].spans.front();
    // Both are scored from the same place. The prompt's end may join a token of only one answer,
    // and if only one has reasoning, the other's empty reasoning block is what it says instead.
    const bool reasons = a.role == SpanRole::kReasoning || b.role == SpanRole::kReasoning;
    if (kind == RowKind::kCompletion || (reasons && a.message == b.message)) {
      a.begin = b.begin = std::min(a.begin, b.begin);
    }
  }
}

// Scores both sides from the same token, or drops a pair whose tokens differ before that.
void require_one_prompt(EncodedRow& pair) {
  if (pair.samples.size() != 2) {
    return;
  }
  WorkerSample& chosen = pair.samples[0];
  WorkerSample& rejected = pair.samples[1];
  const std::uint32_t begin = std::min(chosen.spans.front().begin, rejected.spans.front().begin);
  if (chosen.spans.front().message == rejected.spans.front().message &&
      std::equal(chosen.ids.begin(), chosen.ids.begin() + begin, rejected.ids.begin())) {
    chosen.spans.front().begin = begin;
    rejected.spans.front().begin = begin;
    return;
  }
  pair.dropped = RuleNote{
      std::string(rule_name(Rule::kPreference)),
      "the two sides have different prompts: an answer starts with a message that is not trained, "
      "or the chat template writes the prompt differently for each answer"};
  pair.samples.clear();
}

}  // namespace

// Finds rows that were there before. Without --dedup they are only counted.
class EncodedRows::Repeats {
 public:
  explicit Repeats(DedupBy by) : by_(by) {}
  // True if the row is to be left out.
  bool drops(const NormalRow& row, bool held_out) {
    const bool known = !rows_.insert(row.digest);
    const bool asked_before = by_ == DedupBy::kPrompt && !prompts_.insert(row.prompt_digest);
    const bool newly_held_out = held_out && held_out_.insert(row.digest);
    if (!known && !asked_before) {
      return false;
    }
    // A row of --val-data stays, so that its twin in --data is held out with it.
    const bool dropped = by_ != DedupBy::kOff && !(known && newly_held_out);
    report.add(Rule::kDuplicate, dropped ? Verdict::kDrop : Verdict::kNote, row.place,
               known ? "duplicate of an earlier row" : "same prompt as an earlier row");
    return dropped;
  }
  RuleReport report;

 private:
  const DedupBy by_;
  DigestSet rows_;
  DigestSet held_out_;
  DigestSet prompts_;
};

Result<std::unique_ptr<EncodedRows>> EncodedRows::open(const BuildRecipe& recipe,
                                                       EncodeOptions options) {
  if (options.pool) {
    options.pool->change_settings(worker_settings(recipe));
  } else {
    if (options.command.empty()) {
      YETO_ASSIGN(const std::string python, find_python());
      options.command = {python, "-m", "yeto.text", "worker"};
    }
    options.pool = std::make_shared<WorkerPool>(
        PoolOptions{options.command, worker_settings(recipe), options.workers});
  }
  std::unique_ptr<EncodedRows> out(new EncodedRows(recipe, std::move(options)));
  YETO_TRY(out->pool_->begin());  // it starts up while files are looked at
  YETO_ASSIGN(out->sources_, find_sources(recipe.rows));
  YETO_ASSIGN(out->greeting_, out->pool_->greeting());
  RowsRecipe& rows = out->recipe_.rows;
  if (rows.images.wanted()) {
    rows.images.refusal = out->greeting_.image_refusal;
  }
  rows.vocabulary = out->greeting_.vocabulary;
  rows.tokenizer_sha256 = out->greeting_.tokenizer_sha256;
  rows.model = out->greeting_.chat_model;
  YETO_ASSIGN(out->stream_, RowStream::open(rows, out->sources_));
  out->sources_ = out->stream_->sources();
  out->bytes_total_ = out->stream_->bytes_total();
  return out;
}

EncodedRows::EncodedRows(const BuildRecipe& recipe, EncodeOptions options)
    : options_(std::move(options)),
      recipe_(recipe),
      pool_(options_.pool),
      repeats_(std::make_unique<Repeats>(recipe.rows.dedup)),
      queue_(kBatchesRead) {}

EncodedRows::~EncodedRows() { queue_.close(); }

// ---- the reading thread

void EncodedRows::read() {
  read_status_ = read_batches();
  queue_.close();
}

Status EncodedRows::read_batches() {
  Batch batch;
  std::size_t bytes = 0;
  std::size_t skipped = 0;
  const auto hand_over = [&] {
    batch.bytes_read = stream_->bytes_read();
    bytes = 0;
    return queue_.push(std::exchange(batch, {}));
  };
  for (;;) {
    Result<std::optional<NormalRow>> row = stream_->next();
    if (!row || !*row) {
      hand_over();  // also what stands before a row that cannot be read
      return row ? Status(Unit{}) : Status(fail(std::move(row).error()));
    }
    if (repeats_->drops(**row, sources_[(*row)->place.source].word.held_out) ||
        (options_.is_wanted && !options_.is_wanted(**row))) {
      if (++skipped % kSkippedPerBatch == 0 && !hand_over()) {
        return Unit{};
      }
      continue;
    }
    const std::size_t size = worker_bytes(**row);
    if (!batch.rows.empty() && bytes + size > kBatchBytes && !hand_over()) {
      return Unit{};
    }
    bytes += size;
    batch.rows.push_back({std::move(**row)});
    if (batch.rows.size() >= options_.batch_rows && !hand_over()) {
      return Unit{};
    }
  }
}

// ---- the caller's thread

Result<std::optional<TokenRow>> EncodedRows::next() {
  if (!started_) {
    started_ = true;
    YETO_TRY(fit_template());
    reader_ = JoiningThread([this] { read(); });
  }
  while (ready_.empty()) {
    fill_pool();
    if (pool_->idle()) {
      finish();
      YETO_TRY(read_status_);
      return std::nullopt;
    }
    if (options_.still_wanted) {
      YETO_TRY(options_.still_wanted());
    }
    YETO_TRY(take_batch());
  }
  TokenRow out = std::move(ready_.front());
  ready_.pop_front();
  YETO_TRY(judge(out));
  return out;
}

Status EncodedRows::fit_template() {
  const auto is_plain = [](RowFormat format) {
    return format == RowFormat::kText || format == RowFormat::kTokens;
  };
  if (!greeting_.needs_fit || std::ranges::all_of(formats(), is_plain)) {
    return Unit{};
  }
  YETO_ASSIGN(const std::unique_ptr<RowStream> rows, RowStream::open(recipe_.rows, sources_));
  YETO_ASSIGN(template_fit_, find_template_fit(recipe_, *rows, options_.still_wanted));
  pool_->change_settings(worker_settings(recipe_, template_fit_));
  return Unit{};
}

// Waits for the reading thread only where there is nothing else to do.
void EncodedRows::fill_pool() {
  while (!all_read_ && !pool_->full()) {
    std::optional<Batch> batch = pool_->idle() ? queue_.pop() : queue_.try_pop();
    if (!batch) {
      all_read_ = pool_->idle();
      return;
    }
    std::vector<std::string> texts;
    for (PendingRow& pending : batch->rows) {
      prepare(pending, texts);
    }
    pool_->submit(std::move(texts));
    at_work_.push_back(std::move(*batch));
  }
}

// Finds the row's tokens, or adds its sides to the `texts` for a worker.
void EncodedRows::prepare(PendingRow& pending, std::vector<std::string>& texts) {
  NormalRow& row = pending.row;
  if (row.kind == RowKind::kTokens) {
    pending.known = encoded(row, greeting_.begin_id);
    return;
  }
  pending.draw = sample_ ? sample_->draw(row) : RowSample::Draw{};
  if (!pending.draw.is_sampled) {
    return;
  }
  pending.known = unsplit_ ? unsplit_->find(row) : std::nullopt;
  if (pending.known) {
    return;
  }
  pending.needs_one_prompt = recipe_.rows.preference == Preference::kPairs &&
                             !row.partner.empty() && !has_unscored_content(row) &&
                             !has_unscored_content(row.partner.front());
  texts.push_back(std::exchange(row.json, {}));
  for (NormalRow& rejected : row.partner) {
    texts.push_back(std::exchange(rejected.json, {}));
  }
}

// An answer's unscored reasoning and tool calls are context that the user wants only it to have.
bool EncodedRows::has_unscored_content(const NormalRow& side) const {
  if (recipe_.train_reasoning && recipe_.train_tool_calls) {
    return false;
  }
  const Json row = try_parse_json(side.json);
  return std::ranges::any_of(member(row, "messages"), [&](const Json& message) {
    if (text_in(message, "role") != "assistant" || !message.value("train", true)) {
      return false;
    }
    const bool reasons = message.contains("reasoning_content") ||
                         text_in(message, "content").find("</think>") != std::string::npos;
    return (reasons && !recipe_.train_reasoning) ||
           (message.contains("tool_calls") && !recipe_.train_tool_calls);
  });
}

Status EncodedRows::take_batch() {
  YETO_ASSIGN(std::optional<std::vector<EncodedRow>> done, pool_->next(kSlice));
  if (!done) {
    return Unit{};
  }
  Batch batch = std::move(at_work_.front());
  at_work_.pop_front();
  bytes_read_ = batch.bytes_read;
  std::size_t next = 0;
  for (auto& [row, known, draw, needs_one_prompt] : batch.rows) {
    if (!draw.is_sampled) {
      ready_.push_back({std::move(row), sample_->impute(draw.stratum)});
      continue;
    }
    EncodedRow tokens = std::move(known ? *known : (*done)[next++]);
    if (!row.partner.empty()) {
      add_rejected(tokens, std::move((*done)[next++]), row.kind);
    }
    if (needs_one_prompt) {
      require_one_prompt(tokens);
    }
    if (sample_ && row.kind != RowKind::kTokens) {
      sample_->keep(draw.stratum, row.place, tokens);
    }
    ready_.push_back({std::move(row), std::move(tokens)});
  }
  return Unit{};
}

// Brings what the worker said about a row into the report.
Status EncodedRows::judge(const TokenRow& row) {
  const auto add = [&](Verdict verdict, const RuleNote& note) -> Status {
    const std::optional<Rule> rule = rule_of(note.rule);
    if (!rule) {
      return fail(ErrorCode::kProtocol,
                  strf("a tokenizer worker reported the unknown rule \"{}\"", note.rule),
                  row.row.place.text,
                  "check that the yeto Python package and this executable have the same version");
    }
    // A template that refuses an odd order of turns refuses the order.
    const bool order =
        verdict == Verdict::kDrop && *rule == Rule::kTemplate && !row.row.odd_order.empty();
    report_.add(order ? Rule::kOrder : *rule, verdict, row.row.place,
                order ? strf("{}; {}", row.row.odd_order, note.text) : note.text);
    return Unit{};
  };
  if (row.encoded.killed_worker) {
    return fail(
        ErrorCode::kData, "the tokenizer process crashes on this row", row.row.place.text,
        "remove the row, or report the crash with your versions of tokenizers and transformers");
  }
  for (const RuleNote& note : row.encoded.notes) {
    YETO_TRY(add(Verdict::kNote, note));
  }
  if (row.encoded.dropped) {
    return add(Verdict::kDrop, *row.encoded.dropped);
  }
  if (!row.row.odd_order.empty()) {
    report_.add(Rule::kOrder, Verdict::kNote, row.row.place, row.row.odd_order);
  }
  return Unit{};
}

void EncodedRows::finish() {
  reader_.join();
  if (repeats_) {
    report_.join(stream_->report());
    report_.join(repeats_->report);
    repeats_.reset();
  }
}

}  // namespace yeto::data
