// SPDX-License-Identifier: Apache-2.0
// `yeto sweep`: asks clouds and hosts for all that carries a name of ours, and ends what no run
// needs.
#include <cstdio>

#include "cli.h"
#include "table.h"
#include "verbs.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/shape/shape.h"

namespace yeto::apps {
namespace {

using fleet::Machine;
using fleet::Slot;

constexpr int kVerifyTries = 5;

class Sweep {
 public:
  explicit Sweep(const fleet::FlagValues& flags) : flags_(flags) {}

  Status look() {
    YETO_ASSIGN(const std::vector<Slot> all, places());
    for (const Slot& place : all) {
      const auto listed = providers_.check(place).and_then(
          [&](Unit) { return providers_.find(place, flags_.text("run")); });
      if (listed) {
        found_.insert(found_.end(), listed->begin(), listed->end());
        continue;
      }
      warnings.push_back(strf("{} was not asked: {}", where(place), listed.error().what));
      // Most people have no account at most clouds.
      const bool unused =
          place.is_rented() && !flags_.has("clouds") && fleet::made_nothing(listed.error().code);
      exit = unused ? exit : error_exit_code(ErrorCode::kUnreachable);
    }
    return Unit{};
  }

  Table table() const {
    Table out = {{"NAME", "PLACE", "OWNER", "RUN", "AGE_S", "USD_PER_H", "VERDICT"}};
    for (const Machine& one : found_) {
      out.push_back({one.name, where(one.slot), one.owner.empty() ? "-" : one.owner, run_of(one),
                     one.created_at ? strf("{:.0f}", wall_now() - *one.created_at) : "-",
                     one.usd_h ? strf("{:.2f}", *one.usd_h) : "-",
                     ended_.contains(&one) ? "ended" : verdict(one)});
    }
    return out;
  }

  Status end_orphans() {
    const auto count =
        std::ranges::count_if(found_, [&](const Machine& one) { return is_due(one); });
    YETO_ASSIGN(const bool agreed, count > 0 ? confirm(flags_, strf("{}{} of them will be ended\n",
                                                                    table_text(table()), count))
                                             : false);
    for (const Machine& one : found_) {
      if (agreed && is_due(one)) {
        end(one);
      }
    }
    return Unit{};
  }

  std::vector<std::string> warnings;
  int exit = 0;

 private:
  static std::string where(const Slot& slot) {
    return slot.hosts.empty() ? slot.cloud : slot.hosts.front();
  }

  // The clouds, and each host of hosts.yaml or of any run.
  Result<std::vector<Slot>> places() {
    YETO_ASSIGN(std::vector<fleet::KnownHost> hosts, fleet::known_hosts());
    for (const fleet::RunPaths& paths : open_registry().list()) {
      const RunLook run = look_at(paths);
      // The copy of a run that was launched elsewhere may be old.
      if (std::error_code problem;
          run.record && std::filesystem::exists(paths.run_token(), problem)) {
        fleet::RentConfig config = fleet::rent_config(*run.record);
        over_[config.run] = run.is_over() ||
                            (run.state && run.state->state == fleet::RunState::kTeardownIncomplete);
        config.offers[fleet::kHeadSeat] = {fleet::head_offer(*run.record)};
        for (const auto& [seat, offers] : config.offers) {
          std::ranges::transform(offers, std::back_inserter(hosts),
                                 [](const auto& one) { return fleet::KnownHost{one.slot, ""}; });
        }
      }
    }
    YETO_ASSIGN(const std::vector<std::string> clouds, named_clouds(flags_));
    std::set<std::string> names;
    for (const fleet::KnownHost& host : hosts) {
      names.insert(host.slot.hosts.begin(), host.slot.hosts.end());
    }
    std::vector<Slot> out;
    for (const std::string& cloud : clouds) {
      if (cloud == "ssh") {
        std::ranges::transform(names, std::back_inserter(out), [](const std::string& host) {
          return Slot{.cloud = "ssh", .hosts = {host}};
        });
      } else if (cloud != "local") {
        out.push_back({.cloud = cloud});
      }
    }
    return out;
  }

  static std::string run_of(const Machine& one) {
    return fleet::MachineName::parse(one.name).value_or(fleet::MachineName{}).run;
  }

  std::string verdict(const Machine& one) const {
    const auto run = over_.find(run_of(one));
    return run == over_.end() ? "unknown" : run->second ? "orphan" : "live";
  }

  // A run that this machine does not know may be well: it has to be named in full.
  bool is_due(const Machine& one) const {
    const bool named =
        verdict(one) == "unknown" && flags_.has("run") && flags_.text("run") == run_of(one);
    const bool ours =
        one.owner.empty() || one.owner == fleet::owner_tag() || flags_.on("any-owner");
    return (verdict(one) == "orphan" || named) && ours &&
           wall_now() - one.created_at.value_or(0) >= flags_.number("older-than");
  }

  void end(const Machine& one) {
    for (int tries = 0; tries < kVerifyTries; ++tries) {
      wait_seconds(5.0 * tries);
      if (providers_.terminate(one) && providers_.observe(one) == fleet::Presence::kGone) {
        ended_.insert(&one);
        return;
      }
    }
    warnings.push_back(strf("{} (id {}) is not seen to be gone", one.name, one.id));
    exit = error_exit_code(ErrorCode::kTeardown);
  }

  const fleet::FlagValues& flags_;
  fleet::Providers providers_;
  std::map<std::string, bool> over_;  // of the runs that are known here
  std::vector<Machine> found_;
  std::set<const Machine*> ended_;
};

}  // namespace

int run_sweep(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kSweep, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  Sweep sweep(line.values);
  const Status done = sweep.look().and_then(
      [&](Unit) { return line.values.on("terminate") ? sweep.end_orphans() : Unit{}; });
  if (!done) {
    return report(done.error(), line.json);
  }
  print_table(sweep.table(), sweep.warnings, line.json ? "yeto.sweep/1" : "");
  return sweep.exit;
}

}  // namespace yeto::apps
