// SPDX-License-Identifier: Apache-2.0
// What a run's resolved flags mean to its controller, nodes and reports, which read no flag
// themselves. To give them a new one, add a field here and a line to run_spec_of(). Pure.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "yeto/base/clock.h"
#include "yeto/base/exchange_mode.h"
#include "yeto/base/place.h"
#include "yeto/config/versions.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

enum class WandbMode { kOff, kOnline, kOffline };

struct RunSpec {
  struct Job {
    config::JobKind kind;
    bool is_full_tuning = false;
    bool counts_own_steps = false;  // Islands count their steps, tokens or rounds themselves.
    bool strict_rl_sync = false;
    bool needs_sandbox = false;  // On the islands' own machines.
    bool install_needs_secrets = false;
    std::vector<std::string> env;           // NAME=VALUE
    std::vector<std::string> secret_names;  // Variables that go to the islands.
  };
  // As the user wrote them: absolute paths, URLs and names on the Hub.
  struct Inputs {
    std::string model, teacher;
    std::vector<std::string> data, val_data;
    std::vector<std::string> model_files;  // They replace a pipeline's denoisers.
    std::vector<std::string> other_files;  // Adapters and the chat template.
  };
  struct Fleet {
    int external_islands = 0;  // Those of `yeto join`.
    int islands_min = 1;
    std::optional<int> start_quorum;
    bool lockstep = false, fixed_roster = false;
    bool relaunches = true, retries_until_up = false;
    int max_recoveries = 0, modal_retries = 0;
    bool keeps_done = false, keeps_failed = false;  // The machines of such islands.
  };
  struct Head {
    Slot slot;  // Of the head node, if the run has one.
    double usd_h = 0;
    bool may_move = false;       // To another region of its cloud.
    std::string public_address;  // HOST:PORT of the syncer, or empty.
    std::string slurm_job;
  };
  // A store that Yeto has placed by itself holds nothing of the user's.
  struct Store : Place {
    bool is_own = false;
  };
  struct Places {
    Place output, checkpoint_copy, model_store;
    Store control;  // Its own only as a temporary bucket.
    Store snapshots, cache, rl;
    bool state_goes_to_bucket = false;  // See state_in_bucket.h.
    bool hub_public = false, hub_replace = false;
  };
  struct Limits {
    std::optional<double> usd, usd_h, hours;
    bool waives_cost = false;  // --max-cost none
  };
  struct Timeouts {
    Nanos poll, lease, offer, start, stall, final, preempt_grace, orphan, recover;
    std::optional<Nanos> setup;
    std::int64_t modal_life_s;
    bool orphan_is_given, recover_is_given;  // Otherwise the kind of machine may change them.
  };
  struct Saving {
    double checkpoint_every_s = 0, snapshot_every_s = 0;
    std::size_t snapshots_kept = 0, versions_kept = 0;
    bool snapshots_kept_is_given = false;
    bool keeps_best = false;
    config::DeliveryRule delivery = config::DeliveryRule::kLast;
    bool discards_checkpoint = false, keeps_rl_samples = false;
    std::string signing_key;
  };

  ExchangeMode exchange = ExchangeMode::kWeights;
  Job job;
  Inputs inputs;
  Fleet fleet;
  Head head;
  Places places;
  Limits limits;
  Timeouts timeouts;
  Saving saving;
  WandbMode wandb = WandbMode::kOff;
  std::string wandb_project;
  bool writes_tensorboard = false;
  bool is_dry_run = false, is_offline = false;

  bool is_rl() const { return job.kind.bit == config::kRl; }
  bool is_diffusion() const { return job.kind.is_diffusion(); }
  bool trains_alone() const { return yeto::trains_alone(exchange); }
};

// For the flags of a resolved run, or of any stored record.
RunSpec run_spec_of(const FlagValues& flags);

// Whether --chat-template names a file.
bool has_template_file(const FlagValues& flags);

}  // namespace yeto::fleet
