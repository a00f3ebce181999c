// SPDX-License-Identifier: Apache-2.0
// The checks of `yeto-rl-ssh verify`. Store and result are read by the commands that own them.
#include <algorithm>
#include <map>

#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/shared_rules.h"
#include "yeto/fleet/ops/rl_ssh/rl_ssh.h"
#include "yeto/fleet/view/run_view.h"

namespace yeto::fleet::ops {
namespace {

// What the metrics of one trainer say.
struct TrainerFacts {
  std::int64_t rounds = 0, planned = 0;
  std::map<std::int64_t, std::string> weights;  // The digest of each published version.
  std::map<std::string, std::int64_t> served;   // The newest version of each rollout worker.
  std::optional<std::int64_t> received;         // Groups.
  std::int64_t accounted = 0;
};

void take_trainer_state(const Json& json, TrainerFacts& out) {
  const auto whole = [](const Json& value) { return whole_number<int>(value).value_or(0); };
  out.rounds = whole(member(json, "round"));
  out.planned = whole(member(json, "rounds"));
  for (const Json& worker : member(json, "workers")) {
    std::int64_t& newest = out.served[text_in(worker, "name")];
    newest = std::max<std::int64_t>(newest, whole(member(worker, "version")));
  }
  out.received = whole_number<std::int64_t>(member(member(json, "ledger"), "received"));
  out.accounted = 0;
  for (const auto& fate : member(json, "ledger").items()) {
    out.accounted += fate.key() == "received" ? 0 : whole(fate.value());
  }
}

TrainerFacts read_trainer_facts(const RunPaths& paths, int seat) {
  TrainerFacts out;
  RunView(paths).metrics(seat, [&](const Metric& metric) {
    if (metric.event == "rl_state") {
      take_trainer_state(try_parse_json(metric.text), out);
    } else if (metric.event == "rl_release") {
      const auto json = try_parse_json(metric.text);
      const int version = whole_number<int>(member(json, "version")).value_or(0);
      // After a restart from an earlier cut, the later versions no longer count.
      out.weights.erase(out.weights.upper_bound(version), out.weights.end());
      out.weights[version] = text_in(json, "weights");
    }
  });
  return out;
}

class Acceptance {
 public:
  Acceptance(const RunPaths& paths, const RunRecord& record, const Context& context)
      : record_(record), context_(context), run_(read_status(paths)) {
    for (int seat = 0; seat < record.trainer_seats(); ++seat) {
      trainers_.push_back(read_trainer_facts(paths, seat));
    }
  }

  Table check(const std::vector<Fault>& faults) {
    const bool ended_well = run_.state == "SUCCEEDED" || run_.state == "STOPPED";
    add("run", -1, settled(ended_well), joined({run_.state, run_.over ? run_.error : run_.phase}));
    for (int seat = 0; const TrainerFacts& facts : trainers_) {
      const bool enough = facts.rounds >= (run_.state == "STOPPED" ? 1 : facts.planned);
      add("rounds", seat, settled(enough && facts.rounds > 0),
          strf("{} of {}", facts.rounds, facts.planned));
      check_weights(seat, facts);
      check_served(seat++, facts);
    }
    check_store();
    if (record_.flags.text("rl-sync-mode") == "strict" && trainers_.size() > 1) {
      check_equal_policies();
    }
    for (const Fault& fault : faults) {
      check_recovery(fault, ended_well);
    }
    if (ended_well) {
      ask("result", {"verify", run_.paths.artifacts().string()}, "its files match the manifest");
    } else {
      add("result", -1, settled(false), "the run has delivered none");
    }
    return std::move(rows_);
  }

 private:
  using Verdict = std::optional<bool>;  // Empty if it is unknown.

  // What does not hold yet may still come true while the run lasts.
  Verdict settled(bool holds) const { return holds || run_.over ? Verdict(holds) : std::nullopt; }

  void add(const std::string& name, int seat, Verdict verdict, const std::string& detail) {
    rows_.push_back({name, seat < 0 ? "-" : std::to_string(seat),
                     !verdict   ? "unknown"
                     : *verdict ? "pass"
                                : "fail",
                     detail.substr(0, detail.find_last_not_of(' ') + 1)});
  }

  // Runs another command of yeto. Damaged or missing data fails; any other error leaves it unknown.
  void ask(const char* name, std::vector<std::string> words, const char* passed) {
    words.insert(words.begin(), context_.program);
    const Captured ran = run_captured(std::move(words)).value_or(Captured{1, "", "cannot run"});
    const std::size_t mismatch = ran.out.find("MISMATCH");
    const std::string cause = mismatch == ran.out.npos
                                  ? cause_in(ran.out + ran.err).what
                                  : split(ran.out.substr(mismatch), '\n').front();
    const Verdict verdict = ran.exit == 0                                       ? Verdict(true)
                            : ran.exit == error_exit_code(ErrorCode::kDamaged)  ? Verdict(false)
                            : ran.exit == error_exit_code(ErrorCode::kNotFound) ? settled(false)
                                                                                : std::nullopt;
    add(name, -1, verdict, ran.exit == 0 ? passed : cause);
  }

  void check_weights(int seat, const TrainerFacts& facts) {
    if (facts.weights.size() < 2) {
      add("weights changed", seat, std::nullopt, "fewer than two versions were published");
      return;
    }
    const auto& [first, before] = *facts.weights.begin();
    const auto& [last, after] = *facts.weights.rbegin();
    add("weights changed", seat, settled(before != after),
        strf("version {} is {:.12}, version {} is {:.12}", first, before, last, after));
  }

  // In a run shorter than the policy age, a worker never needs a trained version.
  void check_served(int seat, const TrainerFacts& facts) {
    const int age = config::max_policy_age(record_.flags, config::is_colocated(record_.flags));
    std::int64_t newest = 0;
    std::string detail;
    for (const auto& [worker, version] : facts.served) {
      newest = std::max(newest, version);
      detail += strf("{}{} served version {}", detail.empty() ? "" : ", ", worker, version);
    }
    const bool fresh = newest >= std::max<std::int64_t>(1, facts.rounds - 1 - age);
    add("releases served", seat, fresh || facts.rounds > age + 1 ? settled(fresh) : std::nullopt,
        detail.empty() ? "no rollout worker has reported" : detail);
  }

  void check_store() {
    if (record_.flags.has("rl-store")) {
      const std::string folder = run_.paths.root.filename();
      ask("ledger", {"rl", "ledger", folder}, "each ledger in the store balances");
      ask("releases", {"rl", "releases", folder, "--verify"},
          "all stored releases match their digests");
      return;
    }
    for (int seat = 0; const TrainerFacts& facts : trainers_) {
      add("ledger", seat++, facts.received ? Verdict(facts.received == facts.accounted) : Verdict(),
          facts.received ? strf("the trainer reports {} groups received, {} accounted for",
                                *facts.received, facts.accounted)
                         : "the trainer has not reported it");
    }
    add("releases", -1, std::nullopt, "without --rl-store they stay on the hosts");
  }

  void check_equal_policies() {
    int compared = 0;
    for (const auto& [version, digest] : trainers_.front().weights) {
      bool everywhere = true;
      for (int seat = 0; const TrainerFacts& other : trainers_) {
        const auto found = other.weights.find(version);
        if (found != other.weights.end() && found->second != digest) {
          add("equal policies", seat, false, strf("version {} differs from island 0's", version));
          return;
        }
        everywhere = everywhere && found != other.weights.end();
        ++seat;
      }
      compared += everywhere && version > 0 ? 1 : 0;
    }
    add("equal policies", -1, compared > 0 ? Verdict(true) : std::nullopt,
        strf("{} trained versions have the same digest on all trainers", compared));
  }

  void check_recovery(const Fault& fault, bool ended_well) {
    const bool back = has_recovered(run_.paths, fault);
    const auto island = std::ranges::find(run_.islands, fault.island, &IslandStatus::id);
    const bool lost = fault.role != "syncer" && island != run_.islands.end() &&
                      (island->state.ends_with("FAILED") ||
                       (island->state == "ABANDONED" && run_.state != "STOPPED"));
    // A run that ended well may have ended too soon to tell.
    const Verdict verdict = back || lost ? Verdict(back) : ended_well ? Verdict() : settled(false);
    add("recovery", fault.role == "syncer" ? -1 : fault.island, verdict,
        strf("the {} {} after SIG{}", fault.role, back ? "worked again" : "has not worked again",
             fault.signal));
  }

  const RunRecord& record_;
  const Context& context_;
  const RunStatus run_;
  std::vector<TrainerFacts> trainers_;
  Table rows_ = {{"CHECK", "ISLAND", "VERDICT", "DETAIL"}};
};

}  // namespace

Result<SshReport> verify_ssh_run(const RunPaths& paths, const FlagValues& flags,
                                 const Context& context) {
  YETO_ASSIGN(const RunRecord record, read_ssh_run(paths));
  YETO_ASSIGN(const std::vector<Fault> faults, read_faults(paths));
  SshReport out{Acceptance(paths, record, context).check(faults)};
  out.failed = std::ranges::any_of(out.rows, [&](const TableRow& row) {
    return row[2] == "fail" || (row[2] == "unknown" && flags.on("strict"));
  });
  return out;
}

}  // namespace yeto::fleet::ops
