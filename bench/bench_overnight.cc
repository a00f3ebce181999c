// SPDX-License-Identifier: Apache-2.0
// Simulated nights of a spot fleet (src/yeto/fleet/sim). Every figure is a count or a share.
//   bench_overnight [FIRST_SEED LAST_SEED]    With one seed it prints the journal.
#include <cstdlib>
#include <map>

#include "bench/figure.h"
#include "bench/warm_start.h"
#include "yeto/base/words.h"
#include "yeto/fleet/sim/managed_job.h"
#include "yeto/fleet/sim/night.h"
#include "yeto/fleet/sim/planned_job.h"

namespace {

using namespace yeto;
using namespace yeto::fleet::sim;

constexpr int kExamples = 5;  // Shown of each violation.
constexpr int kLoneNights = 1000;

struct Goodput {
  double useful = 0, paid = 0;
  void add(const Outcome& outcome) {
    useful += seconds(outcome.useful_node_time);
    paid += seconds(outcome.paid_node_time);
  }
  double share() const { return paid > 0 ? useful / paid : 0; }
};

void print(const bench::Figure& figure, double value) { bench::print_figure(figure, {&value, 1}); }

constexpr const char* kLora8b = "--gpu=aws:1xl40s --tokens=60M --batch-examples=128";
constexpr const char* kFull8b =
    "--gpu=aws:8xb200 --tuning=full --tokens=600M --global-batch-size=128";

PlannedJob job_8b(const std::string& flags) {
  ::setenv("YETO_HOME", "/nonexistent", 1);  // Earlier runs must not change the plans.
  ::unsetenv("YETO_RUNS_DIR");
  const std::string places = " --output=s3://bucket/result --control-store=s3://bucket/yeto-runs";
  return plan_job(split("--model=llama31-8b --spot " + flags + places, ' '), true).value();
}

Scenario without_preemptions(const std::string& flags) {
  Scenario night = job_8b(flags).scenario;
  night.preemptions_per_hour = 1e-9;
  return night;
}

// The mean over a crash at each tick of the job's second hour, against the same night without it.
double crash_minutes(const std::string& flags) {
  Scenario night = without_preemptions(flags);
  const Nanos undisturbed = simulate(night).paid_node_time;
  double lost_s = 0;
  for (Nanos at = kHour; at < 2 * kHour; at += kTick) {
    night.faults = {{.cause = Cause::kCrash, .at = at, .phase = ""}};
    const Outcome outcome = simulate(night);
    YETO_CHECK(outcome.exit == 0 && !outcome.has_gap, "a job has not survived one crash");
    lost_s += seconds(outcome.paid_node_time - undisturbed);
  }
  return lost_s / 60 / (seconds(kHour) / seconds(kTick));
}

// The worst of all sequences of four defects.
double futile_starts() {
  constexpr std::array kDefects = {Defect::kCannotReachHead, Defect::kBootFails, Defect::kUnfit,
                                   Defect::kCrashesAtStart, Defect::kAllLinksHang};
  Scenario night = without_preemptions(kLora8b);
  std::size_t most = 0;
  for (std::size_t code = 0; code < 5 * 5 * 5 * 5; ++code) {
    night.defects = {kDefects[code % 5], kDefects[code / 5 % 5], kDefects[code / 25 % 5],
                     kDefects[code / 125]};
    most = std::max(most, simulate(night).machines);
  }
  return static_cast<double>(most);
}

double hang_minutes() {
  Scenario night = without_preemptions(kFull8b);
  Nanos longest = 0;
  for (const Defect defect : {Defect::kPeerLinksHang, Defect::kAllLinksHang}) {
    night.defects = {defect};
    const Outcome outcome = simulate(night);
    std::puts(strf("hanging links: {:.2f} min, and {:.0f} paid minutes in all: {}",
                   seconds(outcome.hang) / 60, seconds(outcome.paid_node_time) / 60,
                   outcome.exit == 0 ? "the job finished" : outcome.error)
                  .c_str());
    longest = std::max(longest, outcome.hang);
  }
  return seconds(longest) / 60;
}

void print_recovery_figures() {
  const std::string minutes = "paid minutes (simulated)";
  print(bench::less_is_better("overnight/crash_minutes", minutes, 3, 3), crash_minutes(kLora8b));
  print({"overnight/crash_minutes_full", minutes}, crash_minutes(kFull8b));
  print(bench::less_is_better("overnight/futile_starts", "machines (simulated)", 3, 3),
        futile_starts());
  print(bench::less_is_better("overnight/hang_minutes", minutes, 10, 10), hang_minutes());
}

// The mean bill of a lone island over that of a managed job, in the same nights.
double lone_cost(std::string_view name, const std::string& flags, std::uint64_t nights) {
  PlannedJob job = job_8b(flags);
  double ours = 0;
  double theirs = 0;
  for (Scenario& night = job.scenario; night.seed < nights; ++night.seed) {
    const Outcome outcome = simulate(night);
    YETO_CHECK(outcome.exit == 0 && !outcome.has_gap, "a job without faults has not finished");
    ours += outcome.usd / static_cast<double>(nights);
    theirs += managed_job_usd(night, outcome.start_up) / static_cast<double>(nights);
  }
  std::puts(strf("{}: {:.3f} $ (planned: {:.3f}), and {:.3f} $ as a managed job", name, ours,
                 job.planned_usd, theirs)
                .c_str());
  return ours / theirs;
}

double worst_lone_cost(std::uint64_t nights) {
  return std::max(lone_cost("8B LoRA", kLora8b, nights), lone_cost("full 8B", kFull8b, nights));
}

}  // namespace

int main(int argc, char** argv) {
  const std::uint64_t first = argc == 3 ? std::strtoull(argv[1], nullptr, 10) : 1;
  const std::uint64_t last = argc == 3 ? std::strtoull(argv[2], nullptr, 10) : 10'000;
  if ((argc != 1 && argc != 3) || first == 0 || last < first) {
    std::fputs("usage: bench_overnight [FIRST_SEED LAST_SEED]\n", stderr);
    return 64;
  }
  std::array<int, kViolationNames.size()> violations = {};
  std::map<std::string_view, Goodput> by_job;
  std::map<std::string, int> ends;
  Goodput calm, calm_without_overlap, all;
  std::map<HeadLossCost, int> head_losses;
  int billed = 0;
  int gaps = 0;
  for (std::uint64_t seed = first; seed <= last; ++seed) {
    const Scenario scenario = scenario_of(seed);
    const Outcome outcome = simulate(scenario, {.keep_journal = first == last});
    std::fputs(outcome.journal.c_str(), stdout);
    for (std::size_t kind = 0; kind < violations.size(); ++kind) {
      if (!outcome.violations[kind].empty() && ++violations[kind] <= kExamples) {
        std::puts(strf("{}\n  {}", scenario.text(), outcome.violations[kind]).c_str());
      }
    }
    if (++head_losses[outcome.head_loss] <= kExamples && outcome.head_loss == HeadLossCost::kLost) {
      std::puts(strf("{}\n  training was lost with the head", scenario.text()).c_str());
    }
    billed += outcome.billed_after_lost_head ? 1 : 0;
    ends[outcome.exit ? strf("exit {:2}", *outcome.exit) : "no exit code"] += 1;
    gaps += outcome.has_gap ? 1 : 0;
    all.add(outcome);
    if (scenario.faults.empty()) {
      calm.add(outcome);
      calm_without_overlap.add(simulate(scenario, {.prefetches_weights = false}));
      by_job[kJobNames.at(static_cast<std::size_t>(scenario.job))].add(outcome);
    }
  }
  for (const auto& [end, nights] : ends) {
    std::puts(strf("{}: {} nights", end, nights).c_str());
  }
  for (const auto& [job, goodput] : by_job) {
    std::puts(strf("goodput of {}: {:.3f}", job, goodput.share()).c_str());
  }
  const std::string unit = strf("of {} nights", last - first + 1);
  for (std::size_t kind = 0; kind < violations.size(); ++kind) {
    print(bench::less_is_better(strf("overnight/{}", kViolationNames[kind]), unit, 0, 0),
          violations[kind]);
  }
  print(bench::less_is_better("overnight/billed_after_lost_head", unit, 0, 0), billed);
  print(bench::less_is_better("overnight/lost_with_head", unit, 0, 0),
        head_losses[HeadLossCost::kLost]);
  const bench::StartUps start = bench::simulate_start_ups();
  std::puts(
      strf("first step after {} s, and {} s on a kept machine", start.new_s, start.kept_s).c_str());
  print(bench::less_is_better("overnight/warm_start", "x a new machine (simulated)", 0.2, 0.2),
        start.kept_s / start.new_s);
  print({"overnight/gaps", unit}, gaps);
  print(bench::less_is_better("overnight/lost_as_warned", unit, 0, 0),
        head_losses[HeadLossCost::kLostAsWarned]);
  print({"overnight/behind_after_lost_head", unit},
        head_losses[HeadLossCost::kWithinBackupInterval]);
  print({"overnight/goodput", "of paid GPU time", 0.95, 0.95}, calm.share());
  print({"overnight/goodput_without_overlap", "of paid GPU time"}, calm_without_overlap.share());
  print({"overnight/goodput_with_faults", "of paid GPU time", {}, 0.93}, all.share());
  if (first < last) {
    print(bench::less_is_better("overnight/lone_cost", "x a managed spot job (simulated)", 1, 1),
          worst_lone_cost(std::min<std::uint64_t>(last - first + 1, kLoneNights)));
    print_recovery_figures();
  }
}
