// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/slurm_options.h"

#include <algorithm>
#include <array>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::fleet {
namespace {

constexpr std::int64_t kTimeLimitWarningS = 180;
constexpr int kJobCoresPerGpu = 4;  // Slurm's default is one for the whole node.

std::vector<std::string> sbatch_words(std::string_view text) {
  std::vector<std::string> out = split(text, ' ');
  std::erase(out, "");
  return out;
}

}  // namespace

bool never_starts(std::string_view queue) {
  const std::size_t begin = queue.find("PENDING (");
  const auto mentions = [&](const std::string& word) {
    return queue.find(word, begin) != queue.npos;
  };
  // Limits on minutes are budgets, except those on the minutes of running jobs.
  if (mentions("Minutes") && !mentions("RunMinutes")) {
    return true;
  }
  return std::ranges::any_of(
      sbatch_words("PartitionTimeLimit PartitionNodeLimit PartitionConfig BadConstraints Invalid "
                   "NotAllowed NeverSatisfied Held held PerJob PerNode MaxMemPerLimit QOSMin "
                   "GrpWall ReservationDeleted"),
      mentions);
}

std::optional<std::int64_t> slurm_seconds(std::string_view text) {
  constexpr std::array<std::int64_t, 4> kUnitsS = {86400, 3600, 60, 1};
  const std::vector<std::string> halves = split(text, '-');
  std::vector<std::string> parts = split(halves.back(), ':');
  if (halves.size() > 2 || parts.size() > 3) {
    return std::nullopt;
  }
  std::size_t unit = parts.size() == 3 ? 1 : 2;
  if (halves.size() == 2) {
    parts.insert(parts.begin(), halves.front());
    unit = 0;
  }
  std::int64_t out = 0;
  for (const std::string& part : parts) {
    if (part.empty() || part.size() > 6 || part.find_first_not_of("0123456789") != part.npos) {
      return std::nullopt;
    }
    out += std::stoi(part) * kUnitsS.at(unit++);
  }
  return out > 0 ? std::optional(out) : std::nullopt;
}

bool are_free_sbatch_options(std::string_view text) {
  const std::vector<std::string> reserved = sbatch_words(
      "--array --chdir --clusters --error --export-file --job-name --nodes --ntasks-per-node "
      "--output --quiet --requeue --signal --test-only --time --uid --wait --wrap");
  const std::vector<std::string> words = sbatch_words(text);
  return !words.empty() && std::ranges::all_of(words, [&](const std::string& word) {
    const auto abbreviates = [&](const std::string& option) {
      return option.starts_with(word.substr(0, word.find('=')));
    };
    return word.starts_with("--") && std::ranges::none_of(reserved, abbreviates);
  });
}

std::int64_t slurm_notice_s(const Slot& slot) {
  if (const std::optional<double> given_s = number_of(slot.option("notice"))) {
    return static_cast<std::int64_t>(*given_s);
  }
  const std::optional<std::int64_t> limit_s = slurm_seconds(slot.option("time"));
  return limit_s ? std::min(kTimeLimitWarningS, *limit_s / 4) : kTimeLimitWarningS;
}

std::vector<std::string> sbatch_options(const Slot& slot) {
  const bool on_cpus = slot.gpu == "cpu";
  const int cores = slot.count * (on_cpus ? 1 : kJobCoresPerGpu);
  std::vector<std::string> out = {strf("--nodes={}", slot.nodes), "--ntasks-per-node=1",
                                  "--cpus-per-task=" + slot.option("cpus", std::to_string(cores)),
                                  "--no-requeue",  // Only the controller restarts an island.
                                  strf("--signal=TERM@{}", slurm_notice_s(slot))};
  if (slot.has("cluster")) {
    out.push_back("--clusters=" + slot.option("cluster"));
  }
  if (!slot.region.empty()) {
    out.push_back("--partition=" + slot.region);
  }
  if (const std::string gres = slot.option("gres", on_cpus ? "none" : "gpu"); gres != "none") {
    out.push_back(strf("--gres={}:{}", gres, slot.count));
  }
  for (const std::string name : {"account", "qos", "time", "constraint", "mem"}) {
    if (slot.has(name)) {
      out.push_back(strf("--{}={}{}", name, slot.option(name), name == "mem" ? "G" : ""));
    }
  }
  std::ranges::move(sbatch_words(slot.option("sbatch")), std::back_inserter(out));
  return out;
}

}  // namespace yeto::fleet
