// SPDX-License-Identifier: Apache-2.0
// How fast and how well rows become sequences.
//   data/plan_rows   rows planned per second on one core: their place in the order, their length,
//                    best fit into 64 open bins; 2,000,000 rows, lengths log-normal
//   data/bins        the arrays of bins (ids, weights, positions), in bytes per second over those
//                    of a plain copy of as many bytes
//   data/fill_…      tokens over places of all bins of an epoch: 20,000 rows, 2048 tokens, 64 open
//                    bins; lengths log-normal (median 245, σ 1), uniform 1 … 2048, and two-peaked
//                    (80 % 200 ± 60, 20 % 1500 ± 100)
//   data/traces      bytes of logs a second that become rows on one core: read, put in order, and
//                    searched for secrets; a session of Codex whose tools print code and listings
// Rows are made up; what they hold changes none of these figures. All of it runs on one thread and
// is measured in that thread's own time. Both sides of the ratio run one right after the other.
#include <time.h>

#include <cmath>
#include <cstring>
#include <functional>
#include <numeric>

#include "bench/figure.h"
#include "yeto/data/plan/plan.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/data/tokens/cache_testing.h"
#include "yeto/data/traces/trace_file.h"

namespace yeto::bench {
namespace {

using namespace data;

constexpr int kRuns = 5;
constexpr std::uint32_t kSeqLen = 2048;
constexpr std::uint32_t kVocabulary = 50'000;

// Seconds that this thread computes for `work`.
template <class Work>
double own_time_of(Work&& work) {
  const auto now = [] {
    timespec at{};
    ::clock_gettime(CLOCK_THREAD_CPUTIME_ID, &at);
    return static_cast<double>(at.tv_sec) + 1e-9 * static_cast<double>(at.tv_nsec);
  };
  const double start = now();
  work();
  return now() - start;
}

using Length = std::function<double(Rng&)>;

double normal(Rng& rng) {
  return std::sqrt(-2.0 * std::log(1.0 - rng.uniform())) * std::cos(6.283185307 * rng.uniform());
}

double log_normal(Rng& rng) { return 245.0 * std::exp(normal(rng)); }
double uniform(Rng& rng) { return 1.0 + static_cast<double>(rng.below(kSeqLen)); }
double two_peaked(Rng& rng) {
  return rng.below(5) < 4 ? 200.0 + 60.0 * normal(rng) : 1500.0 + 100.0 * normal(rng);
}

// Rows of which the second half is trained. One of a single token would hold no target.
std::shared_ptr<const Samples> samples_of(const testing_caches::Folder& folder, std::size_t rows,
                                          const Length& length) {
  const auto path = folder.path() / strf("{:016x}.ytc", random_u64());
  auto writer = *TokenCacheWriter::create(path, testing_caches::options_of(kVocabulary));
  std::vector<std::uint32_t> ids(kSeqLen);
  Rng rng(2048);
  std::generate(ids.begin(), ids.end(),
                [&] { return static_cast<std::uint32_t>(rng.below(kVocabulary)); });
  for (std::size_t i = 0; i < rows; ++i) {
    const auto tokens = static_cast<std::uint32_t>(std::clamp(length(rng), 2.0, double{kSeqLen}));
    const Span span{std::max(1U, tokens / 2), tokens, 1.0F};
    YETO_CHECK(writer->add({std::span(ids).first(tokens), {&span, 1}, 0, {0, i}, false, false}),
               "a row for a benchmark");
  }
  YETO_CHECK(writer->publish("{}"), "a cache for a benchmark");
  return *Samples::make(*TokenCache::open(path), {kSeqLen, Overlong::kDrop, false, {}});
}

std::unique_ptr<Plan> plan_of(std::shared_ptr<const Samples> samples, double epochs = 1) {
  PlanOptions options;
  options.epochs = epochs;
  return std::move(*Plan::make(std::move(samples), options));
}

void measure_planning(const testing_caches::Folder& folder) {
  constexpr std::size_t kRows = 2'000'000;
  // Short rows would make the file large for nothing: a twentieth of the usual lengths.
  const auto samples = samples_of(folder, kRows, [](Rng& rng) { return log_normal(rng) / 20.0; });
  std::vector<double> rates;
  for (int run = 0; run <= kRuns; ++run) {
    const auto plan = plan_of(samples);
    std::uint64_t rows = 0;
    const double time = own_time_of([&] {
      for (;;) {
        const std::vector<Bin> bins = *plan->next(64);
        if (bins.empty()) {
          break;
        }
        for (const Bin& bin : bins) {
          rows += bin.pieces.size();
        }
        YETO_CHECK(plan->done(bins.size()), "the bins that were given");
      }
    });
    YETO_CHECK(rows == kRows, "rows that were not planned");
    if (run > 0) {  // the first one warms up
      rates.push_back(static_cast<double>(rows) / time / 1e6);
    }
  }
  print_figure({"data/plan_rows", "M rows/s", 2.0, 8.0}, rates);
}

void measure_bins(const testing_caches::Folder& folder) {
  const auto samples = samples_of(folder, 20'000, log_normal);
  const std::vector<Bin> bins = *plan_of(samples)->next(4096);
  // As a loader does it: a few bins are made while others are trained.
  constexpr std::size_t kBuffers = 16;
  std::vector<std::int32_t> ids(kBuffers * kSeqLen);
  std::vector<std::int32_t> positions(ids.size());
  std::vector<float> weights(ids.size());
  std::vector<std::int32_t> ends(kSeqLen + 1);
  std::vector<std::uint8_t> from(kBuffers * kSeqLen * 12, 1);
  std::vector<std::uint8_t> to(from.size(), 2);
  std::vector<double> ratios;
  for (int run = 0; run <= kRuns; ++run) {
    const double made = own_time_of([&] {
      for (std::size_t i = 0; i < bins.size(); ++i) {
        const std::size_t at = i % kBuffers * kSeqLen;
        const std::size_t tokens = bins[i].tokens;
        materialise(*samples, bins[i],
                    {std::span(ids).subspan(at, tokens), std::span(weights).subspan(at, tokens),
                     std::span(positions).subspan(at, tokens),
                     std::span(ends).first(bins[i].pieces.size() + 1)});
      }
    });
    const double copied = own_time_of([&] {
      for (std::size_t i = 0; i < bins.size(); ++i) {
        const std::size_t at = i % kBuffers * kSeqLen * 12;
        std::memcpy(to.data() + at, from.data() + at, std::size_t{bins[i].tokens} * 12);
        from[at] = to[at + 1];  // so that no copy can be left out
      }
    });
    if (run > 0) {
      ratios.push_back(copied / made);
    }
  }
  print_figure({"data/bins", "x plain copy", 0.3, 0.6}, ratios);
}

void measure_fill(const testing_caches::Folder& folder) {
  struct Case {
    const char* name;
    Length length;
    double goal;
    double aim;
  };
  for (const Case& it : {Case{"data/fill_log_normal", log_normal, 0.99, 0.995},
                         Case{"data/fill_uniform", uniform, 0.97, 0.985},
                         Case{"data/fill_two_peaked", two_peaked, 0.98, 0.99}}) {
    const auto plan = plan_of(samples_of(folder, 20'000, it.length));
    std::vector<double> fills;
    for (std::uint64_t epoch = 0; epoch < kRuns; ++epoch) {
      fills.push_back(plan->survey(epoch).fill);
    }
    print_figure({it.name, "of all places", it.goal, it.aim}, fills);
  }
}

// About 32 MB, as Codex writes it.
std::string made_log() {
  constexpr std::string_view kPrinted[] = {
      "    for (const auto& entry : entries) {\\n      total += entry.second;\\n    }\\n",
      "-rw-r--r-- 1 dev dev  4096 Feb  3 10:00 /Users/dev/project/src/main.cc\\n",
      "def token_count(text: str, limit: int = 4096) -> int:\\n    return len(text.split())\\n",
      "The quick check of all keys ended with 12 passed, 0 failed in 3.4 s.\\n",
      "export API_TOKEN=0a1b2c3d4e5f6a7b8c9d && curl https://example.org/v1/items\\n",
  };
  const auto item = [](const std::string& payload) {
    return R"({"timestamp":"2026-02-03T10:00:00.000Z","type":"response_item","payload":)" +
           payload + "}\n";
  };
  Rng rng(32);
  std::string out = item(R"({"type":"message","role":"user","content":"Go on."})");
  for (int call = 0; out.size() < (std::size_t{32} << 20); ++call) {
    std::string printed;
    while (printed.size() < 4000) {
      printed += kPrinted[rng.below(20) == 0 ? 4 : rng.below(4)];
    }
    out += item(strf(
        R"({{"type":"function_call","name":"shell","arguments":"{{}}","call_id":"{}"}})", call));
    out += item(
        strf(R"({{"type":"function_call_output","call_id":"{}","output":"{}"}})", call, printed));
    out += item(R"({"type":"message","role":"assistant","content":"Next."})");
  }
  return out;
}

void measure_traces(const testing_caches::Folder& folder) {
  const std::string log = made_log();
  const std::string path = (folder.path() / "log.jsonl").string();
  YETO_CHECK(write_file_atomic(path, log), "a log for a benchmark");
  const SourceFile file = *file_named(path, path);
  const TraceOptions options;
  const TraceTools tools{options, *SecretRules::make({}), nullptr};
  std::vector<double> rates;
  for (int run = 0; run <= kRuns; ++run) {
    std::size_t rows = 0;
    const double time = own_time_of([&] { rows = convert_file(file, tools)->chats.size(); });
    YETO_CHECK(rows == 1, "a log that gave no row");
    if (run > 0) {
      rates.push_back(static_cast<double>(log.size()) / time / 1e6);
    }
  }
  print_figure({"data/traces", "MB/s", 100.0, 200.0}, rates);
}

}  // namespace
}  // namespace yeto::bench

int main() {
  const yeto::data::testing_caches::Folder folder;
  yeto::bench::measure_planning(folder);
  yeto::bench::measure_bins(folder);
  yeto::bench::measure_fill(folder);
  yeto::bench::measure_traces(folder);
  return 0;
}
