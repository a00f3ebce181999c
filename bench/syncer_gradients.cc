// SPDX-License-Identifier: Apache-2.0
#include "bench/syncer_gradients.h"

#include <cstdio>
#include <cstdlib>
#include <future>
#include <vector>

#include "bench/figure.h"
#include "bench/syncer_world.h"
#include "yeto/sync/jobs/testing.h"

namespace yeto::bench {
namespace {

// 44 million values, as LoRA of rank 16 has on an 8B model. They are 23 MB in q4.
constexpr std::uint64_t kTensors = 448;
constexpr std::uint64_t kRank = 16;
constexpr std::uint64_t kWidth = 6144;

// Runs a shell command, and returns the number in each line that matches a scanf format.
std::vector<double> numbers_from(const std::string& command, const char* format) {
  std::FILE* const output = ::popen(command.c_str(), "r");
  std::vector<double> numbers;
  for (char line[1024]; output != nullptr && std::fgets(line, sizeof line, output) != nullptr;) {
    if (double number = 0; std::sscanf(line, format, &number) == 1) {
      numbers.push_back(number);
    }
  }
  if (output == nullptr || ::pclose(output) != 0 || numbers.empty()) {
    give_up("this command failed: " + command);
  }
  return numbers;
}

struct StepTimes {
  double inspect = 0;  // Of all eight pushes.
  double step = 0;
};

// Every step is clipped and looks ahead, which is the most work.
StepTimes time_steps(int threads, std::uint8_t rule) {
  std::vector<TensorSpec> tensors;
  for (std::uint64_t i = 0; i < kTensors / 2; ++i) {
    tensors.push_back({strf("{}.lora_A", i), {kRank, kWidth}});
    tensors.push_back({strf("{}.lora_B", i), {kWidth, kRank}});
  }
  sync::JobsOptions options;
  options.gradients = true;
  options.push_codec = options.broadcast_codec = CodecId::kQ4;
  options.threads = threads;
  sync::testing::TestRun run(options);
  YETO_CHECK(run.start(*make_layout(tensors, {.fragments = 1})), "the run starts");
  sync::Merge job;
  job.step = sync::testing::step_with(std::vector(kTensors, rule));
  for (sync::Seat seat = 0; seat < 8; ++seat) {
    job.pushes.push_back({seat, run.put(run.push_image(0, 1, seat)), 1, 1000, 0, 1.0});
  }
  std::vector<double> inspections;
  std::vector<double> steps;
  for (job.version = 1; job.version <= 11; ++job.version) {
    inspections.push_back(time_of([&] {
      for (const sync::PushInput& push : job.pushes) {
        YETO_CHECK(run.jobs().inspect(0, push.buffer)->finite, "a push is finite");
      }
    }));
    job.image = run.next_id();
    steps.push_back(time_of([&] { YETO_CHECK(run.jobs().merge(job).ok, "a step is finite"); }));
    run.jobs().free(job.image);
  }
  return {median(inspections), median(std::span(steps).subspan(2))};  // Two steps fill the pool.
}

// Four learners take steps of 4 s in 16 micro-batches each. They are spread over `links` proxies.
std::vector<double> busy_shares(std::uint32_t links) {
  constexpr std::uint32_t kMicroBatches = 16;
  constexpr std::uint32_t kMicroBatchMs = 250;
  constexpr std::size_t kUntimed = 4 * kMicroBatches;  // The syncer first measures the links.
  WorldOptions options;
  options.learners = 4;
  options.gradient_steps = 20;
  options.push_codec = options.broadcast_codec = CodecId::kQ4;
  options.lease = 30 * kSecond;
  options.certificates = std::make_shared<Certificates>();
  const auto server = open_server(options);
  const JoiningThread serving([&] { server->run(); });
  std::vector<std::unique_ptr<sync::Proxy>> proxies;
  for (std::uint32_t i = 0; i < links; ++i) {
    proxies.push_back(std::make_unique<sync::Proxy>(server->address()));
    proxies.back()->set({.bytes_per_second = 1e9 / 8, .latency = 40 * kMillisecond});
  }
  std::vector<std::future<std::vector<double>>> learners;
  for (std::uint32_t seat = 0; seat < options.learners; ++seat) {
    const net::TlsFiles tls = options.certificates->files(
        wire::identity_of("bench", wire::Role::kLearner, seat), strf("seat-{}", seat));
    const std::string command = strf(
        "'{}' --syncer={} --run-id=bench --seat={} --streams=4 --step-ms={} --batch={} "
        "--fragments={} --values={} --tls-cert='{}' --tls-key='{}' --tls-ca='{}'",
        YETO_TIMER_LEARNER, proxies[seat % links]->address().text(), seat, kMicroBatchMs,
        kMicroBatches * options.learners, kTensors, kRank * kWidth, tls.cert.string(),
        tls.key.string(), tls.ca.string());
    learners.push_back(
        std::async(std::launch::async, numbers_from, command, R"({"event": "step", "t": %lf)"));
  }
  std::vector<double> shares;
  for (auto& learner : learners) {
    const std::vector<double> ends = learner.get();
    const double elapsed = ends.back() - ends.at(kUntimed);
    shares.push_back(static_cast<double>(ends.size() - 1 - kUntimed) * kMicroBatchMs / 1e3 /
                     elapsed);
    std::printf("%zu micro-batches, busy %.3f\n", ends.size(), shares.back());
  }
  return shares;
}

}  // namespace

void gradient_step(const std::string& name) {
  const int threads = static_cast<int>(std::max(1U, std::thread::hardware_concurrency()));
  const std::string command =
      strf("\"${{YETO_PYTHON:-.venv/bin/python}}\" bench/torch_adamw.py {} {} {}", kTensors,
           kRank * kWidth, threads);
  std::vector<double> ratios;
  for (int i = 0; i < 5; ++i) {
    const double torch = numbers_from(command, "%lf").front();
    const StepTimes ours = time_steps(threads, wire::Training::kDecays);
    std::printf("PyTorch %.0f ms, step %.0f ms; not counted: %.0f ms to inspect the pushes\n",
                1e3 * torch, 1e3 * ours.step, 1e3 * ours.inspect);
    ratios.push_back(ours.step / torch);
  }
  std::printf("a step with Muon: %.0f ms\n", 1e3 * time_steps(threads, wire::Training::kMuon).step);
  print_figure(less_is_better(name, "x fused AdamW", 2.0, 2.0), ratios);
}

void wan_busy(const std::string& name) {
  print_figure({name, "of the time", 0.95, 0.98}, busy_shares(4));
  print_figure({name + "_one_link", "of the time", std::nullopt, 0.95}, busy_shares(1));
}

}  // namespace yeto::bench
