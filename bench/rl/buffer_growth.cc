// SPDX-License-Identifier: Apache-2.0
// Sends 10^6 groups through the sample buffer's two state machines. After 10^5 and after 10^6 it
// prints one line: CPU seconds per group over the last 50,000, peak memory in KiB, and the largest
// cut. buffer_growth.py describes the workload and turns the lines into figures.
#include <algorithm>
#include <cstdio>
#include <ctime>
#include <fstream>
#include <map>
#include <string>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/rl/buffer/reader.h"
#include "yeto/rl/buffer/writer.h"

namespace yeto::rl {
namespace {

constexpr std::uint64_t kTimedGroups = 50'000;
constexpr std::uint32_t kRoundsPerCut = 10;
constexpr std::size_t kGroupsPerPoll = 8;

Group make_group(std::uint64_t position, std::uint32_t version) {
  const Sample sample{{5, 6, 7, 8}, {0, 0, 1, 1}, {0, 0, -1, -2}, {{2, 4, version}}};
  Group group{position, {{{sample}, "stop", 1.0, {}, ""}, {{}, "stop", 0.0, {}, ""}}};
  const std::uint64_t kind = mix64(position) % 20;
  if (kind == 0) {
    group.episodes[1] = {{}, "error", std::nullopt, {}, "the reward function raised"};
  } else if (kind < 3) {
    group.episodes[1].reward = 1.0;
  }
  return group;
}

// On Linux. getrusage would also count the program that started this one.
std::uint64_t peak_memory_kib() {
  std::ifstream status("/proc/self/status");
  std::uint64_t kib = 0;
  for (std::string word; status >> word && word != "VmHWM:";) {
  }
  YETO_CHECK(status >> kib, "the peak memory is unknown");
  return kib;
}

class Workload {
 public:
  Workload()
      : reader_({{16, 2, true, true, 2, std::nullopt, 0, 1}, true, 60 * kSecond, 1}, Cut{}),
        writer_({"worker", 1 << 30, 60 * kSecond, 2}) {
    YETO_CHECK(reader_.announce({"0", 0}), "the first version");
  }

  void run_until(std::uint64_t groups) {
    while (reader_.rounds().ledger().received < groups) {
      now_ += kSecond;
      generate();
      train();
    }
  }
  std::size_t cut_bytes_max() const { return cut_bytes_max_; }

 private:
  void generate() {
    const std::optional<std::string> serving = writer_.release_key();
    writer_.report(serving, "");
    for (const std::uint64_t position : writer_.claim(kGroupsPerPoll)) {
      const Group group = make_group(position, static_cast<std::uint32_t>(std::stoul(*serving)));
      const std::string key = writer_.spool_key(position);
      const Bytes& content = folders_[kSpoolFolder][key] = *encode_segment({&group, 1});
      writer_.spooled(key, content.size());
    }
    poll(writer_);
  }

  void train() {
    poll(reader_);
    if (!reader_.take()) {
      return;
    }
    const std::uint32_t version = reader_.rounds().version();
    YETO_CHECK(reader_.announce({std::to_string(version), version}), "the next version");
    if (version % kRoundsPerCut == 0) {
      const Bytes state = reader_.state();
      cut_bytes_max_ = std::max(cut_bytes_max_, state.size());
      YETO_CHECK(reader_.cut_is_durable(state), "the buffer's own state");
    }
  }

  void poll(Poller& poller) {
    poller.begin_poll(now_);
    while (const Request* const request = poller.next(now_)) {
      std::map<std::string, Bytes>& folder = folders_[request->folder];
      Reply reply;
      if (request->kind == Request::Kind::kList) {
        for (const auto& [key, content] : folder) {
          reply.keys.push_back(key);
        }
      } else if (request->kind == Request::Kind::kGet) {
        reply.content = folder.at(request->key);
      } else if (request->kind == Request::Kind::kDelete) {
        folder.erase(request->key);
      } else if (request->folder != kKeptFolder) {
        folder[request->key] = request->content;
      }
      // Kept segments are dropped, since the store's memory is not the buffer's. That is fair only
      // while the buffer never looks at them.
      YETO_CHECK(request->folder != kKeptFolder || request->kind == Request::Kind::kPut,
                 "the buffer read its kept segments");
      poller.complete(std::move(reply));
    }
  }

  Reader reader_;
  Writer writer_;
  std::map<std::string_view, std::map<std::string, Bytes>> folders_;
  Nanos now_ = 0;
  std::size_t cut_bytes_max_ = 0;
};

}  // namespace
}  // namespace yeto::rl

int main() {
  using namespace yeto;
  rl::Workload workload;
  for (const std::uint64_t groups : {100'000U, 1'000'000U}) {
    workload.run_until(groups - rl::kTimedGroups);
    const std::clock_t start = std::clock();
    workload.run_until(groups);
    const double elapsed = static_cast<double>(std::clock() - start) / CLOCKS_PER_SEC;
    std::puts(strf("{} {} {}", elapsed / rl::kTimedGroups, rl::peak_memory_kib(),
                   workload.cut_bytes_max())
                  .c_str());
  }
}
