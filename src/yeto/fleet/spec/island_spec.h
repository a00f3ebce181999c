// SPDX-License-Identifier: Apache-2.0
// IslandSpec says what runs on an island and how it is watched. A Slot says on which machines. The
// defaults describe a trainer, which is what a run.json or relay message without a spec means.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {

enum class IslandRole {
  kTrainer,  // joins the syncer, counts for quorum and may deliver the result
  kRollout,  // does none of that, and is stopped when the syncer ends
  kTeacher,  // likewise; a run has at most one, which is its last island
};

enum class HeartbeatSource {
  kSyncer,  // the syncer's status.json
  // The program touches the file $YETO_HEARTBEAT_FILE once it is ready, and then at least once per
  // --stall-timeout. On an island of several nodes, the file of the first node counts.
  kFile,
};

struct IslandSpec {
  IslandRole role = IslandRole::kTrainer;
  std::vector<std::string> program = {"-m", "yeto.learner"};  // the interpreter's first arguments
  // The interpreter of the island's own Python environment, as a path on the island's machines.
  // If it is empty, the island uses Yeto's environment there.
  std::string python = {};
  std::string device = {};  // a row of kDevices; empty: that of the slot's GPU type
  HeartbeatSource heartbeat = HeartbeatSource::kSyncer;

  bool operator==(const IslandSpec&) const = default;
  bool trains() const { return role == IslandRole::kTrainer; }
  bool teaches() const { return role == IslandRole::kTeacher; }
  const char* role_name() const { return trains() ? "trainer" : teaches() ? "teacher" : "rollout"; }
  // The device that the island uses on machines like `slot`.
  const DeviceKind& device_on(const Slot& slot) const;
  // Says why no island can be run from this spec; empty if it can.
  std::string problem() const;
};

// The JSON form, for run.json and the relay. Templates keep the JSON library out of this header.
template <class Json>
void to_json(Json& json, const IslandSpec& spec) {
  json = {{"role", spec.role_name()},
          {"program", spec.program},
          {"python", spec.python},
          {"device", spec.device},
          {"heartbeat", spec.heartbeat == HeartbeatSource::kSyncer ? "syncer" : "file"}};
}

template <class Json>
void from_json(const Json& json, IslandSpec& spec) {
  spec.role = json.at("role") == "trainer"   ? IslandRole::kTrainer
              : json.at("role") == "teacher" ? IslandRole::kTeacher
                                             : IslandRole::kRollout;
  json.at("program").get_to(spec.program);
  json.at("python").get_to(spec.python);
  json.at("device").get_to(spec.device);
  spec.heartbeat =
      json.at("heartbeat") == "syncer" ? HeartbeatSource::kSyncer : HeartbeatSource::kFile;
  const Json known = spec;
  const bool named = known["role"] == json["role"] && known["heartbeat"] == json["heartbeat"];
  const std::string problem = named ? spec.problem() : "unknown island role or heartbeat source";
  if (!problem.empty()) {
    constexpr int kOtherError = 501;  // the library's own number
    throw Json::other_error::create(kOtherError, problem, &json);
  }
}

}  // namespace yeto::fleet
