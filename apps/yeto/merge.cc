// SPDX-License-Identifier: Apache-2.0
// `yeto merge`: an adapter and its base become one model folder.
#include "merge.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <thread>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/capture.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/base/process.h"
#include "yeto/bridge/cancel_scope.h"

namespace yeto::apps {
namespace {

constexpr std::size_t kWorkersMax = 8;  // the digest of a file is taken in one go, whoever makes it

// A line on a terminal that is written again and again, a few times a second.
class ProgressLine {
 public:
  explicit ProgressLine(std::uint64_t bytes) : bytes_(bytes) {}
  ~ProgressLine() {
    if (shown_) {
      std::fputs("\r\033[K", stderr);
    }
  }
  ProgressLine(const ProgressLine&) = delete;
  ProgressLine& operator=(const ProgressLine&) = delete;

  void show(std::uint64_t done) {
    Nanos next = next_;
    const Nanos now = monotonic_now();
    if (!is_terminal_ || now < next ||
        !next_.compare_exchange_strong(next, now + 200 * kMillisecond)) {
      return;
    }
    shown_ = true;
    std::fprintf(stderr, "\r%s of %s\033[K", human_bytes(static_cast<double>(done)).c_str(),
                 human_bytes(static_cast<double>(bytes_)).c_str());
  }

 private:
  const std::uint64_t bytes_;
  const bool is_terminal_ = ::isatty(STDERR_FILENO) != 0;
  std::atomic<Nanos> next_ = 0;
  std::atomic<bool> shown_ = false;
};

Result<LogitCheck> check_logits(const std::string& python, const adapter::MergeJob& job,
                                const adapter::MergeOptions& options, const std::string& prompts) {
  std::vector<std::string> words = {python,
                                    "-m",
                                    "yeto.learner.compare",
                                    "--base=" + job.base.path().string(),
                                    "--adapter=" + options.adapter.string(),
                                    "--merged=" + options.out.string(),
                                    "--prompts=" + prompts};
  YETO_ASSIGN(const Captured run, run_captured(std::move(words)));
  if (run.exit != 0) {
    return fail(
        ErrorCode::kSetup,
        strf("the merged model is written, but its logits could not be compared:\n{}", run.err),
        options.out.string());
  }
  return parse_check(run.out);
}

std::string merge_text(const MergeReport& report) {
  const adapter::MergeJob& job = *report.job;
  std::string out;
  for (const std::string& note : job.notes) {
    out += strf("note: {}\n", note);
  }
  out +=
      strf("{}: {} of {} tensors {} by the adapter; {} of {} in {} file{}\n", report.folder,
           job.plan.changed, job.plan.tensors.size(), report.written ? "changed" : "to be changed",
           human_bytes(static_cast<double>(job.bytes)), adapter::dtype_word(job.dtype),
           job.shards.size(), job.shards.size() == 1 ? "" : "s");
  if (report.signer) {
    out += strf("signed by the key {}\n", hex(*report.signer));
  }
  if (report.check) {
    out += strf(
        "logits of {} prompts beside those of base and adapter: largest difference {:.2g}, mean "
        "{:.2g}; the same next token in {:.1f} % of {} places\n",
        report.check->prompts, report.check->largest, report.check->mean,
        100 * report.check->equal_argmax, report.check->tokens);
  }
  return out;
}

Result<MergeReport> merge(const VerbLine& line, adapter::MergeJob& job) {
  YETO_ASSIGN(const adapter::MergeOptions options, merge_options(line.values));
  const bool wants_check = line.values.integer("check") > 0;
  // Found before the work, not missed after it.
  Result<std::string> python = wants_check ? find_python() : Result<std::string>("");
  YETO_TRY(python);
  YETO_ASSIGN(job, adapter::prepare_merge(options));
  MergeReport report;
  report.folder = options.out.string();
  report.job = &job;
  if (line.values.on("dry-run")) {
    report.written = false;
    return report;
  }
  YETO_TRY(merge_visibly(job, options));
  if (options.key) {
    report.signer = options.key->public_key();
  }
  if (wants_check) {
    YETO_ASSIGN(report.check, check_logits(*python, job, options, line.values.text("check")));
  }
  return report;
}

}  // namespace

Result<adapter::MergeOptions> merge_options(const fleet::FlagValues& values) {
  adapter::MergeOptions out;
  out.adapter = values.text("adapter");
  out.base = values.text("base");
  out.out = values.text("out");
  for (const DType dtype : {DType::kF32, DType::kBf16, DType::kF16}) {
    if (values.text("dtype") == adapter::dtype_word(dtype)) {
      out.dtype = dtype;
    }
  }
  out.shard_bytes_max = static_cast<std::uint64_t>(values.integer("max-shard"));
  out.tied = values.text("tied") == "both"     ? adapter::TiedRule::kBoth
             : values.text("tied") == "refuse" ? adapter::TiedRule::kRefuse
                                               : adapter::TiedRule::kUntie;
  out.nf4_base = values.on("nf4-base");
  out.resume = values.on("resume");
  out.workers = std::clamp<std::size_t>(std::thread::hardware_concurrency(), 1, kWorkersMax);
  if (values.has("signing-key")) {
    YETO_ASSIGN(out.key, artifact::SigningKey::read(values.text("signing-key")));
  }
  return out;
}

Result<artifact::Manifest> merge_visibly(const adapter::MergeJob& job,
                                         adapter::MergeOptions options) {
  ProgressLine progress(job.bytes);
  options.go_on = [&](std::uint64_t done) {
    progress.show(done);
    return !interrupted();
  };
  return adapter::run_merge(job, options);
}

int run_merge(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kMerge, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  catch_interrupt();
  const bridge::CancelScope scope(interrupted);
  adapter::MergeJob job;
  const Result<MergeReport> report = merge(line, job);
  if (!report) {
    const int exit = apps::report(report.error(), line.json);
    return interrupted() ? kInterrupted : exit;
  }
  print_answer(line.json ? merge_json(*report) : merge_text(*report));
  return 0;
}

}  // namespace yeto::apps
