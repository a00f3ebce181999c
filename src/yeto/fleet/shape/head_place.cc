// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/head_place.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/fleet/plan/head.h"

namespace yeto::fleet {
namespace {

using Names = std::vector<std::string>;

// These clouds cannot stop a machine, so a finished head is deleted and only its files stay.
struct KeptFiles {
  std::string_view cloud;
  const char* place;
};
constexpr KeptFiles kKeptFiles[] = {
    {"modal", "a Modal Volume"}, {"runpod", "a network volume"}, {"verda", "its disk"}};

const char* kept_files(const std::string& cloud) {
  const auto found = std::ranges::find(kKeptFiles, cloud, &KeptFiles::cloud);
  return found == std::end(kKeptFiles) ? nullptr : found->place;
}

bool is_usual_host(const std::string& cloud) { return kept_files(cloud) == nullptr; }

// A head on Modal lasts for a day, and one on Lambda is a GPU machine, dear and often sold out.
int drawbacks(const std::string& cloud) {
  return cloud == "lambda" ? 3 : cloud == "modal" ? 2 : is_usual_host(cloud) ? 0 : 1;
}

std::string head_cloud(Names of_fleet, MarketData& clouds) {
  const auto is_enabled = [&](const std::string& cloud) { return clouds.is_enabled(cloud); };
  const bool has_login = std::ranges::any_of(of_fleet, is_enabled);
  std::erase_if(of_fleet,
                [&](const std::string& cloud) { return has_login && !is_enabled(cloud); });
  const std::string best = *std::ranges::min_element(of_fleet, {}, drawbacks);
  return is_usual_host(best) && is_enabled("aws") ? "aws" : best;
}

bool may_move_head(const std::string& from, const std::string& to, MarketData& clouds) {
  if (drawbacks(to) == 0) {
    return clouds.is_enabled(to) || !clouds.is_enabled(from);
  }
  return drawbacks(to) == 1 && clouds.is_enabled(to);
}

}  // namespace

Names all_rented_clouds() {
  Names out;
  for (const Cloud& cloud : catalogue().clouds) {
    if (cloud.is_rented()) {
      out.push_back(cloud.name);
    }
  }
  return out;
}

Names place_syncer(const FlagValues& flags, const Names& of_fleet, MarketData& clouds,
                   ShapeAnswer& answer) {
  Job& job = answer.request.job;
  const bool has_head = !of_fleet.empty() && flags.text("controller") != "local";
  Names out;
  if (job.syncer_cloud.empty()) {
    job.syncer_cloud = has_head ? head_cloud(of_fleet, clouds) : "local";
    job.syncer_region = job.syncer_cloud == "aws" ? "us-west-2" : "";
    std::ranges::copy_if(of_fleet, std::back_inserter(out), [&](const std::string& cloud) {
      return has_head && may_move_head(job.syncer_cloud, cloud, clouds);
    });
    if (has_head && job.syncer_cloud != "modal") {  // There a named region costs more.
      out.push_back(job.syncer_cloud);
    }
  } else if (is_rented(job.syncer_cloud) && has_head) {
    answer.chosen.spellings.push_back({"syncer-region", syncer_place(job)});
  }
  answer.request.head_usd_h = head_usd_h(flags, job, job.syncer_cloud);
  return out;
}

std::string controller_lines(const ShapeAnswer& answer) {
  const std::string& name = answer.request.job.syncer_cloud;
  if (answer.plan.islands.empty() || !is_rented(name)) {
    const auto rents = [](const Island& island) { return island.slot.is_rented(); };
    return name == "local" && std::ranges::any_of(answer.plan.islands, rents)
               ? "controller on this machine, which must stay on and reachable until the end\n"
               : "";
  }
  const char* const kept = kept_files(name);
  const std::string end =
      answer.request.job.has_temporary_bucket() ? "terminates itself, and leaves the result in a "
                                                  "temporary bucket until your next yeto command"
      : answer.asked.has("control-store")
          ? strf("terminates itself{}", name == "runpod" ? ", and its network volume is billed "
                                                           "until your next yeto command"
                                                         : "")
      : kept != nullptr ? strf(
                              "is deleted and leaves the result on {}, which is billed until "
                              "your next yeto command",
                              kept)
      : catalogue().cloud(name)->head_stops
          ? "stops, and its disk is billed until your next yeto command"
          : "stays up, and is billed until your next yeto command; so a launch needs "
            "--control-store, or --max-cost none";
  return strf(
      "controller on the head node on {}, so the run continues while this machine is off\n"
      "           if this machine is off when the run ends, the head node {}\n",
      name, end);
}

void note_head_limits(const FlagValues& flags, const ShapeAnswer& answer, Names& notes) {
  if (answer.request.job.syncer_cloud == "modal") {
    notes.push_back(strf(
        "a head node on modal lasts {}: a longer run gets a new one if this machine is on then, "
        "and otherwise delivers early and can be resumed",
        human_seconds(flags.number("modal-timeout-s", 86400))));
  }
}

}  // namespace yeto::fleet
